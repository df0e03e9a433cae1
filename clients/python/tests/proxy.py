"""A gRPC proxy in front of a real node, which records requests and injects faults."""

import contextlib
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from google.rpc import error_details_pb2, status_pb2

from treering._proto import kv_pb2 as pb

Forward = Callable[[], Iterator[bytes]]
Fault = Callable[[Forward, grpc.ServicerContext], Iterator[bytes]]


class Proxy(grpc.GenericRpcHandler):
    """Each call of a method consumes the next of `faults[method]`, if there is one.

    Like a node of version 0.2.0, it lacks `Watches`, unless `has_watches` is set.
    """

    def __init__(self, node_address: str) -> None:
        self.faults: dict[str, deque[Fault]] = defaultdict(deque)
        self.requests: dict[str, list[Any]] = defaultdict(list)
        self.has_watches = False
        self.call_counts: Counter[str] = Counter()
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        self._channel = grpc.insecure_channel(node_address, options)
        self._server = grpc.server(ThreadPoolExecutor(16), [self], options=options)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(0).wait()
        self._channel.close()

    def service(self, details: Any) -> Any:
        name = details.method.rsplit("/", 1)[1]
        self.call_counts[name] += 1
        if name == "Watches" and not self.has_watches:
            return None

        def record(request: bytes) -> bytes:
            if hasattr(pb, f"{name}Request"):
                self.requests[name].append(getattr(pb, f"{name}Request").FromString(request))
            return request

        def record_all(requests: Iterator[bytes]) -> Iterator[bytes]:
            # The client ends the call by cancelling it.
            with contextlib.suppress(grpc.RpcError):
                yield from map(record, requests)

        def handle(request: Any, context: grpc.ServicerContext) -> Iterator[bytes]:
            def forward() -> Iterator[bytes]:
                if name == "Watches":
                    call = self._channel.stream_stream(details.method)(record_all(request))
                else:
                    call = self._channel.unary_stream(details.method)(request)
                context.add_callback(call.cancel)
                try:
                    yield from call
                except grpc.RpcError as error:
                    context.set_trailing_metadata(error.trailing_metadata())
                    context.abort(error.code(), error.details())

            if name != "Watches":
                record(request)
            return self.faults[name].popleft()(forward, context) if self.faults[name] else forward()

        if name == "Watches":
            return grpc.stream_stream_rpc_method_handler(handle)
        return grpc.unary_stream_rpc_method_handler(handle)


def lose_response(forward: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
    next(forward())
    context.abort(grpc.StatusCode.UNAVAILABLE, "the response was lost")
    yield b""


def break_after_first(forward: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
    yield next(forward())
    context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")


def hang(_: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()
    yield from ()


def hang_after_first(forward: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
    yield next(forward())
    yield from hang(forward, context)


def unimplemented(_: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
    context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
    yield b""


def reject(reason: str, retry_ms: int = 0, **metadata: str) -> Fault:
    def fault(_: Forward, context: grpc.ServicerContext) -> Iterator[bytes]:
        status = status_pb2.Status()
        info = error_details_pb2.ErrorInfo(reason=reason, domain="treering", metadata=metadata)
        status.details.add().Pack(info)
        if retry_ms:
            delay = {"seconds": retry_ms // 1000, "nanos": retry_ms % 1000 * 10**6}
            status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay=delay))
        context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"rejected with {reason}")
        yield b""

    return fault
