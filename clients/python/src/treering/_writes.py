"""The descriptions of writes to several entries: mutations and transactions."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Any

from ._arguments import Data, Duration, to_bytes, to_integer, to_key, to_name, to_opaque, to_ttl_ms
from ._errors import InvalidRequestError
from ._proto import kv_pb2 as pb


@dataclass(frozen=True, slots=True)
class Put:
    """A put within `write` or `write_batch`. The arguments are those of `Client.put`."""

    sort: Data
    value: Data
    _: KW_ONLY
    ttl: Duration | None = None
    context: bytes | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """A delete within `write` or `write_batch`. The arguments are those of `Client.delete`."""

    sort: Data
    _: KW_ONLY
    context: bytes | None = None


def to_write_request(key: Data, mutations: Iterable[Put | Delete]) -> pb.WriteRequest:
    """Converts the mutations of one partition."""
    request = pb.WriteRequest(key=to_key(key))
    for mutation in mutations:
        if not isinstance(mutation, (Put, Delete)):
            raise TypeError(f"a mutation must be a Put or a Delete, not {type(mutation).__name__}")
        added = request.mutations.add(
            sort=to_bytes(mutation.sort, "sort"), context=to_opaque(mutation.context, "context")
        )
        if isinstance(mutation, Put):
            added.value, added.ttl_ms = to_bytes(mutation.value, "value"), to_ttl_ms(mutation.ttl)
    return request


class Transaction:
    """Conditions, reads and writes in raft keyspaces, for `Client.transact`.

    All conditions are tested first. If they hold, the steps run in the order in which they were
    added, and each sees the effects of the earlier ones. There may be 1,024 of each. Every method
    takes a sort key, changes the transaction and returns it:

        Transaction("ada").require("checking", equals="100").increment("checking", -30)

    An entry is in the partition `key` of the handle's keyspace, unless the method is passed another
    `key` or `keyspace`:

        Transaction("ada").increment("checking", -30).increment("checking", 30, key="bob")
    """

    def __init__(self, key: Data) -> None:
        self._request = pb.TransactRequest(key=to_key(key))
        self._guard_indexes: tuple[int, ...] = ()

    def require(
        self,
        sort: Data,
        *,
        exists: bool | None = None,
        version: int | None = None,
        equals: Data | None = None,
        at_least: int | None = None,
        at_most: int | None = None,
        key: Data | None = None,
        keyspace: str | None = None,
    ) -> Transaction:
        """Adds a condition. Pass exactly one of `exists`, `version`, `equals` and a range.

        Args:
            sort: The sort key of the entry to test.
            exists: Whether the entry must have a value. An expired value counts as absent.
            version: The version that its value must have. 0 requires that it has no value.
            equals: The value that it must have.
            at_least: The smallest number that its counter may have. An absent one counts as 0.
            at_most: The largest such number.
            key: The partition, if it is not that of the transaction.
            keyspace: The keyspace, if it is not that of the handle.
        """
        has_range = at_least is not None or at_most is not None
        if has_range + sum(it is not None for it in (exists, version, equals)) != 1:
            raise InvalidRequestError(
                "a condition needs exactly one of exists, version and equals, or in a transaction "
                "a range with at_least or at_most"
            )
        if exists is not None and not isinstance(exists, bool):
            raise TypeError(f"exists must be a bool, not {type(exists).__name__}")
        condition = pb.Condition(**_locate(sort, key, keyspace))
        if has_range:
            if at_least is not None:
                condition.range.at_least = _to_counter(at_least, "at_least")
            if at_most is not None:
                condition.range.at_most = _to_counter(at_most, "at_most")
            if at_least is not None and at_most is not None and at_least > at_most:
                raise InvalidRequestError(f"at_least ({at_least}) exceeds at_most ({at_most})")
        elif equals is not None:
            condition.value = to_bytes(equals, "equals")
        elif version is not None and to_integer(version, "version") != 0:
            condition.version = version
        else:
            condition.exists = bool(exists)
        self._request.conditions.append(condition)
        return self

    def get(
        self, sort: Data, *, key: Data | None = None, keyspace: str | None = None
    ) -> Transaction:
        """Adds a step that reads an entry; see `Committed.value`."""
        self._request.steps.add(**_locate(sort, key, keyspace), get={})
        return self

    def put(
        self,
        sort: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        key: Data | None = None,
        keyspace: str | None = None,
    ) -> Transaction:
        """Adds a step that writes a value, which expires after `ttl` seconds if that is set.

        With `keep_ttl`, an existing entry keeps its expiry time, and `ttl` applies to a new one.
        """
        put = {"value": to_bytes(value, "value"), "ttl_ms": to_ttl_ms(ttl)}
        action = {"put_keeping_ttl" if keep_ttl else "put": put}
        self._request.steps.add(**_locate(sort, key, keyspace), **action)
        return self

    def delete(
        self, sort: Data, *, key: Data | None = None, keyspace: str | None = None
    ) -> Transaction:
        """Adds a step that deletes an entry."""
        self._request.steps.add(**_locate(sort, key, keyspace), delete={})
        return self

    def increment(
        self,
        sort: Data,
        delta: int = 1,
        *,
        ttl: Duration | None = None,
        key: Data | None = None,
        keyspace: str | None = None,
    ) -> Transaction:
        """Adds a step that adds to a counter; see `Client.increment` and `Committed.counter`."""
        increment = {"delta": _to_counter(delta, "delta"), "ttl_ms": to_ttl_ms(ttl)}
        self._request.steps.add(**_locate(sort, key, keyspace), increment=increment)
        return self

    def touch(
        self,
        sort: Data,
        ttl: Duration | None,
        *,
        key: Data | None = None,
        keyspace: str | None = None,
    ) -> Transaction:
        """Adds a step that changes a TTL; see `Client.touch`.

        Its result is a `Value` without data, or None if the entry is absent.
        """
        self._request.steps.add(**_locate(sort, key, keyspace), touch={"ttl_ms": to_ttl_ms(ttl)})
        return self


def _to_counter(number: int, name: str) -> int:
    return to_integer(number, name, -(2**63), 2**63 - 1)


def _locate(sort: Data, key: Data | None, keyspace: str | None) -> dict[str, Any]:
    return {
        "sort": to_bytes(sort, "sort"),
        "key": None if key is None else to_key(key),
        "keyspace": None if keyspace is None else to_name(keyspace, "keyspace"),
    }


def check_transaction(transaction: Transaction) -> None:
    """Rejects an argument of another type."""
    if not isinstance(transaction, Transaction):
        raise TypeError(f"expected a Transaction, not {type(transaction).__name__}")


def with_guard(transaction: Transaction, keyspace: str, key: bytes, owner: bytes) -> Transaction:
    """Returns a copy with the last condition that the lock `key` has this owner."""
    guarded = copy.deepcopy(transaction)
    guarded._guard_indexes += (len(guarded._request.conditions),)
    return guarded.require(b"", equals=owner, key=key, keyspace=keyspace)


def guard_indexes(transaction: Transaction) -> tuple[int, ...]:
    """Returns the indexes of the conditions that `with_guard` has added."""
    return transaction._guard_indexes


def to_transact_request(transaction: Transaction, keyspace: str) -> pb.TransactRequest:
    """Returns a new request, whose `key` is empty only if it has several partitions.

    `keyspace` is the default. That of the request is the one of its first condition or step.
    """
    check_transaction(transaction)
    request = pb.TransactRequest()
    request.CopyFrom(transaction._request)
    request.keyspace = keyspace
    parts: list[pb.Condition | pb.Step] = [*request.conditions, *request.steps]
    if any(it.key or it.keyspace for it in parts):
        partitions = [(it.keyspace or keyspace, it.key or request.key) for it in parts]
        request.keyspace, first_key = partitions[0]
        request.key = first_key if len(set(partitions)) == 1 else b""
        for part, (name, key) in zip(parts, partitions, strict=True):
            part.keyspace = "" if name == request.keyspace else name
            part.key = b"" if request.key else key
    return request
