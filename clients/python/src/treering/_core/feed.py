"""The state of a watch or of a change stream."""

import abc
import math
from collections import deque
from time import monotonic
from typing import Any, Generic, TypeVar

from .._arguments import Duration, to_wait
from .._proto import kv_pb2 as pb
from .._results import Change, KeyspaceChange, to_keyspace_change
from .consumer import SingleConsumer
from .runtime import Event
from .scope import Settings
from .stream import Stream

T = TypeVar("T")

_BACKLOG_TIME_S = 0.1


class Feed(abc.ABC, Generic[T]):
    """Receives changes. After an error or a cancellation, it can continue.

    Calls are opened in the background, so that a failover delays neither `poll` nor `close`.
    """

    def __init__(self, settings: Settings, stream: Stream, name: str) -> None:
        self._settings, self._stream = settings, stream
        self._runtime = settings.cluster.executor.runtime
        self._consumer = SingleConsumer(name)
        # The changes up to the position of the request that the caller has not received yet.
        self._changes: deque[T] = deque()
        self._has_started = False
        self._is_at_end = False
        # True if the latest response ends a `poll`, even without changes.
        self._has_news = False
        # Exists while a call is being opened, and is set when `_opened` has the outcome.
        self._opening: Event | None = None
        self._opened: Any = None

    def start_soon(self) -> None:
        """Starts in the background. The client's later requests for these keys wait for that."""
        if self._runtime.can_spawn():
            self._open_in_background(is_barrier=True)

    async def start(self) -> None:
        """Waits for the first response, which fixes the position that the feed starts at."""
        while not self._has_started and not self._stream.is_closed:
            with self._consumer:
                await self._receive(math.inf)

    async def next_change(self) -> T | None:
        """Waits for a change. Returns None at the end, or once the feed is closed."""
        with self._consumer:
            while not self._changes and not self._is_at_end and not self._stream.is_closed:
                await self._receive(math.inf)
            return self._pop() if self._changes and not self._stream.is_closed else None

    async def poll(self, timeout: Duration | None) -> list[T]:
        """Waits for changes. Returns none after `timeout`, at the end, or once it is closed."""
        deadline = monotonic() + to_wait(timeout, "timeout")
        with self._consumer:
            while not self._changes and not self._is_at_end and not self._stream.is_closed:
                has_response = await self._receive(max(deadline - monotonic(), 0.0))
                # Changes can follow the progress reports that have accumulated since the last call.
                is_late = monotonic() >= deadline + (_BACKLOG_TIME_S if has_response else 0.0)
                if is_late or (has_response and self._has_news):
                    break
            count = 0 if self._stream.is_closed else len(self._changes)
            return [self._pop() for _ in range(count)]

    def close(self) -> None:
        """Ends the feed. Another thread may call this."""
        self._stream.close()
        if (opening := self._opening) is not None:
            opening.set()

    @abc.abstractmethod
    def _accept(self, response: Any) -> None:
        """Buffers the changes of a response, and makes the request continue after them."""

    @abc.abstractmethod
    def _pop(self) -> T:
        """Returns the next buffered change, and advances the caller's position."""

    async def _receive(self, wait: float) -> bool:
        response: Any = None
        if self._opening is None and self._stream.is_connected:
            response = await self._stream.poll(wait)
        else:
            opening = self._opening or self._open_in_background(is_barrier=False)
            if not self._stream.is_closed and await opening.wait(wait):
                response, self._opened, self._opening = self._opened, None, None
        if response is None or self._stream.is_closed:
            return False
        if isinstance(response, Exception):
            raise response
        self._accept(response)
        self._has_started = True
        return True

    def _open_in_background(self, *, is_barrier: bool) -> Event:
        opening, barriers = self._runtime.create_event(), self._settings.cluster.barriers
        keyspace, key = self._settings.keyspace, self._stream.key

        async def open_call() -> None:
            try:
                self._opened = await self._stream.receive()
            except Exception as error:
                # The consumer raises it.
                self._opened = error

        def finish() -> None:
            if is_barrier:
                barriers.remove(keyspace, key, opening)
            opening.set()

        self._runtime.spawn(open_call(), "open", finish)
        if is_barrier:
            barriers.add(keyspace, key, opening)
        self._opening = opening
        return opening


class Watcher(Feed[Change]):
    """The changes of a partition. The caller has received all of them up to `version`."""

    def __init__(self, settings: Settings, message: pb.WatchRequest) -> None:
        super().__init__(settings, Stream(settings, "Watch", message), "watch")
        self._message = message
        self.version = message.after_version

    def _accept(self, response: pb.WatchResponse) -> None:
        for change in response.changes:
            value = change.value.value if change.HasField("value") else None
            self._changes.append(Change(self._message.key, change.sort, value, change.version))
        # A replica that lags must not move the position back.
        self._message.after_version = max(self._message.after_version, response.version)
        self._advance()

    def _pop(self) -> Change:
        change = self._changes.popleft()
        self._advance()
        return change

    def _advance(self) -> None:
        changes = self._changes
        self.version = changes[0].version - 1 if changes else self._message.after_version


class ChangeReader(Feed[KeyspaceChange]):
    """The changes of a keyspace. The caller has received all of them up to `cursor`."""

    def __init__(self, settings: Settings, message: pb.ChangesRequest) -> None:
        super().__init__(settings, Stream(settings, "Changes", message), "change stream")
        self._message = message
        self._is_consistent = False
        self.cursor: bytes | None = message.cursor or None
        self.has_caught_up = False
        self.latest_version: int | None = None

    def _accept(self, response: pb.ChangesResponse) -> None:
        self._changes += map(to_keyspace_change, response.changes)
        self._message.cursor, self._is_consistent = response.cursor, response.is_consistent
        self._has_news = response.is_consistent and not self.has_caught_up
        if self.latest_version is None:
            self.latest_version = response.latest_version
        if response.is_consistent:
            # A node rejects a call that resumes after this version.
            self._message.ClearField("until_version")
        if response.is_consistent and not self._message.follow:
            self._is_at_end = True
            self._stream.disconnect()
        self._advance()

    def _pop(self) -> KeyspaceChange:
        change = self._changes.popleft()
        self._advance()
        return change

    def _advance(self) -> None:
        if not self._changes:
            self.cursor = self._message.cursor
            self.has_caught_up |= self._is_consistent
