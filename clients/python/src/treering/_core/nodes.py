"""Node selection: the order in which the client tries nodes.

A node that does not respond is avoided for a backoff period, and then probed by a single request.
The backoff doubles each time that the probe fails. Reads and writes probe separately, because a
node that is cut off from its peers can still read.
"""

import random
import threading
from collections.abc import Collection, Sequence
from typing import TypeAlias

from .failure import Failure

_INITIAL_BACKOFF_S = 1.0
_DOUBLING_COUNT_MAX = 5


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
        self._reads, self._writes = _Backoff(), _Backoff()
        # If true, only the response to a write ends the backoff of writes.
        self._has_failed_write = False
        self._lock = threading.Lock()

    @property
    def failure_count(self) -> int:
        """The number of consecutive failures to respond."""
        return max(self._reads.failure_count, self._writes.failure_count)

    def try_use(self, now: float, *, is_write: bool) -> bool:
        """Returns true if the node is healthy, or if the caller has claimed the probe."""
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
                self._has_failed_write |= is_write
                for backoff in (self._reads, self._writes):
                    backoff.start(max(backoff.failure_count, 1), now)
                return
            delay = failure.retry_delay if failure else 0.0
            self._reads.reset(delay, now)
            if is_write or not self._has_failed_write:
                self._has_failed_write = False
                self._writes.reset(delay, now)


Plan: TypeAlias = Sequence[Sequence[Node]]
"""The nodes that may serve a request, as groups in order of preference. Groups may overlap."""


def choose(plan: Plan, tried: Collection[Node], now: float, *, is_write: bool) -> Node:
    """Returns the best node that is not in `tried`. The caller must send its request there."""
    avoided = []
    for group in plan:
        for node in group:
            if node not in tried:
                if node.try_use(now, is_write=is_write):
                    return node
                avoided.append(node)
    return min(avoided, key=lambda node: node.failure_count)


def first_untried(plan: Plan, tried: Collection[Node]) -> Node:
    """Returns the first node that is not in `tried`, whatever its health."""
    return next(node for group in plan for node in group if node not in tried)


def has_untried(plan: Plan, tried: Collection[Node]) -> bool:
    """Returns true if `choose` has a node left."""
    return any(node not in tried for group in plan for node in group)
