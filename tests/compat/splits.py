"""Splits the keyspaces of an upgraded cluster while the released clients use them."""

import contextlib
import importlib
import itertools
import json
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import RETRY_S, CheckError, Cluster, expect
from history import export_release
from workload import Workload

from launcher import wait_until

# The released clients refresh their routes after this long.
ROUTES_TTL_S = 10
KEYS = [f"released{number}" for number in range(16)]


def tablet_counts(cluster: Cluster, cli: Path) -> dict[str, int]:
    """Returns the counts that `cli` reports, once no tablet moves or splits."""
    status = cluster.output(cluster.nodes[0], "status", "--wait", "--json", program=cli)
    return {it["name"]: len(it["tablets"]) for it in json.loads(status)["keyspaces"]}


def double(cluster: Cluster, cli: Path) -> None:
    """Splits every tablet. A CLI without splits must keep seeing the earlier ones."""
    released = tablet_counts(cluster, cluster.cli)
    targets = {name: 2 * count for name, count in tablet_counts(cluster, cli).items()}
    for name, count in targets.items():
        cluster.output(cluster.nodes[0], "keyspace", "set-tablets", name, str(count), program=cli)
    expect("the tablet counts", tablet_counts(cluster, cli), targets)
    released = targets if cluster.is_extended else released
    expect("the counts of the released CLI", tablet_counts(cluster, cluster.cli), released)


def use_cli(cluster: Cluster, keyspace: str) -> Iterator[None]:
    """Writes, reads and scans with the released CLI, and so with its Rust client."""
    expected = {}
    for number, (key, node) in enumerate(itertools.cycle(itertools.product(KEYS, cluster.nodes))):
        expected[key] = str(number)
        cluster.output(node, "put", "-k", keyspace, key, expected[key])
        expect(key, cluster.output(node, "get", "-k", keyspace, key).strip(), expected[key])
        lines = cluster.output(node, "scan", "-k", keyspace, "--json").splitlines()
        found = sorted(it["key"] for it in map(json.loads, lines) if it["key"] in KEYS)
        expect(f"the scan of {keyspace}", found, sorted(expected))
        yield


def use_python_client(cluster: Cluster, keyspace: str) -> Iterator[None]:
    """Keeps a session and a watch of the released Python client open."""
    sys.path.insert(0, str(export_release(cluster.release) / "clients" / "python" / "src"))
    connect = importlib.import_module("treering").Client
    with connect(cluster.nodes[0].address, keyspace=keyspace, timeout=RETRY_S) as client:
        session, start = client.session(), client.get(KEYS[0]).tablet_version
        with client.watch(KEYS[0], after=start) as watch:
            for number in itertools.count(1):
                value = str(number).encode()
                for key in KEYS:
                    expect(f"the increment of {key}", session.increment(key), number)
                for key in KEYS:
                    expect(f"{key} in its session", session.get(key, level="one").value, value)
                expect("the watch", [it.value for it in watch.poll(RETRY_S)], [value])
                found = [it.value for it in client.scan() if it.key.decode() in KEYS]
                expect(f"the scan of {keyspace}", found, [value] * len(KEYS))
                yield


class ReleasedClients(contextlib.AbstractContextManager["ReleasedClients"]):
    """Runs each client of a release on a thread. A client yields after each round of checks."""

    def __init__(self, cluster: Cluster, load: Workload) -> None:
        clients = [use_cli(cluster, load.keyspaces[-1])]
        if load.raft_keyspace:
            clients.append(use_python_client(cluster, load.raft_keyspace))
        self.stopping = threading.Event()
        # When the last complete round of each client began.
        self.checked_at = [0.0] * len(clients)
        pool = ThreadPoolExecutor(len(clients))
        self.workers = [pool.submit(self.work, *it) for it in enumerate(clients)]

    def work(self, index: int, rounds: Iterator[None]) -> None:
        while not self.stopping.wait(0.1):
            started_at = time.monotonic()
            next(rounds)
            self.checked_at[index] = started_at

    def advance(self) -> None:
        """Waits until every client has refreshed its routes, and has then finished a round."""
        refreshed_at = time.monotonic() + ROUTES_TTL_S

        def has_advanced() -> bool:
            for worker in self.workers:
                if worker.done():
                    worker.result()
            return min(self.checked_at) > refreshed_at

        wait_until(has_advanced, "the released clients have used new routes")

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        for worker in self.workers:
            worker.result()


def check_restore(cluster: Cluster, load: Workload, source: Path, keyspaces: list[str]) -> None:
    """Requires the released CLI to restore every key of the stopped `load` from `source`."""
    node = cluster.nodes[0]
    for name in keyspaces:
        cluster.output(node, "restore", str(source), "-k", name, "--as", f"{name}_copy")
        for (keyspace, key), value in load.expected.items():
            values = [] if value is None else [value]
            if keyspace == name and load.client.read((f"{name}_copy", key)) != values:
                raise CheckError(f"{source.name} has the wrong state of {key!r} in {name}")
        cluster.change(node, "keyspace", "drop", f"{name}_copy")
