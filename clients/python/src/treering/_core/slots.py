"""Limits the requests in flight, and queues the others."""

from collections import OrderedDict
from time import monotonic

from .retry import ATTEMPT_MIN_S, Deadline
from .runtime import Event, Runtime


class Slots:
    """A queue for the tasks of one event loop. It does nothing if the runtime has no limit.

    A burst is no reason to fail, so waiting counts against a deadline only from the latest success
    of any request. In an outage, the whole queue therefore still fails within one timeout.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._free_count = runtime.request_count_max
        self._waiters: OrderedDict[Event, None] = OrderedDict()
        self._succeeded_at = 0.0

    @property
    def has_queue(self) -> bool:
        """True if any request waits for a slot."""
        return bool(self._waiters)

    async def acquire(self, deadline: Deadline, *, is_urgent: bool) -> bool:
        """Waits for a slot, ahead of the others if `is_urgent`. Returns false at the deadline."""
        if self._free_count is None:
            return True
        if self._free_count:
            self._free_count -= 1
            return True
        turn, budget = self._runtime.create_event(), deadline.remaining()
        self._waiters[turn] = None
        self._waiters.move_to_end(turn, last=not is_urgent)
        is_acquired = False
        try:
            await self.wait(turn, deadline)
            # A write that is sent just before its deadline would have an unknown outcome.
            is_acquired = turn.is_set() and deadline.remaining() >= min(ATTEMPT_MIN_S, budget / 2)
            return is_acquired
        finally:
            self._waiters.pop(turn, None)
            if turn.is_set() and not is_acquired:
                self.release()

    async def wait(self, event: Event, deadline: Deadline) -> bool:
        """Waits for an event that depends on the queue. Returns false at the deadline."""
        budget = deadline.remaining()
        while not event.is_set() and deadline.remaining() > 0:
            await event.wait(deadline.remaining())
            deadline.postpone(self._succeeded_at + budget)
        return event.is_set()

    def release(self) -> None:
        """Passes a slot to the next waiter."""
        if self._waiters:
            self._waiters.popitem(last=False)[0].set()
        elif self._free_count is not None:
            self._free_count += 1

    def record_success(self) -> None:
        """Records that the queue is advancing."""
        self._succeeded_at = monotonic()
