"""The cluster that the tests share, and clients of both kinds."""

import contextlib
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from bridge import Bridge
from launcher import Cluster, Node
from nodes import TIMEOUT
from proxy import Proxy

from treering import AsyncClient, Client

KEYSPACES = {
    "default": "--factor 3 --tablets 2",
    "trees": "--factor 3 --tablets 4",
    "ledger": "--factor 3 --tablets 1 --engine raft",
    "shop": "--factor 3 --tablets 2 --engine raft --keep-changes 1h --old-values",
    "single": "--factor 1 --tablets 16",
    "latest": "--factor 3 --tablets 1 --last-writer-wins",
    "regional": "--factor east=2,west=1 --tablets 2",
    "cache": "--tablets 1 --engine local",
}


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Two nodes in the datacenter east, and one in west."""
    with Cluster(tmp_path_factory.mktemp("cluster"), "--memory", "512MiB") as cluster:
        first = cluster.add("--datacenter", "east")
        # It is created again below, with a known tablet count.
        first.cli("keyspace", "drop", "default")
        cluster.add("--datacenter", "east")
        cluster.add("--datacenter", "west")
        for name, flags in KEYSPACES.items():
            first.cli("keyspace", "create", name, *flags.split())
        first.cli("status", "--wait")
        yield cluster.nodes


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Client]]:
    """Creates clients of one kind, and closes them after the test."""
    with contextlib.ExitStack() as stack:

        def create(*args: Any, **options: Any) -> Client:
            options.setdefault("timeout", TIMEOUT)
            if request.param == "blocking":
                return stack.enter_context(Client(*args, **options))
            return stack.enter_context(Bridge(AsyncClient(*args, **options)))

        yield create


@pytest.fixture
def trees(cluster: list[Node], connect: Callable[..., Client]) -> Client:
    """A quorum keyspace."""
    return connect(cluster[0].address, keyspace="trees")


@pytest.fixture
def ledger(trees: Client) -> Client:
    """A raft keyspace."""
    return trees.keyspace("ledger")


@pytest.fixture
def shop(trees: Client) -> Client:
    """A raft keyspace with several tablets and a change stream."""
    return trees.keyspace("shop")


@pytest.fixture
def proxy(cluster: list[Node]) -> Iterator[Proxy]:
    with contextlib.closing(Proxy(cluster[0].address)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy: Proxy, connect: Callable[..., Client]) -> Client:
    """A client of the quorum keyspace that sends everything through `proxy`."""
    return connect(proxy.address, keyspace="trees", discovery=False)


@pytest.fixture
def key() -> bytes:
    """A partition key that no other test uses."""
    return uuid.uuid4().hex.encode()
