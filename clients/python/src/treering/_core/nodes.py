"""Node selection: the order in which the client tries nodes.

A node that does not respond is avoided for a backoff period, and then probed by a single request.
The backoff doubles each time that the probe fails.
"""

import random
import threading
from collections.abc import Collection, Sequence
from typing import TypeAlias

from .failure import Failure

_INITIAL_BACKOFF_S = 1.0
_DOUBLING_COUNT_MAX = 5


class Node:
    """The health of a node, as this client has observed it. It is thread-safe."""

    def __init__(self, address: str) -> None:
        self.address = address
        # A client prefers the same nodes throughout, so that they can batch its requests. Each
        # client has its own order, so that clients spread evenly.
        self.rank = random.SystemRandom().random()
        # Operations that fail together count once.
        self.failure_count = 0
        self._avoided_until = 0.0
        # A node that is cut off from its peers can still read, so only a write clears this.
        self._has_failed_write = False
        self._lock = threading.Lock()

    def try_use(self, now: float, *, is_write: bool) -> bool:
        """Returns true if the node is healthy, or if the caller has claimed the probe."""
        if not self._avoided_until:
            return True
        with self._lock:
            # A read must not use up a probe whose result it cannot record.
            if now < self._avoided_until or (self._has_failed_write and not is_write):
                return False
            if self.failure_count:
                self.failure_count += 1
                self._back_off(now)
            return True

    def record(self, failure: Failure | None, *, is_write: bool, now: float) -> None:
        """Records the outcome of an attempt."""
        if failure is None and not self._avoided_until:
            return
        with self._lock:
            if failure is not None and failure.is_unreachable:
                self._has_failed_write |= is_write
                self.failure_count = max(self.failure_count, 1)
                self._back_off(now)
            elif is_write or not self._has_failed_write:
                self._has_failed_write, self.failure_count = False, 0
                delay = failure.retry_delay if failure else 0.0
                self._avoided_until = now + delay if delay else 0.0

    def _back_off(self, now: float) -> None:
        doublings = min(self.failure_count - 1, _DOUBLING_COUNT_MAX)
        self._avoided_until = now + _INITIAL_BACKOFF_S * (1 << doublings)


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


def has_untried(plan: Plan, tried: Collection[Node]) -> bool:
    """Returns true if `choose` has a node left."""
    return any(node not in tried for group in plan for node in group)
