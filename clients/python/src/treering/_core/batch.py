"""Reads and writes of many partitions.

The items are grouped by their preferred node, and sent in chunks, one after another. Each item has
its own outcome and operation ID, and a retry contains only the items that are still undecided.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from time import monotonic
from typing import Any

from .._errors import TreeringError, UnavailableError
from .._proto import kv_pb2 as pb
from .attempt import Attempt, Request
from .failure import Failure, Kind, from_message
from .nodes import Node
from .retry import Deadline, History, new_operation_id, to_node_timeout_ms
from .scope import Scope, Settings

_CHUNK_ENTRIES_MAX = 512
_CHUNK_BYTES_MAX = 1 << 20
# Smaller groups share a chunk, because an extra hop costs less than a call of their own.
_GROUP_ITEMS_MIN = 32


class _Item:
    __slots__ = ("history", "message", "result", "size_bytes")

    def __init__(self, message: pb.KeyRef | pb.WriteRequest, is_write: bool) -> None:
        self.message: Any = message
        self.size_bytes = message.ByteSize()
        self.history = History(is_write=is_write)
        # The response or the error, once the item is decided.
        self.result: Any = None


class _Chunk(Request[bool]):
    def __init__(self, scope: Scope, items: list[_Item], is_write: bool) -> None:
        method = "BatchWrite" if is_write else "MultiGet"
        size_bytes = sum(it.size_bytes for it in items)
        super().__init__(method, is_write=is_write, size_bytes=size_bytes)
        # Whether a write may have been applied is a property of each item.
        self.history = History(is_write=False)
        self._scope, self._items = scope, items
        # The items of each attempt, by the identity of its message.
        self._sent: dict[int, list[_Item]] = {}
        for item in items:
            if is_write:
                scope.set_options(item.message.options)
                item.message.options.operation = new_operation_id()
            else:
                item.message.min_version = scope.session_token(item.message.key)

    def may_retry(self) -> bool:
        return any(item.result is None for item in self._items)

    def record_lost_call(self, failure: Failure) -> None:
        for item in self._items:
            if item.result is None:
                item.history.record(failure)
                if not self._scope.is_retry_safe(item.history):
                    item.result = item.history.error()

    def accept(self, attempt: Attempt, response: Any) -> bool:
        retryable = None
        for item, outcome in zip(self._sent[id(attempt.message)], response.outcomes, strict=True):
            if outcome.HasField("error"):
                if item.result is not None:
                    continue
                rejection = from_message(attempt.node.address, outcome.error)
                item.history.record(rejection)
                if rejection.kind is Kind.PERMANENT or not self._scope.is_retry_safe(item.history):
                    item.result = item.history.error()
                else:
                    retryable = rejection
            else:
                item.result = outcome.written if self.is_write else outcome.found
                self._scope.observe(item.message.key, item.result)
        if retryable is not None:
            raise retryable
        return True

    def prepare(self, timeout: float) -> Any:
        pending = [item for item in self._items if item.result is None]
        message = self._build(pending, timeout)
        self._sent[id(message)] = pending
        return message

    def _build(self, items: list[_Item], timeout: float) -> Any:
        keyspace, messages = self._scope.settings.keyspace, [item.message for item in items]
        if not self.is_write:
            request = pb.MultiGetRequest(keyspace=keyspace, keys=messages)
            self._scope.set_options(request.options)
            return request
        now = monotonic()
        for item in items:
            item.message.options.age_ms = item.history.begin_attempt(now)
            item.message.options.timeout_ms = to_node_timeout_ms(timeout)
        return pb.BatchWriteRequest(keyspace=keyspace, writes=messages)


def _split(scope: Scope, items: list[_Item], is_write: bool) -> Iterator[list[_Item]]:
    by_node: dict[Node, list[_Item]] = defaultdict(list)
    for item in items:
        plan = scope.plan(item.message.key, is_write=is_write)
        by_node[next(node for group in plan for node in group)].append(item)
    groups = [group for group in by_node.values() if len(group) >= _GROUP_ITEMS_MIN]
    rest = [item for group in by_node.values() if len(group) < _GROUP_ITEMS_MIN for item in group]
    for group in [*groups, rest]:
        chunk: list[_Item] = []
        entry_count = size_bytes = 0
        for item in group:
            entries = max(len(item.message.mutations), 1) if is_write else 1
            entry_count, size_bytes = entry_count + entries, size_bytes + item.size_bytes
            if chunk and (entry_count > _CHUNK_ENTRIES_MAX or size_bytes > _CHUNK_BYTES_MAX):
                yield chunk
                chunk, entry_count, size_bytes = [], entries, item.size_bytes
            chunk.append(item)
        if chunk:
            yield chunk


async def _send(scope: Scope, items: list[_Item], is_write: bool) -> TreeringError | None:
    """Decides every item of a chunk. Returns the error if it had to give up on some."""
    try:
        plan = scope.plan(items[0].message.key, is_write=is_write)
        chunk = _Chunk(scope, items, is_write)
        await scope.executor.run(chunk, plan, scope.deadline, is_local=scope.routes.is_local)
    except TreeringError as error:
        for item in items:
            if item.result is None:
                item.result = item.history.error() if item.history.failure else error
        return error
    finally:
        # The first chunk shares its timeout with the lookup of the routes.
        scope.deadline = scope.settings.start_timeout()
    return None


async def read(
    settings: Settings, keys: Sequence[pb.KeyRef], deadline: Deadline | None = None
) -> list[pb.GetResponse]:
    """Returns the response for each key, or raises the first error. All chunks share `deadline`."""
    items = [_Item(key, is_write=False) for key in keys]
    scope = await settings.enter(deadline)
    await scope.wait_for_watches(it.key for it in keys)
    for chunk in _split(scope, items, is_write=False):
        scope.deadline = deadline or scope.deadline
        await _send(scope, chunk, is_write=False)
        for item in chunk:
            if isinstance(item.result, TreeringError):
                raise item.result
    return [item.result for item in items]


async def write(
    settings: Settings, writes: Sequence[pb.WriteRequest]
) -> list[pb.WriteResponse | TreeringError]:
    """Returns the outcome of each write. It stops early if the cluster is unavailable."""
    items = [_Item(message, is_write=True) for message in writes]
    scope = await settings.enter()
    await scope.wait_for_watches(it.key for it in writes)
    for chunk in _split(scope, items, is_write=True):
        error = await _send(scope, chunk, is_write=True)
        is_outage = isinstance(error, UnavailableError) or (
            error is not None and error.reason == "UNKNOWN_OUTCOME"
        )
        # Without this, an outage would cost one timeout for each chunk.
        if is_outage and all(isinstance(item.result, TreeringError) for item in chunk):
            unsent = UnavailableError(f"not sent, because earlier writes failed with: {error}")
            return [unsent if item.result is None else item.result for item in items]
    return [item.result for item in items]
