"""The definition of the suite: its data sets, measurements and rows."""

from dataclasses import dataclass
from enum import Enum

MIB = 1 << 20
GIB = 1 << 30

CURRENT, VALKEY, KVROCKS, ETCD = "current", "valkey", "kvrocks", "etcd"
RELEASES = ("0.3.0", "0.2.0", "0.1.0")
BUILDS = (CURRENT, *RELEASES)
# The current build, with a keyspace that keeps its changes.
CHANGES = "changes"
# The current build: with 10 times the records, and through gRPC calls.
TENFOLD, CALLS, CALLS_UNSHARED = "tenfold", "calls", "calls-unshared"
VARIANTS = (CHANGES, TENFOLD, CALLS, CALLS_UNSHARED)
DYNOXIDE, DYNOXIDE_FILE, DYNALITE, MOTO = "dynoxide", "dynoxide-file", "dynalite", "moto"
EMULATORS = (DYNOXIDE, DYNOXIDE_FILE, DYNALITE, MOTO)
SYSTEMS = (*BUILDS, *VARIANTS, VALKEY, KVROCKS, ETCD, *EMULATORS)
IDLE_KEYSPACE_COUNT = 10


class BenchmarkError(Exception):
    """A program is missing, or a server or a measurement failed."""


def program_of(system: str) -> str:
    if system in VARIANTS:
        return CURRENT
    return DYNOXIDE if system == DYNOXIDE_FILE else system


class Setup(Enum):
    """A deployment with its records, which several measurements share."""

    SINGLE = "one node"
    DURABLE = "3 nodes with few keys"
    YCSB = "3 nodes with YCSB records"
    BULK = "3 nodes with bulk data"
    RAFT = "3 nodes with a raft keyspace"
    STREAM = "3 nodes with a raft keyspace, with and without a change stream"
    FAILOVER = "3 nodes with a raft keyspace, of which one is killed"
    IDLE = "3 idle nodes with raft keyspaces"
    DYNAMODB = "one server of the DynamoDB API"
    PROTOCOLS = "one node, through the DynamoDB API and through gRPC"
    TABLE_SIZES = "one node with a small or a large DynamoDB table"

    @property
    def uses_dynamodb(self) -> bool:
        return self in (Setup.DYNAMODB, Setup.PROTOCOLS, Setup.TABLE_SIZES)

    @property
    def node_count(self) -> int:
        return 1 if self is Setup.SINGLE or self.uses_dynamodb else 3

    @property
    def uses_raft(self) -> bool:
        return self.uses_dynamodb or self in (Setup.RAFT, Setup.STREAM, Setup.FAILOVER, Setup.IDLE)

    @property
    def has_records(self) -> bool:
        return self not in (Setup.FAILOVER, Setup.IDLE)


@dataclass(frozen=True)
class DataSet:
    name: str
    title: str
    value_bytes: int
    exceeds_memory: bool = False


DATA_SETS = (
    DataSet("1kb", "1 KB", 1000),
    DataSet("100b", "100 bytes", 100),
    DataSet("10kb", "10 KB", 10_000),
    DataSet("large", "10 KB, larger than memory", 10_000, exceeds_memory=True),
)


@dataclass(frozen=True)
class Parameters:
    """The settings of one setup with one data set."""

    records: int
    value_bytes: int
    memory_bytes: int
    clients: int
    seconds: float


def size_of(setup: Setup, data_set: DataSet, scale: float, is_quick: bool) -> tuple[int, int]:
    """Returns the number of records, and the memory of each server in bytes."""
    value_bytes = data_set.value_bytes
    if not setup.has_records:
        return 0, GIB
    if data_set.exceeds_memory:
        data_bytes = 32 * MIB if is_quick else max(int(2 * GIB * scale), 128 * MIB)
        return data_bytes // value_bytes, min(data_bytes // 4 // MIB, 256) * MIB
    records = {
        Setup.SINGLE: min(100_000, 10**8 // value_bytes),
        Setup.DURABLE: 10_000,
        Setup.RAFT: 10_000,
        Setup.STREAM: 10_000,
        Setup.DYNAMODB: 10_000,
        Setup.PROTOCOLS: 10_000,
        Setup.TABLE_SIZES: 10_000,
        Setup.YCSB: int(scale * 10**9 / max(value_bytes, 1000)),
        Setup.BULK: int(scale * 2 * GIB / max(value_bytes, 1000)),
    }[setup]
    return 1000 if is_quick else max(records, 1000), GIB


@dataclass(frozen=True)
class Measurement:
    name: str
    title: str
    # The `kv_bench` arguments of a workload that runs for a fixed time.
    arguments: tuple[str, ...] = ()


C_QUORUM = Measurement("c", "YCSB C", ("--workload", "c"))
C_ONE = Measurement("c-one", "YCSB C, `ONE`", ("--workload", "c", "--level", "one"))
C_ALL = Measurement("c-all", "YCSB C, `ALL`", ("--workload", "c", "--level", "all"))
C_UNARY = Measurement("c-unary", "YCSB C, unary", ("--workload", "c", "--target", "calls"))
E_QUORUM = Measurement("e", "YCSB E", ("--workload", "e"))
SHORT_SCANS = Measurement("short-scans", "Scans of 5", ("--workload", "short-scans"))
READS = Measurement("reads", "Reads", ("--workload", "c"))
PUTS = Measurement("puts", "Synced puts", ("--workload", "puts"))
LOAD = Measurement("load", "Load")
READ_ALL = Measurement("read-all", "Scan")
RESTORE = Measurement("restore", "Restore")
JOIN = Measurement("join", "Join")
LINEARIZABLE_READS = Measurement("linearizable", "Linearizable reads", ("--workload", "c"))
COMPARE_AND_SET = Measurement("cas", "Compare-and-set", ("--workload", "compare-and-set"))
INCREMENTS = Measurement("increments", "Increments of one key", ("--workload", "increments"))
TRANSFERS = Measurement("transfers", "Two-partition transfers", ("--workload", "transfers"))
FAILOVER = Measurement("failover", "Failover")
IDLE = Measurement("idle", "Idle")
GET_ITEM = Measurement("get-item", "GetItem", ("--workload", "c"))
QUERY = Measurement("query", "Query of 10", ("--workload", "queries"))
QUERY_UNIFORM = Measurement("query-uniform", "Query, uniform", (*QUERY.arguments, "--uniform"))
PUT_ITEM = Measurement("put-item", "PutItem", ("--workload", "puts"))
ITEM_REQUESTS = (GET_ITEM, QUERY, PUT_ITEM)
# In the order in which a round takes them.
MEASUREMENTS = (
    *(C_QUORUM, C_ONE, C_UNARY, SHORT_SCANS, E_QUORUM, READS, PUTS, LOAD, READ_ALL, RESTORE),
    *(JOIN, INCREMENTS, COMPARE_AND_SET, TRANSFERS, LINEARIZABLE_READS, FAILOVER, IDLE),
    *ITEM_REQUESTS,
)

# A measurement on a system.
Step = tuple[Measurement, str]


@dataclass(frozen=True)
class Row:
    """Measurements that are selected and recorded together."""

    name: str
    setup: Setup
    # The data set to measure first, and the only one of a Raft row.
    data_set: str
    measurements: tuple[Measurement, ...]
    peers: tuple[str, ...] = ()
    # Whether the row measures a feature that no release has.
    is_unreleased: bool = False

    def steps(self, data_set: DataSet) -> list[Step]:
        """Returns the steps of one round.

        Release 0.1.0 has no Raft engine and no cluster backups. Valkey and etcd require that the
        data fits in memory.
        """
        if self.setup.uses_raft and data_set.name != self.data_set:
            return []
        excluded = {VALKEY, ETCD} if data_set.exceeds_memory else set()
        peers = [it for it in self.peers if it not in excluded]
        if self.peers and not peers:
            return []
        builds = BUILDS[:-1] if self.setup.uses_raft or RESTORE in self.measurements else BUILDS
        has_releases = self.setup.has_records and not self.is_unreleased
        systems = [*(builds if has_releases else [CURRENT]), *peers]
        return [(it, system) for it in self.measurements for system in systems]


ROWS = (
    Row("scans", Setup.YCSB, "1kb", (C_QUORUM, E_QUORUM)),
    Row("scan-cpu", Setup.YCSB, "1kb", (C_QUORUM, C_UNARY, SHORT_SCANS)),
    Row("quorum", Setup.YCSB, "1kb", (C_QUORUM, C_ONE)),
    Row("read-all", Setup.BULK, "1kb", (READ_ALL,)),
    Row("load", Setup.BULK, "1kb", (LOAD,)),
    Row("restore", Setup.BULK, "1kb", (RESTORE,)),
    Row("join", Setup.BULK, "1kb", (JOIN,)),
    Row("reads", Setup.SINGLE, "100b", (READS,), (VALKEY, KVROCKS)),
    Row("puts", Setup.SINGLE, "100b", (PUTS,), (VALKEY, KVROCKS)),
    Row("etcd", Setup.DURABLE, "100b", (PUTS,), (ETCD,)),
    Row("raft-puts", Setup.RAFT, "100b", (PUTS,), (ETCD,)),
    Row("raft-cas", Setup.RAFT, "100b", (COMPARE_AND_SET,), (ETCD,)),
    Row("raft-transfers", Setup.RAFT, "100b", (TRANSFERS,), (ETCD,), is_unreleased=True),
    Row("raft-changes", Setup.STREAM, "100b", (PUTS,), (CHANGES,), is_unreleased=True),
    Row("raft-increments", Setup.RAFT, "100b", (INCREMENTS,)),
    Row("raft-reads", Setup.RAFT, "100b", (LINEARIZABLE_READS,), (ETCD,)),
    Row("raft-failover", Setup.FAILOVER, "100b", (FAILOVER,)),
    Row("raft-idle", Setup.IDLE, "100b", (IDLE,)),
    Row("dynamodb", Setup.DYNAMODB, "1kb", ITEM_REQUESTS, EMULATORS, is_unreleased=True),
    Row(
        "dynamodb-cpu",
        Setup.PROTOCOLS,
        "1kb",
        ITEM_REQUESTS,
        (CALLS, CALLS_UNSHARED),
        is_unreleased=True,
    ),
    Row("dynamodb-size", Setup.TABLE_SIZES, "1kb", (QUERY,), (TENFOLD,), is_unreleased=True),
)
