"""The I/O that the core requires. Calls fail by raising `Failure`."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeAlias

Metadata: TypeAlias = Sequence[tuple[str, str]]

MESSAGE_BYTES_MAX = 64 << 20
HEALTH_CHECK = "HealthCheck"
"""The method `Check` of the gRPC health service. Its request and response are encoded bytes."""


class Event(Protocol):
    """A flag that threads or tasks can wait for."""

    def is_set(self) -> bool:
        """Returns the flag."""

    def set(self) -> None:
        """Sets the flag, and wakes all waiters."""

    def clear(self) -> None:
        """Resets the flag."""

    async def wait(self, timeout: float) -> bool:
        """Returns true once the flag is set, or false after `timeout`, which may be infinite."""


class Responses(Protocol):
    """The responses of a call in flight."""

    @property
    def has_headers(self) -> bool:
        """True once the node has begun to respond."""

    @property
    def detects_silence(self) -> bool:
        """True if the call fails by itself when the node is silent for too long."""

    @property
    def queued_until(self) -> float:
        """When a request ahead of this one on a shared call last succeeded, or else 0."""

    def take(self) -> Any | None:
        """Returns the next response. After None, the call's event is set once it has arrived."""

    def cancel(self) -> None:
        """Ends the call."""


class Duplex(Responses, Protocol):
    """A call that also streams its requests."""

    def send(self, request: Any) -> None:
        """Queues a request."""


class Channel(Protocol):
    """A connection to one node, which is established by the first call."""

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """Calls a unary method of the Kv service, or `HEALTH_CHECK`."""

    def start(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float
    ) -> Responses:
        """Starts a unary call without waiting. It does not report its headers."""

    def open(
        self, method: str, request: Any, metadata: Metadata, ready: Event, timeout: float | None
    ) -> Responses:
        """Starts any call without waiting. It reports its headers, and costs more than `start`."""

    def open_watches(self, metadata: Metadata, ready: Event) -> Duplex:
        """Starts a `Watches` call."""

    async def close(self) -> None:
        """Closes the connection, which has no calls in flight."""


class Runtime(Protocol):
    """Creates channels, runs background work, and waits."""

    request_count_max: int | None
    """The limit on the requests in flight."""

    def dial(self, address: str) -> Channel:
        """Creates a channel to HOST:PORT."""

    def has_moved(self) -> bool:
        """Returns true once if the earlier channels belong to another process or event loop."""

    def create_event(self) -> Event:
        """Returns an event that is not set."""

    def can_spawn(self) -> bool:
        """Returns false if `spawn` needs an event loop, and none is running."""

    def spawn(
        self, work: Coroutine[Any, Any, None], name: str, finish: Callable[[], None] | None = None
    ) -> None:
        """Runs `work` in the background, and then `finish`, even after a cancellation.

        Raises `RuntimeError` if the process has too many threads, or is exiting.
        """

    async def close(self) -> None:
        """Cancels the background work, if it would otherwise outlive its event loop."""
