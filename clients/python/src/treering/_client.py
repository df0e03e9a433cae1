"""The blocking interface."""

from __future__ import annotations

from collections.abc import Iterator

from . import _operations as operations
from ._arguments import Duration
from ._core.feed import ChangeReader, Watcher
from ._handle import Handle
from ._io.blocking import BlockingRuntime, run
from ._io.common import Dialer
from ._iterators import ChangeStreamBase, ScanBase, WatchBase, blocking, returning
from ._json import JsonView
from ._locks import Lock
from ._results import Change, Entry, KeyspaceChange, Page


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

        The changes of a transaction arrive together.
        """
        return run(self._watcher.poll(timeout))

    def close(self) -> None:
        """Ends the watch."""
        self._watcher.close()


class ChangeStream(ChangeStreamBase):
    """An iterator over the changes of a keyspace.

    It raises `ChangesGapError` if the next changes are lost. After any other error, iterating again
    continues where it stopped. Only one thread may iterate, but any may close it.
    """

    def __init__(self, reader: ChangeReader) -> None:
        super().__init__(reader)
        run(reader.start())

    def __enter__(self) -> ChangeStream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> ChangeStream:
        return self

    def __next__(self) -> KeyspaceChange:
        change = run(self._reader.next_change())
        if change is None:
            raise StopIteration
        return change

    def poll(self, timeout: Duration | None = None) -> list[KeyspaceChange]:
        """Returns the next page of changes.

        It returns none after `timeout` seconds, or once the stream has ended or is closed. It also
        returns when `has_caught_up` becomes true.
        """
        return run(self._reader.poll(timeout))

    def close(self) -> None:
        """Ends the stream."""
        self._reader.close()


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

    ping = blocking(operations.ping)
    close = blocking(operations.close)
    get = blocking(operations.get)
    put = blocking(operations.put)
    delete = blocking(operations.delete)
    update = blocking(operations.update)
    write = blocking(operations.write)
    get_many = blocking(operations.get_many)
    put_many = blocking(operations.put_many)
    delete_many = blocking(operations.delete_many)
    write_batch = blocking(operations.write_batch)
    delete_range = blocking(operations.delete_range)
    transact = blocking(operations.transact)
    put_if = blocking(operations.put_if)
    delete_if = blocking(operations.delete_if)
    increment = blocking(operations.increment)
    touch = blocking(operations.touch)
    observe = blocking(operations.observe)
    scan = returning(Scan, operations.scan)
    watch = returning(Watch, operations.watch)
    changes = returning(ChangeStream, operations.changes)
    lock = returning(Lock, operations.lock)
    json = returning(JsonView, operations.json)
