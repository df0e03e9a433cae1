"""Node selection: the order in which the client tries nodes.

A node that fails a health check is avoided until it passes one. There is no timer: a request starts
the checks that are due, and does not wait for them.

A node that does not respond to a request must pass a check too. That does not prove that requests
succeed, so it is also avoided for a backoff period, and then probed by a single request. The
backoff doubles each time that the probe fails. Reads and writes probe separately, because a node
that is cut off from its peers can still read.
"""

import enum
import random
import threading
from collections.abc import Callable, Collection, Sequence
from time import monotonic
from typing import TypeAlias

from .failure import Failure

CHECK_TIMEOUT_S = 1.0
"""The timeout of a health check, including the time to connect."""
# Also the delay of the first check, which spares short-lived clients. A node serves for about this
# long after it has reported that it will stop.
_CHECK_INTERVAL_S = 0.5
_INITIAL_BACKOFF_S = 1.0
_DOUBLING_COUNT_MAX = 5
# A node counts as fast after this many responses, if the latest is within the busy period and none
# was late within the slow period.
_FAST_RESPONSE_COUNT = 16
_BUSY_PERIOD_S = 1.0
_SLOW_PERIOD_S = 60.0


class Health(enum.IntEnum):
    """The health of a node, from best to worst."""

    HEALTHY = enum.auto()
    """The node has passed its last check, or has had none."""
    SUSPECT = enum.auto()
    """The node has failed to respond to a request since then."""
    IMPAIRED = enum.auto()
    """The node reports that it is cut off from its peers, stalled, slow or about to stop."""
    UNRESPONSIVE = enum.auto()
    """The last check returned no status."""


class _Backoff:
    """The period for which either reads or writes avoid a node. The node's lock guards it."""

    def __init__(self) -> None:
        # Operations that fail together count once.
        self.failure_count = 0
        self.until = 0.0

    def start(self, failure_count: int, now: float) -> None:
        self.failure_count = failure_count
        self.until = now + _INITIAL_BACKOFF_S * (1 << min(failure_count - 1, _DOUBLING_COUNT_MAX))

    def reset(self, retry_delay: float, now: float) -> None:
        self.failure_count = 0
        self.until = now + retry_delay if retry_delay else 0.0


class Node:
    """The health of a node, as this client has observed it. It is thread-safe."""

    def __init__(self, address: str) -> None:
        self.address = address
        # A client prefers the same nodes throughout, so that they can batch its requests. Each
        # client has its own order, so that clients spread evenly.
        self.rank = random.SystemRandom().random()
        self.health = Health.HEALTHY
        self.check_due_at = monotonic() + _CHECK_INTERVAL_S
        self._reads, self._writes = _Backoff(), _Backoff()
        # If true, only the response to a write ends the backoff of writes.
        self._has_failed_write = False
        self._lock = threading.Lock()
        # These need no lock, because a lost update is harmless.
        self._response_count = 0
        self._slow_until = self._busy_until = 0.0

    def is_fast(self, now: float) -> bool:
        """Returns true if a late response is more likely due to a failure than to a slow link."""
        is_busy = self._response_count >= _FAST_RESPONSE_COUNT and now < self._busy_until
        return is_busy and now >= self._slow_until

    def record_latency(self, *, is_late: bool, now: float) -> None:
        """Records whether a successful request took longer than a first attempt may."""
        self._response_count += 1
        self._busy_until = now + _BUSY_PERIOD_S
        if is_late:
            self._slow_until = now + _SLOW_PERIOD_S

    @property
    def failure_count(self) -> int:
        """The number of consecutive failures to respond."""
        return max(self._reads.failure_count, self._writes.failure_count)

    def try_use(self, now: float, *, is_write: bool) -> bool:
        """Returns true if the node is healthy, or if the caller has claimed the probe."""
        if self.health is not Health.HEALTHY:
            return False
        backoff = self._writes if is_write else self._reads
        if not backoff.until:
            return True
        with self._lock:
            if now < backoff.until:
                return False
            if backoff.failure_count:
                backoff.start(backoff.failure_count + 1, now)
            return True

    def record(self, failure: Failure | None, *, is_write: bool, now: float) -> None:
        """Records the outcome of an attempt."""
        if failure is None and not (self._reads.until or self._writes.until):
            return
        with self._lock:
            if failure is not None and failure.is_unreachable:
                self.health = max(self.health, Health.SUSPECT)
                if failure.is_timeout:
                    self._slow_until = now + _SLOW_PERIOD_S
                self._has_failed_write |= is_write
                for backoff in (self._reads, self._writes):
                    backoff.start(max(backoff.failure_count, 1), now)
                return
            delay = failure.retry_delay if failure else 0.0
            self._reads.reset(delay, now)
            if is_write or not self._has_failed_write:
                self._has_failed_write = False
                self._writes.reset(delay, now)

    def claim_check(self, now: float) -> bool:
        """Returns true for one caller once a health check is due."""
        if now < self.check_due_at:
            return False
        with self._lock:
            if now < self.check_due_at:
                return False
            # The claim expires, because a check has no result if its event loop ends.
            self.check_due_at = now + CHECK_TIMEOUT_S + _CHECK_INTERVAL_S
            return True

    def record_check(self, health: Health, now: float) -> None:
        """Records the result of a health check. A recovery ends the backoff."""
        with self._lock:
            if health is Health.HEALTHY and self.health >= Health.IMPAIRED:
                self._has_failed_write = False
                for backoff in (self._reads, self._writes):
                    backoff.reset(0.0, now)
            self.health, self.check_due_at = health, now + _CHECK_INTERVAL_S


Plan: TypeAlias = Sequence[Sequence[Node]]
"""The nodes that may serve a request, as groups in order of preference. Groups may overlap."""


def choose(
    plan: Plan,
    tried: Collection[Node],
    now: float,
    check: Callable[[Node, float], None],
    *,
    is_write: bool,
) -> Node:
    """Returns the best node that is not in `tried`. The caller must send its request there.

    Calls `check` with that node and those that it skips, and the time.
    """
    avoided = []
    for group in plan:
        for node in group:
            if node not in tried:
                check(node, now)
                if node.try_use(now, is_write=is_write):
                    return node
                avoided.append(node)
    return min(avoided, key=lambda node: (node.health, node.failure_count))


def first_untried(plan: Plan, tried: Collection[Node]) -> Node:
    """Returns the first node that is not in `tried`, whatever its health."""
    return next(node for group in plan for node in group if node not in tried)


def has_untried(plan: Plan, tried: Collection[Node]) -> bool:
    """Returns true if `choose` has a node left."""
    return any(node not in tried for group in plan for node in group)
