"""The operations. Each function is a method of both `Client` and `AsyncClient`."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

from ._arguments import (
    Data,
    Duration,
    Key,
    LevelLike,
    Resolver,
    check_collection,
    to_bytes,
    to_integer,
    to_items,
    to_key,
    to_key_pair,
    to_opaque,
    to_pair,
    to_seconds,
    to_ttl_ms,
    to_wait,
)
from ._core import batch, stream, unary
from ._core.feed import ChangeReader, Watcher
from ._core.retry import ConflictBackoff
from ._core.scan import Scanner
from ._core.transaction import run as run_transaction
from ._errors import (
    BatchError,
    ConditionFailedError,
    InvalidRequestError,
    TreeringError,
    UnresolvedSiblingsError,
    UnsupportedError,
)
from ._handle import Handle
from ._locks import LockOptions
from ._proto import kv_pb2 as pb
from ._results import Committed, Entry, Receipt, to_entry, to_receipt
from ._writes import Delete, Put, Transaction, to_write_request

_STARTS = {
    "oldest": pb.ChangesRequest.START_OLDEST,
    "now": pb.ChangesRequest.START_NOW,
    "scan": pb.ChangesRequest.START_SCAN,
}


async def ping(self: Handle, *, timeout: Duration | None = None) -> None:
    """Checks that a node responds, accepts the token and has the keyspace."""
    settings = self._override(None, timeout)
    deadline = settings.start_timeout()
    await settings.cluster.look_up(settings.keyspace, deadline, is_refresh=True)


async def close(self: Handle) -> None:
    """Closes the connections. Requests in flight may still complete, but are not retried.

    Later calls raise `ClientClosedError`, as do scans, watches and change streams after the results
    that they have buffered. Locks are lost, and expire.

    On a handle from `keyspace`, `with_options` or `session`, this does nothing.
    """
    if self._owns_connections:
        await self._settings.cluster.executor.close()


async def get(
    self: Handle,
    key: Data,
    *,
    sort: Data = b"",
    resolver: Resolver | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Entry:
    """Reads an entry. A missing entry is not an error: the result is false, and its value is None.

    Args:
        key: The partition key, which determines the replicas.
        sort: The sort key, which identifies the entry within its partition.
        resolver: Merges siblings into `Entry.value`. Without one, that is the newest sibling.
        level: Overrides the consistency level of this handle.
        timeout: Overrides the time limit of this handle, in seconds.
    """
    key, sort = to_key(key), to_bytes(sort, "sort")
    settings = self._override(level, timeout, resolver)
    found = await unary.get(await settings.enter(), key, sort)
    return to_entry(key, sort, found, settings.resolver)


async def put(
    self: Handle,
    key: Data,
    value: Data,
    *,
    sort: Data = b"",
    ttl: Duration | None = None,
    context: bytes | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Receipt:
    """Writes an entry.

    Args:
        key: The partition key.
        value: The value, up to 16 MiB.
        sort: The sort key.
        ttl: The seconds after which the value expires.
        context: The `context` of an earlier read or write of this entry. The write then replaces
            only those values, and later ones remain as siblings. By default, it replaces all.
        level: Overrides the consistency level of this handle.
        timeout: Overrides the time limit of this handle, in seconds.

    Raises:
        UnknownOutcomeError: The write may or may not have been applied. After any other error, it
            was not.
    """
    message = pb.PutRequest(
        key=to_key(key),
        sort=to_bytes(sort, "sort"),
        value=to_bytes(value, "value"),
        context=to_opaque(context, "context"),
        ttl_ms=to_ttl_ms(ttl),
    )
    scope = await self._override(level, timeout).enter()
    return to_receipt(await unary.write(scope, "Put", message))


async def delete(
    self: Handle,
    key: Data,
    *,
    sort: Data = b"",
    context: bytes | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Receipt:
    """Deletes one entry, if it exists. See `put`, and `delete_range` for a whole partition."""
    message = pb.DeleteRequest(
        key=to_key(key), sort=to_bytes(sort, "sort"), context=to_opaque(context, "context")
    )
    scope = await self._override(level, timeout).enter()
    return to_receipt(await unary.write(scope, "Delete", message))


async def update(
    self: Handle,
    key: Data,
    function: Callable[[bytes | None], Data | None],
    *,
    sort: Data = b"",
    ttl: Duration | None = None,
    keep_ttl: bool = False,
    resolver: Resolver | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> bytes | None:
    """Replaces an entry's value with `function(value)`, and returns that. None means no value.

    In a raft keyspace, this is atomic: after a conflict, it calls `function` again with the new
    value. Elsewhere, it merges siblings with `resolver` and replaces exactly the values that it
    has read, so a concurrent write becomes a sibling, or competes under last-writer-wins.

    By default, the old TTL is dropped: the new value expires only if `ttl` is set. With `keep_ttl`,
    an existing entry keeps its expiry time, which is the latest one if it has siblings, and `ttl`
    applies only to a new entry.

    Raises:
        UnresolvedSiblingsError: The entry has siblings, and there is no resolver.
        ConditionFailedError: The conflicts in a raft keyspace lasted until the timeout.
    """
    key, sort, ttl_ms = to_key(key), to_bytes(sort, "sort"), to_ttl_ms(ttl)
    scope = await self._override(level, timeout, resolver).enter()
    backoff = ConflictBackoff(scope.deadline)
    while True:
        found = await unary.get(scope, key, sort)
        entry = to_entry(key, sort, found, scope.settings.resolver)
        if len(entry.siblings) > 1 and scope.settings.resolver is None:
            message = f"the entry has {len(entry.siblings)} siblings; pass a resolver to merge them"
            raise UnresolvedSiblingsError(message)
        result = function(entry.value)
        value = None if result is None else to_bytes(result, "the result of the function")
        if not scope.routes.is_raft:
            request = pb.WriteRequest(key=key)
            context = None if scope.routes.is_local else entry.context
            ttl_ms = 0 if value is None else ttl_ms
            if keep_ttl and entry and value is not None:
                ttl_ms, expiries = 0, [it.expires_ms for it in found.values]
                if all(expiries):
                    if not scope.routes.accepts_expiry_times:
                        raise UnsupportedError("keep_ttl requires version 0.2.0; upgrade the nodes")
                    request.expires_ms.append(max(expiries))
            request.mutations.add(sort=sort, value=value, context=context, ttl_ms=ttl_ms)
            await unary.write(scope, "Write", request)
            return value
        swap = Transaction(key).require(sort, version=entry.version)
        if value is None:
            swap.delete(sort)
        else:
            swap.put(sort, value, ttl=ttl, keep_ttl=keep_ttl)
        try:
            await run_transaction(scope.settings, swap, scope.deadline)
            return value
        except ConditionFailedError:
            if (delay := backoff.next_delay()) is None:
                raise
        await scope.executor.sleep(delay)


async def write(
    self: Handle,
    key: Data,
    mutations: Iterable[Put | Delete],
    *,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Receipt:
    """Atomically applies up to 1,024 puts and deletes to the partition `key`. See `put`."""
    message = to_write_request(key, mutations)
    scope = await self._override(level, timeout).enter()
    return to_receipt(await unary.write(scope, "Write", message))


async def get_many(
    self: Handle,
    keys: Iterable[Key],
    *,
    resolver: Resolver | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> list[Entry]:
    """Reads any number of entries, and returns them in the same order. It is not a snapshot.

    Each key is a partition key, or a tuple of a partition key and a sort key. The timeout applies
    to each request of up to 512 keys. If any read fails, its error is raised.
    """
    check_collection(keys, "keys")
    pairs, settings = list(map(to_key_pair, keys)), self._override(level, timeout, resolver)
    responses = await batch.read(settings, [pb.KeyRef(key=key, sort=sort) for key, sort in pairs])
    return [
        to_entry(key, sort, found, settings.resolver)
        for (key, sort), found in zip(pairs, responses, strict=True)
    ]


async def write_batch(
    self: Handle,
    writes: Iterable[tuple[Data, Iterable[Put | Delete]]],
    *,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> list[Receipt]:
    """Applies any number of writes, each a partition key with its mutations as for `write`.

    Each write is atomic and is applied at most once, but the batch is not atomic. The writes are
    applied in any order, so no two should change the same entry. The timeout applies to each
    request of up to 512 mutations. If a whole request fails in an outage, the rest are not sent.

    Raises:
        BatchError: Some writes failed. Its `results` has the outcome of each.
    """
    check_collection(writes, "writes")
    messages = [to_write_request(*to_pair(it, "a write", "(key, mutations)")) for it in writes]
    return _to_receipts(await batch.write(self._override(level, timeout), messages))


def _to_receipts(outcomes: Iterable[pb.WriteResponse | TreeringError]) -> list[Receipt]:
    results = [it if isinstance(it, TreeringError) else to_receipt(it) for it in outcomes]
    errors = [it for it in results if isinstance(it, TreeringError)]
    if errors:
        message = f"{len(errors)} of {len(results)} writes failed, the first with: {errors[0]}"
        raise BatchError(message, results=results) from errors[0]
    return [it for it in results if isinstance(it, Receipt)]


async def put_many(
    self: Handle,
    # The key type of a mapping is invariant, so `Key` would reject a dict[str, str].
    items: Mapping[Any, Data] | Iterable[tuple[Key, Data]],
    *,
    ttl: Duration | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> list[Receipt]:
    """Writes a mapping, or pairs of a key and a value, as `write_batch` does.

    Each key is a partition key, or a tuple of a partition key and a sort key. If a key repeats, its
    last value is written, and all of its pairs have the outcome of that write.
    """
    entries = [(to_key_pair(key), value) for key, value in to_items(items)]
    messages = {
        (key, sort): to_write_request(key, [Put(sort, value, ttl=ttl)])
        for (key, sort), value in entries
    }
    outcomes = await batch.write(self._override(level, timeout), list(messages.values()))
    outcome_by_key = dict(zip(messages, outcomes, strict=True))
    return _to_receipts(outcome_by_key[key] for key, _ in entries)


async def delete_many(
    self: Handle,
    keys: Iterable[Key],
    *,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> list[Receipt]:
    """Deletes entries with `write_batch`. The keys are as for `get_many`."""
    check_collection(keys, "keys")
    writes = [(key, [Delete(sort)]) for key, sort in map(to_key_pair, keys)]
    return await write_batch(self, writes, level=level, timeout=timeout)


def scan(
    self: Handle,
    key: Data | None = None,
    *,
    prefix: Data = b"",
    start: Data = b"",
    end: Data | None = None,
    reverse: bool = False,
    keys_only: bool = False,
    limit: int | None = None,
    cursor: bytes | None = None,
    segment: tuple[int, int] | None = None,
    page_size: int = 1000,
    resolver: Resolver | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Scanner:
    """Returns an iterator over a partition in sort key order, or over the keyspace in token order.

    It is not a snapshot. If a node fails, it continues on another, without repeating or omitting an
    entry. In a `local` keyspace, it stays on its node. It sends nothing before the first iteration,
    and needs no closing.

    Args:
        key: The partition. By default, the whole keyspace is scanned.
        prefix: Selects the sort keys that start with this. It requires `key`, as the bounds do.
        start: The first sort key.
        end: The sort key before which the range ends.
        reverse: Returns the entries in descending order. The bounds keep their meaning.
        keys_only: Omits the values.
        limit: The maximum number of entries.
        cursor: Continues a scan of the same range and direction from its `cursor`.
        segment: (index, count) selects one of `count` disjoint parts of the keyspace.
        page_size: The maximum number of entries that are fetched at a time.
        resolver: Merges siblings, as in `get`.
        level: Overrides the consistency level of this handle.
        timeout: Overrides the time limit of this handle, which applies to each response.
    """
    message = pb.ScanRequest(
        key=b"" if key is None else to_key(key),
        reverse=bool(reverse),
        keys_only=bool(keys_only),
        cursor=to_opaque(cursor, "cursor"),
    )
    _set_range(message, prefix, start, end)
    if key is None and (message.sort_prefix or message.sort_from or message.sort_to):
        raise InvalidRequestError("prefix, start and end select sort keys, so they require a key")
    _set_segment(message, segment)
    limit = None if limit is None else to_integer(limit, "limit")
    settings = self._override(level, timeout, resolver)
    return Scanner(settings, message, limit, to_integer(page_size, "page_size", 1))


async def delete_range(
    self: Handle,
    key: Data,
    *,
    prefix: Data | None = None,
    start: Data | None = None,
    end: Data | None = None,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> int:
    """Deletes the partition `key`, or a range of it as in `scan`. Returns the number of entries.

    It is not atomic: it deletes the values that it has read, page by page, and the timeout applies
    to each page. If a node fails, it continues on another, and the count may then lack one page.
    In a `local` keyspace, it stays on its node. After an error, part of the range may be deleted,
    and calling it again is safe.

    An empty `prefix`, `start` or `end` is an error, because it would select the whole partition.
    """
    message = pb.DeleteRangeRequest(key=to_key(key))
    _set_range(message, _to_bound(prefix, "prefix"), _to_bound(start, "start"), end)
    return await stream.delete_range(self._override(level, timeout), message)


def _set_segment(
    message: pb.ScanRequest | pb.ChangesRequest, segment: tuple[int, int] | None
) -> None:
    if segment is not None:
        index, count = to_pair(segment, "segment", "(index, count)")
        message.segment.count = to_integer(count, "the segment count", 1, 2**32 - 1)
        message.segment.index = to_integer(index, "the segment index", 0, count - 1)


def _set_range(
    message: pb.ScanRequest | pb.DeleteRangeRequest, prefix: Data, start: Data, end: Data | None
) -> None:
    message.sort_prefix, message.sort_from = to_bytes(prefix, "prefix"), to_bytes(start, "start")
    message.sort_to = _to_bound(end, "end")


def _to_bound(value: Data | None, name: str) -> bytes:
    if value is None:
        return b""
    # The protocol takes an empty value for no bound, which would delete a whole partition.
    if not (bound := to_bytes(value, name)):
        raise InvalidRequestError(f"{name} must not be empty; use None for no bound")
    return bound


async def transact(
    self: Handle,
    transaction: Transaction,
    *,
    level: LevelLike | None = None,
    timeout: Duration | None = None,
) -> Committed:
    """Runs a transaction in raft keyspaces. All of its writes take effect once, or none does.

    If it spans partitions and conflicts with another, it is repeated after a random pause.

    Raises:
        ConditionFailedError: A condition does not hold. For that of `Lock.guard`, it is a
            `GuardFailedError`.
        ConflictError: The conflicts lasted until the timeout.
        NotACounterError, CounterOverflowError: An increment failed.
        UnknownOutcomeError: The transaction may or may not have committed.
    """
    return await run_transaction(self._override(level, timeout), transaction)


async def put_if(
    self: Handle,
    key: Data,
    value: Data,
    *,
    exists: bool | None = None,
    version: int | None = None,
    equals: Data | None = None,
    sort: Data = b"",
    ttl: Duration | None = None,
    timeout: Duration | None = None,
) -> int:
    """Writes an entry of a raft keyspace if a condition holds, and returns its new version.

    Pass exactly one of `exists`, `version` and `equals`; see `Transaction.require`.

    Raises:
        ConditionFailedError: The condition does not hold. `current[0]` is the entry's value.
    """
    swap = Transaction(key).require(sort, exists=exists, version=version, equals=equals)
    return (await transact(self, swap.put(sort, value, ttl=ttl), timeout=timeout)).version


async def delete_if(
    self: Handle,
    key: Data,
    *,
    exists: bool | None = None,
    version: int | None = None,
    equals: Data | None = None,
    sort: Data = b"",
    timeout: Duration | None = None,
) -> int:
    """Deletes an entry if a condition holds, and returns the deletion's version. See `put_if`."""
    swap = Transaction(key).require(sort, exists=exists, version=version, equals=equals)
    return (await transact(self, swap.delete(sort), timeout=timeout)).version


async def increment(
    self: Handle,
    key: Data,
    delta: int = 1,
    *,
    sort: Data = b"",
    ttl: Duration | None = None,
    timeout: Duration | None = None,
) -> int:
    """Adds `delta` to a counter in a raft keyspace, and returns its new value.

    A counter is a signed 64-bit integer that is stored as decimal text. An absent one counts as 0.
    `ttl` applies only if this call creates the counter. See `transact` for the errors.
    """
    transaction = Transaction(key).increment(sort, delta, ttl=ttl)
    return (await transact(self, transaction, timeout=timeout)).counter(0)


async def touch(
    self: Handle,
    key: Data,
    ttl: Duration | None,
    *,
    sort: Data = b"",
    timeout: Duration | None = None,
) -> bool:
    """Makes an entry of a raft keyspace expire `ttl` seconds from now, or never if that is None.

    The entry keeps its value and gets a new version. Returns false if it does not exist.
    """
    committed = await transact(self, Transaction(key).touch(sort, ttl), timeout=timeout)
    return committed.results[0] is not None


def lock(
    self: Handle, key: Data, *, ttl: Duration = 10.0, wait: Duration | None = None
) -> LockOptions:
    """Returns a lock in a raft keyspace, which a `with` statement acquires and releases.

    Entering raises `LockTimeoutError` after `wait`, and leaving raises `LockLostError` if the lock
    was lost meanwhile. Each request has the timeout of this handle. Waiters have no order.
    The lock is always written at `Level.QUORUM` and synced.

    Args:
        key: The partition whose entry with the empty sort key stores the owner.
        ttl: The seconds for which the lock outlives a holder that has died. The client renews it
            in the background after each third of this time, and counts it as lost after 90%.
        wait: How long to wait for other owners, and for the end of an outage. 0 tries once. By
            default, there is no limit, but the first attempt must reach the cluster.
    """
    seconds = to_seconds(ttl, "ttl")
    if not 0.1 <= seconds <= 365 * 86400:
        raise InvalidRequestError(f"a lock's ttl must be from 0.1 s to 365 days, not {seconds} s")
    return LockOptions(self._settings, to_key(key), seconds, to_wait(wait, "wait"))


def json(self: Handle) -> Handle:
    """Returns a view with the options of this handle, which reads and writes objects as JSON.

    For other operations, use `to_json` and the `json` property of their results.
    """
    return self


def watch(
    self: Handle,
    key: Data,
    *,
    sort: Data | None = None,
    prefix: Data | None = None,
    after: int | None = None,
    timeout: Duration | None = None,
) -> Watcher:
    """Returns an iterator over the changes of a partition of a raft keyspace, in order.

    If a node fails, it continues on another, without repeating or omitting a change. Use it in a
    `with` statement, or close it.

    `Client` returns once the watch has started. `AsyncClient` starts it in the background, before
    its own later requests for `key`. Await or enter the watch before another client writes.

    Args:
        key: The partition.
        sort: Selects one entry.
        prefix: Selects the sort keys that start with this.
        after: Starts after this version, such as the `tablet_version` of a read or the `version` of
            an earlier watch. By default, the watch starts now.
        timeout: How long to look for a node that serves the watch. To limit the wait for a change,
            use `poll`.
    """
    if sort is not None and prefix is not None:
        raise InvalidRequestError("pass either sort or prefix, not both")
    message = pb.WatchRequest(
        key=to_key(key),
        sort=None if sort is None else to_bytes(sort, "sort"),
        sort_prefix=None if prefix is None else to_bytes(prefix, "prefix"),
        after_version=None if after is None else to_integer(after, "after"),
    )
    return Watcher(self._override(None, timeout), message)


def changes(
    self: Handle,
    *,
    prefix: Data = b"",
    segment: tuple[int, int] | None = None,
    start: Literal["oldest", "now", "scan"] = "oldest",
    cursor: bytes | None = None,
    follow: bool = False,
    until: int | None = None,
    timeout: Duration | None = None,
) -> ChangeReader:
    """Returns an iterator over the change stream of a raft keyspace that keeps its changes.

    The changes of each entry arrive in order. It starts, fails over and closes as `watch` does.

    Args:
        prefix: Selects the partition keys that start with this.
        segment: (index, count) selects one of `count` disjoint parts of the keyspace.
        start: Without a cursor, starts at the "oldest" retained change, "now", or with a "scan" of
            the current entries that the later changes follow.
        cursor: Continues from the `cursor` of a stream with the same prefix and segment.
        follow: Waits for further changes. By default, the iterator ends once it has caught up.
        until: Catches up to this version instead of the latest one. The largest `latest_version` of
            several streams brings them all to one consistent state. It cannot be used in a scan.
        timeout: How long to look for a node that serves the stream.

    Raises:
        ChangesGapError: Changes after the cursor are lost. Iteration can raise this too.
    """
    if not isinstance(start, str) or start not in _STARTS:
        raise InvalidRequestError(f'start must be "oldest", "now" or "scan", not {start!r}')
    message = pb.ChangesRequest(
        key_prefix=to_bytes(prefix, "prefix"),
        start=_STARTS[start],
        cursor=to_opaque(cursor, "cursor"),
        follow=bool(follow),
        until_version=None if until is None else to_integer(until, "until"),
    )
    # The protocol takes it for no cursor, which could skip changes without a gap.
    if cursor is not None and not message.cursor:
        raise InvalidRequestError("cursor must not be empty; use None to begin at `start`")
    _set_segment(message, segment)
    return ChangeReader(self._override(None, timeout), message)


async def observe(
    self: Handle, key: Data, version: int, *, timeout: Duration | None = None
) -> None:
    """Makes this session's reads of the partition `key` at least as recent as `version`.

    Use it for a version that another client has received.
    """
    key, version = to_key(key), to_integer(version, "version")
    if self._settings.session is None:
        raise InvalidRequestError("observe requires a handle from session()")
    (await self._override(None, timeout).enter()).observe_version(key, version)
