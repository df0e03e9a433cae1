"""The runtime of `Client`. Its coroutines block the calling thread and never suspend."""

import os
import queue
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import grpc

from .._core.runtime import Event, Metadata
from . import gevent
from .common import Dialer, Methods, Reader, target, to_failure

T = TypeVar("T")


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that awaits only this runtime."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    coroutine.close()
    raise AssertionError("the blocking runtime must not suspend")


class BlockingEvent:
    """An `Event` for threads."""

    def __init__(self) -> None:
        self._event = event = threading.Event()
        self.is_set, self.set, self.clear = event.is_set, event.set, event.clear

    async def wait(self, timeout: float) -> bool:
        """See `Event.wait`."""
        return self._event.wait(None if timeout >= threading.TIMEOUT_MAX else max(timeout, 0.0))


class BlockingResponses(Reader):
    """Reads on another thread, because gRPC has no timeout for a single response."""

    def _start_read(self) -> None:
        threading.Thread(target=self._read, name="treering-stream", daemon=True).start()

    def _read(self) -> None:
        result: Any = None
        try:
            self._call.initial_metadata()
            self.has_headers = True
            result = next(self._call, None)
            if self._is_unary and self._call.code() is not grpc.StatusCode.OK:
                result = to_failure(self._address, self._call)
        except grpc.RpcError as error:
            result = to_failure(self._address, error)
        finally:
            self._finish_read(result)


class BlockingResponse(Reader):
    """The response of a unary call."""

    def _start_read(self) -> None:
        self._call.add_done_callback(self._collect)

    def _collect(self, call: Any) -> None:
        is_ok = call.code() is grpc.StatusCode.OK
        self._finish_read(call.result() if is_ok else to_failure(self._address, call))


class BlockingWatches(BlockingResponses):
    """The `Duplex` of a `Watches` call."""

    def __init__(self, address: str, channel: Any, metadata: Metadata, ready: Event) -> None:
        self._requests: queue.Queue[Any] = queue.Queue()
        start = Methods(channel.stream_stream)["Watches"]
        call = start(iter(self._requests.get, None), metadata=metadata)
        super().__init__(address, "Watches", call, ready)

    def send(self, request: Any) -> None:
        """See `Duplex.send`."""
        self._requests.put(request)

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        super().cancel()
        self._requests.put(None)


class BlockingChannel:
    """A `Channel` on `grpc.Channel`."""

    def __init__(self, address: str, dialer: Dialer) -> None:
        self._has_greenlets = gevent.prepare(self)
        credentials = dialer.credentials(address)
        if credentials is None:
            self._channel = grpc.insecure_channel(target(address), dialer.options())
        else:
            self._channel = grpc.secure_channel(target(address), credentials, dialer.options())
        self._address, self._methods = address, Methods(self._channel.unary_unary)
        self._streams = Methods(self._channel.unary_stream)

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """See `Channel.call`."""
        try:
            if not self._has_greenlets:
                return self._methods[method](request, timeout=timeout, metadata=metadata)
            # A blocking call would occupy a native thread, whereas futures share one.
            future = self._methods[method].future(request, timeout=timeout, metadata=metadata)
            try:
                return future.result()
            finally:
                future.cancel()
        except grpc.RpcError as error:
            raise to_failure(self._address, error) from None

    def start(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float
    ) -> BlockingResponse:
        """See `Channel.start`."""
        call = self._methods[method].future(request, timeout=timeout, metadata=metadata)
        return BlockingResponse(self._address, method, call, ready)

    def open(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float | None
    ) -> BlockingResponses:
        """See `Channel.open`."""
        call = self._streams[method](request, timeout=timeout, metadata=metadata)
        return BlockingResponses(self._address, method, call, ready)

    def open_watches(self, metadata: Metadata, ready: Event) -> BlockingWatches:
        """See `Channel.open_watches`."""
        return BlockingWatches(self._address, self._channel, metadata, ready)

    async def close(self) -> None:
        """See `Channel.close`."""
        self._channel.close()


class BlockingRuntime:
    """A `Runtime` for threads. The number of threads already limits the calls in flight."""

    request_count_max: int | None = None

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._process = os.getpid()

    def dial(self, address: str) -> BlockingChannel:
        """See `Runtime.dial`."""
        return BlockingChannel(address, self._dialer)

    def has_moved(self) -> bool:
        """See `Runtime.has_moved`."""
        previous, self._process = self._process, os.getpid()
        return previous != self._process

    def create_event(self) -> BlockingEvent:
        """See `Runtime.create_event`."""
        return BlockingEvent()

    def can_spawn(self) -> bool:
        """See `Runtime.can_spawn`."""
        return True

    def spawn(
        self, work: Coroutine[Any, Any, None], name: str, finish: Callable[[], None] | None = None
    ) -> None:
        """See `Runtime.spawn`."""

        def main() -> None:
            try:
                run(work)
            finally:
                if finish is not None:
                    finish()

        try:
            threading.Thread(target=main, name=f"treering-{name}", daemon=True).start()
        except RuntimeError:
            work.close()
            raise

    async def close(self) -> None:
        """See `Runtime.close`."""
