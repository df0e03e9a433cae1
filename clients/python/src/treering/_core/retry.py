"""The retry policy: when to try again, how to mark the retry, and which error to report."""

import random
import secrets
from time import monotonic

from .._errors import TimedOutError, TreeringError, UnknownOutcomeError
from .failure import Failure, Kind

ATTEMPT_TIMEOUT_S = 1.0
"""The time after which the first attempt is overdue. It doubles after each overdue attempt."""
# A retry with less time would probably replace a definite error with an unknown outcome.
ATTEMPT_MIN_S = 0.05
_UNREACHABLE_DELAY_S = 0.05
# This many nodes are tried before the client honours a retry delay.
_IMMEDIATE_ATTEMPT_COUNT = 3
# The range of the longest pause after a conflict.
_CONFLICT_PAUSE_MIN_S = 0.002
_CONFLICT_PAUSE_MAX_S = 0.1


class Deadline:
    """The end of an operation. Unless it `is_fixed`, waiting in a queue can postpone it."""

    __slots__ = ("at", "is_fixed")

    def __init__(self, timeout: float, *, is_fixed: bool = True) -> None:
        self.at, self.is_fixed = monotonic() + timeout, is_fixed

    def remaining(self) -> float:
        """Returns the seconds that are left, which may be negative."""
        return self.at - monotonic()

    def postpone(self, at: float) -> None:
        """Moves the end to `at`, unless it is fixed or later."""
        if not self.is_fixed:
            self.at = max(self.at, at)


def to_node_timeout_ms(timeout: float) -> int:
    """Returns the timeout with which a node reports its own error before the client gives up."""
    return min(int(max(timeout, 0.0) * 900) + 1, 2**32 - 1)


def new_operation_id() -> int:
    """Returns a random ID. A counter would repeat its IDs in a forked process."""
    return secrets.randbits(64) or 1


class History:
    """What the failed attempts of one read or write imply."""

    __slots__ = ("_first_sent_at", "_is_write", "failure", "may_be_applied")

    def __init__(self, *, is_write: bool) -> None:
        self._is_write = is_write
        self._first_sent_at: float | None = None
        self.failure: Failure | None = None
        self.may_be_applied = False

    def begin_attempt(self, now: float) -> int:
        """Returns `age_ms` for a write that is sent now.

        It is 0 after plain rejections, because a marked retry can fail with FORGOTTEN.
        """
        if self._first_sent_at is None:
            self._first_sent_at = now
        age_ms = int((now - self._first_sent_at) * 1000) + 1
        return min(age_ms, 2**32 - 1) if self.may_be_applied else 0

    def record(self, failure: Failure) -> None:
        """Adds a failed attempt."""
        # Tracebacks would keep the data of the request, and the connection of its call.
        failure.__traceback__ = failure.__context__ = None
        self.may_be_applied |= self._is_write and failure.is_outcome_unknown
        if self.failure is None or failure.kind >= self.failure.kind:
            self.failure = failure

    def error(self) -> TreeringError:
        """Returns the error for the caller.

        A rejection does not prove that an earlier attempt failed. INVALID does, because it applies
        to all attempts.
        """
        if self.failure is None:
            return TimedOutError("the timeout expired before the request could be sent")
        error = self.failure.error
        if not self.may_be_applied or error.reason == "INVALID":
            return error
        if error.reason in ("UNKNOWN_OUTCOME", "FORGOTTEN"):
            return UnknownOutcomeError(str(error), reason=error.reason)
        message = f"the write may or may not have been applied; an attempt failed with: {error}"
        return UnknownOutcomeError(message, reason="UNKNOWN_OUTCOME")


class Schedule:
    """The timing of the attempts of one request."""

    __slots__ = ("_attempt_timeout", "_deadline", "_failure_count")

    def __init__(self, deadline: Deadline, attempt_timeout: float) -> None:
        self._deadline = deadline
        self._attempt_timeout = attempt_timeout
        self._failure_count = 0

    def remaining(self, now: float) -> float:
        """Returns the time until the deadline."""
        return self._deadline.at - now

    def attempt_timeout(self, now: float) -> float:
        """Returns the timeout of an attempt that starts now."""
        return min(self._attempt_timeout, self.remaining(now))

    def delay_after(self, failure: Failure, *, has_tried_all: bool, now: float) -> float | None:
        """Returns the pause before the next attempt, or None if there must be none."""
        if failure.kind is Kind.PERMANENT:
            return None
        self._failure_count += 1
        if failure.is_timeout:
            self._attempt_timeout = min(2 * self._attempt_timeout, self.remaining(now))
        delay = 0.0
        if has_tried_all:
            delay = failure.retry_delay or _UNREACHABLE_DELAY_S
        elif self._failure_count >= _IMMEDIATE_ATTEMPT_COUNT:
            delay = failure.retry_delay
        # The jitter keeps clients that were rejected together from returning together.
        delay *= random.uniform(1.0, 1.25)
        return delay if delay + ATTEMPT_MIN_S <= self.remaining(now) else None


class ConflictBackoff:
    """The pauses between the rounds of an operation that conflicts with others."""

    def __init__(self, deadline: Deadline) -> None:
        self._deadline = deadline
        self._pause_max = _CONFLICT_PAUSE_MIN_S
        self._remaining_at_start = deadline.remaining()
        self._reserve = deadline.remaining() / 10

    def next_delay(self) -> float | None:
        """Returns the pause before the next round, or None if there is no time for one."""
        pause, remaining = random.uniform(0, self._pause_max), self._deadline.remaining()
        self._pause_max = min(2 * self._pause_max, _CONFLICT_PAUSE_MAX_S)
        duration, self._remaining_at_start = self._remaining_at_start - remaining, remaining - pause
        # A round that the deadline interrupts would have an unknown outcome.
        return pause if pause + max(2 * duration, self._reserve) < remaining else None
