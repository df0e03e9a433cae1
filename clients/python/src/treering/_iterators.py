"""What the blocking and the asyncio iterators share."""

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._core.feed import ChangeReader, Watcher
from ._core.scan import Scanner
from ._io.blocking import run

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
U = TypeVar("U")


def returning(
    convert: Callable[[T], U], operation: Callable[Concatenate[S, P], T]
) -> Callable[Concatenate[S, P], U]:
    """Returns a method with the parameters and docstring of `operation` and a converted result."""

    @functools.wraps(operation)
    def method(self: S, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(operation(self, *args, **kwargs))

    signature = inspect.signature(operation)
    if isinstance(convert, type):
        signature = signature.replace(return_annotation=convert)
    method.__signature__ = signature  # type: ignore[attr-defined]
    # Otherwise `unittest.mock` would take the method for a coroutine function.
    del method.__wrapped__
    return method


def blocking(
    operation: Callable[Concatenate[S, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[S, P], T]:
    """Returns the method of the blocking interface for `operation`."""
    return returning(run, operation)


class ScanBase:
    """The position of a scan."""

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner

    @property
    def cursor(self) -> bytes | None:
        """The position after the last fully consumed page, for `scan(cursor=...)` on any client.

        It is exact once the iterator is exhausted. Within a page, a scan that resumes from it
        repeats the entries of that page. It is None at the start of the range.
        """
        return self._scanner.cursor

    @property
    def is_complete(self) -> bool:
        """True once the range has ended. After `limit` entries, false means that more may exist."""
        return self._scanner.is_complete


class WatchBase:
    """The position of a watch."""

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher

    @property
    def version(self) -> int:
        """The version up to which all changes have been returned, for `watch(after=...)`."""
        return self._watcher.version


class ChangeStreamBase:
    """The position of a change stream."""

    def __init__(self, reader: ChangeReader) -> None:
        self._reader = reader

    @property
    def cursor(self) -> bytes | None:
        """The position for `changes(cursor=...)` on any client, or None before the start.

        It is exact after `poll` and at the end. During iteration it advances page by page, so a
        stream that resumes from it can repeat changes, but omits none.
        """
        return self._reader.cursor

    @property
    def has_caught_up(self) -> bool:
        """True once every write that was acknowledged before the start has been returned.

        With `until`, it is true once the changes up to that version have been returned.

        When `poll` or the end of the stream makes it true, the changes so far are whole
        transactions, so they form a consistent state.
        """
        return self._reader.has_caught_up

    @property
    def latest_version(self) -> int | None:
        """The largest version of the stream's tablets at its start, or None before the start."""
        return self._reader.latest_version
