"""The runtime of `AsyncClient`."""

import asyncio
from collections import deque
from collections.abc import Coroutine
from typing import Any

import grpc
import grpc.aio

from .._core.failure import Failure
from .._core.runtime import Metadata
from .common import Dialer, Methods, end_of_stream, target, to_failure

# With more calls in flight, an event loop takes so long to serve them that their attempts time out.
_CALL_COUNT_MAX = 256


class AsyncResponses:
    """Reads in a task of its own, because cancelling a read would cancel the call."""

    def __init__(self, address: str, call: Any) -> None:
        self._address, self._call = address, call
        self._reading: asyncio.Task[Any] | None = None

    async def receive(self, timeout: float) -> Any | None:
        """See `Responses.receive`."""
        reading = self._reading = self._reading or asyncio.create_task(self._read())
        if not reading.done():
            await asyncio.wait([reading], timeout=max(timeout, 0.0))
            if not reading.done():
                return None
        self._reading = None
        result = end_of_stream(self._address) if reading.cancelled() else reading.result()
        if isinstance(result, Failure):
            raise result
        return result

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        self._call.cancel()

    async def _read(self) -> Any:
        try:
            response = await self._call.read()
        except grpc.RpcError as error:
            return to_failure(self._address, error)
        return end_of_stream(self._address) if response is grpc.aio.EOF else response


class AsyncChannel:
    """A `Channel` on `grpc.aio.Channel`."""

    def __init__(self, address: str, dialer: Dialer) -> None:
        credentials = dialer.credentials(address)
        if credentials is None:
            self._channel = grpc.aio.insecure_channel(target(address), dialer.options())
        else:
            self._channel = grpc.aio.secure_channel(target(address), credentials, dialer.options())
        self._address, self._methods = address, Methods(self._channel)

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """See `Channel.call`."""
        try:
            return await self._methods[method](request, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            raise to_failure(self._address, error) from None

    def open(self, method: str, request: Any, metadata: Metadata) -> AsyncResponses:
        """See `Channel.open`."""
        return AsyncResponses(self._address, self._methods[method](request, metadata=metadata))

    async def close(self) -> None:
        """See `Channel.close`."""
        await self._channel.close(None)


class AsyncRuntime:
    """A `Runtime` for the tasks of one event loop."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._loop: asyncio.AbstractEventLoop | None = None
        self._free_slot_count = _CALL_COUNT_MAX
        self._waiters: deque[asyncio.Future[bool]] = deque()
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

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """See `Runtime.spawn`."""
        task = asyncio.create_task(work, name="treering-health")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """See `Runtime.close`."""
        tasks = [task for task in self._tasks if task.get_loop() is asyncio.get_running_loop()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def sleep(self, seconds: float) -> None:
        """See `Runtime.sleep`."""
        await asyncio.sleep(seconds)

    async def acquire_slot(self, timeout: float) -> bool:
        """See `Runtime.acquire_slot`."""
        if self._free_slot_count:
            self._free_slot_count -= 1
            return True
        # Before Python 3.12, `wait_for` on a semaphore can lose a cancellation or a slot.
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiters.append(waiter)
        timer = loop.call_later(timeout, _expire, waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled() and waiter.result():
                self.release_slot()
            raise
        finally:
            timer.cancel()

    def release_slot(self) -> None:
        """See `Runtime.release_slot`."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(True)
                return
        self._free_slot_count += 1


def _expire(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(False)
