"""A request, and one attempt of it that can be observed while it is in flight."""

import abc
from time import monotonic
from typing import Any, Generic, TypeVar

from .._errors import InvalidRequestError
from .failure import Failure, Kind
from .nodes import Node
from .pool import Connection
from .retry import ATTEMPT_TIMEOUT_S, Deadline, History
from .runtime import HEALTH_CHECK, MESSAGE_BYTES_MAX, Event, Metadata, Responses

T = TypeVar("T")

# Leaves room for the options that each attempt sets.
_REQUEST_BYTES_MAX = MESSAGE_BYTES_MAX - 1024


class Request(abc.ABC, Generic[T]):
    """A request that can be attempted on any node."""

    # If true, the call stays open after the first response.
    is_stream = False
    # If true, the request precedes those that wait for a slot.
    is_urgent = False
    # If true, no attempt is awaited any longer. Set `wakeup` afterwards.
    is_cancelled = False
    # The event that the responses set. By default, the executor creates one.
    wakeup: Event | None = None

    def __init__(self, method: str, *, is_write: bool, size_bytes: int = 0) -> None:
        if size_bytes > _REQUEST_BYTES_MAX:
            raise InvalidRequestError(
                f"the request has {size_bytes} bytes, and the limit is {_REQUEST_BYTES_MAX}; "
                "split it into smaller requests"
            )
        self.method, self.is_write, self.size_bytes = method, is_write, size_bytes
        self.history = History(is_write=is_write)
        self.may_have_large_response = method in ("Get", "MultiGet", "Scan")
        # Allows 1 microsecond per byte for the transfer.
        self.attempt_timeout = ATTEMPT_TIMEOUT_S + size_bytes / 1e6

    def cached_result(self) -> T | None:
        """Returns the result if another task has obtained it while this one was waiting."""
        return None

    def may_retry(self) -> bool:
        """Returns false if no further attempt may start, even though time remains."""
        return True

    @abc.abstractmethod
    def prepare(self, timeout: float) -> Any:
        """Returns the message of an attempt that is overdue after `timeout`."""

    def open(
        self, connection: Connection, message: Any, metadata: Metadata, ready: Event, timeout: float
    ) -> Responses:
        """Starts a call."""
        channel = connection.channel
        start = channel.open if self.may_have_large_response else channel.start
        return start(self.method, message, metadata, ready, timeout)

    @abc.abstractmethod
    def accept(self, attempt: "Attempt", response: Any) -> T:
        """Converts a response. Raises `Failure` if it does not complete the request."""

    def record_lost_call(self, failure: Failure) -> None:
        """Records that a call has failed as a whole, or is overdue."""


class Attempt:
    """One attempt on one node. It is overdue at `due_at`."""

    def __init__(self, node: Node, connection: Connection, timeout: float) -> None:
        self.node, self.connection, self.timeout = node, connection, timeout
        self.started_at = monotonic()
        self.due_at = self.started_at + timeout
        self.is_overdue = False
        self.is_connecting = False
        # The time that the operation had left when the request was sent.
        self._budget = 0.0
        self.message: Any = None
        self.responses: Responses | None = None

    def connect(self, ready: Event, deadline: Deadline) -> None:
        """Connects first, so that a failure to connect differs from a lost or slow response."""
        self.is_connecting, channel = True, self.connection.channel
        self.responses = channel.start(HEALTH_CHECK, b"", (), ready, deadline.remaining())

    def has_connected(self) -> bool:
        """Returns true once `connect` has succeeded. Raises `Failure` if it has failed."""
        assert self.responses is not None
        try:
            if self.responses.take() is None:
                return False
        except Failure as failure:
            # Any error response proves the connection too.
            if failure.is_unreachable:
                raise
        self.connection.has_responded = True
        return True

    def send(
        self, request: Request[Any], metadata: Metadata, ready: Event, deadline: Deadline
    ) -> None:
        """Sends the request. The call may last until the deadline."""
        self.is_connecting, self.is_overdue = False, False
        self.due_at, self.message = monotonic() + self.timeout, request.prepare(self.timeout)
        timeout = self._budget = deadline.remaining()
        self.responses = request.open(self.connection, self.message, metadata, ready, timeout)

    def discount_queueing(self, deadline: Deadline) -> None:
        """Excludes the wait behind successful requests. A retry would only lengthen that queue."""
        assert self.responses is not None
        if (at := self.responses.queued_until) > self.started_at:
            self.started_at, self.due_at = at, max(self.due_at, at + self.timeout)
            deadline.postpone(at + self._budget)

    def classify(self, failure: Failure) -> Failure:
        """Returns what a failure of the current call means for the request."""
        if self.is_connecting:
            return Failure(Kind.NOT_SENT, failure.error, is_timeout=failure.is_timeout)
        return failure
