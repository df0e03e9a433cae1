"""The connections of a client."""

import threading
import weakref
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from .._errors import ClientClosedError
from .failure import Failure, Kind
from .runtime import Channel, Responses, Runtime

if TYPE_CHECKING:
    from .multiplexer import Multiplexer

# A node accepts 1,024 concurrent calls on a connection. Watches must not use them all.
_CALL_COUNT_MAX = 512


class Connection:
    """A channel and its users."""

    def __init__(self, address: str, channel: Channel) -> None:
        self.address = address
        self.channel = channel
        self.has_responded = False
        self.attempt_count = 0
        self.multiplexer: Multiplexer | None = None
        # Weak, so that dropping a watch ends its call.
        self.streams: weakref.WeakSet[Responses] = weakref.WeakSet()

    def load(self) -> int:
        """Returns the number of calls in flight."""
        return self.attempt_count + len(self.streams)


class Pool:
    """Keeps the connections to each node. It is thread-safe.

    A connection that fails is retired: new calls get a new connection, and the old one is closed
    once its calls have ended. That bypasses the reconnection backoff of gRPC, and replaces a
    connection that a firewall has silently dropped.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = threading.Lock()
        self._active: dict[str, list[Connection]] = {}
        self._retired: list[Connection] = []
        self._is_closed = False

    def acquire(self, address: str) -> Connection:
        """Returns a connection for one attempt. The caller must release it."""
        with self._lock:
            self._forget_foreign_connections()
            if self._is_closed:
                raise _closed()
            connections = self._active.setdefault(address, [])
            for connection in connections:
                if connection.load() < _CALL_COUNT_MAX:
                    break
            else:
                connection = Connection(address, self._runtime.dial(address))
                connections.append(connection)
            connection.attempt_count += 1
            return connection

    def share(self, connection: Connection) -> None:
        """Acquires the connection of an open stream."""
        with self._lock:
            connection.attempt_count += 1

    def multiplexer(
        self, connection: Connection, create: Callable[[], "Multiplexer"]
    ) -> "Multiplexer":
        """Returns the only multiplexer of a connection."""
        with self._lock:
            connection.multiplexer = connection.multiplexer or create()
            return connection.multiplexer

    def release(self, connection: Connection) -> None:
        """Ends an attempt."""
        with self._lock:
            connection.attempt_count -= 1

    def add_stream(self, connection: Connection, stream: Responses) -> None:
        """Keeps an acquired connection open until the stream is removed or dropped."""
        with self._lock:
            if self._is_closed:
                stream.cancel()
                raise _closed()
            connection.streams.add(stream)

    def remove_stream(self, connection: Connection, stream: Responses) -> None:
        """Ends a streaming call."""
        stream.cancel()
        with self._lock:
            connection.streams.discard(stream)

    def retire(self, connection: Connection) -> None:
        """Stops using a connection for new calls."""
        with self._lock:
            connections = self._active.get(connection.address, [])
            if connection in connections:
                connections.remove(connection)
                self._retired.append(connection)

    def restore(self, connection: Connection) -> None:
        """Undoes `retire` for a connection that was only slow, unless its successor works."""
        with self._lock:
            successors = self._active.get(connection.address)
            if successors is None or connection not in self._retired:
                return
            if not any(it.has_responded for it in successors):
                self._retired.remove(connection)
                self._retired += successors
                self._active[connection.address] = [connection]

    def retain(self, addresses: Collection[str]) -> None:
        """Retires the connections to all other addresses."""
        with self._lock:
            for address in [it for it in self._active if it not in addresses]:
                self._retired += self._active.pop(address)

    async def close(self) -> None:
        """Ends all streams. Each connection closes when its attempts have ended."""
        with self._lock:
            self._forget_foreign_connections()
            self._is_closed = True
        self.retain(())
        with self._lock:
            streams = [(it, stream) for it in self._retired for stream in it.streams]
        for connection, stream in streams:
            self.remove_stream(connection, stream)
        await self.close_unused()

    def _forget_foreign_connections(self) -> None:
        if self._runtime.has_moved():
            self._active, self._retired = {}, []

    async def close_unused(self) -> None:
        """Closes the retired connections whose calls have ended."""
        if not self._retired:
            return
        with self._lock:
            unused = [it for it in self._retired if not it.load()]
            self._retired = [it for it in self._retired if it not in unused]
        for connection in unused:
            await connection.channel.close()


def _closed() -> Failure:
    return Failure(Kind.PERMANENT, ClientClosedError("the client is closed"))
