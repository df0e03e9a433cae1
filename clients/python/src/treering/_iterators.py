"""What the blocking and the asyncio iterators share."""

import functools
import inspect
from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar

from ._core.scan import Scanner
from ._core.watch import Watcher
from ._handle import Handle

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def returning(
    convert: Callable[[T], U], operation: Callable[Concatenate[Handle, P], T]
) -> Callable[Concatenate[Handle, P], U]:
    """Returns a method with the parameters and docstring of `operation` and a converted result."""

    @functools.wraps(operation)
    def method(self: Handle, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(operation(self, *args, **kwargs))

    signature = inspect.signature(operation)
    if isinstance(convert, type):
        signature = signature.replace(return_annotation=convert)
    method.__signature__ = signature  # type: ignore[attr-defined]
    # Otherwise `unittest.mock` would take the method for a coroutine function.
    del method.__wrapped__
    return method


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
