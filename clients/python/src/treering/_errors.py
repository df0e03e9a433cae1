"""The exceptions. Their keyword arguments have defaults, so that they can be unpickled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._results import Receipt, Value


class TreeringError(Exception):
    """The base class of the client's errors. They are raised after the client stops retrying.

    Attributes:
        reason: The node's error reason, such as "OVERLOADED", or None if no node returned one.
    """

    def __init__(self, message: str, *, reason: str | None = None) -> None:
        super().__init__(message)
        self.reason = reason


class UnknownOutcomeError(TreeringError):
    """The write may or may not have been applied. Read the entry to find out.

    Calling the method again is a new write, which is not deduplicated against the first.
    """


class UnavailableError(TreeringError):
    """The cluster could not serve the request in time. Nothing was written, so a retry is safe."""


class UnreachableError(UnavailableError, ConnectionError):
    """No node responded."""


class TimedOutError(UnavailableError, TimeoutError):
    """A node or too many replicas did not respond before the timeout."""


class OverloadedError(UnavailableError):
    """The nodes are at capacity."""


class NoSpaceError(UnavailableError):
    """Too many replicas have a full disk."""


class ConflictError(UnavailableError):
    """Other transactions kept the entries of this one locked until the timeout."""


class InvalidRequestError(TreeringError, ValueError):
    """An argument is invalid, exceeds a limit, or does not suit the keyspace's engine."""


class KeyspaceNotFoundError(TreeringError):
    """The keyspace does not exist."""


class AuthenticationError(TreeringError):
    """The access token is missing or unknown."""


class PermissionDeniedError(TreeringError):
    """The access token lacks the permission or the keyspace."""


class UnsupportedError(TreeringError):
    """The nodes run a version that lacks the operation."""


class ClientClosedError(TreeringError):
    """The client has been closed."""


class TooManySiblingsError(TreeringError):
    """The entry's siblings are too many or too large. Overwrite the entry to replace them."""


class UnresolvedSiblingsError(TreeringError):
    """`update` found siblings, and has no resolver to merge them. Nothing was written."""


class ConditionFailedError(TreeringError):
    """A condition does not hold. Nothing was written.

    Attributes:
        index: The index of the first such condition.
        current: The value of each condition's entry, or None if it has none.
        tablet_version: The version at which the conditions were tested, for `watch(after=...)`.
            It is 0 for a transaction across partitions.
    """

    def __init__(
        self,
        message: str,
        *,
        index: int = 0,
        current: Sequence[Value | None] = (),
        tablet_version: int = 0,
    ) -> None:
        super().__init__(message)
        self.index = index
        self.current = current
        self.tablet_version = tablet_version


class _StepError(TreeringError):
    def __init__(self, message: str, *, step: int = 0) -> None:
        super().__init__(message)
        self.step = step


class NotACounterError(_StepError):
    """The increment at index `step` found a value that is not a counter. Nothing was written."""


class CounterOverflowError(_StepError):
    """The increment at index `step` would overflow 64 bits. Nothing was written."""


class WatchGapError(TreeringError):
    """The next changes are no longer retained. Read the current state, and watch from there.

    Attributes:
        oldest_version: The smallest version after which all changes are available.
    """

    def __init__(self, message: str, *, oldest_version: int = 0) -> None:
        super().__init__(message, reason="WATCH_GAP")
        self.oldest_version = oldest_version


class ChangesGapError(TreeringError):
    """Changes after the cursor are lost. Discard what was derived, and use `start="scan"`."""


class LockTimeoutError(TreeringError, TimeoutError):
    """Other owners held the lock for the whole of `wait`."""


class LockLostError(TreeringError):
    """The lock is no longer held, so another owner may have acquired it."""


class GuardFailedError(ConditionFailedError, LockLostError):
    """The condition that `Lock.guard` added does not hold. Nothing was written."""


class DecodeError(TreeringError, ValueError):
    """A stored value is not JSON."""


class BatchError(TreeringError):
    """Some writes of a batch failed. The others were applied.

    Attributes:
        results: The receipt or the error of each write, in the order of the batch.
    """

    def __init__(self, message: str, *, results: Sequence[Receipt | TreeringError] = ()) -> None:
        super().__init__(message)
        self.results = results
