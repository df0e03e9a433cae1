"""The descriptions of writes to several entries of a partition: mutations and transactions."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass

from ._arguments import Data, Duration, to_bytes, to_integer, to_key, to_opaque, to_ttl_ms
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
    """Conditions, reads and writes in the partition `key`, for `Client.transact`.

    All conditions are tested first. If they hold, the steps run in the order in which they were
    added, and each sees the effects of the earlier ones. There may be 1,024 of each. Every method
    takes a sort key, changes the transaction and returns it:

        Transaction("ada").require("checking", equals="100").increment("checking", -30)
    """

    def __init__(self, key: Data) -> None:
        self._request = pb.TransactRequest(key=to_key(key))

    def require(
        self,
        sort: Data,
        *,
        exists: bool | None = None,
        version: int | None = None,
        equals: Data | None = None,
    ) -> Transaction:
        """Adds a condition. Pass exactly one of the keyword arguments.

        Args:
            sort: The sort key of the entry to test.
            exists: Whether the entry must have a value. An expired value counts as absent.
            version: The version that its value must have. 0 requires that it has no value.
            equals: The value that it must have.
        """
        if sum(it is not None for it in (exists, version, equals)) != 1:
            raise InvalidRequestError("a condition needs exactly one of exists, version and equals")
        if exists is not None and not isinstance(exists, bool):
            raise TypeError(f"exists must be a bool, not {type(exists).__name__}")
        condition = pb.Condition(sort=to_bytes(sort, "sort"))
        if equals is not None:
            condition.value = to_bytes(equals, "equals")
        elif version is not None and to_integer(version, "version") != 0:
            condition.version = version
        else:
            condition.exists = bool(exists)
        self._request.conditions.append(condition)
        return self

    def get(self, sort: Data) -> Transaction:
        """Adds a step that reads an entry; see `Committed.value`."""
        self._request.steps.add(sort=to_bytes(sort, "sort"), get={})
        return self

    def put(self, sort: Data, value: Data, *, ttl: Duration | None = None) -> Transaction:
        """Adds a step that writes a value, which expires after `ttl` seconds if that is set."""
        put = {"value": to_bytes(value, "value"), "ttl_ms": to_ttl_ms(ttl)}
        self._request.steps.add(sort=to_bytes(sort, "sort"), put=put)
        return self

    def delete(self, sort: Data) -> Transaction:
        """Adds a step that deletes an entry."""
        self._request.steps.add(sort=to_bytes(sort, "sort"), delete={})
        return self

    def increment(self, sort: Data, delta: int = 1, *, ttl: Duration | None = None) -> Transaction:
        """Adds a step that adds to a counter; see `Client.increment` and `Committed.counter`."""
        delta = to_integer(delta, "delta", -(2**63), 2**63 - 1)
        increment = {"delta": delta, "ttl_ms": to_ttl_ms(ttl)}
        self._request.steps.add(sort=to_bytes(sort, "sort"), increment=increment)
        return self


def to_transact_request(transaction: Transaction) -> pb.TransactRequest:
    """Returns a copy of the request, so that the transaction can be run again."""
    if not isinstance(transaction, Transaction):
        raise TypeError(f"expected a Transaction, not {type(transaction).__name__}")
    request = pb.TransactRequest()
    request.CopyFrom(transaction._request)
    return request
