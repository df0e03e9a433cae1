"""The definition of the suite: its data sets, measurements and rows."""

from dataclasses import dataclass
from enum import Enum
from typing import Literal

MIB = 1 << 20
GIB = 1 << 30

CURRENT, RELEASE, VALKEY, KVROCKS, ETCD = "current", "release", "valkey", "kvrocks", "etcd"
BUILDS = (CURRENT, RELEASE)
IDLE_KEYSPACE_COUNT = 10


class BenchmarkError(Exception):
    """A program is missing, or a server or a measurement failed."""


class Setup(Enum):
    """A deployment with its records, which several measurements share."""

    SINGLE = "one node"
    DURABLE = "3 nodes with few keys"
    YCSB = "3 nodes with YCSB records"
    BULK = "3 nodes with bulk data"
    RAFT = "3 nodes with a raft keyspace"
    FAILOVER = "3 nodes with a raft keyspace, of which one is killed"
    IDLE = "3 idle nodes with raft keyspaces"

    @property
    def uses_raft(self) -> bool:
        return self in (Setup.RAFT, Setup.FAILOVER, Setup.IDLE)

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


C_QUORUM = Measurement("c", "YCSB C, `QUORUM`", ("--workload", "c"))
C_ONE = Measurement("c-one", "YCSB C, `ONE`", ("--workload", "c", "--level", "one"))
C_ALL = Measurement("c-all", "YCSB C, `ALL`", ("--workload", "c", "--level", "all"))
C_UNARY = Measurement("c-unary", "YCSB C, unary calls", ("--workload", "c", "--target", "calls"))
E_QUORUM = Measurement("e", "YCSB E", ("--workload", "e"))
SHORT_SCANS = Measurement("short-scans", "Scans of 5", ("--workload", "short-scans"))
READS = Measurement("reads", "Reads", ("--workload", "c"))
PUTS = Measurement("puts", "Synced puts", ("--workload", "puts"))
LOAD = Measurement("load", "Load")
READ_ALL = Measurement("read-all", "Scan")
JOIN = Measurement("join", "Join")
LINEARIZABLE_READS = Measurement("linearizable", "Linearizable reads", ("--workload", "c"))
COMPARE_AND_SET = Measurement("cas", "Compare-and-set", ("--workload", "compare-and-set"))
INCREMENTS = Measurement("increments", "Increments of one key", ("--workload", "increments"))
FAILOVER = Measurement("failover", "Failover")
IDLE = Measurement("idle", "Idle")
# In the order in which a round takes them.
MEASUREMENTS = (
    *(C_QUORUM, C_ONE, C_UNARY, SHORT_SCANS, E_QUORUM, READS, PUTS, LOAD, READ_ALL, JOIN),
    *(INCREMENTS, COMPARE_AND_SET, LINEARIZABLE_READS, FAILOVER, IDLE),
)

# A measurement on a system.
Step = tuple[Measurement, str]
Quantity = Literal["rate", "cpu", "seconds", "p99", "core_percent"]


@dataclass(frozen=True)
class Ratio:
    """The quotient of two measurements. The system `None` is the build being evaluated."""

    title: str
    quantity: Quantity
    numerator: tuple[Measurement, str | None]
    # If `None`, the figure is the numerator itself.
    denominator: tuple[Measurement, str | None] | None = None
    # Shown as 1/N if it is below 1.
    is_fraction: bool = False
    # If set, a ratio that is not the first of its row gets its own line in the summary.
    target: float | None = None

    def steps(self, build: str) -> list[Step]:
        terms = filter(None, (self.numerator, self.denominator))
        return [(it, system or build) for it, system in terms]

    def meets(self, target: float, value: float) -> bool:
        is_upper_bound = self.quantity in ("cpu", "p99") or not self.denominator
        return value <= target if is_upper_bound else value >= target


@dataclass(frozen=True)
class Row:
    """A line of the summary. The target applies to the first ratio, on the data set `data_set`."""

    name: str
    title: str
    setup: Setup
    data_set: str
    target: float | None
    ratios: tuple[Ratio, ...]

    @property
    def builds(self) -> tuple[str, ...]:
        """The builds to measure, oldest first. The release has no Raft engine."""
        return (CURRENT,) if self.setup.uses_raft else (RELEASE, CURRENT)

    def steps(self, data_set: DataSet) -> list[Step]:
        """Returns the steps of one round. Valkey and etcd require that the data fits in memory."""
        if self.setup.uses_raft and data_set.name != self.data_set:
            return []
        excluded = {VALKEY, ETCD} if data_set.exceeds_memory else set()
        pairs = [ratio.steps(build) for ratio in self.ratios for build in self.builds]
        possible = [pair for pair in pairs if not excluded & {system for _, system in pair}]
        return list(dict.fromkeys(step for pair in possible for step in pair))

    def summary_lines(self) -> list[tuple[str, Ratio, float | None]]:
        """Returns the title, the ratio and the target of each line in the summary."""
        first, *others = self.ratios
        further = [(f"{self.title}: {it.title}", it, it.target) for it in others if it.target]
        return [(self.title, first, self.target), *further]


def speedup(measurement: Measurement) -> tuple[Ratio, ...]:
    return (Ratio("Speedup", "seconds", (measurement, RELEASE), (measurement, None)),)


def against(measurement: Measurement, *peers: tuple[str, str]) -> tuple[Ratio, ...]:
    return tuple(
        Ratio(f"Rate relative to {title}", "rate", (measurement, None), (measurement, peer))
        for peer, title in peers
    )


def rate_and_p99(measurement: Measurement, p99_target: float | None) -> tuple[Ratio, ...]:
    p99 = Ratio("p99 latency", "p99", (measurement, None), (measurement, ETCD), target=p99_target)
    return (*against(measurement, (ETCD, "etcd")), p99)


RESP_PEERS = (VALKEY, "Valkey"), (KVROCKS, "Kvrocks")
ROWS = (
    Row(
        "scans",
        "YCSB E relative to YCSB C",
        Setup.YCSB,
        "1kb",
        1 / 20,
        (Ratio("Rate of E relative to C", "rate", (E_QUORUM, None), (C_QUORUM, None), True),),
    ),
    Row(
        "scan-cpu",
        "Server CPU of a scan of 5 records, in gets",
        Setup.YCSB,
        "1kb",
        3,
        (
            Ratio("In gets of the Rust client", "cpu", (SHORT_SCANS, None), (C_QUORUM, None)),
            Ratio("In unary gets", "cpu", (SHORT_SCANS, None), (C_UNARY, None)),
        ),
    ),
    Row(
        "quorum",
        "Reads at `QUORUM` relative to `ONE`",
        Setup.YCSB,
        "1kb",
        0.45,
        (Ratio("Rate relative to `ONE`", "rate", (C_QUORUM, None), (C_ONE, None)),),
    ),
    Row("read-all", "Speedup of reading a whole keyspace", Setup.BULK, "1kb", 5, speedup(READ_ALL)),
    Row("load", "Speedup of loading 3 nodes", Setup.BULK, "1kb", 4, speedup(LOAD)),
    Row("join", "Speedup of adding a fourth node", Setup.BULK, "1kb", 2, speedup(JOIN)),
    Row(
        "reads",
        "Reads of one node relative to Valkey",
        Setup.SINGLE,
        "100b",
        1,
        against(READS, *RESP_PEERS),
    ),
    Row(
        "puts",
        "Synced puts of one node relative to Valkey",
        Setup.SINGLE,
        "100b",
        1,
        against(PUTS, *RESP_PEERS),
    ),
    Row(
        "etcd",
        "Synced puts of 3 nodes relative to etcd",
        Setup.DURABLE,
        "100b",
        6.5,
        against(PUTS, (ETCD, "etcd")),
    ),
    Row("raft-puts", "Raft puts relative to etcd", Setup.RAFT, "100b", 3, rate_and_p99(PUTS, 1)),
    Row(
        "raft-cas",
        "Raft compare-and-set relative to etcd",
        Setup.RAFT,
        "100b",
        3,
        rate_and_p99(COMPARE_AND_SET, 1),
    ),
    Row(
        "raft-increments",
        "Raft increments of one key relative to etcd's puts",
        Setup.RAFT,
        "100b",
        3,
        (Ratio("Rate relative to etcd's puts", "rate", (INCREMENTS, None), (PUTS, ETCD)),),
    ),
    Row(
        "raft-reads",
        "Raft linearizable reads relative to etcd",
        Setup.RAFT,
        "100b",
        None,
        rate_and_p99(LINEARIZABLE_READS, None),
    ),
    Row(
        "raft-failover",
        "Seconds from `kill -9` until every Raft tablet accepts writes",
        Setup.FAILOVER,
        "100b",
        3,
        (Ratio("Seconds", "seconds", (FAILOVER, None)),),
    ),
    Row(
        "raft-idle",
        f"CPU of an idle node with {IDLE_KEYSPACE_COUNT} Raft keyspaces, in % of a core",
        Setup.IDLE,
        "100b",
        5,
        (Ratio("% of a core", "core_percent", (IDLE, None)),),
    ),
)
