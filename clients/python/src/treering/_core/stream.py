"""A streaming call that continues on another node when it breaks."""

import contextlib
from time import monotonic
from typing import Any, NamedTuple, TypeAlias

from .._proto import kv_pb2 as pb
from .attempt import Attempt, Request
from .executor import Executor, log
from .failure import Failure, Kind, timed_out, unsupported
from .multiplexer import Multiplexer
from .nodes import Node, Plan
from .pool import Connection
from .retry import Deadline, to_node_timeout_ms
from .runtime import Event, Metadata, Responses
from .scope import Scope, Settings

StreamRequest: TypeAlias = (
    pb.ScanRequest | pb.DeleteRangeRequest | pb.WatchRequest | pb.ChangesRequest
)

# How long to wait for the status after the last response.
_END_TIMEOUT_S = 0.1
# gRPC needs a moment to deliver even a response that has already arrived.
_DELIVERY_TIMEOUT_S = 0.02
# A node reports the progress of a watch or a change stream this often, even without changes.
_PROGRESS_INTERVAL_S = 1.0


class _Call(NamedTuple):
    node: Node
    connection: Connection
    responses: Responses


class _NextResponse(Request[tuple[_Call, Any]]):
    """Obtains one response, and the call that has returned it."""

    is_stream = True

    def __init__(
        self, executor: Executor, method: str, message: StreamRequest, silence_max: float
    ) -> None:
        is_write = isinstance(message, pb.DeleteRangeRequest)
        super().__init__(method, is_write=is_write, size_bytes=message.ByteSize())
        self._executor, self._message, self._silence_max = executor, message, silence_max

    def prepare(self, timeout: float) -> StreamRequest:
        return self._message

    def open(
        self, connection: Connection, message: Any, metadata: Metadata, ready: Event, timeout: float
    ) -> Responses:
        runtime, pool = self._executor.runtime, self._executor.pool
        if isinstance(message, pb.WatchRequest):
            multiplexer = pool.multiplexer(
                connection, lambda: Multiplexer(runtime, pool, connection, metadata)
            )
            return multiplexer.subscribe(message, ready, self._silence_max)
        responses = connection.channel.open(self.method, message, metadata, ready, None)
        pool.add_stream(connection, responses)
        return responses

    def accept(self, attempt: Attempt, response: Any) -> tuple[_Call, Any]:
        # Version 0.1.0 returns no cursor, and ignores most options of a scan.
        if isinstance(response, pb.ScanResponse) and not response.cursor:
            raise unsupported(attempt.node.address)
        assert attempt.responses is not None
        return _Call(attempt.node, attempt.connection, attempt.responses), response


class Stream:
    """The responses to `message`, from any number of calls.

    After each response, the owner must change `message` so that it continues after that response.
    """

    def __init__(self, settings: Settings, method: str, message: StreamRequest) -> None:
        message.keyspace = settings.keyspace
        self.key = b"" if isinstance(message, pb.ChangesRequest) else message.key
        self._settings, self._method, self._message = settings, method, message
        self._executor = settings.cluster.executor
        self._ready = self._executor.runtime.create_event()
        self._silence_max = settings.timeout + _PROGRESS_INTERVAL_S
        # When the pending read began. It continues between calls of `poll`.
        self._reading_since: float | None = None
        self._request: _NextResponse | None = None
        self._scope: Scope | None = None
        self._call: _Call | None = None
        self._last_node: Node | None = None
        self.is_closed = False

    @property
    def is_connected(self) -> bool:
        """True while a call is open."""
        return self._call is not None

    async def receive(self) -> Any:
        """Returns the next response within the timeout, from the open call or from a new one."""
        if self._scope is None or self._call is None:
            self._scope = await self._settings.enter()
        else:
            self._scope.deadline = self._settings.start_timeout()
        scope, message, timeout = self._scope, self._message, self._settings.timeout
        if self._call is None and isinstance(message, (pb.ScanRequest, pb.DeleteRangeRequest)):
            await scope.wait_for_watches([self.key])
            scope.set_options(message.options)
            message.options.timeout_ms = to_node_timeout_ms(timeout)
        if isinstance(message, pb.ScanRequest):
            token = scope.session_token(message.key)
            message.options.min_version = max(message.options.min_version, token)
        request = _NextResponse(self._executor, self._method, message, self._silence_max)
        self._request = request
        request.wakeup, request.is_urgent = self._ready, self._settings.is_urgent
        if self.is_closed:
            request.is_cancelled = True
        if request.is_write:
            request.history.may_be_applied = self._last_node is not None
            # The entries that a losing attempt has deleted would be missing from the count.
            request.attempt_timeout = max(request.attempt_timeout, timeout / 2)
        plan, ongoing = self._plan(scope, request.is_write), None
        if (call := self._call) is not None:
            ongoing = Attempt(call.node, call.connection, timeout / 2)
            ongoing.responses, self._call = call.responses, None
        call, response = await self._executor.run(
            request, plan, scope.deadline, is_local=scope.routes.is_local, ongoing=ongoing
        )
        self._call, self._last_node, self._reading_since = call, call.node, None
        if self.is_closed:
            self.disconnect()
        scope.observe(self.key, response)
        return response

    async def poll(self, wait: float) -> Any | None:
        """Returns the next response of the open call, which may be idle.

        Returns None after `wait`, or if the call has ended and `receive` must open another.
        """
        if (call := self._call) is None or self._scope is None:
            return None
        try:
            response = await self._poll(call, wait)
        except Failure as failure:
            if self.is_closed:
                return None
            self.disconnect()
            log.debug("a %s on %s broke: %r", self._method, call.node.address, failure.error)
            self._executor.record_failure(call.node, call.connection, failure, is_write=False)
            if failure.kind is Kind.PERMANENT:
                raise failure.error from None
            self._executor.check_open()
            return None
        if response is not None:
            self._scope.observe(self.key, response)
        return response

    async def finish(self) -> None:
        """Waits for the status after the last response, so that the call need not be reset."""
        if self._call is not None:
            # All responses have arrived, so the status does not matter.
            with contextlib.suppress(Failure):
                await self._take(self._call, _END_TIMEOUT_S)

    def disconnect(self) -> None:
        """Ends the current call. The next `receive` starts another."""
        call, self._call = self._call, None
        if call is not None:
            self._executor.pool.remove_stream(call.connection, call.responses)

    def close(self) -> None:
        """Ends the stream, and makes a pending `receive` fail. Another thread may call this."""
        self.is_closed = True
        if self._request is not None:
            self._request.is_cancelled = True
        self.disconnect()
        self._ready.set()

    def _plan(self, scope: Scope, is_write: bool) -> Plan:
        if scope.routes.is_local and self._last_node is not None:
            # The cursor of a `local` keyspace is valid only on the node that returned it.
            return [[self._last_node]]
        if isinstance(self._message, pb.WatchRequest):
            # Any replica serves a watch, so a local one is preferred to the leader.
            tablet = scope.routes.tablet_of(self.key)
            return scope.routes.plan(tablet, needs_leader=False, must_be_local=False)
        return scope.plan(self.key, is_write=is_write)

    async def _poll(self, call: _Call, wait: float) -> Any | None:
        if call.responses.detects_silence:
            return await self._take(call, wait)
        now = monotonic()
        if self._reading_since is None:
            self._reading_since, wait = now, max(wait, _DELIVERY_TIMEOUT_S)
        patience = self._reading_since + self._silence_max - now
        response = await self._take(call, min(wait, max(patience, _DELIVERY_TIMEOUT_S)))
        if response is not None:
            self._reading_since = None
        elif patience <= wait:
            raise timed_out(call.node.address)
        return response

    async def _take(self, call: _Call, wait: float) -> Any | None:
        deadline = Deadline(wait)
        while True:
            self._ready.clear()
            response = call.responses.take()
            if response is not None or not await self._ready.wait(deadline.remaining()):
                return response


async def delete_range(settings: Settings, message: pb.DeleteRangeRequest) -> int:
    """Deletes a range page by page, and returns the number of deleted entries."""
    stream, count = Stream(settings, "DeleteRange", message), 0
    try:
        while True:
            page: pb.DeleteRangeResponse = await stream.receive()
            count, message.cursor = count + page.deleted, page.cursor
            if page.is_last:
                await stream.finish()
                return count
    finally:
        stream.close()
