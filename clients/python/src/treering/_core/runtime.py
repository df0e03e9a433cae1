"""The I/O that the core requires. Calls fail by raising `Failure`."""

from collections.abc import Coroutine, Sequence
from typing import Any, Protocol, TypeAlias

Metadata: TypeAlias = Sequence[tuple[str, str]]

MESSAGE_BYTES_MAX = 64 << 20
HEALTH_CHECK = "HealthCheck"
"""The method `Check` of the gRPC health service. Its request and response are encoded bytes."""


class Responses(Protocol):
    """The responses of a streaming call."""

    async def receive(self, timeout: float) -> Any | None:
        """Returns the next response, or None after `timeout`, which leaves the call intact."""

    def cancel(self) -> None:
        """Ends the call. A pending `receive` fails."""


class Channel(Protocol):
    """A connection to one node, which is established by the first call."""

    async def call(self, method: str, request: Any, timeout: float, metadata: Metadata) -> Any:
        """Calls a unary method of the Kv service, or `HEALTH_CHECK`."""

    def open(self, method: str, request: Any, metadata: Metadata) -> Responses:
        """Starts a streaming call of the Kv service."""

    async def close(self) -> None:
        """Closes the connection, which has no calls in flight."""


class Runtime(Protocol):
    """Creates channels, runs background work, and waits."""

    def dial(self, address: str) -> Channel:
        """Creates a channel to HOST:PORT."""

    def has_moved(self) -> bool:
        """Returns true once if the earlier channels belong to another process or event loop."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs brief background work, unless that is impossible."""

    async def close(self) -> None:
        """Cancels the background work, if it would otherwise outlive its event loop."""

    async def sleep(self, seconds: float) -> None:
        """Waits."""

    async def acquire_slot(self, timeout: float) -> bool:
        """Waits until another call may start. Returns false after `timeout`."""

    def release_slot(self) -> None:
        """Returns the slot of a call that has ended."""
