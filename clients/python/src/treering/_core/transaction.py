"""Runs a transaction, and repeats it if the cluster aborts it."""

import dataclasses
from collections.abc import Iterable

from .._arguments import Level
from .._errors import InvalidRequestError, UnsupportedError
from .._proto import kv_pb2 as pb
from .._results import Committed, to_committed
from .._writes import Transaction, guard_indexes, to_transact_request
from . import batch, unary
from .retry import ConflictBackoff, Deadline, new_operation_id
from .scope import Scope, Settings

# Version 0.2.0 skips the fields that it lacks, and then rejects the request with one of these.
_ERRORS_OF_OLD_NODES = (
    "must set get, put, delete or increment",
    "must set exists, version or value",
    "the partition key has 0 bytes",
)
# A sort key that is unlikely to have a value, which the response would carry.
_PROBE_SORT = b"\xffprobe"


async def run(
    settings: Settings, transaction: Transaction, deadline: Deadline | None = None
) -> Committed:
    """Returns the result of a transaction. One that only has gets is a read."""
    message = to_transact_request(transaction, settings.keyspace)
    scope = await _enter(settings, message.keyspace, deadline)
    is_write = any(not step.HasField("get") for step in message.steps)
    send = _run_in_partition if message.key else _run_across_partitions
    try:
        response = await send(scope, message, is_write)
        return to_committed(message, response, guard_indexes(transaction))
    except InvalidRequestError as error:
        if not any(text in str(error) for text in _ERRORS_OF_OLD_NODES):
            raise
        raise UnsupportedError(
            "transactions across partitions, ranges, touch, keep_ttl and locks require version "
            "0.3.0; upgrade the nodes"
        ) from error


async def _run_in_partition(
    scope: Scope, message: pb.TransactRequest, is_write: bool
) -> pb.TransactResponse:
    if is_write:
        message.options.operation = new_operation_id()
    else:
        message.min_version = scope.session_token(message.key)
    call = unary.Call(scope, "Transact", message, is_write=is_write)
    response: pb.TransactResponse = await call.run()
    return response


async def _enter(settings: Settings, keyspace: str, deadline: Deadline | None) -> Scope:
    if keyspace and keyspace != settings.keyspace:
        settings = dataclasses.replace(settings, keyspace=keyspace)
    return await settings.enter(deadline)


async def _run_across_partitions(
    scope: Scope, message: pb.TransactRequest, is_write: bool
) -> pb.TransactResponse:
    parts: list[pb.Condition | pb.Step] = [*message.conditions, *message.steps]
    settings, deadline = scope.settings, scope.deadline
    if settings.level is Level.ONE:
        # Only leaders serve such a transaction.
        settings = dataclasses.replace(settings, level=Level.QUORUM)
    # The lookups come first, because no error may follow the commit. Only a session needs them all.
    keyspaces = {it.keyspace for it in parts} if settings.session else {""}
    scopes = {it: await _enter(settings, it, deadline) for it in keyspaces}
    if barriers := settings.cluster.barriers:
        for part in parts:
            await barriers.wait(part.keyspace or message.keyspace, [part.key], deadline)
    backoff, slowness = ConflictBackoff(deadline), 1
    while True:
        # A verdict is final for its operation ID.
        message.options.operation = new_operation_id()
        call = unary.Call(scopes[""], "Transact", message, is_write=is_write)
        call.attempt_timeout *= slowness
        response: pb.TransactResponse = await call.run(parts[0].key)
        is_aborted = response.verdict in (pb.VERDICT_CONFLICT, pb.VERDICT_UNAVAILABLE)
        if not is_aborted or (delay := backoff.next_delay()) is None:
            break
        if response.verdict == pb.VERDICT_UNAVAILABLE:
            slowness = min(2 * slowness, 16)
        await scope.executor.sleep(delay)
    if settings.session is not None:
        if response.version:
            for part in parts:
                scopes[part.keyspace].observe_version(part.key, response.version)
        elif not is_aborted:
            await _observe_leaders(scopes, parts)
    return response


async def _observe_leaders(
    scopes: dict[str, Scope], parts: Iterable[pb.Condition | pb.Step]
) -> None:
    """Fetches session tokens, which a transaction that wrote nothing does not return."""
    # Partitions that share a tablet in the routing table may have been separated by a split.
    partitions = dict.fromkeys((it.keyspace, it.key) for it in parts)
    for name, scope in scopes.items():
        # The response has the version of the tablet, whether or not the entry exists.
        keys = [pb.KeyRef(key=key, sort=_PROBE_SORT) for it, key in partitions if it == name]
        await batch.read(scope.settings, keys, scope.deadline)
