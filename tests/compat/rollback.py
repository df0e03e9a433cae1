#!/usr/bin/env python3
"""Upgrades a loaded cluster of the last release, rolls it back, upgrades it again and finalizes.

The check fails if a request fails after retries, if an acknowledged write is lost, or if the
release cannot read anything that the working tree has written before the upgrade is finalized.
"""

import argparse
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import grpc

import raft_features
import splits
from cluster import CheckError, Cluster, expect
from history import RELEASES, REPOSITORY, build_server, export_release
from orders import Orders
from rolling_upgrade import check_the_checker, import_rows, report, verify
from workload import CHANNEL_OPTIONS, Client, Workload

import launcher
from launcher import Node, wait_until

RELEASE = list(RELEASES)[-1]
PLANTED_BUG = "version-stored-early"
FINALIZE_METHOD = "/treering.v1.UpgradeAdmin/FinalizeUpgrade"
# Field 1, the cluster version, is 4.
FINALIZE_REQUEST = b"\x08\x04"
# Longer than a restart, so that only the intended node is rebuilt.
REBUILD_AFTER = "40s"


class Trial:
    """A cluster under load, whose nodes switch between the binaries `old` and `new`."""

    def __init__(self, cluster: Cluster, old: Path, new: Path) -> None:
        self.cluster, self.old, self.new = cluster, old, new
        # The environment of the nodes that run `new`.
        self.new_settings = launcher.TEST_SETTINGS
        for _ in range(3):
            cluster.add("--rebuild-after", REBUILD_AFTER, program=old)
        cluster.settle()
        self.first = cluster.nodes[0]
        self.archive = cluster.directory / "archive"
        self.run(old, "keyspace create raft --tablets 2 --engine raft")
        self.run(old, "keyspace create sloppy --tablets 2 --sloppy")
        self.run(old, f"archive start {self.archive}")
        cluster.settle()
        client = Client([node.address for node in cluster.nodes])
        self.load = Workload(client, "raft", Orders(cluster.nodes))

    def run(self, cli: Path, line: str) -> str:
        return self.cluster.output(self.first, *line.split(), program=cli)

    def upgrade_status(self) -> Any:
        return json.loads(self.run(self.new, "upgrade status --json"))

    def start(self, node: Node, binary: Path) -> None:
        node.settings = self.new_settings if binary == self.new else launcher.TEST_SETTINGS
        node.program = binary
        node.start()
        self.cluster.settle()
        self.load.advance()

    def switch(self, node: Node, binary: Path, is_crash: bool = False) -> None:
        """Restarts `node` on `binary`. After a crash, that binary replays the other's WAL."""
        report(f"node {node.id} goes to the {'new' if binary == self.new else 'released'} binary")
        if is_crash:
            node.kill()
        else:
            node.stop()
        self.load.advance()
        self.start(node, binary)

    def use_features(self, cli: Path) -> None:
        """Uses what the load does not: streams, conditions, bulk loads, splits and settings."""
        raft_features.check_available(self.cluster, cli, "raft")
        import_rows(self.cluster, cli)
        name = f"keyspace{len(self.load.keyspaces)}"
        engine = ("quorum", "raft")[len(self.load.keyspaces) % 2]
        self.run(cli, f"keyspace create {name} --tablets 1 --engine {engine}")
        self.load.keyspaces.append(name)
        self.load.advance()
        self.run(cli, f"keyspace set-tablets {name} 4")
        expect(f"the tablets of {name}", splits.tablet_counts(self.cluster, cli)[name], 4)
        self.run(cli, f"autoscale set --max {10 + len(self.load.keyspaces)}")
        self.run(cli, f"put -k sloppy {name} written --ttl 86400")
        self.load.advance()

    def check_finalize_refused(self, cause: str) -> None:
        for node in (it for it in self.cluster.nodes if it.process):
            result = self.cluster.run(node, "upgrade", "finalize", "--yes", program=self.new)
            if not result.returncode or cause not in result.stderr:
                raise CheckError(f"finalize through node {node.id}: {result.stderr}")
            if node.program == self.new:
                # The command has checked the nodes itself, so this tests the server's check.
                with grpc.insecure_channel(node.address, CHANNEL_OPTIONS) as channel:
                    finalize: Any = channel.unary_unary(FINALIZE_METHOD)
                    refusal = finalize.future(FINALIZE_REQUEST).exception()
                if not refusal or cause not in refusal.details():
                    raise CheckError(f"node {node.id} did not refuse to finalize: {refusal}")

    def try_canary(self) -> None:
        self.load.advance()
        canary = self.cluster.nodes[1]
        self.switch(canary, self.new)
        self.run(self.old, "keyspace keep-changes raft 1h")
        self.switch(canary, self.old)

    def upgrade_all(self) -> None:
        for node in self.cluster.nodes:
            self.check_finalize_refused(f"runs release {RELEASE}")
            self.switch(node, self.new)
            if node is self.first:
                self.use_features(self.new)

    def rebuild_and_roll_back_a_new_node(self) -> None:
        """A node that the working tree has created returns on the release, after its rebuild."""
        node = self.cluster.add("--rebuild-after", REBUILD_AFTER, program=self.new)
        if not self.cluster.replica_count(node):
            raise CheckError(f"no tablet moved to node {node.id}")
        node.kill()
        self.check_finalize_refused(f"node {node.id} does not respond")

        def is_rebuilding() -> bool:
            rebuild = self.cluster.status(self.first)["nodes"][-1]["rebuild"]
            return bool(rebuild and rebuild["has_started"])

        wait_until(is_rebuilding, f"node {node.id} is being rebuilt")
        report(f"node {node.id} has joined and been rebuilt, and returns on the released binary")
        self.start(node, self.old)

    def check_copies(self, snapshot: dict[Any, bytes | None]) -> None:
        """Requires the release to read the backups that the working tree has taken."""
        directory = self.cluster.directory
        for source in ("cluster-backup", "node-backup"):
            self.run(self.old, f"restore {directory / source} --verify")
        self.run(self.old, f"restore {directory / 'cluster-backup'} -k raft --as copy")
        # Only these keys have not changed since the backup began.
        kept = [it for it in snapshot.items() if it[1] and self.load.expected[it[0]] == it[1]]
        kept = [it for it in kept if it[0][0] == "raft"]
        if len(kept) < 10:
            raise CheckError(f"only {len(kept)} keys of the backup can be compared")
        for (_, key), value in kept:
            expect(f"the copy of {key!r}", self.load.client.read(("copy", key)), [value])
        self.run(self.old, "keyspace drop copy")

    def check_release_is_refused(self) -> None:
        raft_features.check_join_refused(self.cluster, self.old)
        node = self.cluster.nodes[1]
        node.stop()
        before = {it: it.read_bytes() for it in node.data.rglob("*") if it.is_file()}
        error = launcher.run(self.old, "serve", "--data", node.data, *node.flags, fails=True)
        if "newer" not in error or any(it.read_bytes() != before[it] for it in before):
            raise CheckError(f"the release did not leave a finalized node alone: {error}")
        self.start(node, self.new)

    def run_all(self) -> None:
        cluster, old, new = self.cluster, self.old, self.new
        self.try_canary()
        self.upgrade_all()
        self.use_features(new)
        splits.double(cluster, new)
        self.run(new, f"node maintenance {self.first.id} on")
        with self.load.lock:
            snapshot = dict(self.load.expected)
        self.run(new, f"backup --cluster {cluster.directory / 'cluster-backup'}")
        self.run(new, f"backup {cluster.directory / 'node-backup'}")
        self.rebuild_and_roll_back_a_new_node()

        for number, node in enumerate(cluster.nodes[:3]):
            self.switch(node, old, is_crash=number != 1)
        expect("maintenance", cluster.status(self.first)["nodes"][0]["is_in_maintenance"], True)
        self.run(old, f"node maintenance {self.first.id} off")
        self.use_features(old)
        self.check_copies(snapshot)
        report("all nodes run the release again, which reads the backups of the new binary")

        self.upgrade_all()
        expect("the obstacle", self.upgrade_status()["obstacle"], None)
        self.run(new, "upgrade finalize --yes")
        expect("finalized", self.upgrade_status()["is_finalized"], True)
        self.use_features(new)
        self.check_release_is_refused()
        report("the upgrade is finalized, and the release can neither start nor join")

    def check_data(self) -> None:
        """Checks every write of the stopped load, after a crash of all nodes."""
        cluster, load = self.cluster, self.load
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        cluster.settle()
        verify(cluster, load)
        for name in load.keyspaces[2:]:
            expect(name, self.run(self.new, f"get -k sloppy {name}").strip(), "written")
        assert load.orders
        load.orders.check()
        self.run(self.new, "archive stop")
        splits.check_restore(cluster, load, self.archive, ["raft"])
        check_the_checker(load)
        report(
            f"{load.write_counts.total()} writes, {load.increment_count} increments and the "
            f"archive are correct; 0 requests failed, retries {dict(load.client.retries)}"
        )


def check(root: Path, old: Path, new: Path) -> None:
    with Cluster(root, RELEASE, old) as cluster:
        trial = Trial(cluster, old, new)
        try:
            trial.run_all()
        finally:
            trial.load.stop()
        trial.check_data()


def check_planted(root: Path, old: Path, planted: Path) -> None:
    """Requires the first step of the trial to notice a format that is written too early."""
    with Cluster(root, RELEASE, old) as cluster:
        trial = Trial(cluster, old, planted)
        trial.new_settings = launcher.TEST_SETTINGS | {"TREERING_PLANTED": PLANTED_BUG}
        try:
            trial.try_canary()
        except ChildProcessError as error:
            if "metadata cannot be read" not in str(error):
                raise
            report(f"the planted bug {PLANTED_BUG} is caught")
        else:
            raise CheckError(f"the planted bug {PLANTED_BUG} was missed")
        finally:
            trial.load.stop()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--old", type=Path, help=f"binary of {RELEASE} (default: build it)")
    parser.add_argument("--new", type=Path, help="upgraded binary (default: the working tree)")
    parser.add_argument("--planted", type=Path, help="a binary with planted bugs, to catch one")
    arguments = parser.parse_args()
    old = (arguments.old or build_server(export_release(RELEASE))).resolve()
    root = Path(tempfile.mkdtemp(prefix="treering-rollback-"))
    # A copy, so that a concurrent build cannot replace the binary during the run.
    new = Path(shutil.copy(arguments.new or build_server(REPOSITORY), root / "treering-new"))
    try:
        check(root / "trial", old, new)
        if arguments.planted:
            check_planted(root / "planted", old, arguments.planted.resolve())
    except (CheckError, ChildProcessError, TimeoutError) as error:
        print(f"FAILED: {error}\nData and logs are in {root}", file=sys.stderr)
        return 1
    shutil.rmtree(root)
    report(f"the rollback to {RELEASE} passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
