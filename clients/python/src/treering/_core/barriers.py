"""Orders requests after the watches that are starting in the background."""

from collections.abc import Iterable

from .._errors import TimedOutError
from .retry import Deadline
from .runtime import Event
from .slots import Slots


class Barriers:
    """The pending starts of one event loop. An empty key means the whole keyspace.

    `AsyncClient.watch` returns before the node has fixed the version that the watch starts at. A
    write that overtook the start would be missed, and so would any write after such a read.
    """

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._starts: dict[tuple[str, bytes], set[Event]] = {}

    def __bool__(self) -> bool:
        return bool(self._starts)

    def add(self, keyspace: str, key: bytes, started: Event) -> None:
        """Delays the requests for a partition until `started` is set."""
        self._starts.setdefault((keyspace, key), set()).add(started)

    def remove(self, keyspace: str, key: bytes, started: Event) -> None:
        """Undoes `add`."""
        self._starts[keyspace, key].remove(started)
        if not self._starts[keyspace, key]:
            del self._starts[keyspace, key]

    async def wait(self, keyspace: str, keys: Iterable[bytes], deadline: Deadline) -> None:
        """Waits for the starts that cover any of `keys`."""
        covered = set(keys)
        if b"" in covered:
            covered = {key for _, key in self._starts}
        starts = [it for key in {b"", *covered} for it in self._starts.get((keyspace, key), ())]
        for started in starts:
            if not await self._slots.wait(started, deadline):
                raise TimedOutError(
                    "the request was not sent, because an earlier watch or change stream of its "
                    "key did not start in time"
                )
