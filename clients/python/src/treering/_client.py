"""The blocking interface."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from . import _operations as operations
from ._arguments import Duration
from ._core.watch import Watcher
from ._handle import Handle
from ._io.blocking import BlockingRuntime, run
from ._io.common import Dialer
from ._iterators import ScanBase, WatchBase, returning
from ._results import Change, Entry, Page

P = ParamSpec("P")
T = TypeVar("T")


class Scan(ScanBase):
    """An iterator over entries. After an error, iterating again continues where it stopped."""

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Entry:
        entry = run(self._scanner.next_entry())
        if entry is None:
            raise StopIteration
        return entry

    def pages(self) -> Iterator[Page]:
        """Returns the remaining entries page by page. No page is empty."""
        while page := run(self._scanner.next_page()):
            yield page


class Watch(WatchBase):
    """An iterator over changes, which blocks until the next one and ends when it is closed.

    It raises `WatchGapError` if the next changes are no longer retained. After any other error,
    iterating again continues from `version`. Only one thread may iterate, but any may close it.
    """

    def __init__(self, watcher: Watcher) -> None:
        super().__init__(watcher)
        run(watcher.start())

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        change = run(self._watcher.next_change())
        if change is None:
            raise StopIteration
        return change

    def poll(self, timeout: Duration | None = None) -> list[Change]:
        """Returns the next changes, or none after `timeout` seconds or once the watch is closed.

        The changes of a transaction arrive together. A failover can outlast `timeout`.
        """
        return run(self._watcher.poll(timeout))

    def close(self) -> None:
        """Ends the watch."""
        self._watcher.close()


def _blocking(
    operation: Callable[Concatenate[Handle, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Handle, P], T]:
    return returning(run, operation)


class Client(Handle):
    """A client for a Treering cluster, and a handle to one of its keyspaces.

        with Client("127.0.0.1:4200") as client:
            client.put("oak", "600 years")
            assert client.get("oak").value == b"600 years"

    It sends each request to a replica of its key, and retries on other nodes until the timeout. A
    write is applied at most once. It is thread-safe, so share one client in the whole process.
    """

    @staticmethod
    def _create_runtime(dialer: Dialer) -> BlockingRuntime:
        return BlockingRuntime(dialer)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    ping = _blocking(operations.ping)
    close = _blocking(operations.close)
    get = _blocking(operations.get)
    put = _blocking(operations.put)
    delete = _blocking(operations.delete)
    update = _blocking(operations.update)
    write = _blocking(operations.write)
    get_many = _blocking(operations.get_many)
    put_many = _blocking(operations.put_many)
    delete_many = _blocking(operations.delete_many)
    write_batch = _blocking(operations.write_batch)
    delete_range = _blocking(operations.delete_range)
    transact = _blocking(operations.transact)
    put_if = _blocking(operations.put_if)
    delete_if = _blocking(operations.delete_if)
    increment = _blocking(operations.increment)
    observe = _blocking(operations.observe)
    scan = returning(Scan, operations.scan)
    watch = returning(Watch, operations.watch)
