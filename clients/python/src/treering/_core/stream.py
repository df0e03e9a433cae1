"""A streaming call that continues on another node when it breaks."""

import contextlib
from collections.abc import Callable
from time import monotonic
from typing import Any, NamedTuple, TypeAlias

from .._errors import TreeringError
from .._proto import kv_pb2 as pb
from .executor import Request, log
from .failure import Failure, Kind, timed_out, unsupported
from .nodes import Node
from .pool import Connection, Pool
from .retry import History
from .runtime import Metadata, Responses
from .scope import Scope, Settings

StreamRequest: TypeAlias = pb.ScanRequest | pb.DeleteRangeRequest | pb.WatchRequest

# How long to wait for the status after the last response.
_END_TIMEOUT_S = 0.1
# gRPC needs a moment to deliver even a response that has already arrived.
_DELIVERY_TIMEOUT_S = 0.02


class _Call(NamedTuple):
    node: Node
    connection: Connection
    responses: Responses
    scope: Scope


class _Opening(Request[tuple[Connection, Responses, Any]]):
    """Starts a call, and waits for its first response."""

    def __init__(
        self, pool: Pool, method: str, message: StreamRequest, is_closed: Callable[[], bool]
    ) -> None:
        is_write = isinstance(message, pb.DeleteRangeRequest)
        super().__init__(is_write=is_write, size_bytes=message.ByteSize())
        self._pool, self._method, self._message = pool, method, message
        self._is_closed = is_closed

    def may_retry(self) -> bool:
        return not self._is_closed()

    async def attempt(
        self, connection: Connection, timeout: float, metadata: Metadata
    ) -> tuple[Connection, Responses, Any]:
        responses = connection.channel.open(self._method, self._message, metadata)
        self._pool.add_stream(connection, responses)
        try:
            first = await responses.receive(timeout)
            if first is None:
                raise timed_out(connection.address)
            # Version 0.1.0 returns no cursor, and ignores most options of a scan.
            if isinstance(first, pb.ScanResponse) and not first.cursor:
                raise unsupported(connection.address)
        except BaseException:
            self._pool.remove_stream(connection, responses)
            raise
        return connection, responses, first


class Stream:
    """The responses to `message`, from any number of calls.

    After each response, the owner must change `message` so that it continues after that response.
    A healthy node may be silent for `pause` seconds in addition to the timeout.
    """

    def __init__(
        self, settings: Settings, method: str, message: StreamRequest, *, pause: float = 0.0
    ) -> None:
        message.keyspace = settings.keyspace
        self._settings, self._method, self._message = settings, method, message
        self._executor = settings.cluster.executor
        self._is_write = isinstance(message, pb.DeleteRangeRequest)
        self._silence_max = settings.timeout + pause
        # When the pending read began. It continues between calls of `receive`.
        self._reading_since: float | None = None
        self._call: _Call | None = None
        self._last_node: Node | None = None
        self.is_closed = False

    async def receive(self, wait: float = float("inf")) -> Any | None:
        """Returns the next response, or None if `wait` expires or the stream is closed.

        Opening a call is limited by the timeout instead of `wait`.
        """
        call = self._call
        if call is not None:
            try:
                return await self._receive_from(call, wait)
            except Failure as failure:
                if self.is_closed:
                    return None
                self.disconnect()
                log.debug("a %s on %s broke: %r", self._method, call.node.address, failure.error)
                self._executor.record_failure(call.node, call.connection, failure, is_write=False)
                if failure.kind is Kind.PERMANENT:
                    history = History(is_write=self._is_write)
                    history.may_be_applied = self._is_write
                    history.record(failure)
                    raise history.error() from None
        try:
            return None if self.is_closed else await self._open()
        except TreeringError:
            # The owner has closed the stream meanwhile, and expects no more from it.
            if self.is_closed:
                return None
            raise

    async def finish(self) -> None:
        """Waits for the status after the last response, so that the call need not be reset."""
        if self._call is not None:
            # All responses have arrived, so the status does not matter.
            with contextlib.suppress(Failure):
                await self._call.responses.receive(_END_TIMEOUT_S)

    def disconnect(self) -> None:
        """Ends the current call. The next `receive` starts another."""
        call, self._call = self._call, None
        if call is not None:
            self._executor.pool.remove_stream(call.connection, call.responses)

    def close(self) -> None:
        """Ends the stream. Another thread may call this."""
        self.is_closed = True
        self.disconnect()

    async def _receive_from(self, call: _Call, wait: float) -> Any | None:
        now = monotonic()
        if self._reading_since is None:
            self._reading_since, wait = now, max(wait, _DELIVERY_TIMEOUT_S)
        patience = self._reading_since + self._silence_max - now
        response = await call.responses.receive(min(wait, max(patience, _DELIVERY_TIMEOUT_S)))
        if response is not None:
            self._reading_since = None
            call.scope.observe(self._message.key, response)
        elif patience <= wait:
            raise timed_out(call.node.address)
        return response

    async def _open(self) -> Any | None:
        scope, message = await self._settings.enter(), self._message
        if not isinstance(message, pb.WatchRequest):
            scope.set_options(message.options)
            message.options.timeout_ms = min(int(self._settings.timeout * 900) + 1, 2**32 - 1)
        if isinstance(message, pb.ScanRequest):
            token = scope.session_token(message.key)
            message.options.min_version = max(message.options.min_version, token)
        opening = _Opening(self._executor.pool, self._method, message, lambda: self.is_closed)
        if isinstance(message, pb.WatchRequest):
            # Any replica serves a watch, so a local one is preferred to the leader.
            tablet = scope.routes.tablet_of(message.key)
            plan = scope.routes.plan(tablet, needs_leader=False, must_be_local=False)
        else:
            plan = scope.plan(message.key, is_write=self._is_write)
        if self._last_node is not None:
            opening.history.may_be_applied = self._is_write
            # The cursor of a `local` keyspace is valid only on the node that returned it.
            if scope.routes.is_local:
                plan = [[self._last_node]]
        if self._is_write:
            # The entries that an abandoned attempt has deleted would be missing from the count.
            opening.attempt_timeout = max(opening.attempt_timeout, self._settings.timeout / 2)
        connection, responses, first = await self._executor.run(
            opening, plan, scope.deadline, is_local=scope.routes.is_local
        )
        node = next(it for group in plan for it in group if it.address == connection.address)
        self._call, self._last_node = _Call(node, connection, responses, scope), node
        self._reading_since = None
        if self.is_closed:
            self.disconnect()
            return None
        scope.observe(message.key, first)
        return first


async def delete_range(settings: Settings, message: pb.DeleteRangeRequest) -> int:
    """Deletes a range page by page, and returns the number of deleted entries."""
    stream, count = Stream(settings, "DeleteRange", message), 0
    try:
        while (page := await stream.receive()) is not None:
            count, message.cursor = count + page.deleted, page.cursor
            if page.is_last:
                await stream.finish()
                break
        return count
    finally:
        stream.close()
