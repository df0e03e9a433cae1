"""The choice of a node for each request."""

from collections.abc import Callable
from pathlib import Path

import grpc
import pytest
from launcher import Node
from nodes import DEAD_SERVER, TIMEOUT, call_count

import treering
from treering import Client, Level
from treering._core import nodes
from treering._core.failure import disconnected
from treering._core.routes import Routes
from treering._io.common import Methods
from treering._proto import kv_pb2 as pb


def count_calls(cluster: list[Node], method: str, action: Callable[[], object]) -> list[int]:
    before = [call_count(node, method) for node in cluster]
    action()
    return [call_count(node, method) - count for node, count in zip(cluster, before, strict=True)]


def test_requests_go_to_the_replica_that_the_server_chose(
    cluster: list[Node], trees: Client, key: bytes
) -> None:
    single = trees.keyspace("single")
    # XXH3 has separate algorithms for up to 3, 8, 16, 128 and 240 bytes, and for longer keys.
    keys = {(key * 10)[:length] for length in range(1, 300)}
    single.put_many(dict.fromkeys(keys, ""))
    keys_by_address: dict[str, list[bytes]] = {node.address: [] for node in cluster}
    with grpc.insecure_channel(cluster[0].address, [("grpc.enable_http_proxy", 0)]) as channel:
        kv = Methods(channel.unary_stream)
        (table,) = kv["Route"](pb.RouteRequest(keyspace="single"))
        routes = Routes(table, {}, [], None)
        for index, tablet in enumerate(table.tablets):
            options = pb.ReadOptions(timeout_ms=int(TIMEOUT * 1000))
            scan = pb.ScanRequest(keyspace="single", tablet=index, keys_only=True, options=options)
            stored = keys & {entry.key for page in kv["Scan"](scan) for entry in page.entries}
            assert stored == {key for key in keys if routes.tablet_of(key) == index}
            keys_by_address[table.addresses[tablet.members[0]]] += stored

    for index, node in enumerate(cluster):
        owned = keys_by_address[node.address][:20]
        calls = count_calls(cluster, "get", lambda owned=owned: list(map(single.get, owned)))
        # A read that times out on a loaded machine diverts a few others.
        assert calls[index] > sum(calls) / 2, calls


def test_local_datacenter_is_preferred(
    cluster: list[Node], connect: Callable[..., Client], key: bytes
) -> None:
    keys = [key + b"%d" % number for number in range(20)]
    west = connect(cluster[0].address, keyspace="single", datacenter="west")
    assert count_calls(cluster, "get", lambda: list(map(west.get, keys)))[2] > len(keys) / 2

    for datacenter, remote in [("west", slice(0, 2)), ("east", slice(2, 3))]:
        options = {"keyspace": "regional", "level": Level.LOCAL_QUORUM, "datacenter": datacenter}
        client = connect(cluster[remote][0].address, **options)
        calls = count_calls(cluster, "write", lambda it=client: [it.put(key, "") for key in keys])
        assert sum(calls) >= len(keys) and not any(calls[remote])


def test_local_keyspace_is_that_of_the_contact_point(
    cluster: list[Node], connect: Callable[..., Client], key: bytes
) -> None:
    for node in cluster:
        connect(node.address, keyspace="cache", discovery=False).put(key, node.address)
    for node in cluster * 3:
        assert connect(node.address, keyspace="cache").get(key).text == node.address


def test_datacenter_mistakes_are_reported(
    cluster: list[Node], connect: Callable[..., Client], trees: Client
) -> None:
    with pytest.raises(treering.InvalidRequestError, match=r"'wets'.*'east', 'west'"):
        connect(cluster[0].address, datacenter="wets").get("oak")
    with pytest.raises(treering.InvalidRequestError, match="datacenter="):
        trees.get("oak", level="local-quorum")


def test_one_live_contact_point_is_enough(
    cluster: list[Node], connect: Callable[..., Client], key: bytes
) -> None:
    dead, live = DEAD_SERVER.address, cluster[1].address
    connect([dead, live]).put(key, "600")
    assert connect(f"{dead}, {live}").get(key).text == "600"


def test_client_refuses_another_cluster_at_a_known_address(
    tmp_path: Path, connect: Callable[..., Client]
) -> None:
    with Node(tmp_path / "first") as node:
        client = connect(node.start().address)
        client.put("oak", "600")
        node.kill()
        node.data = tmp_path / "second"
        node.start()
        reason = None
        while reason is None:
            with pytest.raises(treering.UnavailableError) as caught:
                client.get("oak", timeout=0.3)
            reason = caught.value.reason
        assert reason == "OTHER_CLUSTER"


def test_failed_node_gets_single_probes_with_exponential_backoff() -> None:
    first, second = nodes.Node("first"), nodes.Node("second")
    failure = disconnected("first", "refused")

    def choices(now: float, is_write: bool = True) -> list[nodes.Node]:
        plan = [[first, second]]
        return [nodes.choose(plan, (), now, lambda *_: None, is_write=is_write) for _ in range(2)]

    for _ in range(9):
        first.record(failure, is_write=True, now=100)
    assert choices(200) == [second, second], "a health check must precede the probe"
    first.record_check(nodes.Health.HEALTHY, now=100)
    assert choices(100.9) == [second, second]
    now = 101
    for backoff in [2, 4, 8, 16, 32, 32]:
        assert choices(now, is_write=False) == [first, second]
        assert choices(now) == [first, second]
        now += backoff
        assert choices(now - 0.1) == choices(now - 0.1, is_write=False) == [second, second]
    first.record(None, is_write=False, now=now - 1)
    assert choices(now - 1, is_write=False) == [first, first]
    assert choices(now - 1) == [second, second], "a read must not clear a failed write"
    first.record(None, is_write=True, now=now - 1)
    assert choices(now - 1) == [first, first]
