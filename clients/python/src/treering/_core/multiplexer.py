"""Runs all watches of a connection on one `Watches` call.

One background reader distributes the events, and never waits for a consumer. A watch whose buffer
is full is cancelled on the node, and started again from its version once the buffer is empty.
"""

import itertools
import threading
import weakref
from collections import deque
from time import monotonic

from .._errors import WatchGapError
from .._proto import kv_pb2 as pb
from .failure import Failure, Kind, disconnected, from_message, timed_out
from .pool import Connection, Pool
from .runtime import Duplex, Event, Metadata, Responses, Runtime

# A watch buffers this much, plus one response.
_BUFFER_BYTES_MAX = 1 << 20
_RESPONSE_OVERHEAD_BYTES = 128
# Silence is counted in ticks, so that a pause of this process is not blamed on the node.
_TICK_S = 0.5


class Subscription:
    """The `Responses` of one watch. The multiplexer's lock guards it."""

    has_headers = False

    def __init__(
        self, owner: "Multiplexer", message: pb.WatchRequest, ready: Event, silence_max: float
    ) -> None:
        self._owner = owner
        self.message, self.ready, self.silence_max = message, ready, silence_max
        self.id = 0
        self.queued_until = 0.0
        self.is_paused = False
        # Encoded, because a decoded event keeps the events of the other watches in memory.
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0
        self._failure: Failure | None = None
        # The watch's own call, if the node lacks `Watches`.
        self._fallback: Responses | None = None

    @property
    def detects_silence(self) -> bool:
        """See `Responses.detects_silence`."""
        return self._fallback is None

    def take(self) -> pb.WatchResponse | None:
        """See `Responses.take`. `message` must continue after the responses taken so far."""
        with self._owner.lock:
            if self._buffer:
                encoded = self._buffer.popleft()
                self._buffer_bytes -= len(encoded) + _RESPONSE_OVERHEAD_BYTES
                return pb.WatchResponse.FromString(encoded)
            if self._failure is None:
                if self.is_paused:
                    self._owner.start(self)
                return None
            if self._failure.kind is not Kind.UNSUPPORTED:
                raise self._failure.copy()
            self._fallback = self._fallback or self._owner.open_fallback(self)
        return self._fallback.take()

    def cancel(self) -> None:
        """See `Responses.cancel`."""
        with self._owner.lock:
            self._owner.remove(self, self._fallback)

    def deliver(self, response: pb.WatchResponse) -> None:
        """Buffers a response, and pauses the watch if the buffer is full."""
        self._buffer.append(response.SerializeToString())
        self._buffer_bytes += len(self._buffer[-1]) + _RESPONSE_OVERHEAD_BYTES
        self.is_paused = self._buffer_bytes >= _BUFFER_BYTES_MAX
        self.ready.set()

    def fail(self, failure: Failure) -> None:
        """Ends the watch after the buffered responses."""
        self._failure = failure
        self.ready.set()


class Multiplexer:
    """The watches of one connection. Its call is open while it has any. It is thread-safe."""

    def __init__(
        self, runtime: Runtime, pool: Pool, connection: Connection, metadata: Metadata
    ) -> None:
        self._runtime, self._pool, self._metadata = runtime, pool, metadata
        self._connection = connection
        self.lock = threading.Lock()
        self._call: Duplex | None = None
        self._unsupported: Failure | None = None
        self._ids = itertools.count(1)
        # Weak, so that dropping a watch ends it. The garbage collector cannot take the lock.
        self._watches: dict[int, weakref.ref[Subscription]] = {}
        # The watches without a response. gRPC sends their requests one at a time, in order of ID.
        self._starting_ids: set[int] = set()
        self._dropped_ids: deque[int] = deque()

    def subscribe(self, message: pb.WatchRequest, ready: Event, silence_max: float) -> Subscription:
        """Starts a watch, which fails if the node is silent for `silence_max` seconds."""
        watch = Subscription(self, message, ready, silence_max)
        with self.lock:
            if self._unsupported is not None:
                watch.fail(self._unsupported)
            else:
                self.start(watch)
        return watch

    def start(self, watch: Subscription) -> None:
        """Starts or resumes a watch. The caller holds the lock."""
        if self._call is None:
            ready = self._runtime.create_event()
            call = self._connection.channel.open_watches(self._metadata, ready)
            self._pool.add_stream(self._connection, call)
            self._runtime.spawn(self._read(call, ready), "watches", lambda: self._end(call, None))
            self._call = call
        self._forget(watch.id)
        watch.id = id_ = next(self._ids)
        watch.is_paused = False
        self._watches[id_] = weakref.ref(watch, lambda _: self._dropped_ids.append(id_))
        self._starting_ids.add(id_)
        self._call.send(pb.WatchesRequest(id=id_, watch=watch.message))

    def remove(self, watch: Subscription, fallback: Responses | None) -> None:
        """Cancels a watch. The caller holds the lock."""
        self._cancel(watch.id)
        watch.fail(disconnected(self._connection.address, "the watch was cancelled"))
        if fallback is not None:
            self._pool.remove_stream(self._connection, fallback)

    def open_fallback(self, watch: Subscription) -> Responses:
        """Starts a `Watch` call."""
        channel = self._connection.channel
        call = channel.open("Watch", watch.message, self._metadata, watch.ready, None)
        self._pool.add_stream(self._connection, call)
        return call

    def _forget(self, id_: int) -> bool:
        self._starting_ids.discard(id_)
        return self._watches.pop(id_, None) is not None

    def _cancel(self, id_: int) -> None:
        if self._forget(id_) and self._call is not None:
            self._call.send(pb.WatchesRequest(id=id_))

    async def _read(self, call: Duplex, ready: Event) -> None:
        silence = 0.0
        while True:
            ready.clear()
            try:
                response = call.take()
            except Failure as failure:
                self._end(call, failure.copy())
                return
            if response is None and await ready.wait(_TICK_S):
                continue
            silence = silence + _TICK_S if response is None else 0.0
            with self.lock:
                if response is not None:
                    self._record_starts(response)
                    for event in response.events:
                        self._dispatch(call, event)
                self._remove_abandoned(silence)
                if not self._watches:
                    self._call = None
                    return

    def _record_starts(self, response: pb.WatchesResponse) -> None:
        """Reports progress only to the watches behind a started one, so a stuck one times out."""
        started = self._starting_ids & {it.id for it in response.events if it.HasField("changed")}
        if started:
            self._starting_ids -= started
            first, now = min(started), monotonic()
            for id_ in self._starting_ids:
                if id_ > first and (watch := self._watches[id_]()) is not None:
                    watch.queued_until = now

    def _dispatch(self, call: Duplex, event: pb.WatchesResponse.Event) -> None:
        reference = self._watches.get(event.id)
        watch = reference() if reference else None
        if watch is None or watch.is_paused:
            return
        if event.HasField("changed"):
            watch.deliver(event.changed)
            if watch.is_paused:
                call.send(pb.WatchesRequest(id=event.id))
        elif event.HasField("error"):
            self._forget(event.id)
            watch.fail(from_message(self._connection.address, event.error))
        elif event.HasField("oldest_version"):
            self._forget(event.id)
            oldest = event.oldest_version
            message = (
                f"the next changes are no longer retained, only those after version {oldest}; "
                "read the current state, and watch from its tablet_version"
            )
            watch.fail(Failure(Kind.PERMANENT, WatchGapError(message, oldest_version=oldest)))

    def _remove_abandoned(self, silence: float) -> None:
        """Removes the watches that were dropped, or for which the node has been silent too long."""
        while self._dropped_ids:
            self._cancel(self._dropped_ids.popleft())
        # A healthy node is silent for about 1 s.
        if silence > 2 * _TICK_S:
            for id_, reference in list(self._watches.items()):
                if (watch := reference()) is not None and silence >= watch.silence_max:
                    self._cancel(id_)
                    watch.fail(timed_out(self._connection.address))

    def _end(self, call: Duplex, failure: Failure | None) -> None:
        self._pool.remove_stream(self._connection, call)
        failure = failure or disconnected(self._connection.address, "the call was cancelled")
        with self.lock:
            if self._call is not call:
                return
            if failure.kind is Kind.UNSUPPORTED:
                self._unsupported = failure
            watches, self._watches, self._call = self._watches, {}, None
            self._starting_ids.clear()
            for reference in watches.values():
                if (watch := reference()) is not None:
                    watch.fail(failure)
