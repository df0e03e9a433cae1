"""Renders the results as Markdown."""

import statistics
import textwrap
from collections.abc import Iterable, Sequence

from plan import (
    CALLS,
    CALLS_UNSHARED,
    CHANGES,
    CURRENT,
    DATA_SETS,
    DYNALITE,
    DYNOXIDE,
    DYNOXIDE_FILE,
    FAILOVER,
    IDLE,
    IDLE_KEYSPACE_COUNT,
    ITEM_REQUESTS,
    MEASUREMENTS,
    MIB,
    MOTO,
    PUTS,
    RELEASES,
    ROWS,
    TENFOLD,
    DataSet,
    Measurement,
    Setup,
    Step,
    program_of,
)
from results import Entry, Origin, Quantity, Results

NAMES = {
    CURRENT: "Treering",
    **{release: release for release in RELEASES},
    CHANGES: "Treering with `--keep-changes`",
    "valkey": "Valkey",
    "kvrocks": "Kvrocks",
    "etcd": "etcd",
    DYNOXIDE: "dynoxide",
    DYNOXIDE_FILE: "dynoxide on disk",
    DYNALITE: "dynalite",
    MOTO: "moto",
    CALLS: "gRPC",
    CALLS_UNSHARED: "gRPC with a connection per client",
    TENFOLD: "a table 10 times as large",
}
SECTIONS = {
    Setup.SINGLE: "One node",
    Setup.DURABLE: "Quorum writes",
    Setup.YCSB: "Quorum reads",
    Setup.BULK: "Bulk data",
    Setup.RAFT: "Raft",
    Setup.STREAM: "Change stream",
    Setup.DYNAMODB: "DynamoDB API",
    Setup.PROTOCOLS: "DynamoDB API and gRPC",
    Setup.TABLE_SIZES: "DynamoDB table size",
}
COLUMNS: dict[Quantity, str] = {
    "rate": "Per second",
    "p99_ms": "p99 (ms)",
    "cpu_us": "CPU (µs)",
    "disk_bytes": "Disk (bytes)",
}

INTRODUCTION = """\
# Server benchmarks

`bench/kv/suite/run.py` generates this page from `bench/kv/results.json`; do not edit it. Figures
are medians of interleaved rounds. **Bold** marks a figure that is better than Treering's. A ratio
is Treering's rate relative to another system's within each round, with its range. CPU time and disk
reads are those of all servers, per operation or record."""

METHOD = """\
## Method

```sh
micromamba create -p peers -c conda-forge valkey-server kvrocks etcd
bench/kv/suite/run.py --peers peers/bin
```

At full size this needs about 40 GB of disk. `--help` lists the options. The row `dynamodb` also
needs links in `peers/bin` to `dynoxide` (the crate `dynoxide-rs`), `dynalite` (npm) and
`moto_server` (PyPI).

**Rounds.** All servers and the load generator share one machine, and a cluster has 3 nodes. The
order of the systems rotates. Each system is loaded once, and is idle while another is measured. A
measurement first waits a limited time for compactions to end. Unless the data is larger than
memory, its files are read into the page cache, and reads at `ALL` warm the caches for YCSB.

**Tablets.** Each build keeps its defaults. The releases have 256 tablets per keyspace. The current
build chooses the number: on 2 cores, 8 for up to 3 nodes, 16 once a fourth has joined, and 16 for
the DynamoDB API.

**Load.** `kv_bench` runs a closed loop with random values and Zipfian keys, and uses the current
Rust client for all builds. A short trial picks the fastest number of threads and connections for
each system. A failed operation or a missing record fails the whole measurement.

**Durability.** Every timed write is synced before it is acknowledged, by a majority in a cluster.
Valkey runs with `appendfsync always`, and Kvrocks with `rocksdb.write_options.sync yes`, blob files
and one worker thread per client. Treering uses `QUORUM` unless a row names another level. Most
DynamoDB emulators do not sync; a table below lists them.

**Memory** is each node's `--memory`. Kvrocks gets half of it as block cache, and a quarter, up to
64 MiB, for each memtable. The data set `large` has at least 4 times that size, and uniform keys.
The suite evicts its files from the page cache every 100 ms. Valkey and etcd skip it.

**Scans** read a second copy of the records, in partitions of 1,000.

**Bulk data.** Each round loads a new cluster with `treering import`, or release 0.1.0 with 256
concurrent puts. `scan_pages` then streams the keyspace. It is backed up, dropped and restored. A
fourth node joins with no bandwidth limit and no other load, and takes 75% of the records. All
replicas must then be equal. These rows do not fill the page cache first. The current build's import
bypasses it, so its scan and its join read from the disk.

**Raft.** For compare-and-set, each client owns 16 keys and requires the version of its last write;
etcd gets a `Txn` on `mod_revision`. All clients increment one counter, which must end up exact.
Failover kills the node that leads the most tablets, and includes the start and the retries of a new
client.

**Transfers** move 1 unit between 2 accounts of one client, which are in different tablets. Each is
one request with 1 condition and 2 writes of a few bytes. Treering tests `at_least` and increments.
etcd tests `mod_revision` and puts balances that the client has cached, so it needs no read first.

**Change stream.** A second cluster has `--keep-changes 24h`, without old values or a consumer.

**DynamoDB API.** One server has one table without indexes or a stream. It holds both copies of each
record, as items with 10 attributes, including numbers, a list and a map. Reads set
`ConsistentRead`. Each client has an HTTP/1.1 connection, which only moto closes after each request.
Requests have an SDK's headers and a new `amz-sdk-invocation-id`; no server verifies signatures. The
client checks the key, item count and length of every read, and parses 1 in 128 in full. Treering
flushes its memtables after the load, and both table sizes fit in its cache. moto gets only 2
clients, which saturate it; with 64, its queries time out.

| Server | Storage | An acknowledged PutItem survives |
| --- | --- | --- |
| Treering | Raft log, synced before the response | Power loss |
| dynoxide | SQLite in memory | No restart |
| dynoxide on disk | `--db-path`: SQLite's WAL, synced for each write | Power loss |
| dynalite | Memory; with `--path` it would use LevelDB, without syncs | No restart |
| moto | Memory | No restart |

**gRPC** is the baseline for the DynamoDB API's CPU time: unary `Get` and `Put` calls, and a `Scan`
call for each Query, on a Raft keyspace with the same number of tablets. By default a thread's
clients share 4 HTTP/2 connections, so one system call can carry many requests."""

# The entry that holds each measurement on each data set.
Lines = dict[tuple[Measurement, DataSet], Entry]


def render(results: Results) -> str:
    sections = [INTRODUCTION, origins(results)]
    recorded = {title: it for setup, title in SECTIONS.items() if (it := lines_of(results, setup))}
    for title, lines in recorded.items():
        sections += [f"## {title}", comparison(lines)]
    if figures := raft_figures(results):
        sections += ["## Raft failover and idle cost", *figures]
    return "\n\n".join([*sections, METHOD, data_sets(recorded)]) + "\n"


def lines_of(results: Results, setup: Setup) -> Lines:
    """Returns the lines of a section. If several rows share a measurement, the newest is used."""
    lines = {}
    for measurement in MEASUREMENTS:
        rows = [it for it in ROWS if it.setup is setup and measurement in it.measurements]
        for data_set in sorted(DATA_SETS, key=lambda it: it.value_bytes):
            if entries := [entry for row in rows if (entry := results.get(row, data_set))]:
                lines[measurement, data_set] = max(entries, key=lambda it: it.origin.date)
    return lines


def origins(results: Results) -> str:
    """Describes each machine. All but the most used one list their lines."""
    by_machine: dict[str, list[tuple[str, Origin]]] = {}
    for setup in Setup:
        for (measurement, data_set), entry in lines_of(results, setup).items():
            # Only these appear in several sections.
            section = f"{SECTIONS[setup]}, " if measurement in (PUTS, *ITEM_REQUESTS) else ""
            name = f"{measurement.title} ({section}`{data_set.name}`)"
            by_machine.setdefault(entry.origin.machine, []).append((name, entry.origin))
    if not by_machine:
        return "No results have been recorded."
    paragraphs: list[str] = []
    for lines in sorted(by_machine.values(), key=len, reverse=True):
        scope = (
            f"Only these rows come from that machine: {'; '.join(name for name, _ in lines)}."
            if paragraphs
            else "The results file has the commit of each row."
        )
        paragraphs.append(f"{describe([origin for _, origin in lines])} {scope}")
    return "\n\n".join(textwrap.fill(it, 100) for it in paragraphs)


def describe(origins: list[Origin]) -> str:
    """Describes the measurements of one machine."""
    dates = sorted({it.date for it in origins})
    period = f"on {dates[0]}" if len(dates) == 1 else f"from {dates[0]} to {dates[-1]}"
    compared = dict.fromkeys(
        f"{'Treering' if name in RELEASES else NAMES[name]} {it.versions[name]}"
        for name in NAMES
        for it in origins
        if name != CURRENT and name == program_of(name) and name in it.versions
    )
    return f"Measured {period}: {origins[0].machine}. Compared: {', '.join(compared) or 'none'}."


def comparison(lines: Lines) -> str:
    """Renders a section. Systems and columns without any figure are omitted."""

    def is_measured(system: str, quantity: Quantity) -> bool:
        return any(any(entry.values((it, system), quantity)) for (it, _), entry in lines.items())

    others = [it for it in NAMES if it != CURRENT and is_measured(it, "rate")]
    systems = [CURRENT, *others]
    quantities = [it for it in COLUMNS if any(is_measured(system, it) for system in systems)]
    rows = [
        [it.title + failures(entry, [(it, system) for system in NAMES]), f"`{data_set.name}`"]
        + [medians(entry, it, systems, quantity) for quantity in quantities]
        + [spread(entry.speedups((it, CURRENT), (it, other))) for other in others]
        for (it, data_set), entry in lines.items()
    ]
    header = ["Workload", "Data", *(COLUMNS[it] for it in quantities)]
    header += [f"Ratio to {NAMES[it]}" for it in others]
    return f"Cells list {' / '.join(NAMES[it] for it in systems)}.\n\n{table(header, rows)}"


def medians(entry: Entry, measurement: Measurement, systems: list[str], quantity: Quantity) -> str:
    """Lists the median of each system, starting with Treering's. Better ones are bold."""
    samples = [entry.values((measurement, it), quantity) for it in systems]
    values = [statistics.median(it) if it else None for it in samples]
    if not any(values):
        return "0" if 0 in values else "-"
    ours, sign = values[0], -1 if quantity == "rate" else 1

    def show(value: float | None) -> str:
        if value is None:
            return "-"
        wins = ours is not None and sign * value < sign * ours and number(value) != number(ours)
        return f"**{number(value)}**" if wins else number(value)

    return " / ".join(map(show, values))


def raft_figures(results: Results) -> list[str]:
    """Describes the measurements that have no rate."""
    paragraphs = []
    for entry in lines_of(results, Setup.FAILOVER).values():
        step = (FAILOVER, CURRENT)
        paragraphs.append(
            f"Seconds from `kill -9` of a node until every Raft tablet accepts writes, in "
            f"{len(entry.rounds)} rounds: {spread(entry.values(step, 'seconds'))}"
            f"{failures(entry, [step])}."
        )
    for entry in lines_of(results, Setup.IDLE).values():
        step = (IDLE, CURRENT)
        paragraphs.append(
            f"CPU of the busiest idle node with {IDLE_KEYSPACE_COUNT} Raft keyspaces, in % of a "
            f"core, in {len(entry.rounds)} rounds: {spread(entry.values(step, 'core_percent'))}"
            f"{failures(entry, [step])}."
        )
    return [textwrap.fill(it, 100) for it in paragraphs]


def failures(entry: Entry, steps: list[Step]) -> str:
    notes = []
    for step in steps:
        samples = entry.samples(step)
        if count := sum(bool(it.error) for it in samples):
            notes.append(f" (**{NAMES[step[1]]} failed in {count} of {len(samples)} rounds**)")
    return "".join(notes)


def data_sets(recorded: dict[str, Lines]) -> str:
    """Lists the distinct settings of each section."""
    rows = dict.fromkeys(
        (title, f"`{data_set.name}`", *settings(entry, title != SECTIONS[Setup.BULK]))
        for title, lines in recorded.items()
        for (_, data_set), entry in lines.items()
    )
    header = ["Section", "Data", "Records", "Value (bytes)", "Memory (MiB)", "Rounds"]
    return table(header, map(list, rows))


def settings(entry: Entry, is_timed: bool) -> list[str]:
    it = entry.parameters
    timing = f" of {it.seconds:g} s, {it.clients} clients" if is_timed else ""
    sizes = [f"{size:,}" for size in (it.records, it.value_bytes, it.memory_bytes // MIB)]
    return [*sizes, f"{len(entry.rounds)}{timing}"]


def number(value: float) -> str:
    """Formats a number with 3 significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def spread(values: Sequence[float]) -> str:
    if not values:
        return "-"
    low, middle, high = map(number, (min(values), statistics.median(values), max(values)))
    return middle if low == high else f"{middle} ({low} to {high})"


def table(header: list[str], lines: Iterable[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(it)} |" for it in [header, ["---"] * len(header), *lines])
