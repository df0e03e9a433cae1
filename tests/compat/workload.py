"""A client of the released gRPC schema, and a workload that checks its own writes."""

import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

from cluster import RETRY_S, CheckError
from orders import Orders

from launcher import wait_until

ATTEMPT_S = 6
RETRYABLE = {
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
}
CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
]
WORKER_COUNT = 4
PAUSE_S = 0.02
VALUE_BYTES = (20, 100, 100, 1000, 10_000)

Key = tuple[str, bytes]
"""A keyspace and a key in it."""


class Client:
    """Sends each request to a random node, and retries it on the others."""

    def __init__(self, addresses: list[str]) -> None:
        self.channels = [grpc.insecure_channel(it, CHANNEL_OPTIONS) for it in addresses]
        pool = DescriptorPool(ProtoReflectionDescriptorDatabase(self.channels[0]))
        self.methods = pool.FindServiceByName("treering.v1.Kv").methods_by_name
        self.lock = threading.Lock()
        self.retries: Counter[str] = Counter()
        self.slowest_s = 0.0
        # The version of the last write to each key of a Raft keyspace.
        self.versions: dict[Key, int] = {}

    def call(self, name: str, key: Key, node: int | None, **fields: Any) -> Any:
        method = self.methods[name]
        request_type: Any = GetMessageClass(method.input_type)
        request = request_type(keyspace=key[0], key=key[1], **fields)
        start = time.monotonic()
        while True:
            channel = random.choice(self.channels) if node is None else self.channels[node]
            send: Any = channel.unary_unary(f"/treering.v1.Kv/{name}")
            try:
                response = send(request.SerializeToString(), timeout=ATTEMPT_S)
                break
            except grpc.RpcError as error:
                if error.code() not in RETRYABLE or time.monotonic() - start > RETRY_S:
                    reason = f"{error.code().name}: {error.details()}"
                    raise CheckError(f"{name} of {key} failed: {reason}") from error
                with self.lock:
                    self.retries[error.code().name] += 1
            time.sleep(0.05)
            if name != "Get":
                request.options.age_ms = int((time.monotonic() - start) * 1000)
        with self.lock:
            self.slowest_s = max(self.slowest_s, time.monotonic() - start)
        return GetMessageClass(method.output_type).FromString(response)

    def read(self, key: Key, level: str = "QUORUM", node: int | None = None) -> list[bytes]:
        options: dict[str, Any] = {"level": f"LEVEL_{level}"}
        if level == "ONE" and key in self.versions:
            options["min_version"] = self.versions[key]
        return [it.value for it in self.call("Get", key, node, options=options).values]

    def change(self, name: str, key: Key, **fields: Any) -> Any:
        options = {"level": "LEVEL_QUORUM", "operation": random.getrandbits(64) | 1}
        response = self.call(name, key, None, options=options, **fields)
        # The schema of 0.1.0 has no versions.
        if version := getattr(response, "version", 0):
            self.versions[key] = version
        return response

    def write(self, key: Key, value: bytes | None) -> None:
        """Puts `value` at QUORUM, or deletes the key if it is None."""
        if value is None:
            self.change("Delete", key)
        else:
            self.change("Put", key, value=value)

    def increment(self, key: Key) -> bytes:
        """Adds 1 to a counter in a Raft keyspace, and returns its new value."""
        response = self.change("Transact", key, steps=[{"increment": {"delta": 1}}])
        return b"".join(it.value.value for it in response.results)


class Workload:
    """Threads that insert, overwrite and delete keys, and increment counters in `raft_keyspace`.

    Each key has one writer, so its state is always known. A writer reads a key before it changes
    the key, and `verify` reads the final state. So every acknowledged write is checked.
    A further thread changes `orders` through the DynamoDB API.
    """

    def __init__(self, client: Client, raft_keyspace: str | None, orders: Orders | None) -> None:
        self.client = client
        self.orders = orders
        self.raft_keyspace = raft_keyspace
        self.keyspaces = ["default", raft_keyspace] if raft_keyspace else ["default"]
        self.expected: dict[Key, bytes | None] = {}
        self.write_counts: Counter[str] = Counter()
        self.delete_count = 0
        self.increment_count = 0
        self.lock = threading.Lock()
        self.stopping = threading.Event()
        self.pool = ThreadPoolExecutor(WORKER_COUNT + 1)
        self.workers = [self.pool.submit(self.work, it) for it in range(WORKER_COUNT)]
        self.workers.append(self.pool.submit(self.write_orders))

    def work(self, worker: int) -> None:
        keys: list[Key] = []
        while not self.stopping.wait(PAUSE_S):
            value: bytes | None = random.randbytes(random.choice(VALUE_BYTES))
            if keys and random.random() < 0.6:
                key = random.choice(keys)
                if mismatch := self.check(key, "QUORUM", None):
                    raise CheckError(mismatch)
                if random.random() < 0.4:
                    value = None
            else:
                key = (random.choice(self.keyspaces), f"{worker}-{len(keys)}".encode())
                keys.append(key)
            self.client.write(key, value)
            with self.lock:
                self.expected[key] = value
                self.write_counts[key[0]] += 1
                self.delete_count += value is None
            if self.raft_keyspace and random.random() < 0.5:
                self.increment((self.raft_keyspace, f"{worker}-{random.randrange(8)}-n".encode()))

    def write_orders(self) -> None:
        while self.orders and not self.stopping.wait(5 * PAUSE_S):
            self.orders.write()
            with self.lock:
                self.write_counts["dynamodb"] += 1

    def increment(self, key: Key) -> None:
        """Increments a counter, whose result reveals a lost or a repeated increment."""
        expected = str(int(self.expected.get(key) or 0) + 1).encode()
        if (found := self.client.increment(key)) != expected:
            raise CheckError(f"increment of {key}: expected {expected!r}, found {found!r}")
        with self.lock:
            self.expected[key] = expected
            self.increment_count += 1

    def check(self, key: Key, level: str, node: int | None) -> str | None:
        """Describes how `key` differs from its last acknowledged write, if it does."""
        value = self.expected[key]
        expected = [] if value is None else [value]
        found = self.client.read(key, level, node)
        if found == expected:
            return None
        want, got = ([it[:8].hex() for it in values] for values in (expected, found))
        return f"{key} at {level}: expected {want}, found {got}"

    def advance(self, write_count: int = 200) -> None:
        """Waits for `write_count` more acknowledged writes, and for some in every keyspace."""
        with self.lock:
            before = self.write_counts.copy()

        def has_advanced() -> bool:
            for worker in self.workers:
                if worker.done():
                    worker.result()
            with self.lock:
                written = self.write_counts - before
            keyspace_count = len(self.keyspaces) + bool(self.orders)
            return written.total() >= write_count and len(written) == keyspace_count

        wait_until(has_advanced, f"{write_count} more writes are acknowledged")

    def stop(self) -> None:
        """Stops the threads, and raises the first failure among them."""
        self.stopping.set()
        for worker in self.workers:
            worker.result()

    def verify(self, level: str, node: int | None = None) -> dict[Key, str]:
        """Reads every key after `stop`, and returns the mismatches."""
        results = self.pool.map(lambda key: self.check(key, level, node), self.expected)
        return {key: it for key, it in zip(self.expected, results, strict=True) if it}
