"""Classifies the failure of one attempt."""

import copy
import enum

from .. import _errors as errors
from .._proto import kv_pb2 as pb

_UNAUTHENTICATED = 16
# The reasons that prove that the request was not executed.
_ERRORS: dict[str, type[errors.TreeringError]] = {
    "UNAVAILABLE": errors.UnavailableError,
    "OVERLOADED": errors.OverloadedError,
    "TIMED_OUT": errors.TimedOutError,
    "TOO_MANY_SIBLINGS": errors.TooManySiblingsError,
    "CLOCK_SKEW": errors.UnavailableError,
    "NO_SPACE": errors.NoSpaceError,
    "STORE_FAILED": errors.UnavailableError,
    "INVALID": errors.InvalidRequestError,
    "NO_SUCH_KEYSPACE": errors.KeyspaceNotFoundError,
    "NOT_ALLOWED": errors.PermissionDeniedError,
    "DRAINING": errors.UnavailableError,
}


class Kind(enum.IntEnum):
    """The kinds of failure. A later kind explains more, so it is the one to report."""

    UNSUPPORTED = enum.auto()
    """The node is too old for the request."""
    NO_RESPONSE = enum.auto()
    """The request may have been sent, but no response arrived."""
    NOT_SENT = enum.auto()
    """The request did not reach a node of this cluster."""
    TEMPORARY = enum.auto()
    """The node returned an error with a retry delay."""
    PERMANENT = enum.auto()
    """A retry cannot succeed."""


class Failure(Exception):
    """The failure of one attempt. `error` is what the caller gets if the attempt is the last."""

    def __init__(
        self,
        kind: Kind,
        error: errors.TreeringError,
        *,
        retry_delay: float = 0.0,
        is_timeout: bool = False,
        is_outcome_unknown: bool = False,
    ) -> None:
        super().__init__(str(error))
        self.kind = kind
        self.error = error
        self.retry_delay = retry_delay
        self.is_timeout = is_timeout
        self.is_outcome_unknown = is_outcome_unknown or kind is Kind.NO_RESPONSE

    def copy(self) -> "Failure":
        """Returns a failure to raise. Raising a stored one would keep its traceback alive."""
        duplicate = Failure(self.kind, self.error)
        vars(duplicate).update(vars(self), error=copy.copy(self.error))
        return duplicate

    @property
    def is_unreachable(self) -> bool:
        """True if no node of this cluster responded."""
        return self.kind in (Kind.NO_RESPONSE, Kind.NOT_SENT)


def returned(address: str, code: int, reason: str, message: str, retry_delay: float) -> Failure:
    """Classifies an error that a node returned."""
    if reason == "OTHER_CLUSTER":
        return Failure(
            Kind.NOT_SENT, errors.UnreachableError(f"{address}: {message}", reason=reason)
        )
    error_class = _ERRORS.get(reason, errors.TreeringError)
    if code == _UNAUTHENTICATED:
        error_class = errors.AuthenticationError
        message = "the cluster requires a valid access token; pass it to the client as token="
    return Failure(
        Kind.TEMPORARY if retry_delay else Kind.PERMANENT,
        error_class(message, reason=reason),
        retry_delay=retry_delay,
        is_timeout=reason in ("TIMED_OUT", "UNKNOWN_OUTCOME"),
        # This covers UNKNOWN_OUTCOME, FORGOTTEN, UNSPECIFIED and the reasons of later versions.
        is_outcome_unknown=reason not in _ERRORS,
    )


def from_message(address: str, error: pb.Error) -> Failure:
    """Classifies the error of one item of a batch."""
    is_known = error.reason in pb.ErrorReason.values()
    name = pb.ErrorReason.Name(error.reason) if is_known else "UNSPECIFIED"
    reason = name.removeprefix("ERROR_REASON_")
    return returned(address, error.code, reason, error.message, error.retry_after_ms / 1000)


def timed_out(address: str) -> Failure:
    """Returns the failure of a node that did not respond in time."""
    error = errors.TimedOutError(f"{address} did not respond in time")
    return Failure(Kind.NO_RESPONSE, error, is_timeout=True)


def disconnected(address: str, detail: str) -> Failure:
    """Returns the failure of a call whose connection or stream broke."""
    return Failure(Kind.NO_RESPONSE, errors.UnreachableError(f"cannot reach {address}: {detail}"))


def unsupported(address: str) -> Failure:
    """Returns the failure of a node that lacks the method."""
    message = f"{address} does not support this operation; check the address, or upgrade the node"
    return Failure(Kind.UNSUPPORTED, errors.UnsupportedError(message))
