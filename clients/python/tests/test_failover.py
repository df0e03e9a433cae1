"""A node is killed while clients of both kinds use it."""

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from bridge import Bridge
from launcher import Node, wait_until
from nodes import TIMEOUT, call_count, frozen

from treering import AsyncClient, Client, Put


@pytest.fixture
def nodes(cluster: list[Node]) -> Iterator[list[Node]]:
    """The shared cluster, which is whole again after the test."""
    yield cluster
    for node in cluster:
        if node.process is None:
            node.start()
    for node in cluster:
        wait_until(lambda node=node: not any(it["is_down"] for it in node.status()["nodes"]))


@contextlib.contextmanager
def both_clients(address: str, **options: str) -> Iterator[list[Client]]:
    with (
        Client(address, timeout=TIMEOUT, **options) as blocking,
        Bridge(AsyncClient(address, timeout=TIMEOUT, **options)) as bridged,
    ):
        yield [blocking, bridged]


def test_increments_apply_once_when_the_leader_is_killed(
    nodes: list[Node], key: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "treering")
    results: list[int] = []
    stop = threading.Event()

    def count(client: Client) -> None:
        while not stop.is_set():
            results.append(client.increment(key))

    before = [call_count(node, "transact") for node in nodes]
    with (
        both_clients(nodes[0].address, keyspace="ledger") as clients,
        ThreadPoolExecutor(16) as pool,
    ):
        workers = [pool.submit(count, client) for client in clients * 8]

        def wait_for_more(amount: int) -> None:
            goal = len(results) + amount
            wait_until(lambda: len(results) > goal or any(it.done() for it in workers))

        try:
            wait_for_more(200)
            # The clients send the writes of the only tablet to its leader.
            calls = [call_count(it, "transact") - n for it, n in zip(nodes, before, strict=True)]
            leader = nodes[calls.index(max(calls))]
            # The frozen followers receive increments that the leader can no longer acknowledge.
            with contextlib.ExitStack() as stack:
                for follower in set(nodes) - {leader}:
                    stack.enter_context(frozen(follower))
                time.sleep(0.1)
                leader.kill()
            wait_for_more(200)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        assert sorted(results) == list(range(1, len(results) + 1))
        assert clients[0].get(key).text == str(len(results))
    assert f"an attempt on {leader.address} failed" in caplog.text


def test_scans_and_watches_resume_when_their_node_is_killed(
    nodes: list[Node], key: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "treering")
    # The only node of the datacenter west is the contact point, and serves every stream.
    victim, sorts = nodes[2], [b"%03d" % number for number in range(300)]
    with both_clients(victim.address, keyspace="trees", datacenter="west") as clients:
        ledger = clients[0].keyspace("ledger")
        clients[0].write(key, [Put(sort, sort) for sort in sorts])
        scans, watches = [], []
        for client in clients:
            # A slow response on a loaded machine sends the client to another node for a while.
            while (scan := client.scan(key, page_size=50)) and next(scan):
                if scan._scanner._stream._last_node.address == victim.address:
                    break
            while watch := client.keyspace("ledger").watch(key):
                if watch._watcher._stream._last_node.address == victim.address:
                    break
                watch.close()
            scans.append(scan)
            watches.append(watch)
        scanned = [[next(scan).sort for _ in range(25)] for scan in scans]
        versions = [ledger.put(key, "before").version for _ in range(5)]
        watched = [[next(watch).version for _ in range(3)] for watch in watches]

        victim.kill()

        versions += [ledger.put(key, "after").version for _ in range(5)]
        for scan, found in zip(scans, scanned, strict=True):
            assert found + [entry.sort for entry in scan] == sorts[1:]
        for watch, found in zip(watches, watched, strict=True):
            assert found + [next(watch).version for _ in range(7)] == versions
    assert f"a Watch on {victim.address} broke" in caplog.text
