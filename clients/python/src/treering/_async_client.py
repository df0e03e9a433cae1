"""The asyncio interface."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator
from typing import Any

from . import _operations as operations
from ._arguments import Duration
from ._core.feed import ChangeReader, Watcher
from ._handle import Handle
from ._io.aio import AsyncRuntime
from ._io.common import Dialer
from ._iterators import ChangeStreamBase, ScanBase, WatchBase, returning
from ._json import AsyncJsonView
from ._locks import AsyncLock
from ._results import Change, Entry, KeyspaceChange, Page


class AsyncScan(ScanBase):
    """`Scan` for `async for`. A cancelled iteration loses no entry."""

    def __aiter__(self) -> AsyncScan:
        return self

    async def __anext__(self) -> Entry:
        entry = await self._scanner.next_entry()
        if entry is None:
            raise StopAsyncIteration
        return entry

    async def pages(self) -> AsyncIterator[Page]:
        """Returns the remaining entries page by page. No page is empty."""
        while page := await self._scanner.next_page():
            yield page


class AsyncWatch(WatchBase):
    """`Watch` for `async for`. A cancelled iteration loses no change.

    The watch starts in the background when it is created, or on first use if no event loop was
    running. Awaiting it or entering it with `async with` waits for the start.
    """

    def __init__(self, watcher: Watcher) -> None:
        super().__init__(watcher)
        watcher.start_soon()

    def __await__(self) -> Generator[Any, None, AsyncWatch]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncWatch:
        await self._watcher.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Change:
        change = await self._watcher.next_change()
        if change is None:
            raise StopAsyncIteration
        return change

    async def poll(self, timeout: Duration | None = None) -> list[Change]:
        """See `Watch.poll`."""
        return await self._watcher.poll(timeout)

    async def close(self) -> None:
        """Ends the watch."""
        self._watcher.close()


class AsyncChangeStream(ChangeStreamBase):
    """`ChangeStream` for `async for`. It starts and can be cancelled like an `AsyncWatch`."""

    def __init__(self, reader: ChangeReader) -> None:
        super().__init__(reader)
        reader.start_soon()

    def __await__(self) -> Generator[Any, None, AsyncChangeStream]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncChangeStream:
        await self._reader.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> AsyncChangeStream:
        return self

    async def __anext__(self) -> KeyspaceChange:
        change = await self._reader.next_change()
        if change is None:
            raise StopAsyncIteration
        return change

    async def poll(self, timeout: Duration | None = None) -> list[KeyspaceChange]:
        """See `ChangeStream.poll`."""
        return await self._reader.poll(timeout)

    async def close(self) -> None:
        """Ends the stream."""
        self._reader.close()


class AsyncClient(Handle):
    """`Client` for asyncio.

        async with AsyncClient("127.0.0.1:4200") as client:
            await client.put("oak", "600 years")

    Share one client among the tasks of an event loop. It has up to 256 requests in flight, and
    queues the others. While requests succeed, the time in that queue does not count against the
    timeout of a handle. It always counts against a `timeout` that is passed to a call. A cancelled
    write may still be applied.
    """

    @staticmethod
    def _create_runtime(dialer: Dialer) -> AsyncRuntime:
        return AsyncRuntime(dialer)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    ping = operations.ping
    close = operations.close
    get = operations.get
    put = operations.put
    delete = operations.delete
    update = operations.update
    write = operations.write
    get_many = operations.get_many
    put_many = operations.put_many
    delete_many = operations.delete_many
    write_batch = operations.write_batch
    delete_range = operations.delete_range
    transact = operations.transact
    put_if = operations.put_if
    delete_if = operations.delete_if
    increment = operations.increment
    touch = operations.touch
    observe = operations.observe
    scan = returning(AsyncScan, operations.scan)
    watch = returning(AsyncWatch, operations.watch)
    changes = returning(AsyncChangeStream, operations.changes)
    lock = returning(AsyncLock, operations.lock)
    json = returning(AsyncJsonView, operations.json)
