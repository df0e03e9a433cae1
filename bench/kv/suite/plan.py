"""The definition of the suite: its data sets, measurements and rows."""

from dataclasses import dataclass
from enum import Enum
from typing import Literal

MIB = 1 << 20
GIB = 1 << 30

CURRENT, RELEASE, VALKEY, KVROCKS, ETCD = "current", "release", "valkey", "kvrocks", "etcd"
BUILDS = (CURRENT, RELEASE)


class BenchmarkError(Exception):
    """A program is missing, or a server or a measurement failed."""


class Setup(Enum):
    """A deployment with its records, which several measurements share."""

    SINGLE = "one node"
    DURABLE = "3 nodes with few keys"
    YCSB = "3 nodes with YCSB records"
    BULK = "3 nodes with bulk data"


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
    if data_set.exceeds_memory:
        data_bytes = 32 * MIB if is_quick else max(int(2 * GIB * scale), 128 * MIB)
        return data_bytes // value_bytes, min(data_bytes // 4 // MIB, 256) * MIB
    records = {
        Setup.SINGLE: min(100_000, 10**8 // value_bytes),
        Setup.DURABLE: 10_000,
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
# In the order in which a round takes them.
MEASUREMENTS = (C_QUORUM, C_ONE, C_UNARY, SHORT_SCANS, E_QUORUM, READS, PUTS, LOAD, READ_ALL, JOIN)

# A measurement on a system.
Step = tuple[Measurement, str]
Quantity = Literal["rate", "cpu", "seconds"]


@dataclass(frozen=True)
class Ratio:
    """The quotient of two measurements. The system `None` is the build being evaluated."""

    title: str
    quantity: Quantity
    numerator: tuple[Measurement, str | None]
    denominator: tuple[Measurement, str | None]
    # Shown as 1/N if it is below 1.
    is_fraction: bool = False

    def steps(self, build: str) -> list[Step]:
        return [(it, system or build) for it, system in (self.numerator, self.denominator)]


@dataclass(frozen=True)
class Row:
    """A line of the summary. The target applies to the first ratio, on the data set `data_set`."""

    name: str
    title: str
    setup: Setup
    data_set: str
    target: float
    ratios: tuple[Ratio, ...]

    def steps(self, data_set: DataSet) -> list[Step]:
        """Returns the steps of one round. Valkey and etcd require that the data fits in memory."""
        excluded = {VALKEY, ETCD} if data_set.exceeds_memory else set()
        pairs = [ratio.steps(build) for ratio in self.ratios for build in BUILDS]
        possible = [pair for pair in pairs if not excluded & {system for _, system in pair}]
        return list(dict.fromkeys(step for pair in possible for step in pair))

    def meets_target(self, value: float) -> bool:
        return value <= self.target if self.ratios[0].quantity == "cpu" else value >= self.target


def speedup(measurement: Measurement) -> tuple[Ratio, ...]:
    return (Ratio("Speedup", "seconds", (measurement, RELEASE), (measurement, None)),)


def against(measurement: Measurement, *peers: tuple[str, str]) -> tuple[Ratio, ...]:
    return tuple(
        Ratio(f"Rate relative to {title}", "rate", (measurement, None), (measurement, peer))
        for peer, title in peers
    )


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
)
