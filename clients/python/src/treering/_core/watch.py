"""The state of a watch."""

from collections import deque
from time import monotonic

from .._arguments import Duration, to_seconds
from .._proto import kv_pb2 as pb
from .._results import Change
from .consumer import SingleConsumer
from .scope import Settings
from .stream import Stream

# A node reports progress this often, even without changes.
_PROGRESS_INTERVAL_S = 1.0


class Watcher:
    """Receives the changes of a watch. After an error or a cancellation, it can continue."""

    def __init__(self, settings: Settings, message: pb.WatchRequest) -> None:
        self._message = message
        self._stream = Stream(settings, "Watch", message, pause=_PROGRESS_INTERVAL_S)
        self._consumer = SingleConsumer("watch")
        # The changes up to `message.after_version` that the caller has not received yet.
        self._changes: deque[Change] = deque()
        self._has_started = False

    @property
    def version(self) -> int:
        """The version up to which the caller has received all changes."""
        return self._changes[0].version - 1 if self._changes else self._message.after_version

    async def start(self) -> None:
        """Waits for the first response, which fixes the version that the watch starts at."""
        if not self._has_started:
            with self._consumer:
                await self._receive(float("inf"))

    async def next_change(self) -> Change | None:
        """Waits for a change. Returns None once the watch is closed."""
        with self._consumer:
            return self._changes.popleft() if await self._fill(float("inf")) else None

    async def poll(self, timeout: Duration | None) -> list[Change]:
        """Waits for changes. Returns none after `timeout`, or once the watch is closed."""
        wait = float("inf") if timeout is None else to_seconds(timeout, "timeout", may_be_zero=True)
        with self._consumer:
            if not await self._fill(monotonic() + wait):
                return []
            changes = list(self._changes)
            self._changes.clear()
            return changes

    def close(self) -> None:
        """Ends the watch."""
        self._stream.close()

    async def _fill(self, deadline: float) -> bool:
        while not self._changes and not self._stream.is_closed:
            has_response = await self._receive(max(deadline - monotonic(), 0.0))
            if not has_response and monotonic() >= deadline:
                break
        return bool(self._changes) and not self._stream.is_closed

    async def _receive(self, wait: float) -> bool:
        response = await self._stream.receive(wait)
        if response is None:
            return False
        for change in response.changes:
            value = change.value.value if change.HasField("value") else None
            self._changes.append(Change(self._message.key, change.sort, value, change.version))
        # A replica that lags must not move the position back.
        self._message.after_version = max(self._message.after_version, response.version)
        self._has_started = True
        return True
