#!/usr/bin/env python3
"""Upgrades a loaded three-node cluster from each release to the working tree, node by node.

After each node's upgrade, keyspaces are created and a fourth node joins, drains and leaves. This
happens once under a released leader and once under an upgraded leader while versions are mixed.
The check fails if a request fails after retries or if an acknowledged write is lost.
README.md lists what else is checked for each release.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import raft_features
import splits
from cluster import CheckError, Cluster
from history import RELEASES, REPOSITORY, build_server, export_release, is_since
from orders import Orders
from workload import Client, Workload

from launcher import Node, wait_until

START = time.monotonic()
IMPORTED_ROW_COUNT = 6000


def report(message: str) -> None:
    print(f"[{time.monotonic() - START:4.0f} s] {message}", flush=True)


def restart(cluster: Cluster, load: Workload, node: Node, binary: Path) -> None:
    """Restarts `node` on `binary`, after it has missed writes and any election has ended."""
    node.stop()
    load.advance()
    other = next(it for it in cluster.nodes if it is not node)
    wait_until(lambda: cluster.status(other)["leader"] not in (0, node.id), "another node leads")
    is_last = all((it is node) == (it.program != binary) for it in cluster.nodes)
    if is_last and not cluster.is_extended:
        # The last released node counts even while it is down.
        raft_features.check_refused(cluster, binary, load.raft_keyspace)
    node.program = binary
    node.start()
    cluster.settle()
    load.advance()


def reconfigure(cluster: Cluster, load: Workload, joiner_binary: Path) -> None:
    """Creates a keyspace through every node, then rebalances onto a fourth node and back."""
    for node in cluster.nodes:
        name = f"keyspace{len(load.keyspaces)}"
        engine = "raft" if load.raft_keyspace and node is cluster.nodes[0] else "quorum"
        cluster.change(node, "keyspace", "create", name, "--tablets", "16", "--engine", engine)
        cluster.settle()
        load.keyspaces.append(name)
    load.advance()
    joiner = cluster.add(program=joiner_binary)
    moved = cluster.replica_count(joiner)
    if not moved:
        raise CheckError(f"no tablet moved to node {joiner.id}")
    load.advance()
    cluster.change(cluster.nodes[1], "node", "drain", str(joiner.id))
    wait_until(lambda: not cluster.replica_count(joiner), f"node {joiner.id} is drained")
    cluster.remove(joiner)
    cluster.settle()
    load.advance()
    report(f"  created 3 keyspaces, moved {moved} replicas to node {joiner.id} and back")


def import_rows(cluster: Cluster, cli: Path) -> None:
    """Imports rows in sorted order, which uses bulk loads where a node has them."""
    node, rows = cluster.nodes[0], [f"{it},{it:01000}" for it in range(IMPORTED_ROW_COUNT)]
    cluster.change(node, "keyspace", "create", "imported", "--tablets", "4")
    cluster.settle()
    text, flags = "\n".join(["key,value", *rows]), ("-k", "imported", "--format", "csv")
    cluster.output(node, "import", "-", *flags, "--presort", program=cli, stdin=text)
    exported = cluster.output(node, "export", "-k", "imported", program=cli)
    entries = map(json.loads, exported.splitlines())
    if sorted(f"{it['key']},{it['value']}" for it in entries) != sorted(rows):
        raise CheckError("the export differs from the imported rows")
    cluster.change(node, "keyspace", "drop", "imported")
    cluster.settle()


def upgrade(cluster: Cluster, load: Workload, old: Path, new: Path) -> None:
    load.advance()
    leader = cluster.leader()
    first, last = (node for node in cluster.nodes if node is not leader)
    # The version of the joining node is the opposite of the leader's while versions are mixed.
    for node, leader_binary, joiner in ((first, old, new), (leader, new, old), (last, new, new)):
        report(f"upgrading node {node.id}")
        restart(cluster, load, node, new)
        for _ in range(20):
            current = cluster.leader()
            if current.program == leader_binary:
                break
            restart(cluster, load, current, current.program)
        else:
            raise CheckError(f"no node that runs {leader_binary} became the leader")
        report(f"  the leader is node {current.id} ({'old' if current.program == old else 'new'})")
        if cluster.is_extended:
            for cli in (old, new):
                raft_features.check_available(cluster, cli, load.raft_keyspace)
            if node is leader:
                splits.double(cluster, old)
                report("  every keyspace has split while versions are mixed")
        elif node is not last:
            raft_features.check_refused(cluster, new, load.raft_keyspace)
        else:
            raft_features.await_enabled(cluster, new)
        reconfigure(cluster, load, joiner)
        if load.raft_keyspace:
            import_rows(cluster, new)
    if not cluster.is_extended:
        raft_features.check_available(cluster, new, load.raft_keyspace)
        raft_features.check_join_refused(cluster, old)
        report("the new features of raft keyspaces work, and a released node cannot join")


def split(cluster: Cluster, load: Workload, new: Path) -> None:
    with splits.ReleasedClients(cluster, load) as clients:
        # From a release with splits, the first one has happened during the upgrade.
        for _ in range(1 if cluster.is_extended else 2):
            clients.advance()
            splits.double(cluster, new)
            load.advance()
        report("every keyspace has split under the released clients")
        reconfigure(cluster, load, cluster.cli if cluster.is_extended else new)
        clients.advance()


def verify(cluster: Cluster, load: Workload) -> None:
    """Reads every key from each replica alone, which repairs nothing, and then at ALL."""
    first = cluster.nodes[0]
    wait_until(lambda: not cluster.run(first, "compare").returncode, "all replicas are equal")
    for level, node in (("ONE", 0), ("ONE", 1), ("ONE", 2), ("ALL", None)):
        if mismatches := list(load.verify(level, node).values()):
            raise CheckError(f"{len(mismatches)} keys are wrong:\n" + "\n".join(mismatches[:10]))


def check_the_checker(load: Workload) -> None:
    """Loses a put, corrupts a value and undoes a delete. `verify` must report exactly those."""
    lost, corrupted, *_ = (key for key, value in load.expected.items() if value is not None)
    revived = next(key for key, value in load.expected.items() if value is None)
    load.client.write(lost, None)
    load.client.write(corrupted, b"corrupted")
    load.client.write(revived, b"revived")
    if (found := set(load.verify("ALL"))) != {lost, corrupted, revived}:
        raise CheckError(f"the checker reported {found} after 3 injected faults")


def run(cluster: Cluster, old: Path, new: Path) -> None:
    report(f"starting three nodes of {cluster.release}")
    for _ in range(3):
        cluster.add(program=old)
    cluster.settle()
    raft_keyspace = "raft" if is_since("0.2.0", cluster.release) else None
    if raft_keyspace:
        flags = ["--tablets", "16", "--engine", "raft"]
        cluster.change(cluster.nodes[0], "keyspace", "create", raft_keyspace, *flags)
        cluster.settle()
    client = Client([node.address for node in cluster.nodes])
    first = cluster.nodes[0]
    archive, backup = (cluster.directory / it for it in ("archive", "backup"))
    if cluster.is_extended:
        cluster.change(first, "archive", "start", str(archive))
    load = Workload(client, raft_keyspace, Orders(cluster.nodes) if cluster.is_extended else None)
    try:
        upgrade(cluster, load, old, new)
        split(cluster, load, new)
        cluster.output(cluster.nodes[0], "upgrade", "finalize", "--yes", program=new)
        load.advance()
    finally:
        load.stop()
    report(
        f"{load.write_counts.total()} writes acknowledged ({load.delete_count} deletes), "
        f"{load.increment_count} increments, "
        f"0 requests failed, retries {dict(client.retries)}, slowest {client.slowest_s:.1f} s"
    )
    report("killing and restarting all nodes")
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.start()
    cluster.settle()
    verify(cluster, load)
    report(f"all {len(load.expected)} keys are correct on every replica")
    if raft_keyspace:
        cluster.output(first, "backup", "--cluster", str(backup))
        splits.check_restore(cluster, load, backup, ["default", raft_keyspace])
        report("the released CLI's backup of the split keyspaces is complete")
    if load.orders:
        load.orders.check()
        report(f"the DynamoDB table, its indexes and {load.orders.write_count} records are correct")
        cluster.change(first, "archive", "stop")
        splits.check_restore(cluster, load, archive, ["raft"])
        report("the released CLI restores the archive that both versions have written")
    check_the_checker(load)
    report("the checker found 3 of 3 injected faults")


def check(release: str, old: Path, new: Path, keep: bool) -> bool:
    """Upgrades a new cluster from the binary `old` to `new`, and returns whether that passed."""
    root = Path(tempfile.mkdtemp(prefix="treering-upgrade-"))
    # Copies, so that a concurrent build cannot replace a binary during the run.
    old = Path(shutil.copy(old, root / "treering-old"))
    new = Path(shutil.copy(new, root / "treering-new"))
    cluster = Cluster(root, release, old)
    try:
        with Cluster(root / "founded", release, old) as founded:
            founded.add(program=new)
            raft_features.check_join_refused(founded, old)
        run(cluster, old, new)
    except (CheckError, ChildProcessError, TimeoutError) as error:
        print(f"FAILED: {error}\nData and logs are in {root}", file=sys.stderr)
        return False
    finally:
        cluster.close()
    if keep:
        report(f"data and logs are in {root}")
    else:
        shutil.rmtree(root)
    report(f"the upgrade from {release} passed")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, help="where to start (default: each)")
    parser.add_argument("--old", type=Path, help="binary of --release (default: build it)")
    parser.add_argument("--new", type=Path, help="upgraded binary (default: the working tree)")
    parser.add_argument("--keep", action="store_true", help="keep data and logs after a success")
    arguments = parser.parse_args()
    if arguments.old and not arguments.release:
        parser.error("--old requires --release, because the binary of 0.2.0 reports 0.1.0")
    new = arguments.new or build_server(REPOSITORY)
    if release := arguments.release:
        old = arguments.old or build_server(export_release(release))
        return 0 if check(release, old, new, arguments.keep) else 1
    # A process can import the Python client of only one release.
    command = [sys.executable, __file__, f"--new={new}", *["--keep"] * arguments.keep]
    return any(subprocess.call([*command, f"--release={it}"]) for it in RELEASES)


if __name__ == "__main__":
    sys.exit(main())
