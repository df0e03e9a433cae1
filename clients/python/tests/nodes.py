"""Runs `treering` nodes as processes on loopback."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[3]
PROGRAM = os.environ.get("TREERING") or str(
    REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "debug" / "treering"
)
# Long enough for a heavily loaded machine. No passing test waits for it.
TIMEOUT = 120.0

# Unreachable, unavailable and unknown outcome, which a loaded machine can cause.
_RETRYABLE_EXIT_CODES = (3, 5, 6)
_used_ports: set[int] = set()


def free_address() -> str:
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        if port not in _used_ports:
            _used_ports.add(port)
            return f"127.0.0.1:{port}"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.01)


class Node:
    def __init__(self, directory: Path, *flags: str) -> None:
        self.address, self.peer_address = free_address(), free_address()
        self.directory, self.flags = directory, flags
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> "Node":
        command = [PROGRAM, "serve", "--data", str(self.directory / "data"), *self.flags]
        command += ["--listen", self.address, "--peer-listen", self.peer_address]
        command += ["--memory", "512MiB", "--threads", "1", "--log", "info,openraft=warn"]
        self.directory.mkdir(exist_ok=True)
        log = self.directory / "log"
        with log.open("w") as output:
            process = self.process = subprocess.Popen(command, stdout=output, stderr=output)
        wait_until(lambda: "treering node " in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        return self

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def cli(self, *arguments: str) -> str:
        command = [PROGRAM, *arguments, "--node", self.address]
        deadline, is_retry = time.monotonic() + TIMEOUT, False
        while True:
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            # An earlier attempt may have created or dropped the keyspace.
            if result.returncode == 0 or (is_retry and "exist" in result.stderr):
                return result.stdout
            assert result.returncode in _RETRYABLE_EXIT_CODES, result.stderr
            assert time.monotonic() < deadline, result.stderr + (self.directory / "log").read_text()
            print("retrying after:", result.stderr)
            is_retry = True

    def status(self) -> Any:
        return json.loads(self.cli("status", "--json"))

    def call_count(self, method: str) -> int:
        """Returns the number of calls that clients have made to this node."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}/metrics") as page:
            text = page.read().decode()
        pattern = rf'^treering_call_seconds_count{{method="{method}".*}} (\d+)$'
        return sum(map(int, re.findall(pattern, text, re.MULTILINE)))
