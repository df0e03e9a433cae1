"""A cluster that is administered with the CLI of a release."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "support/python"))

from history import is_since

import launcher
from launcher import Node, wait_until

# Servers deduplicate retries of a write for 60 s.
RETRY_S = 50


class CheckError(Exception):
    """The cluster did not behave as required."""


def expect(subject: str, found: object, expected: object) -> None:
    if found != expected:
        raise CheckError(f"{subject}: expected {expected!r}, found {found!r}")


class Cluster(launcher.Cluster):
    def __init__(self, directory: Path, release: str, cli: Path) -> None:
        self.release, self.cli = release, cli
        # Whether the release has splits, change streams, the archive and the DynamoDB API.
        self.is_extended = is_since("0.3.0", release)
        super().__init__(directory, dynamodb=self.is_extended)

    def remove(self, node: Node) -> None:
        """Removes a drained node."""
        self.change(self.nodes[0], "node", "remove", str(node.id))
        self.nodes.remove(node)
        node.kill()

    def run(
        self, node: Node, *arguments: str, program: Path | None = None, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command of the cluster's CLI, or of `program`, while all nodes must be running."""
        for it in self.nodes:
            it.check_running()
        command = [program or self.cli, *arguments, "--node", node.address]
        return launcher.attempt(*command, stdin=stdin)

    def output(self, node: Node, *arguments: str, **options: Any) -> str:
        """Like `run`, for a command that must succeed."""
        result = self.run(node, *arguments, **options)
        if result.returncode:
            raise CheckError(f"`{' '.join(arguments)}` failed on node {node.id}: {result.stderr}")
        return result.stdout

    def change(self, node: Node, *arguments: str) -> None:
        """Runs an admin command on a settled cluster, where it must succeed at once."""
        self.output(node, *arguments, "--json")

    def status(self, node: Node) -> Any:
        return json.loads(self.output(node, "status", "--json"))

    def leader(self) -> Node:
        leader_id = self.settle()["leader"]
        return next(node for node in self.nodes if node.id == leader_id)

    def settle(self) -> Any:
        """Waits until all nodes are up, agree on the metadata and move nothing. Returns status."""
        statuses: list[Any] = []

        def is_settled() -> bool:
            statuses[:] = map(self.status, self.nodes)
            return len({(it["epoch"], it["leader"]) for it in statuses}) == 1 and all(
                it["leader"]
                and len(it["nodes"]) == len(self.nodes)
                and sum(node["is_voter"] for node in it["nodes"]) == 3
                and not any(node["is_down"] for node in it["nodes"])
                and not any(keyspace["moves_left"] for keyspace in it["keyspaces"])
                for it in statuses
            )

        wait_until(is_settled, "the cluster is settled")
        return statuses[0]

    def replica_count(self, node: Node) -> int:
        """Returns the number of tablet replicas on `node`, once the cluster is settled."""
        keyspaces = self.settle()["keyspaces"]
        return sum(node.id in tablet["members"] for it in keyspaces for tablet in it["tablets"])
