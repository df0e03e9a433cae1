"""Bursts of watches, with a simulated clock and a node that starts 10 watches per second."""

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from treering import AsyncClient, TimedOutError
from treering._io.aio import AsyncRuntime
from treering._proto import kv_pb2 as pb

RESPONSES = {"Route": pb.RouteResponse(), "Put": pb.WriteResponse()}


class SlowNode:
    """A `Channel` and its `Watches` call. It never starts a watch of the key `stuck`."""

    has_headers, queued_until = True, 0.0

    def __init__(self, keys: list[bytes]) -> None:
        self._keys, self._busy_until = keys, 0.0
        self._responses: deque[Any] = deque()

    async def call(self, method: str, *_: Any) -> Any:
        return RESPONSES[method]

    def start(self, method: str, *_: Any) -> "SlowNode":
        call = SlowNode(self._keys)
        call._responses.append(RESPONSES[method])
        return call

    def open_watches(self, _: Any, ready: Any) -> "SlowNode":
        self._ready = ready
        return self

    def send(self, request: pb.WatchesRequest) -> None:
        def respond() -> None:
            event = {"id": request.id, "changed": {"version": 1}}
            self._responses.append(pb.WatchesResponse(events=[event]))
            self._ready.set()

        if request.watch.key not in (b"", b"stuck"):
            loop = asyncio.get_running_loop()
            self._keys.append(request.watch.key)
            self._busy_until = max(self._busy_until, loop.time()) + 0.1
            loop.call_at(self._busy_until, respond)

    def take(self) -> Any:
        return self._responses.popleft() if self._responses else None

    def cancel(self) -> None:
        pass

    async def close(self) -> None:
        pass


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Runs a function of a client and of the keys that the node has received."""
    loop, clock, keys = asyncio.new_event_loop(), [1000.0], []

    def skip(seconds: float) -> list[Any]:
        clock[0] += seconds + 1e-6
        return []

    monkeypatch.setattr(loop, "time", lambda: clock[0])
    monkeypatch.setattr(loop._selector, "select", skip)
    for name, module in list(sys.modules.items()):
        if name.startswith("treering.") and hasattr(module, "monotonic"):
            monkeypatch.setattr(module, "monotonic", loop.time)
    monkeypatch.setattr(AsyncRuntime, "dial", lambda *_: SlowNode(keys))
    client = AsyncClient(discovery=False, timeout=5)
    yield lambda main: loop.run_until_complete(main(client, keys))
    loop.run_until_complete(client.close())
    loop.close()


def test_queued_watches_neither_expire_nor_retry(simulate: Callable[..., None]) -> None:
    async def main(client: AsyncClient, keys: list[bytes]) -> None:
        await asyncio.gather(*[client.watch(f"w{number}") for number in range(400)])
        assert len(keys) == 400

    simulate(main)


def test_write_waits_for_its_queued_watch(simulate: Callable[..., None]) -> None:
    async def main(client: AsyncClient, keys: list[bytes]) -> None:
        watches = [client.watch(f"w{number}") for number in range(400)]
        await client.put("w399", "")
        assert len(keys) == len(watches)

    simulate(main)


def test_stuck_watch_and_timeout_of_a_call_expire_in_a_burst(simulate: Callable[..., None]) -> None:
    async def main(client: AsyncClient, _: list[bytes]) -> None:
        stuck = client.watch("stuck")
        others = asyncio.gather(*[client.watch(f"w{number}") for number in range(200)])
        for watch in [stuck, client.watch("last", timeout=5)]:
            with pytest.raises(TimedOutError):
                await watch
        assert not others.done()
        await others

    simulate(main)
