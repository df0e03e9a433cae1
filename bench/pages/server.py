"""The tables and charts of docs/benchmarks/server.md, from the results of bench/kv/suite."""

import statistics
from dataclasses import dataclass

import plan
from charts import Chart
from markup import either, figure, number, paragraph, processor, ratio, size, span, table
from plan import CURRENT, RELEASES, DataSet, Measurement, Setup
from results import Entry, Quantity, Results

NAMES = {
    CURRENT: "Treering",
    plan.VALKEY: "Valkey",
    plan.KVROCKS: "Kvrocks",
    plan.ETCD: "etcd",
    plan.DYNOXIDE: "dynoxide",
    plan.DYNOXIDE_FILE: "dynoxide on disk",
    plan.DYNALITE: "dynalite",
    plan.MOTO: "moto",
    plan.CHANGES: "With `--keep-changes`",
    plan.CALLS: "gRPC",
    plan.CALLS_UNSHARED: "gRPC, unshared",
    plan.TENFOLD: "Tenfold table",
}
COLUMNS: dict[Quantity, str] = {
    "rate": "Per second",
    "p99_ms": "p99 (ms)",
    "cpu_us": "CPU (µs)",
    "disk_bytes": "Disk (bytes)",
}
# The setups whose measurements have no rate.
SENTENCES: dict[Setup, tuple[Quantity, str]] = {
    Setup.FAILOVER: (
        "seconds",
        "After `kill -9` of a node, all Raft tablets accept writes in {} s",
    ),
    Setup.IDLE: (
        "core_percent",
        f"With {plan.IDLE_KEYSPACE_COUNT} Raft keyspaces, the busiest idle node uses {{}}% of a "
        "core",
    ),
}


@dataclass(frozen=True)
class Line:
    """One measurement on one data set."""

    measurement: Measurement
    data_set: DataSet
    entry: Entry

    @property
    def data(self) -> str:
        suffix = " beyond memory" if self.data_set.exceeds_memory else ""
        return size(self.data_set.value_bytes) + suffix

    @property
    def title(self) -> str:
        return f"{self.measurement.title}, {self.data}"

    @property
    def peers(self) -> list[str]:
        return [it for it in NAMES if it != CURRENT and self.entry.samples((self.measurement, it))]

    def values(self, system: str, quantity: Quantity = "rate") -> list[float]:
        return self.entry.values((self.measurement, system), quantity)

    def median(self, system: str, quantity: Quantity = "rate") -> float | None:
        values = self.values(system, quantity)
        return statistics.median(values) if values else None

    def speedups(self, other: str) -> list[float]:
        return self.entry.speedups((self.measurement, CURRENT), (self.measurement, other))

    def speedup(self, other: str) -> list[str]:
        """Returns the cells with the median and the range of the ratios of the rounds."""
        values = self.speedups(other)
        return [ratio(statistics.median(values)) if values else "-", span(values)]

    def failures(self, system: str) -> str:
        samples = self.entry.samples((self.measurement, system))
        count = sum(bool(it.error) for it in samples)
        return f" (**failed in {count} of {len(samples)} rounds**)" if count else ""


def lines_of(results: Results, setup: Setup) -> list[list[Line]]:
    """Returns the lines of each machine. If several rows share a line, the newest is used."""
    machines: dict[str, dict[tuple[Measurement, DataSet], Line]] = {}
    for measurement in plan.MEASUREMENTS:
        rows = [it for it in plan.ROWS if it.setup is setup and measurement in it.measurements]
        for data_set in sorted(plan.DATA_SETS, key=lambda it: it.value_bytes):
            entries = [entry for row in rows if (entry := results.get(row, data_set))]
            for entry in sorted(entries, key=lambda it: it.origin.date):
                lines = machines.setdefault(entry.origin.machine, {})
                lines[measurement, data_set] = Line(measurement, data_set, entry)
    return [list(it.values()) for it in machines.values()]


def all_lines(results: Results, *setups: Setup) -> list[Line]:
    return [line for it in setups for lines in lines_of(results, it) for line in lines]


def blocks(results: Results) -> dict[str, str]:
    sections = {it.name.lower(): section(results, it) for it in Setup}
    return sections | {"versions": versions(results)}


def section(results: Results, setup: Setup) -> str:
    parts = []
    for lines in lines_of(results, setup):
        if setup in SENTENCES:
            parts += [paragraph(sentence(it, *SENTENCES[setup])) for it in lines]
        else:
            parts += [paragraph(caption(lines, setup)), comparison(lines)]
    return "\n\n".join(parts) or "No results have been recorded."


def origin(lines: list[Line]) -> str:
    entries = [it.entry for it in lines]
    return (
        f"{processor(it.origin.machine for it in entries)}, commit "
        f"{either(it.origin.commit for it in entries)}, "
        f"`{either(it.origin.profile for it in entries)}`, "
        f"{either(len(it.rounds) for it in entries)} rounds"
    )


def caption(lines: list[Line], setup: Setup) -> str:
    settings = [it.entry.parameters for it in lines]
    timing = f" of {either(f'{it.seconds:g}' for it in settings)} s"
    timing += f" with {either(it.clients for it in settings)} clients"
    records = dict.fromkeys(
        f"{it.records:,} of {line.data}"
        + (f" ({it.memory_bytes // plan.MIB} MiB)" if it.memory_bytes != plan.GIB else "")
        for line, it in zip(lines, settings, strict=True)
    )
    return f"{origin(lines)}{'' if setup is Setup.BULK else timing}. Records: {', '.join(records)}."


def comparison(lines: list[Line]) -> str:
    """Renders a row for each line and system. Columns without any figure are omitted."""

    def is_measured(quantity: Quantity) -> bool:
        # A few bytes per operation are not reads of the records.
        least = 10 if quantity == "disk_bytes" else 0
        medians = (it.median(system, quantity) for it in lines for system in NAMES)
        return any(it and it > least for it in medians)

    quantities = [it for it in COLUMNS if is_measured(it)]
    has_peers = any(it.peers for it in lines)
    rows = []
    for line in lines:
        for system in [CURRENT, *line.peers]:
            title, failures = line.title if system == CURRENT else "", line.failures(system)
            figures = [
                figure(line.median(system, it), line.median(CURRENT, it), it == "rate")
                for it in quantities
            ]
            if has_peers:
                speedup = line.speedup(system) if system != CURRENT else ["", ""]
                rows.append([title, NAMES[system] + failures, *figures, *speedup])
            else:
                rows.append([title + failures, *figures, span(line.values(system))])
    header = [COLUMNS[it] for it in quantities]
    header = ["System", *header, "Ratio", "Range"] if has_peers else [*header, "Range of rates"]
    return table(["Workload", *header], rows)


def sentence(line: Line, quantity: Quantity, template: str) -> str:
    median = line.median(CURRENT, quantity)
    text = template.format("-" if median is None else number(median))
    spread = span(line.values(CURRENT, quantity))
    return f"{text} ({spread}; {origin([line])}){line.failures(CURRENT)}."


def versions(results: Results) -> str:
    origins = [it.origin for it in results.entries.values()]
    peers = dict.fromkeys(
        f"{NAMES[name]} {it.versions[name]}"
        for name in NAMES
        for it in origins
        if name != CURRENT and name == plan.program_of(name) and name in it.versions
    )
    return paragraph(f"The peers are {', '.join(peers) or 'absent'}.")


def releases(results: Results) -> str:
    """Compares the rates with those of the releases. The manual does not show this."""
    rows = [
        [setup.value, line.title, origin([line]), it + line.failures(it), *line.speedup(it)]
        for setup in Setup
        for line in all_lines(results, setup)
        for it in RELEASES
        if line.entry.samples((line.measurement, it))
    ]
    return table(["Setup", "Workload", "Measured on", "Release", "Ratio", "Range"], rows)


def charts(results: Results) -> dict[str, Chart]:
    def chart(title: str, prefixes: dict[Setup, str]) -> Chart:
        lines = {
            prefix + line.title.replace(" beyond", "\nbeyond"): line
            for setup, prefix in prefixes.items()
            for line in all_lines(results, setup)
            if line.peers
        }
        machine = processor(it.entry.origin.machine for it in lines.values())
        panels = {
            name: {NAMES[it]: rate for it in NAMES if (rate := line.median(it))}
            for name, line in lines.items()
        }
        return Chart(f"{title}: operations per second ({machine})", panels)

    return {
        "one-node": chart("One node", {Setup.SINGLE: ""}),
        "three-nodes": chart("Three nodes", {Setup.DURABLE: "Quorum\n", Setup.RAFT: "Raft\n"}),
        "dynamodb": chart("The DynamoDB API", {Setup.DYNAMODB: ""}),
    }
