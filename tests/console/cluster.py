"""Runs Treering nodes as child processes on loopback, and Chromium to look at them."""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, sync_playwright

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PROGRAM = os.environ.get("TEST_PROGRAM", str(TARGET / "debug/treering"))
# Chromium resolves this name to loopback, as a DNS server would in a rebinding attack.
REBOUND_HOST = "rebound.test"


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs `treering`, and raises an error if it fails."""
    result = subprocess.run([PROGRAM, *arguments], capture_output=True, text=True, timeout=300)
    if result.returncode != 0:
        raise RuntimeError(f"treering {arguments} failed: {result.stderr}")
    return result


class Node:
    """A node, which keeps its addresses and its data directory across restarts."""

    def __init__(self, directory: Path, flags: list[str]) -> None:
        # Bound sockets keep the ports from other tests while the node is down. They do not listen,
        # so they accept no connections, and the node can bind the same ports.
        self._reservations = [socket.socket(), socket.socket()]
        for reservation in self._reservations:
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
        self.port, peer_port = (int(it.getsockname()[1]) for it in self._reservations)
        self.address, self.peer_address = f"127.0.0.1:{self.port}", f"127.0.0.1:{peer_port}"
        self.command = [PROGRAM, "serve", "--data", str(directory), *flags]
        self.command += ["--listen", self.address, "--peer-listen", self.peer_address]
        self.command += ["--memory", "64MiB", "--threads", "1", "--log", "error,openraft=off"]
        self.process: subprocess.Popen[str] | None = None
        self.url = ""

    def start(self) -> None:
        """Starts the node, and waits until it prints the URL of its console."""
        self.process = subprocess.Popen(self.command, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout
        for line in self.process.stdout:
            if line.split()[0] == "console":
                self.url = line.split()[1]
                return
        raise RuntimeError(f"the node exited with code {self.process.wait()}")

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def close(self) -> None:
        self.kill()
        for reservation in self._reservations:
            reservation.close()

    def cli(self, *arguments: str) -> str:
        return run(*arguments, "--node", self.address).stdout


class Cluster:
    """Nodes that join the first one."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: list[Node] = []

    def add(self, *flags: str) -> Node:
        join = ["--join", self.nodes[0].peer_address] if self.nodes else []
        node = Node(self.directory / f"node{len(self.nodes) + 1}", [*join, *flags])
        self.nodes.append(node)
        node.start()
        return node

    def close(self) -> None:
        for node in self.nodes:
            node.close()


@contextmanager
def chromium() -> Iterator[Browser]:
    """Starts the browser that CHROMIUM names, or else the one in PATH. It reaches only loopback."""
    path = os.environ.get("CHROMIUM") or shutil.which("chromium")
    if path is None:
        raise RuntimeError("Chromium is not in PATH; install it, or set CHROMIUM")
    rules = f"MAP {REBOUND_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    flags = [f"--host-resolver-rules={rules}", "--no-proxy-server", "--disable-gpu"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=flags)
