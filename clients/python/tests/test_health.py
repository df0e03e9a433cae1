"""The avoidance of half-alive nodes, on mock nodes whose health a test controls."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from launcher import wait_until
from nodes import TIMEOUT

from treering import AsyncClient, Client
from treering._core import executor, nodes
from treering._core.failure import disconnected
from treering._proto import kv_pb2 as pb

pytestmark = pytest.mark.waits


class MockNode(grpc.GenericRpcHandler):
    """Counts its calls. `state` is `healthy`, `impaired`, `hung`, or `old` for version 0.2.0."""

    def __init__(self, routes: dict[str, pb.RouteResponse]) -> None:
        self.state = "healthy"
        self.calls: Counter[str] = Counter()
        self._routes = routes
        self.server = grpc.server(ThreadPoolExecutor(16), [self])
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def attempt_count(self) -> int:
        """Counts the attempts of writes. The first on a connection starts with a `Check`."""
        return self.calls["Check"] + self.calls["Put"]

    def service(self, details: Any) -> Any:
        def handle(request: bytes, context: grpc.ServicerContext) -> bytes:
            state, is_preferred = self.state, request == b"\x0a\x09preferred"
            name = "preferred" if is_preferred else details.method.rsplit("/", 1)[1]
            self.calls[name] += 1
            ended = threading.Event()
            if state == "hung" and context.add_callback(ended.set):
                ended.wait()
            if name == "Route":
                return self._routes[
                    pb.RouteRequest.FromString(request).keyspace
                ].SerializeToString()
            if is_preferred and state == "old":
                context.abort(grpc.StatusCode.NOT_FOUND, "service not registered")
            if is_preferred:
                return b"\x08\x02" if state == "impaired" else b"\x08\x01"
            return b""

        return grpc.unary_unary_rpc_method_handler(handle)


@pytest.fixture
def mocks() -> Iterator[list[MockNode]]:
    """The first node leads the keyspace `default`, and is the only replica of `single`."""
    routes: dict[str, pb.RouteResponse] = {}
    mocks = [MockNode(routes) for _ in range(3)]
    addresses = {id_: mock.address for id_, mock in enumerate(mocks)}
    for name, members in [("default", [0, 1, 2]), ("single", [0])]:
        tablets = [{"members": members}]
        routes[name] = pb.RouteResponse(addresses=addresses, tablets=tablets, is_raft=True)
    yield mocks
    for mock in mocks:
        mock.server.stop(0).wait()


def write_until(client: Client, mock: MockNode, name: str, count: int) -> None:
    """Writes until `mock` has received `count` more calls of `name`."""
    goal = mock.calls[name] + count
    wait_until(lambda: client.put("oak", "600") is not None and mock.calls[name] >= goal)


def write_until_noticed(client: Client, mock: MockNode) -> None:
    """Checks do not overlap, so a second one shows that the client has the result of the first."""
    write_until(client, mock, "preferred", 2)


@pytest.mark.parametrize("state", ["impaired", "hung"])
def test_node_gets_no_requests_until_it_recovers(
    mocks: list[MockNode], connect: Callable[..., Client], state: str
) -> None:
    leader, client = mocks[0], connect(mocks[1].address)
    write_until(client, leader, "Put", 1)
    leader.state = state
    write_until_noticed(client, leader)
    before = leader.attempt_count()
    # These checks of a hung node outlast the backoff that its failed writes have started.
    write_until(client, leader, "preferred", 4)
    assert leader.attempt_count() == before
    leader.state = "healthy"
    write_until(client, leader, "Put", 10)


def test_impaired_survivor_precedes_unresponsive_nodes(
    mocks: list[MockNode], connect: Callable[..., Client]
) -> None:
    survivor, *others = mocks
    client = connect(survivor.address)
    write_until(client, survivor, "Put", 1)
    for mock in others:
        mock.state = "hung"
    for mock in others:
        write_until_noticed(client, mock)
    before = [mock.attempt_count() for mock in others]
    survivor.state = "impaired"
    write_until_noticed(client, survivor)
    write_until(client, survivor, "Put", 10)
    assert [mock.attempt_count() for mock in others] == before


@pytest.mark.parametrize(("state", "keyspace"), [("old", "default"), ("impaired", "single")])
def test_old_node_and_impaired_only_replica_keep_their_requests(
    mocks: list[MockNode], connect: Callable[..., Client], state: str, keyspace: str
) -> None:
    mocks[0].state = state
    client = connect(mocks[1].address, keyspace=keyspace)
    write_until_noticed(client, mocks[0])
    write_until(client, mocks[0], "Put", 10)


def test_closing_ends_a_check_in_flight(
    mocks: list[MockNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "CHECK_TIMEOUT_S", 10 * TIMEOUT)

    async def main() -> None:
        mocks[0].state = "hung"
        async with AsyncClient(mocks[1].address, timeout=TIMEOUT) as client:
            while not mocks[0].calls["preferred"]:
                await client.put("oak", "600")
        assert not [task for task in asyncio.all_tasks() if task.get_name() == "treering-health"]

    asyncio.run(main())


def test_checks_start_late_and_recovery_ends_the_backoff() -> None:
    created_at, node = time.monotonic(), nodes.Node("oak")
    now = node.check_due_at
    assert not node.claim_check(created_at + 0.4), "a short-lived client sends no check"
    assert node.claim_check(now) and not node.claim_check(now + nodes.CHECK_TIMEOUT_S)

    node.record(disconnected("oak", "refused"), is_write=True, now=now)
    node.record_check(nodes.Health.IMPAIRED, now)
    assert not node.try_use(now + 3600, is_write=True)
    node.record_check(nodes.Health.HEALTHY, now)
    assert node.try_use(now, is_write=True)
