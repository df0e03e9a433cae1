"""Starts and stops the servers, and lists the client settings that may suit each system."""

import contextlib
import http.client
import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from plan import BUILDS, CHANGES, ETCD, KVROCKS, MIB, VALKEY, Parameters
from programs import CORE_COUNT

from launcher import Node, Server, attempt, wait_until


@dataclass(frozen=True)
class Client:
    """One way for `kv_bench` to connect to a system."""

    title: str
    arguments: tuple[str, ...]


class System:
    """The server processes of one system."""

    # The number of requests in flight during a load.
    load_client_count = 256
    # The system stores this multiple of the records of its setup.
    record_factor = 1

    def __init__(self, program: Path, directory: Path, parameters: Parameters) -> None:
        self.program = program
        self.directory = directory
        self.parameters = parameters
        self.records = self.record_factor * parameters.records
        self.servers: list[Server] = []
        # The command that runs each server, such as a profiler, and further flags for Treering.
        self.wrapper: tuple[str, ...] = ()
        self.flags: tuple[str, ...] = ()

    def start(self, node_count: int) -> None:
        """Starts the servers and waits until they serve."""
        raise NotImplementedError

    def clients(self) -> list[Client]:
        """Returns the candidates for the fastest client. The first one loads the records."""
        raise NotImplementedError

    def finish_load(self) -> None:
        """Prepares the loaded records for the measurements."""

    def addresses(self) -> str:
        return ",".join(it.address for it in self.servers)

    def thread_counts(self) -> list[int]:
        counts = (1, CORE_COUNT // 4, CORE_COUNT // 2, CORE_COUNT)
        return sorted({min(max(count, 1), self.parameters.clients) for count in counts})

    def add_server(self) -> Server:
        self.servers.append(Server(self.directory / str(len(self.servers))))
        return self.servers[-1]

    def spawn(self, server: Server, *arguments: object) -> None:
        server.spawn(*self.wrapper, self.program, *arguments)

    def check_running(self) -> None:
        for server in self.servers:
            server.check_running()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            self.check_running()
            try:
                return condition()
            except (ConnectionError, TimeoutError, http.client.HTTPException):
                return False  # The server does not listen yet.

        wait_until(holds, f"{self.program.name} is ready")

    def wait_for_listener(self, server: Server) -> None:
        def listens() -> bool:
            with socket.create_connection((server.host, int(server.port)), timeout=5):
                return True

        self.wait_until(listens)

    def pids(self) -> list[int]:
        return [it.process.pid for it in self.servers if it.process and it.process.poll() is None]

    def cpu_s(self) -> float:
        """Returns the user and system time of all servers so far."""
        return sum(self.cpu_s_by_node())

    def cpu_s_by_node(self) -> list[float]:
        fields = (it.rpartition(")")[2].split() for it in self.read_proc("stat"))
        return [(int(it[11]) + int(it[12])) / os.sysconf("SC_CLK_TCK") for it in fields]

    def disk_read_bytes(self) -> int:
        """Returns the bytes that the servers have read from the device, not the page cache."""
        return sum(int(it.partition("read_bytes:")[2].split()[0]) for it in self.read_proc("io"))

    def read_proc(self, name: str) -> list[str]:
        return [Path(f"/proc/{pid}/{name}").read_text() for pid in self.pids()]


S = TypeVar("S", bound=System)


def stop_servers_on_signals() -> None:
    """Makes SIGTERM and SIGHUP raise `KeyboardInterrupt`, so that `running` kills its servers."""
    for it in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(it, signal.default_int_handler)


def metrics_of(address: str) -> str:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=10)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()


def threads_title(count: int) -> str:
    return "1 thread" if count == 1 else f"{count} threads"


class Treering(System):
    # Whether a load ends with a flush. Otherwise a small data set is read from the memtables.
    flushes_load = False

    def start(self, node_count: int) -> None:
        for _ in range(node_count):
            self.add_node()
        self.wait_for_moves()
        self.wait_for_voters()

    def finish_load(self) -> None:
        if self.flushes_load:
            self.cli("checkpoint", "loaded")

    def wait_for_voters(self) -> None:
        voter_count = min(len(self.servers), 3)
        self.wait_until(lambda: sum(it["is_voter"] for it in self.status()["nodes"]) == voter_count)

    def add_node(self, **options: Any) -> Node:
        # 0.1.0 has no such setting, and no limit.
        options |= {"settings": {"TREERING_MOVE_BANDWIDTH": "0"}, "wrapper": self.wrapper}
        data = self.directory / str(len(self.servers))
        flags = ["--memory", f"{self.parameters.memory_bytes // MIB}MiB", *self.flags]
        flags += ["--join", self.servers[0].peer_address] if self.servers else []
        self.newest = Node(data, *flags, program=self.program, **options)
        self.servers.append(self.newest)
        return self.newest.start()

    def cli(self, *arguments: str | Path, timeout_s: float = 3600) -> str:
        return self.newest.cli(*arguments, timeout_s=timeout_s)

    def status(self, *flags: str) -> Any:
        return self.newest.status(*flags, timeout_s=3600)

    def metric(self, name: str) -> int:
        """Returns a counter of the first node."""
        return int(metrics_of(self.servers[0].address).split(f"\n{name} ")[1].split()[0])

    def wait_for_moves(self) -> None:
        """Waits until the newest node has its share, and every tablet has all its replicas."""
        node_count = len(self.servers)

        def is_done() -> bool:
            (keyspace,) = self.status("--wait")["keyspaces"]
            replicas = [tablet["members"] for tablet in keyspace["tablets"]]
            return (
                not keyspace["moves_left"]
                and all(len(it) == min(node_count, 3) for it in replicas)
                and any(node_count in it for it in replicas)
            )

        self.wait_until(is_done)

    def has_import(self) -> bool:
        return attempt(self.program, "import", "--help").returncode == 0

    def clients(self) -> list[Client]:
        return [
            Client(threads_title(count), ("--nodes", self.addresses(), "--threads", str(count)))
            for count in self.thread_counts()
        ]


class RaftTreering(Treering):
    """A cluster that has only keyspaces with the Raft engine. Its clients use the first."""

    keyspace_count = 1
    keyspace_flags: tuple[str, ...] = ()
    client_flags: tuple[str, ...] = ()

    def start(self, node_count: int) -> None:
        self.add_node()
        self.cli("keyspace", "drop", "default")
        for _ in range(1, node_count):
            self.add_node()
        self.wait_for_voters()
        for index in range(self.keyspace_count):
            self.cli("keyspace", "create", f"raft{index}", "--engine", "raft", *self.keyspace_flags)

        def has_leaders() -> bool:
            counts, total = self.leader_counts(), self.tablet_count()
            return sum(counts) == total and min(counts) > total // (2 * node_count)

        self.wait_until(has_leaders)

    def tablet_count(self) -> int:
        keyspaces = self.status()["keyspaces"]
        return sum(len(it["tablets"]) for it in keyspaces if it["engine"] == "raft")

    def leader_counts(self) -> list[int]:
        """Returns the number of tablets that each node leads."""
        return [
            sum(it["value"] for it in node["gauges"] if it["name"] == "raft leaders")
            for node in self.status()["nodes"]
        ]

    def clients(self) -> list[Client]:
        flags = ("--keyspace", "raft0", *self.client_flags)
        return [Client(it.title, it.arguments + flags) for it in super().clients()]

    def client_without(self, victim: Server) -> Client:
        nodes = (it.address for it in self.servers if it is not victim)
        return Client(threads_title(1), ("--nodes", ",".join(nodes), "--keyspace", "raft0"))


class ChangesTreering(RaftTreering):
    """A cluster whose keyspace keeps its changes."""

    keyspace_flags = ("--keep-changes", "24h")


class RespServer(System):
    """A single server that uses the Redis protocol."""

    def responds(self) -> bool:
        [server] = self.servers
        with socket.create_connection((server.host, int(server.port)), timeout=5) as connection:
            connection.sendall(b"*1\r\n$4\r\nPING\r\n")
            return connection.recv(16).startswith(b"+PONG")

    def clients(self) -> list[Client]:
        # Shared connections pipeline requests, but Kvrocks syncs those of a connection one by one.
        return [
            Client(
                f"{threads_title(count)}, a connection per {owner}",
                ("--target", "redis", "--nodes", self.addresses(), "--threads", str(count))
                + ("--connections", str(connections)),
            )
            for count in self.thread_counts()
            for owner, connections in (
                ("thread", 1),
                ("client", -(-self.parameters.clients // count)),
            )
        ]


class Valkey(RespServer):
    def start(self, node_count: int) -> None:
        server = self.add_server()
        self.spawn(
            server,
            *("--bind", server.host, "--port", server.port),
            *("--io-threads", max(CORE_COUNT // 2, 1)),
            *("--appendonly", "yes", "--appendfsync", "always", "--save", ""),
        )
        self.wait_until(self.responds)


class Kvrocks(RespServer):
    def start(self, node_count: int) -> None:
        server, memory_mib = self.add_server(), self.parameters.memory_bytes // MIB
        settings = {
            "bind": server.host,
            "port": server.port,
            "dir": self.directory,
            "log-dir": "stdout",
            # A worker blocks while it syncs, so only the writes of different workers share a sync.
            "workers": min(self.parameters.clients, 256),
            "rocksdb.write_options.sync": "yes",
            "rocksdb.block_cache_size": memory_mib // 2,
            "rocksdb.write_buffer_size": min(memory_mib // 4, 64),
            "rocksdb.enable_blob_files": "yes",
        }
        configuration = self.directory / "kvrocks.conf"
        configuration.write_text("".join(f"{key} {value}\n" for key, value in settings.items()))
        self.spawn(server, "-c", configuration)
        self.wait_until(self.responds)


class Etcd(System):
    def start(self, node_count: int) -> None:
        peers = [f"http://{self.add_server().peer_address}" for _ in range(node_count)]
        cluster = ",".join(f"e{node}={url}" for node, url in enumerate(peers))
        for node, server in enumerate(self.servers):
            client, peer = f"http://{server.address}", peers[node]
            self.spawn(
                server,
                *("--name", f"e{node}", "--data-dir", node, "--initial-cluster", cluster),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--quota-backend-bytes", 8 << 30, "--log-level", "error"),
            )
        self.wait_until(lambda: len(self.nodes_with("etcd_server_has_leader")) == node_count)

    def nodes_with(self, gauge: str) -> list[str]:
        """Returns the addresses of the nodes on which `gauge` is 1."""
        return [it.address for it in self.servers if f"\n{gauge} 1\n" in metrics_of(it.address)]

    def clients(self) -> list[Client]:
        routes = [("all nodes", self.addresses())]
        routes += [("the leader", it) for it in self.nodes_with("etcd_server_is_leader")]
        return [
            Client(
                f"{threads_title(count)}, to {route}",
                ("--target", "etcd", "--nodes", nodes, "--threads", str(count)),
            )
            for count in self.thread_counts()
            for route, nodes in routes
        ]


KINDS: dict[str, type[System]] = {VALKEY: Valkey, KVROCKS: Kvrocks, ETCD: Etcd}
KINDS |= dict.fromkeys(BUILDS, Treering) | {CHANGES: ChangesTreering}


@contextlib.contextmanager
def running(system: System, node_count: int) -> Iterator[None]:
    """Starts a system in a new directory. Kills it and deletes the directory afterwards."""
    system.directory.mkdir()
    try:
        system.start(node_count)
        yield
    finally:
        for server in system.servers:
            server.close()
        shutil.rmtree(system.directory)


@contextlib.contextmanager
def temporary(kind: type[S], program: Path, parameters: Parameters, node_count: int) -> Iterator[S]:
    """Like `running`, in a temporary directory."""
    stop_servers_on_signals()
    with tempfile.TemporaryDirectory(prefix="treering-bench-") as directory:
        system = kind(program, Path(directory, "nodes"), parameters)
        with running(system, node_count):
            yield system


def wait_until_idle(systems: list[System], timeout_s: float, quiet_s: float = 0) -> None:
    """Waits until the servers together have used under 50% of a core for `quiet_s`.

    An idle cluster that holds gigabytes uses about 30% for anti-entropy.
    """
    deadline, interval_s = time.monotonic() + timeout_s, 1 if quiet_s else 0.2
    busy_until = time.monotonic()
    while time.monotonic() < deadline:
        before_s = sum(it.cpu_s() for it in systems)
        time.sleep(interval_s)
        if sum(it.cpu_s() for it in systems) - before_s >= interval_s / 2:
            busy_until = time.monotonic()
        elif time.monotonic() - busy_until >= quiet_s:
            return
