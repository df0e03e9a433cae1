"""The runtime of `AsyncClient`."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import grpc
import grpc.aio

from .._core.failure import disconnected
from .._core.runtime import Event, Metadata
from .._proto import kv_pb2 as pb
from .common import Dialer, Methods, Reader, target, to_failure

_STATUS_TIMEOUT_S = 5.0


class AsyncEvent:
    """An `Event` for tasks. Before Python 3.12, `asyncio.wait_for` can lose a cancellation."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: dict[asyncio.Future[None], None] = {}

    def is_set(self) -> bool:
        """See `Event.is_set`."""
        return self._is_set

    def set(self) -> None:
        """See `Event.set`."""
        self._is_set = True
        for waiter in self._waiters:
            _wake(waiter)

    def clear(self) -> None:
        """See `Event.clear`."""
        self._is_set = False

    async def wait(self, timeout: float) -> bool:
        """See `Event.wait`."""
        if not self._is_set:
            loop = asyncio.get_running_loop()
            waiter = loop.create_future()
            self._waiters[waiter] = None
            timer = None if math.isinf(timeout) else loop.call_later(timeout, _wake, waiter)
            try:
                await waiter
            finally:
                del self._waiters[waiter]
                if timer is not None:
                    timer.cancel()
        return self._is_set


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done() and not waiter.get_loop().is_closed():
        waiter.set_result(None)


class AsyncResponses(Reader):
    """Reads in a task of its own, because cancelling a read would cancel the call."""

    def _start_read(self) -> None:
        self._task = asyncio.create_task(self._read())
        self._task.add_done_callback(self._collect)

    def _collect(self, task: asyncio.Task[Any]) -> None:
        # A reference cycle would keep the call of a dropped stream open.
        del self._task
        error = None if task.cancelled() else task.exception()
        if isinstance(error, grpc.RpcError):
            self._finish_read(to_failure(self._address, error))
        elif error is not None:
            self._finish_read(disconnected(self._address, repr(error)))
        else:
            self._finish_read(None if task.cancelled() else task.result())

    async def _read(self) -> Any:
        if not self.has_headers:
            await self._call.initial_metadata()
            self.has_headers = True
        response = await self._call.read()
        if self._is_unary and await self._call.code() is not grpc.StatusCode.OK:
            await self._call.read()
        return None if response is grpc.aio.EOF else response


class AsyncResponse(AsyncResponses):
    """The response of a unary call."""

    async def _read(self) -> Any:
        return await self._call


class AsyncWatches(AsyncResponses):
    """The `Duplex` of a `Watches` call."""

    def __init__(self, address: str, channel: Any, metadata: Metadata, ready: Event) -> None:
        self._channel, self._metadata = channel, metadata
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        call = Methods(channel.stream_stream)["Watches"](self._drain(), metadata=metadata)
        super().__init__(address, "Watches", call, ready)

    def send(self, request: Any) -> None:
        """See `Duplex.send`."""
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        super().cancel()
        self._requests.put_nowait(None)

    async def _drain(self) -> AsyncIterator[Any]:
        while (request := await self._requests.get()) is not None:
            yield request

    async def _read(self) -> Any:
        try:
            return await super()._read()
        except grpc.aio.AioRpcError as error:
            # If the node rejects the call during a write, gRPC replaces its status with INTERNAL.
            # A call with a single request, which cancels no watch, returns the real one.
            if error.code() is grpc.StatusCode.INTERNAL:
                start = Methods(self._channel.unary_stream)["Watches"]
                request = pb.WatchesRequest()
                await start(request, timeout=_STATUS_TIMEOUT_S, metadata=self._metadata).read()
            raise


class AsyncChannel:
    """A `Channel` on `grpc.aio.Channel`."""

    def __init__(self, address: str, dialer: Dialer) -> None:
        credentials = dialer.credentials(address)
        if credentials is None:
            self._channel = grpc.aio.insecure_channel(target(address), dialer.options())
        else:
            self._channel = grpc.aio.secure_channel(target(address), credentials, dialer.options())
        self._address, self._methods = address, Methods(self._channel.unary_unary)
        self._streams = Methods(self._channel.unary_stream)

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """See `Channel.call`."""
        try:
            return await self._methods[method](request, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            raise to_failure(self._address, error) from None

    def start(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float
    ) -> AsyncResponse:
        """See `Channel.start`."""
        call = self._methods[method](request, timeout=timeout, metadata=metadata)
        return AsyncResponse(self._address, method, call, ready)

    def open(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float | None
    ) -> AsyncResponses:
        """See `Channel.open`."""
        call = self._streams[method](request, timeout=timeout, metadata=metadata)
        return AsyncResponses(self._address, method, call, ready)

    def open_watches(self, metadata: Metadata, ready: Event) -> AsyncWatches:
        """See `Channel.open_watches`."""
        return AsyncWatches(self._address, self._channel, metadata, ready)

    async def close(self) -> None:
        """See `Channel.close`."""
        await self._channel.close(None)


class AsyncRuntime:
    """A `Runtime` for the tasks of one event loop."""

    # With more, an event loop takes so long to serve them that their attempts become overdue.
    request_count_max: int | None = 256

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._loop: asyncio.AbstractEventLoop | None = None
        # An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def dial(self, address: str) -> AsyncChannel:
        """See `Runtime.dial`."""
        return AsyncChannel(address, self._dialer)

    def has_moved(self) -> bool:
        """See `Runtime.has_moved`."""
        loop = asyncio.get_running_loop()
        if loop is self._loop:
            return False
        if self._loop is not None and self._loop.is_running():
            raise RuntimeError(
                "this AsyncClient belongs to another event loop; create one per loop"
            )
        self._loop = loop
        return True

    def create_event(self) -> AsyncEvent:
        """See `Runtime.create_event`."""
        return AsyncEvent()

    def can_spawn(self) -> bool:
        """See `Runtime.can_spawn`."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return False
        return True

    def spawn(
        self, work: Coroutine[Any, Any, None], name: str, finish: Callable[[], None] | None = None
    ) -> None:
        """See `Runtime.spawn`."""
        task = asyncio.create_task(work, name=f"treering-{name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if finish is not None:
            task.add_done_callback(lambda _: finish())

    async def close(self) -> None:
        """See `Runtime.close`."""
        tasks = [task for task in self._tasks if task.get_loop() is asyncio.get_running_loop()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
