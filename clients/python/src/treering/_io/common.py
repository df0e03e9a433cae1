"""What both runtimes share: channel settings, the method table and the decoding of a status."""

import abc
import os
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from .._core import failure
from .._core.failure import Failure, Kind
from .._core.runtime import HEALTH_CHECK, MESSAGE_BYTES_MAX, Event
from .._errors import ChangesGapError, InvalidRequestError, WatchGapError
from .._proto import kv_pb2 as pb

FilePath: TypeAlias = str | os.PathLike[str]

_OPTIONS: dict[str, str | int] = {
    "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
    # gRPC cannot mark its own retries with `age_ms`.
    "grpc.enable_retries": 0,
    "grpc.service_config_disable_resolution": 1,
    # A new channel must not inherit the connection or the backoff of a retired one.
    "grpc.use_local_subchannel_pool": 1,
    # An http_proxy variable is rarely meant for a database.
    "grpc.enable_http_proxy": 0,
}
# gRPC reports this only for a call that it has not sent. If the text ever changes, such a call
# counts as possibly sent, which is safe.
_NOT_CONNECTED = "failed to connect to all addresses"


@dataclass(frozen=True)
class Dialer:
    """The settings of new channels."""

    ca: FilePath | None
    certificate: FilePath | None
    key_file: FilePath | None
    grpc_options: tuple[tuple[str, str | int], ...]

    def check(self) -> None:
        """Validates the TLS files, for which gRPC would only report a failed connection."""
        if (self.certificate is None) != (self.key_file is None):
            raise InvalidRequestError("pass both certificate and key_file, or neither")
        if self.ca is None:
            if self.certificate is not None:
                raise InvalidRequestError("a client certificate requires TLS; also pass ca")
            return
        # Unlike the ssl module, this names a missing file.
        self._read_files()
        context, files = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), f"ca {os.fspath(self.ca)!r}"
        try:
            context.load_verify_locations(self.ca)
            if self.certificate is not None:
                files = "certificate and key_file"
                context.load_cert_chain(self.certificate, self.key_file, password="")
        except ssl.SSLError as error:
            raise InvalidRequestError(f"cannot load {files} as unencrypted PEM: {error}") from None

    def options(self) -> list[tuple[str, str | int]]:
        """Returns the channel arguments."""
        return list((_OPTIONS | dict(self.grpc_options)).items())

    def credentials(self, address: str) -> grpc.ChannelCredentials | None:
        """Reads the TLS files again, so that renewed certificates apply to new connections."""
        if self.ca is None:
            return None
        try:
            return grpc.ssl_channel_credentials(*self._read_files())
        except OSError as error:
            raise Failure(Kind.NOT_SENT, failure.disconnected(address, str(error)).error) from None

    def _read_files(self) -> list[bytes | None]:
        paths = self.ca, self.key_file, self.certificate
        return [None if path is None else Path(path).read_bytes() for path in paths]


def target(address: str) -> str:
    """Returns the gRPC target. Without the scheme, a host such as `unix` would be taken for one."""
    return f"dns:///{address}"


class Methods(dict[str, Any]):
    """The callables of a blocking or asyncio channel, by method name.

    `create` is the channel's `unary_unary`, `unary_stream` or `stream_stream`. These do not differ
    on the wire, but only a call with a stream of responses reports its headers on arrival.
    """

    def __init__(self, create: Any) -> None:
        super().__init__()
        self._create = create
        self[HEALTH_CHECK] = create("/grpc.health.v1.Health/Check")

    def __missing__(self, name: str) -> Any:
        method = pb.DESCRIPTOR.services_by_name["Kv"].methods_by_name[name]
        self[name] = self._create(
            f"/treering.v1.Kv/{name}",
            getattr(pb, method.input_type.name).SerializeToString,
            getattr(pb, method.output_type.name).FromString,
        )
        return self[name]


class Reader(abc.ABC):
    """`Responses` that are read in the background, one at a time and only on demand."""

    detects_silence = False
    queued_until = 0.0

    def __init__(self, address: str, method: str, call: Any, ready: Event) -> None:
        self._address, self._call, self._ready = address, call, ready
        # The response of a unary method counts only together with its status.
        self._is_unary = method not in ("Scan", "DeleteRange", "Watch", "Watches", "Changes")
        self._is_reading = False
        self._result: Any = None
        self.has_headers = False

    def take(self) -> Any | None:
        """See `Responses.take`."""
        if not self._is_reading:
            self._start_read()
            self._is_reading = True
        if (result := self._result) is None:
            return None
        if isinstance(result, Failure):
            raise result.copy()
        self._result, self._is_reading = None, False
        return result

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        self._call.cancel()

    @abc.abstractmethod
    def _start_read(self) -> None:
        """Starts a read that ends with `_finish_read`."""

    def _finish_read(self, result: Any) -> None:
        """Stores a response, a failure, or None for the end of the call."""
        self._result = end_of_stream(self._address) if result is None else result
        self._ready.set()


def end_of_stream(address: str) -> Failure:
    """Returns the failure for a read past the last response."""
    return failure.disconnected(address, "the node ended the call")


def to_failure(address: str, error: Any) -> Failure:
    """Classifies the `grpc.RpcError` of a call."""
    code, message = error.code(), error.details() or error.code().name
    info, retry = _details(error.trailing_metadata() or ())
    if info.reason == "WATCH_GAP":
        oldest_version = int(info.metadata.get("oldest_version") or 0)
        return Failure(Kind.PERMANENT, WatchGapError(message, oldest_version=oldest_version))
    if info.reason == "CHANGES_GAP":
        return Failure(Kind.PERMANENT, ChangesGapError(message, reason=info.reason))
    if info.reason:
        retry_delay = retry.retry_delay.ToMilliseconds() / 1000
        return failure.returned(address, code.value[0], info.reason, message, retry_delay)
    # The health service returns NOT_FOUND for a name that it lacks.
    if code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.NOT_FOUND):
        return failure.unsupported(address)
    # The node's gRPC layer reports an expired deadline as CANCELLED.
    if code is grpc.StatusCode.DEADLINE_EXCEEDED or message == "Timeout expired":
        return failure.timed_out(address)
    lost = failure.disconnected(address, message)
    is_unsent = code is grpc.StatusCode.UNAVAILABLE and message.startswith(_NOT_CONNECTED)
    return Failure(Kind.NOT_SENT, lost.error) if is_unsent else lost


def _details(trailers: Iterable[tuple[str, Any]]) -> tuple[Any, Any]:
    """Returns the ErrorInfo and the RetryInfo, which are empty unless a node has sent them."""
    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
    try:
        for key, value in trailers:
            if key == "grpc-status-details-bin":
                for detail in status_pb2.Status.FromString(value).details:
                    if not detail.Unpack(info):
                        detail.Unpack(retry)
    except DecodeError:
        info.Clear()
    if info.domain != "treering":
        info.Clear()
    return info, retry
