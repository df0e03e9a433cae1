"""The state of a scan.

Each page is a call of its own that continues from a cursor. No call is open between pages, so the
caller can be slow or abandon the scan without holding resources on a node.
"""

from collections import deque

from .._proto import kv_pb2 as pb
from .._results import Entry, Page, to_entries
from .consumer import SingleConsumer
from .scope import Settings
from .stream import Stream

# A page ends early once it has this size.
_PAGE_BYTES_MAX = 8 << 20


class Scanner:
    """Fetches the pages of a scan. After an error or a cancellation, it continues where it was."""

    def __init__(
        self, settings: Settings, message: pb.ScanRequest, limit: int | None, page_size: int
    ) -> None:
        self._message = message
        self._stream = Stream(settings, "Scan", message)
        self._consumer = SingleConsumer("scan")
        self._resolver = settings.resolver
        self._remaining = limit
        self._page_size_max = self._page_size = page_size
        # The entries up to `message.cursor` that the caller has not received yet.
        self._entries: deque[Entry] = deque()
        self._is_at_end = False
        self.cursor: bytes | None = message.cursor or None

    @property
    def is_complete(self) -> bool:
        """True if the caller has received the last entry of the range."""
        return self._is_at_end and not self._entries

    async def next_entry(self) -> Entry | None:
        """Returns the next entry, or None at the limit or the end."""
        with self._consumer:
            await self._fill()
            entry = self._entries.popleft() if self._entries else None
            self._advance_cursor()
            return entry

    async def next_page(self) -> Page | None:
        """Returns the next entries, or None at the limit or the end."""
        with self._consumer:
            await self._fill()
            entries = list(self._entries)
            self._entries.clear()
            self._advance_cursor()
            return Page(entries, self._message.cursor) if entries else None

    def _advance_cursor(self) -> None:
        if not self._entries:
            self.cursor = self._message.cursor or None

    async def _fill(self) -> None:
        while not self._entries and not self._is_at_end and self._remaining != 0:
            try:
                await self._fetch()
            finally:
                self._stream.disconnect()

    async def _fetch(self) -> None:
        message, size_bytes = self._message, 0
        message.limit = min(self._page_size, self._remaining or self._page_size)
        while True:
            response = await self._stream.receive()
            entries = list(to_entries(response, self._resolver))
            self._entries += entries
            self._is_at_end, message.cursor = response.is_last, response.cursor
            message.limit -= len(entries)
            if self._remaining is not None:
                self._remaining -= len(entries)
            if message.key:
                # Another replica may serve the next page, which must not be older than this one.
                options = message.options
                options.min_version = max(options.min_version, response.tablet_version)
            size_bytes += response.ByteSize()
            if self._is_at_end or not message.limit:
                if size_bytes < _PAGE_BYTES_MAX / 2:
                    self._page_size = min(2 * self._page_size, self._page_size_max)
                await self._stream.finish()
                return
            if size_bytes >= _PAGE_BYTES_MAX:
                # Asks for fewer entries next time, so that the node reads none in vain.
                self._page_size = max(len(self._entries), 1)
                return
