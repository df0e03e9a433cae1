"""The runtime of `Client`. Its coroutines block the calling thread and never suspend."""

import os
import queue
import threading
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

import grpc

from .._core.failure import Failure
from .._core.runtime import Metadata
from .common import Dialer, Methods, end_of_stream, target, to_failure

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


class BlockingResponses:
    """Reads on a helper thread, because gRPC has no timeout for a single response."""

    def __init__(self, address: str, call: Any) -> None:
        self._address, self._call = address, call
        self._results: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._is_reading = False

    async def receive(self, timeout: float) -> Any | None:
        """See `Responses.receive`."""
        if not self._is_reading:
            self._is_reading = True
            threading.Thread(target=self._read, name="treering-stream", daemon=True).start()
        try:
            result = self._results.get(timeout=max(timeout, 0.0))
        except queue.Empty:
            return None
        self._is_reading = False
        if isinstance(result, Failure):
            raise result
        return result

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        self._call.cancel()

    def _read(self) -> None:
        try:
            self._results.put(next(self._call))
        except StopIteration:
            self._results.put(end_of_stream(self._address))
        except grpc.RpcError as error:
            self._results.put(to_failure(self._address, error))


class BlockingChannel:
    """A `Channel` on `grpc.Channel`."""

    def __init__(self, address: str, dialer: Dialer) -> None:
        credentials = dialer.credentials(address)
        if credentials is None:
            self._channel = grpc.insecure_channel(target(address), dialer.options())
        else:
            self._channel = grpc.secure_channel(target(address), credentials, dialer.options())
        self._address, self._methods = address, Methods(self._channel)

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """See `Channel.call`."""
        try:
            return self._methods[method](request, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            raise to_failure(self._address, error) from None

    def open(self, method: str, request: Any, metadata: Metadata) -> BlockingResponses:
        """See `Channel.open`."""
        return BlockingResponses(self._address, self._methods[method](request, metadata=metadata))

    async def close(self) -> None:
        """See `Channel.close`."""
        self._channel.close()


class BlockingRuntime:
    """A `Runtime` for threads. The number of threads already limits the calls in flight."""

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

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """See `Runtime.spawn`."""
        try:
            threading.Thread(target=run, args=[work], name="treering-health", daemon=True).start()
        except RuntimeError:
            # The process has too many threads, or is exiting. Requests must still work.
            work.close()

    async def close(self) -> None:
        """See `Runtime.close`."""

    async def sleep(self, seconds: float) -> None:
        """See `Runtime.sleep`."""
        time.sleep(seconds)  # noqa: ASYNC251

    async def acquire_slot(self, timeout: float) -> bool:
        """See `Runtime.acquire_slot`."""
        return True

    def release_slot(self) -> None:
        """See `Runtime.release_slot`."""
