"""Renders the results as Markdown."""

import statistics
import textwrap
from collections.abc import Callable, Iterable, Sequence

from plan import CURRENT, DATA_SETS, MIB, RELEASE, ROWS, DataSet, Ratio, Row, Setup, Step
from results import Entry, Origin, Results, Sample

NAMES = {
    CURRENT: "Treering",
    RELEASE: "Release",
    "valkey": "Valkey",
    "kvrocks": "Kvrocks",
    "etcd": "etcd",
}

INTRODUCTION = """\
# Server benchmarks

This page compares the Treering server with its last release, and with Valkey, Kvrocks and etcd.
`bench/kv/suite/run.py` generates it from `bench/kv/results.json`; do not edit it.
[Benchmarks](overview.md) has the other measurements of clusters.

Figures are medians of interleaved rounds, with the range in parentheses. A ratio is computed within
each round. A dash marks a figure that was not measured. The [method](#method) is at the end."""

METHOD = """\
## Method

```sh
micromamba create -p peers -c conda-forge valkey-server kvrocks etcd
bench/kv/suite/run.py --peers peers/bin
```

The command builds the working tree and the release, and saves the results and this page after every
measurement. At full size it needs about 40 GB of disk. `--help` lists all options.

| Option | Effect |
| --- | --- |
| `--rows`, `--data-sets` | Select what to measure. All other results are kept. |
| `--scale 0.1` | Loads 10% of the YCSB, bulk and large data. The last keeps at least 128 MiB. |
| `--rounds`, `--seconds` | Set the number of rounds, and the duration of each timed workload. |
| `--resume` | Takes only the measurements that are missing or have failed. |
| `--quick` | Runs a smoke test with debug builds and little data, and writes below `target`. |
| `--current`, `--release`, `--kv-bench` | Use these binaries instead of building them. |

**Rounds.** All servers and the load generator share one machine. The order of the systems rotates
from round to round. Each bulk round starts a new cluster. For the other rows each system is loaded
once, and stays idle while another is measured. A measurement first waits a limited time for the
compactions of all systems to end. Before the YCSB rounds, reads at `ALL` warm the caches.
Unless the data set is larger than memory, the SST and blob files are read into the page cache
before each timed workload, because the machine may have evicted those of an idle system.

**Load generator.** `kv_bench` runs a closed loop with random values, and uses the current Rust
client for both builds. Keys follow a Zipfian distribution. A short trial picks the fastest client
for each system and workload: from 1 thread to one per core, shared or separate connections for
Valkey and Kvrocks, and all nodes or only the leader for etcd. A failed operation, a missing record
or an incomplete scan fails the whole measurement, which then contributes no figure.

**Durability.** Every timed write is synced before it is acknowledged, by a majority in a cluster.
Valkey runs with `appendfsync always`, and Kvrocks with `rocksdb.write_options.sync yes`, blob files
and one worker thread per client. Treering uses `QUORUM` unless a row names another level.

**Memory.** The memory column is Treering's `--memory` for each node. Kvrocks gets half of it as
block cache, and a quarter, up to 64 MiB, for each memtable. The data set larger than memory is at
least 4 times that size, and its keys are uniformly distributed. To keep the page cache from serving
it, the suite evicts the servers' files every 100 ms with `POSIX_FADV_DONTNEED`. The disk column
shows the bytes that the servers then read from the device. Valkey and etcd skip this data set.

**Scans.** YCSB E and the scans of 5 records read a second copy of the records, in partitions of
1,000. Server CPU is the user and system time of all nodes, per operation or record.

**Bulk data.** A build loads with `treering import` from a JSON Lines file. The release has no such
command, so it receives concurrent puts. The client's `scan_pages` then streams the whole
keyspace. The join lasts from the start of the fourth process until no tablet moves, with no
bandwidth limit and no other load. That node takes 75% of the records, and `treering compare` must
then find all replicas equal.

**Raft.** These rows use keyspaces with the `raft` engine, 3 replicas and the default number of
tablets. The release has no such engine. For compare-and-set, each client owns 16 keys and requires
the version that its last write returned; etcd gets a `Txn` on `mod_revision`. A failed condition
fails the measurement. All clients increment one counter, which must then equal the number of
increments. Reads are linearizable in both systems. The targets for p99 latency, failover time and
idle CPU are upper bounds.

**Failover.** Each round starts a new cluster, and kills the node that leads the most tablets. A new
client then writes to every tablet at once, through the other nodes. The time lasts from the kill
until that client exits, so it includes the client's start and its delays between retries.

**Idle CPU.** The figure is that of the busiest of 3 nodes, once every tablet has a leader. The
cluster has no other keyspace. A round lasts twice as long as a timed workload."""


def render(results: Results) -> str:
    sections = [INTRODUCTION, origins(results), "## Summary", summary(results)]
    for row in ROWS:
        entries = [(it, entry) for it in DATA_SETS if (entry := results.get(row, it))]
        if entries:
            entries.sort(key=lambda it: it[0].value_bytes)
            sections.append(f"## {row.title}")
            if row.setup.has_records:
                sections += [ratios(row, entries), details(row, entries)]
            else:
                sections.append(figures(row, entries))
    return "\n\n".join([*sections, METHOD]) + "\n"


def origins(results: Results) -> str:
    by_machine: dict[str, list[Origin]] = {}
    for entry in results.entries.values():
        by_machine.setdefault(entry.origin.machine, []).append(entry.origin)
    return "\n\n".join(map(describe, by_machine.values())) or "No results have been recorded."


def describe(origins: list[Origin]) -> str:
    """Describes the measurements of one machine."""
    dates = sorted({it.date for it in origins})
    period = f"on {dates[0]}" if len(dates) == 1 else f"from {dates[0]} to {dates[-1]}"
    compared = dict.fromkeys(
        f"{NAMES[name]} {it.versions[name]}"
        for name in NAMES
        for it in origins
        if name != CURRENT and name in it.versions
    )
    text = f"Measured {period}: {origins[0].machine}. Compared: {', '.join(compared) or 'none'}."
    return textwrap.fill(f"{text} The results file has the commit of each row.", 100)


def summary(results: Results) -> str:
    lines = []
    for row in ROWS:
        data_set = next(it for it in DATA_SETS if it.name == row.data_set)
        entry = results.get(row, data_set)
        data = f"{data_set.title}, {size(entry)}" if entry else data_set.title
        for title, ratio, target in row.summary_lines():
            old, new = (entry.ratios(ratio, it) if entry else [] for it in (RELEASE, CURRENT))
            show, verdict = ratio_format(ratio), "-"
            if new and target:
                verdict = "yes" if ratio.meets(target, statistics.median(new)) else "**no**"
            cells = [spread(old, show), spread(new, show), show(target) if target else "-", verdict]
            lines.append([title, data if row.setup.has_records else "-", *cells])
    return table(["Row", "Data", "Release", "Treering", "Target", "Met"], lines)


def ratios(row: Row, entries: list[tuple[DataSet, Entry]]) -> str:
    lines = [
        [
            data_set.title,
            size(entry),
            f"{entry.parameters.memory_bytes // MIB:,} MiB",
            load(row, entry),
        ]
        + [ratio.title]
        + [spread(entry.ratios(ratio, it), ratio_format(ratio)) for it in row.builds]
        for data_set, entry in entries
        for ratio in row.ratios
        if set(ratio.steps(CURRENT)) <= set(row.steps(data_set))
    ]
    builds = [NAMES[it] for it in row.builds]
    return table(["Values", "Data", "Memory", "Rounds", "Ratio", *builds], lines)


def figures(row: Row, entries: list[tuple[DataSet, Entry]]) -> str:
    """Renders a row whose only figure is not a ratio."""
    (figure,), lines = row.ratios, []
    for _, entry in entries:
        attempts = entry.samples(*figure.steps(CURRENT))
        tablets = [f"{it.count:,}" for it in attempts if not it.error] or ["-"]
        rounds = f"{len(attempts)}{failures(attempts)}"
        lines.append([tablets[0], rounds, spread(entry.ratios(figure, CURRENT), number)])
    return table(["Tablets", "Rounds", figure.title], lines)


def failures(attempts: list[Sample]) -> str:
    count = sum(bool(it.error) for it in attempts)
    return f" (**failed in {count} of {len(attempts)} rounds**)" if count else ""


def details(row: Row, entries: list[tuple[DataSet, Entry]]) -> str:
    is_bulk = row.setup is Setup.BULK
    header = ["Values", "Workload", "System"]
    header += ["Seconds", "Records/s"] if is_bulk else ["Operations/s", "p50 (ms)", "p99 (ms)"]
    lines = [
        [data_set.title, *detail(entry, step, is_bulk)]
        for data_set, entry in entries
        for step in sorted(row.steps(data_set), key=lambda it: (it[0].name, [*NAMES].index(it[1])))
    ]
    return table([*header, "Server CPU (µs)", "Disk (bytes)", "Client"], lines)


def detail(entry: Entry, step: Step, is_bulk: bool) -> list[str]:
    attempts = entry.samples(step)
    samples = [it for it in attempts if not it.error]
    name = NAMES[step[1]] + failures(attempts)
    rates = [it.get("rate") for it in samples]
    if is_bulk:
        cells = [spread([it.seconds for it in samples], number), median(rates)]
    else:
        cells = [spread(rates, number), median([it.p50_us / 1000 for it in samples])]
        cells.append(median([it.p99_us / 1000 for it in samples]))
    cells.append(median([it.get("cpu") * 1e6 for it in samples]))
    cells.append(median([it.disk_read_bytes // it.count for it in samples]))
    return [step[0].title, name, *cells, "; ".join(sorted({it.client for it in samples})) or "-"]


def size(entry: Entry) -> str:
    records = entry.parameters.records
    return f"{records:,} records, {number(records * entry.parameters.value_bytes / MIB)} MiB"


def load(row: Row, entry: Entry) -> str:
    timed = f" of {entry.parameters.seconds:g} s, {entry.parameters.clients} clients"
    return f"{len(entry.rounds)}{'' if row.setup is Setup.BULK else timed}"


def number(value: float) -> str:
    """Formats a number with 3 significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def ratio_format(ratio: Ratio) -> Callable[[float], str]:
    return lambda it: f"1/{number(1 / it)}" if ratio.is_fraction and it < 1 else number(it)


def median(values: Sequence[float]) -> str:
    return number(statistics.median(values)) if values else "-"


def spread(values: Sequence[float], show: Callable[[float], str]) -> str:
    if not values:
        return "-"
    low, middle, high = show(min(values)), show(statistics.median(values)), show(max(values))
    return middle if low == high else f"{middle} ({low} to {high})"


def table(header: list[str], lines: Iterable[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(it)} |" for it in [header, ["---"] * len(header), *lines])
