"""A cluster of server processes on a loopback address of its own."""

import json
import os
import random
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

TIMEOUT_S = 600
# Below the ephemeral range, so that no other socket takes a port while its node restarts.
FIRST_PORT = 23600
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("TREERING_")}


class CheckError(Exception):
    """The cluster did not behave as required."""


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise CheckError(f"timed out after {TIMEOUT_S} s waiting until {description}")
        time.sleep(0.2)


class Node:
    """One node. Ids are assigned in the order of joining, so `id` is also its cluster id."""

    def __init__(self, node_id: int, host: str, root: Path, binary: Path) -> None:
        self.id = node_id
        self.binary = binary
        port = FIRST_PORT + 2 * node_id
        for it in (port, port + 1):
            socket.create_server((host, it)).close()  # Fails if something else listens there.
        self.client = f"{host}:{port}"
        self.peer = f"{host}:{port + 1}"
        self.data = root / f"node{node_id}"
        self.log = root / f"node{node_id}.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *flags: str) -> None:
        """Starts the process and waits until it serves."""
        command = [str(self.binary), "serve", "--data", str(self.data), "--listen", self.client]
        command += ["--memory", "256MiB", "--threads", "1", *flags]
        with self.log.open("ab") as log:
            offset = log.tell()
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT)

        def serves() -> bool:
            self.check_running()
            return b"treering node " in self.log.read_bytes()[offset:]

        wait_until(f"node {self.id} serves", serves)

    def check_running(self) -> None:
        if self.process and self.process.poll() is not None:
            raise CheckError(f"node {self.id} exited with {self.process.returncode}: {self.log}")

    def stop(self) -> None:
        """Sends SIGTERM and requires a clean exit."""
        self.check_running()
        assert self.process
        self.process.terminate()
        if code := self.process.wait(TIMEOUT_S):
            raise CheckError(f"node {self.id} exited with {code} after SIGTERM: {self.log}")
        self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class Cluster:
    """The member nodes, administered with the released CLI."""

    def __init__(self, root: Path, cli: Path) -> None:
        self.root = root
        self.cli = cli
        self.host = "127." + ".".join(str(random.randint(100, 250)) for _ in range(3))
        self.nodes: list[Node] = []
        self.last_id = 0

    def add(self, binary: Path) -> Node:
        self.last_id += 1
        node = Node(self.last_id, self.host, self.root, binary)
        seeds = ",".join(it.peer for it in self.nodes)
        self.nodes.append(node)
        node.start(*(["--join", seeds] if seeds else []))
        return node

    def remove(self, node: Node) -> None:
        """Removes a drained node."""
        self.change(self.nodes[0], "node", "remove", str(node.id))
        self.nodes.remove(node)
        node.kill()

    def run(
        self, node: Node, *arguments: str, program: Path | None = None, text: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command of the cluster's CLI, or of `program`, with `text` as its input."""
        for it in self.nodes:
            it.check_running()
        command = [str(program or self.cli), *arguments, "--node", node.client]
        return subprocess.run(
            command, input=text, capture_output=True, text=True, env=ENVIRONMENT, timeout=TIMEOUT_S
        )

    def output(
        self, node: Node, *arguments: str, program: Path | None = None, text: str = ""
    ) -> str:
        """Like `run`, for a command that must succeed."""
        result = self.run(node, *arguments, program=program, text=text)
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

        wait_until("the cluster is settled", is_settled)
        return statuses[0]

    def replica_count(self, node: Node) -> int:
        """Returns the number of tablet replicas on `node`, once the cluster is settled."""
        keyspaces = self.settle()["keyspaces"]
        return sum(node.id in tablet["members"] for it in keyspaces for tablet in it["tablets"])

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()
