"""Runs Treering nodes and other programs on loopback, for tests and benchmarks.

Children get `ENVIRONMENT`. The kernel kills a child when the thread that started it ends, so none
outlives a killed test. That needs `setpriv` of util-linux. Failures raise `ChildProcessError` or
`TimeoutError`.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
PROGRAM = Path(os.environ.get("TEST_PROGRAM") or TARGET / "debug/treering").resolve()
# Only a failing test waits this long.
TIMEOUT_S = 300.0

DUMMY_AWS_SETTINGS = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_REGION": "us-east-1",
    "AWS_DEFAULT_REGION": "us-east-1",
    # A client without its own endpoint fails, instead of contacting AWS.
    "AWS_ENDPOINT_URL": "http://127.0.0.1:0",
}
ENVIRONMENT = DUMMY_AWS_SETTINGS | {
    name: value
    for name, value in os.environ.items()
    if not re.search("^(AWS|ETCD|TREERING)_|_PROXY$", name.upper())
}
# These are variables, so that flags override them.
TEST_SETTINGS = {"TREERING_MEMORY": "256MiB", "TREERING_THREADS": "1"}

_DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


def wait_until(condition: Callable[[], object], subject: str = "the condition holds") -> None:
    """Polls `condition`, less often as time passes."""
    start = time.monotonic()
    while not condition():
        if (elapsed_s := time.monotonic() - start) > TIMEOUT_S:
            raise TimeoutError(f"timed out after {TIMEOUT_S:.0f} s waiting until {subject}")
        time.sleep(min(0.005 + elapsed_s / 100, 0.2))


def attempt(
    *command: object, stdin: str = "", timeout_s: float = TIMEOUT_S, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end, whatever its exit code."""
    try:
        return subprocess.run(
            [*_DIE_WITH_PARENT, *map(str, command)],
            input=stdin,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            env=ENVIRONMENT | variables,
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired as error:
        raise TimeoutError(str(error)) from None


def run(*command: object, fails: bool = False, **options: Any) -> str:
    """Returns the output of a command that must succeed, or the errors of one that `fails`."""
    result = attempt(*command, **options)
    if bool(result.returncode) != fails:
        line, output = " ".join(map(str, command)), (result.stdout + result.stderr).strip()
        raise ChildProcessError(f"`{line}` exited with {result.returncode}: {output[-2000:]}")
    return result.stderr if fails else result.stdout


class Server(contextlib.ExitStack):
    """A process that keeps its addresses across restarts. `close` kills it.

    It runs in the parent directory of `data`, and its log is `data` with the suffix ".log".
    """

    def __init__(self, data: Path, addresses: Sequence[str] = ()) -> None:
        super().__init__()
        self.data, self.log = data.absolute(), Path(f"{data}.log").absolute()
        self.address, self.peer_address = map(self.reserve, addresses or 2 * ["127.0.0.1:0"])
        self.host, self.port = self.address.split(":")
        self.process: subprocess.Popen[bytes] | None = None
        self.callback(self.kill)

    def reserve(self, address: str = "127.0.0.1:0") -> str:
        """Binds a port without listening: the server can bind it too, but no one is assigned it."""
        host, port = address.split(":")
        reservation = self.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((host, int(port)))
        return f"{host}:{reservation.getsockname()[1]}"

    def spawn(self, *command: object, **variables: str) -> None:
        assert self.process is None, "the server is already running"
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self.process = subprocess.Popen(
                [*_DIE_WITH_PARENT, *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.data.parent,
                env=ENVIRONMENT | variables,
            )

    def output(self) -> str:
        """Returns the log since the last start."""
        return self.log.read_bytes()[self._log_offset :].decode(errors="replace")

    def check_running(self) -> None:
        """Raises an error if the process has exited without `stop` or `kill`."""
        if self.process and (code := self.process.poll()) is not None:
            raise ChildProcessError(f"{self.data} exited with {code}: {self.output()[-2000:]}")

    def send_signal(self, number: int) -> None:
        self.check_running()
        assert self.process, "the server is not running"
        self.process.send_signal(number)

    def stop(self) -> None:
        """Sends SIGTERM, and requires a clean exit."""
        self.check_running()
        assert self.process, "the server is not running"
        self.process.terminate()
        if self.process.wait(TIMEOUT_S):
            self.check_running()
        self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class Node(Server):
    """A Treering node. With `dynamodb`, it serves the DynamoDB API at `url`.

    `wrapper` is a command that runs it, such as a profiler.
    """

    def __init__(
        self,
        data: Path,
        *flags: object,
        program: Path = PROGRAM,
        addresses: Sequence[str] = (),
        dynamodb: bool = False,
        settings: Mapping[str, str] = TEST_SETTINGS,
        wrapper: Sequence[str] = (),
    ) -> None:
        super().__init__(data, addresses)
        self.program, self.settings, self.wrapper = program.absolute(), settings, wrapper
        self.flags = [*flags, "--listen", self.address, "--peer-listen", self.peer_address]
        if dynamodb:
            self.dynamodb_address = self.reserve()
            self.url = f"http://{self.dynamodb_address}"
            self.flags += ["--dynamodb-listen", self.dynamodb_address]

    def start(self, *flags: object) -> "Node":
        """Starts the node, with `flags` for this start only, and waits until it serves."""
        command = [*self.wrapper, self.program, "serve", "--data", self.data, *self.flags, *flags]
        self.spawn(*command, **self.settings)

        def banner() -> dict[str, str]:
            self.check_running()
            return dict(re.findall(r"^(?:treering)? +(node|console) +(\S+)", self.output(), re.M))

        wait_until(banner, f"{self.data} serves")
        # 0.1.0 has no console.
        self.id, self.console_url = int(banner()["node"]), banner().get("console", "")
        return self

    def cli(self, *arguments: object, program: Path | None = None, **options: Any) -> str:
        """Runs a command through this node, with the options of `run`."""
        return run(program or self.program, *arguments, "--node", self.address, **options)

    def status(self, *flags: str, **options: Any) -> Any:
        return json.loads(self.cli("status", "--json", *flags, **options))


class Cluster(contextlib.ExitStack):
    """Nodes in `directory`, with common flags and options of `Node`. `close` kills them."""

    def __init__(self, directory: Path, *flags: object, **options: Any) -> None:
        super().__init__()
        directory.mkdir(exist_ok=True)
        self.directory, self._flags, self._options = directory, flags, options
        self.nodes: list[Node] = []
        self._added_count = 0

    def add(self, *flags: object, **options: Any) -> Node:
        """Starts a node that joins the others."""
        self._added_count += 1
        data = self.directory / f"node{self._added_count}"
        node = self.enter_context(Node(data, *self._flags, *flags, **self._options | options))
        seeds = ",".join(it.peer_address for it in self.nodes)
        self.nodes.append(node.start(*(["--join", seeds] if seeds else [])))
        return node
