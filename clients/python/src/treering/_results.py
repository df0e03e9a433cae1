"""The results of operations, and their conversion from protobuf messages."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ._arguments import Resolver, to_bytes
from ._codec import from_json
from ._errors import (
    ConditionFailedError,
    ConflictError,
    CounterOverflowError,
    GuardFailedError,
    NotACounterError,
    TreeringError,
    UnavailableError,
)
from ._proto import kv_pb2 as pb

_QUOTED_BYTES_MAX = 64


@dataclass(frozen=True, slots=True)
class Value:
    """One stored value.

    Attributes:
        value: The data.
        written_at: The time of the write, in seconds since the Unix epoch.
        expires_at: The expiry time in the same unit, or None if the value does not expire.
        version: The version of the write in a raft keyspace, and 0 elsewhere.
    """

    value: bytes
    written_at: float
    expires_at: float | None
    version: int

    @property
    def json(self) -> Any:
        """The data, decoded as JSON. It may raise `DecodeError`."""
        return from_json(self.value)


@dataclass(frozen=True, slots=True)
class Entry:
    """The result of a read. It is false if the entry does not exist.

    Attributes:
        key: The partition key.
        sort: The sort key.
        value: The value, or None if there is none. If there are siblings, it is the result of the
            resolver, or else the newest one.
        exists: False if the entry was deleted, has expired or was never written.
        siblings: All values, newest first. There are several after concurrent writes.
        context: The causal context. A write that passes it replaces exactly `siblings`.
        tablet_version: In a raft keyspace, the version of the tablet that the read has seen, for
            `watch(after=...)` and `observe`.
        substitutes: The number of substitutes that responded in a sloppy quorum. If it is not 0,
            the result can lack acknowledged writes.
    """

    key: bytes
    sort: bytes
    value: bytes | None
    exists: bool = field(repr=False)
    siblings: tuple[Value, ...] = field(repr=False)
    context: bytes = field(repr=False)
    tablet_version: int = field(repr=False)
    substitutes: int = field(repr=False)

    def __bool__(self) -> bool:
        return self.exists

    @property
    def text(self) -> str | None:
        """The value, decoded as UTF-8."""
        return None if self.value is None else self.value.decode()

    @property
    def json(self) -> Any:
        """The value, decoded as JSON, or None if there is none. It may raise `DecodeError`."""
        return from_json(self.value, (self.key, self.sort) if self.sort else self.key)

    @property
    def version(self) -> int:
        """The version of the value in a raft keyspace, or 0 if there is no value."""
        return self.siblings[0].version if self.siblings else 0


@dataclass(frozen=True, slots=True)
class Page:
    """Consecutive entries of a scan, and the cursor that continues after them."""

    entries: list[Entry]
    cursor: bytes


@dataclass(frozen=True, slots=True)
class Receipt:
    """The acknowledgement of a write.

    Attributes:
        replicas: The number of replicas that had acknowledged the write.
        synced: The number of those that had synced it to disk.
        racks: The number of racks that they are in.
        substitutes: The number of those that were substitutes in a sloppy quorum.
        version: In a raft keyspace, the version of the written entries.
        is_deferred: True if no replica has the write yet, which only `Level.ANY` allows.
        is_superseded: True if the write lost to a later one under last-writer-wins.
        contexts: The causal context of each written entry.
    """

    replicas: int
    synced: int
    racks: int
    substitutes: int
    version: int
    is_deferred: bool
    is_superseded: bool
    contexts: tuple[bytes, ...] = field(repr=False)

    @property
    def context(self) -> bytes:
        """The causal context of the first entry. A write that passes it replaces this one."""
        return self.contexts[0] if self.contexts else b""


@dataclass(frozen=True, slots=True)
class Committed:
    """The result of a transaction whose steps have run.

    Attributes:
        version: The version of the written entries, or that of the tablet if there are none.
            It is 0 if a transaction across partitions wrote nothing.
        results: For each step, the value that it read or produced. It is None for a put, a delete
            and a read of an absent entry.
    """

    version: int
    results: tuple[Value | None, ...]

    def value(self, step: int) -> bytes | None:
        """Returns the data of `results[step]`."""
        result = self.results[step]
        return None if result is None else result.value

    def counter(self, step: int) -> int:
        """Returns `value(step)` as a number. An absent counter is 0."""
        value = self.value(step)
        return 0 if value is None else int(value)


@dataclass(frozen=True, slots=True)
class Change:
    """A write that a watch has observed. `value` is None after a delete or an expiry."""

    key: bytes
    sort: bytes
    value: bytes | None
    version: int

    @property
    def json(self) -> Any:
        """The value, decoded as JSON, or None if there is none. It may raise `DecodeError`."""
        return from_json(self.value, (self.key, self.sort) if self.sort else self.key)


@dataclass(frozen=True, slots=True)
class KeyspaceChange:
    """An item of a change stream.

    Attributes:
        key: The partition key.
        sort: The sort key.
        value: The new value, or None after a delete or an expiry.
        version: The version of the write, which all changes of a transaction share.
        expires_at: The expiry time of the new value, as in `Value`.
        old: The previous value. It is None if there was none, or unless `is_old_known`.
        is_old_known: True if the keyspace has retained the previous state of the entry.
        is_scanned: True for an entry from the scan of `start="scan"`.
        is_expired: True if the entry has expired instead of being deleted.
    """

    key: bytes
    sort: bytes
    value: bytes | None
    version: int
    expires_at: float | None = field(repr=False)
    old: Value | None = field(repr=False)
    is_old_known: bool = field(repr=False)
    is_scanned: bool = field(repr=False)
    is_expired: bool = field(default=False, repr=False)

    @property
    def json(self) -> Any:
        """The value, decoded as JSON, or None if there is none. It may raise `DecodeError`."""
        return from_json(self.value, (self.key, self.sort) if self.sort else self.key)


def _to_value(value: pb.Value) -> Value:
    expires_at = value.expires_ms / 1000 if value.expires_ms else None
    return Value(value.value, value.written_ms / 1000, expires_at, value.version)


def _resolve(siblings: tuple[Value, ...], resolver: Resolver | None) -> bytes | None:
    if len(siblings) > 1 and resolver is not None:
        return to_bytes(resolver([it.value for it in siblings]), "the result of the resolver")
    return siblings[0].value if siblings else None


def to_entry(key: bytes, sort: bytes, found: pb.GetResponse, resolver: Resolver | None) -> Entry:
    """Converts the response to a read."""
    siblings = tuple(map(_to_value, found.values))
    value = _resolve(siblings, resolver)
    version, substitutes = found.tablet_version, found.substitutes
    return Entry(key, sort, value, bool(siblings), siblings, found.context, version, substitutes)


def to_entries(page: pb.ScanResponse, resolver: Resolver | None) -> Iterable[Entry]:
    """Converts a response of a scan."""
    version, substitutes = page.tablet_version, page.substitutes
    for entry in page.entries:
        siblings = tuple(map(_to_value, entry.values))
        value = _resolve(siblings, resolver)
        yield Entry(
            entry.key, entry.sort, value, True, siblings, entry.context, version, substitutes
        )


def to_receipt(written: pb.WriteResponse) -> Receipt:
    """Converts the response to a write."""
    return Receipt(
        replicas=written.replicas,
        synced=written.synced,
        racks=written.racks,
        substitutes=written.substitutes,
        version=written.version,
        is_deferred=written.is_deferred,
        is_superseded=written.is_superseded,
        contexts=tuple(written.contexts),
    )


def to_keyspace_change(change: pb.ChangesResponse.Change) -> KeyspaceChange:
    """Converts an item of a change stream."""
    return KeyspaceChange(
        key=change.key,
        sort=change.sort,
        value=change.value.value if change.HasField("value") else None,
        version=change.version,
        expires_at=change.value.expires_ms / 1000 or None,
        old=_to_value(change.old_value) if change.HasField("old_value") else None,
        is_old_known=change.is_old_value_known,
        is_scanned=change.is_scanned,
        is_expired=change.is_expired,
    )


def _to_step_values(results: Iterable[pb.StepResult]) -> tuple[Value | None, ...]:
    return tuple(_to_value(it.value) if it.HasField("value") else None for it in results)


def _quote(key: bytes) -> str:
    return repr(key[:_QUOTED_BYTES_MAX]) + ("..." if len(key) > _QUOTED_BYTES_MAX else "")


def _name_entry(request: pb.TransactRequest, part: pb.Condition | pb.Step) -> str:
    name = f"key {_quote(part.key or request.key)}"
    if part.sort:
        name += f", sort key {_quote(part.sort)}"
    if keyspace := part.keyspace or request.keyspace:
        name += f" in keyspace {keyspace!r}"
    return name


def to_committed(
    request: pb.TransactRequest, response: pb.TransactResponse, guard_indexes: tuple[int, ...]
) -> Committed:
    """Converts the response to a transaction, and raises an error unless it has committed."""
    verdict, index = response.verdict, response.failed_index
    if verdict == pb.VERDICT_COMMITTED:
        return Committed(response.version, _to_step_values(response.results))
    if verdict == pb.VERDICT_CONDITION_FAILED:
        entry = _name_entry(request, request.conditions[index])
        error_class = ConditionFailedError
        message = f"the condition at index {index} does not hold for {entry}"
        # The new owner may also have changed the entries of earlier conditions.
        for guard, current in enumerate(response.current):
            if guard in guard_indexes and current.value.value != request.conditions[guard].value:
                entry = _name_entry(request, request.conditions[guard])
                error_class, message = GuardFailedError, f"the lock with {entry} is no longer held"
        raise error_class(
            message,
            index=index,
            current=_to_step_values(response.current),
            tablet_version=response.version,
        )
    if verdict == pb.VERDICT_NOT_A_COUNTER:
        message = f"the value to increment is not a signed 64-bit decimal integer (step {index})"
        entry = _name_entry(request, request.steps[index])
        raise NotACounterError(f"{message}: {entry}", step=index)
    if verdict == pb.VERDICT_OVERFLOW:
        message = f"the increment would overflow a signed 64-bit integer (step {index})"
        entry = _name_entry(request, request.steps[index])
        raise CounterOverflowError(f"{message}: {entry}", step=index)
    if verdict == pb.VERDICT_CONFLICT:
        message = "other transactions kept the entries locked; nothing was written, so try again"
        raise ConflictError(message, reason="CONFLICT")
    if verdict == pb.VERDICT_UNAVAILABLE:
        message = "a partition did not respond in time; nothing was written, so try again"
        raise UnavailableError(message, reason="UNAVAILABLE")
    raise TreeringError(f"the transaction has the unknown verdict {verdict}; upgrade the client")
