"""The tables and charts of docs/benchmarks/engine.md, from the results of bench/compare."""

import re
import statistics
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from charts import Chart
from markup import either, figure, number, paragraph, processor, ratio, size, table

# A `Measurement` of bench/compare/src/measure.rs.
Round = dict[str, Any]

MIB = 1 << 20
OURS = "treering"
NAMES = {
    OURS: "Treering",
    "rocksdb": "RocksDB",
    "fjall": "fjall",
    "blobdb": "BlobDB",
    "fjall_kv": "fjall KV",
}
SUSTAINED = "overwrite_long"
# `Config::memory_limit` of bench/compare, by the prefix of a workload's name.
MEMORY_LIMITS_MIB = {"": 1152, "default_": 128, "cold_": 192}


@dataclass(frozen=True)
class Metric:
    title: str
    # Returns 0 if the round has not measured it.
    of: Callable[[Round], float]
    is_rate: bool = False


def rate(title: str) -> Metric:
    return Metric(title, lambda it: it["ops"] / it["secs"], is_rate=True)


def latency(title: str, key: str) -> Metric:
    return Metric(f"{title} (µs)", lambda it: it["latency"][key] / 1000)


def quotient(title: str, dividend: str, divisor: str, scale: float = 1) -> Metric:
    return Metric(title, lambda it: it[divisor] and scale * it[dividend] / it[divisor])


RATE = rate("Per second")
LATENCIES = [latency(it, it.replace(".", "")) for it in ("p50", "p99", "p99.9", "p99.99", "max")]
PEAK_RSS = Metric("Peak RSS (MiB)", lambda it: it["rss_bytes"] / MIB)
COSTS = [
    quotient("CPU (µs)", "cpu_secs", "ops", 1e6),
    quotient("Write amplification", "written_bytes", "user_bytes"),
    PEAK_RSS,
]
SPACE = quotient("Space amplification", "disk_bytes", "live_bytes")
WRITTEN = Metric("Written (GB)", lambda it: it["written_bytes"] / 1e9)
# The figures of a kind of large value, each with the phase that measures it.
LARGE = [
    ("fillrandom", rate("Fill (puts/s)")),
    ("overwrite", rate("Overwrite (puts/s)")),
    ("readrandom", rate("Gets/s")),
    ("seekrandom_10", rate("Seeks/s")),
    ("settle", WRITTEN),
    ("settle", Metric("Disk used (GB)", lambda it: it["disk_bytes"] / 1e9)),
    ("settle", Metric("Settling (s)", lambda it: it["secs"])),
    ("fixed_rate", latency("Put p99", "p99")),
    ("fixed_rate", latency("Put p99.99", "p9999")),
]


def describe_machine(run: dict[str, Any]) -> str:
    it = run["machine"]
    return (
        f"{it['cpu']}, {it['cores']} cores, {it['memory_bytes'] / 1024 / MIB:.0f} GiB of memory, "
        f"Linux {it['kernel']}, {it['file_system']}"
    )


def prefix_of(workload: str) -> str:
    return max(filter(workload.startswith, MEMORY_LIMITS_MIB), key=len)


class Results:
    """The results file, whose schema is `Results` of bench/compare/src/report/mod.rs."""

    def __init__(self, document: dict[str, Any]) -> None:
        self.rounds: dict[str, dict[str, list[Round]]] = document["results"]
        self.failures: dict[str, dict[str, str]] = document["failures"]
        self.runs: list[dict[str, Any]] = document["runs"]

    def values(self, workload: str, engine: str, metric: Metric) -> list[float]:
        return [metric.of(it) for it in self.rounds.get(workload, {}).get(engine, [])]

    def medians(self, workload: str, metric: Metric) -> dict[str, float]:
        """Returns the median of each engine that has measured the metric."""
        values = {it: self.values(workload, it, metric) for it in [*NAMES, "device"]}
        return {name: statistics.median(it) for name, it in values.items() if any(it)}

    def lead(self, workload: str, metric: Metric) -> tuple[float, str] | None:
        """Returns the factor by which Treering is better than the best peer, and that peer."""
        peers = self.medians(workload, metric)
        if (ours := peers.pop(OURS, None)) is None or not peers:
            return None
        return min((ours / it if metric.is_rate else it / ours, name) for name, it in peers.items())

    def runs_of(self, workloads: Iterable[str]) -> list[dict[str, Any]]:
        rounds = [rounds for it in workloads for rounds in self.rounds.get(it, {}).values()]
        return [self.runs[index] for index in sorted({it["run"] for one in rounds for it in one})]

    def machines(self, workloads: Iterable[str]) -> list[str]:
        return [describe_machine(it) for it in self.runs_of(workloads)]

    def origin(self, workloads: list[str]) -> str:
        counts = (len(rounds) for it in workloads for rounds in self.rounds.get(it, {}).values())
        commits = either(it["commit"] for it in self.runs_of(workloads))
        return f"{processor(self.machines(workloads))}, commit {commits}, {either(counts)} rounds"

    def comparison(self, heading: str, lines: list[tuple[str, str, Metric]]) -> str:
        """Renders a row for each title, workload and metric that has figures."""
        medians = [self.medians(workload, metric) for _, workload, metric in lines]
        engines = [name for name in NAMES if any(name in it for it in medians)]
        rows = []
        for (title, workload, metric), by_engine in zip(lines, medians, strict=True):
            ours, lead = by_engine.get(OURS), self.lead(workload, metric)
            figures = [figure(by_engine.get(it), ours, metric.is_rate) for it in engines]
            if by_engine:
                rows.append([title, *figures, ratio(lead[0]) if lead else "-"])
        return table([heading, *(NAMES[it] for it in engines), "Ratio"], rows)

    def small_workloads(self) -> list[str]:
        names = [it for it in self.rounds if not re.match(f"large_|json_|device_|{SUSTAINED}", it)]
        return sorted(names, key=lambda it: (list(MEMORY_LIMITS_MIB).index(prefix_of(it)), it))


def blocks(results: Results) -> dict[str, str]:
    sections = (large, small, sustained, latency_losses, cost_losses, baselines, runs)
    return {it.__name__: "\n\n".join(it(results)) or "None are recorded." for it in sections}


def large(results: Results) -> Iterable[str]:
    found = (re.fullmatch(r"(large|json)_(\d+)_fillrandom", it) for it in results.rounds)
    for is_json, value_bytes in sorted((it[1] == "json", int(it[2])) for it in found if it):
        prefix = f"{'json' if is_json else 'large'}_{value_bytes}_"
        fills = results.rounds[f"{prefix}fillrandom"].values()
        filled = either(number(it["ops"] * value_bytes / 1e9) for one in fills for it in one)
        text = f"{results.origin([prefix + it for it, _ in LARGE])} of {filled} GB."
        if fixed := results.rounds.get(f"{prefix}fixed_rate", {}).get(OURS):
            text += f" The fixed rate is {number(fixed[0]['offered_per_sec'])} puts/s."
        yield f"### {'JSON documents' if is_json else 'Values'} of {size(value_bytes)}"
        yield paragraph(text)
        yield results.comparison("Metric", [(it.title, prefix + name, it) for name, it in LARGE])


def small(results: Results) -> Iterable[str]:
    # A workload with a fixed rate measures only latency.
    if workloads := [it for it in results.small_workloads() if not it.endswith("_per_s")]:
        seconds = either(f"{it['secs']:g}" for it in results.runs_of(workloads))
        yield f"Operations per second. {results.origin(workloads)} of {seconds} s."
        yield results.comparison("Workload", [(f"`{it}`", it, RATE) for it in workloads])


def sustained(results: Results) -> Iterable[str]:
    if rounds := results.rounds.get(SUSTAINED, {}).get(OURS):
        yield f"{results.origin([SUSTAINED])} of {rounds[0]['secs']:.0f} s."
        metrics = [rate("Puts per second"), *LATENCIES, *COSTS, SPACE]
        yield results.comparison("Metric", [(it.title, SUSTAINED, it) for it in metrics])


def losses(results: Results, metrics: list[Metric]) -> Iterable[str]:
    """Yields a table of only the figures in which a peer is better, if there are any."""

    def loss(workload: str, metric: Metric) -> str:
        if not (lead := results.lead(workload, metric)) or lead[0] >= 1:
            return ""
        ours, theirs = (number(results.medians(workload, metric)[it]) for it in (OURS, lead[1]))
        return f"{ours} / {theirs} {NAMES[lead[1]]}" if ours != theirs else ""

    rows = {it: [loss(it, metric) for metric in metrics] for it in results.small_workloads()}
    columns = [index for index in range(len(metrics)) if any(it[index] for it in rows.values())]
    if columns:
        yield table(
            ["Workload", *(metrics[it].title for it in columns)],
            ([f"`{name}`", *(row[it] for it in columns)] for name, row in rows.items() if any(row)),
        )


def latency_losses(results: Results) -> Iterable[str]:
    return losses(results, LATENCIES)


def cost_losses(results: Results) -> Iterable[str]:
    yield from losses(results, COSTS)
    for workload in [*results.small_workloads(), SUSTAINED]:
        peak = max(results.values(workload, OURS, PEAK_RSS), default=0)
        if peak > (limit := MEMORY_LIMITS_MIB[prefix_of(workload)]):
            yield paragraph(
                f"In the worst round of `{workload}`, Treering's peak RSS of {peak:.0f} MiB "
                f"exceeded its memory limit of {limit} MiB."
            )


def baselines(results: Results) -> Iterable[str]:
    if workloads := [it for it in results.rounds if it.startswith("device_")]:
        metrics = [RATE, LATENCIES[0], *LATENCIES[3:]]
        rows = (
            [f"`{name}`", *(number(results.medians(name, it)["device"]) for it in metrics)]
            for name in workloads
        )
        yield f"{results.origin(workloads)}."
        yield table(["Baseline", *(it.title for it in metrics)], rows)


def runs(results: Results) -> Iterable[str]:
    """Yields the arguments of the runs, the spread of their rounds, and their failures."""
    commands = (
        line for it in results.runs_of(results.rounds) for line in it["command"].split("\n")
    )
    arguments = dict.fromkeys(it.partition(" -- ")[2] for it in commands)
    yield "\n".join(["```sh", *(wrap_command(f"compare {it}") for it in arguments), "```"])
    rates = [
        results.values(name, engine, RATE)
        for name, engines in results.rounds.items()
        for engine in engines
        if not re.search("^device_|_settle$|_fixed_rate$|_per_s$", name)
    ]
    spreads = [max(it) / min(it) for it in rates]
    yield paragraph(
        f"An engine's fastest round of a workload was typically {statistics.median(spreads):.2f} "
        f"times as fast as its slowest, and at most {max(spreads):.1f} times."
    )
    if rows := [
        [f"`{workload}`", NAMES.get(engine, engine), error.replace("|", "\\|").replace("\n", " ")]
        for workload, errors in results.failures.items()
        for engine, error in errors.items()
    ]:
        yield table(["Failed workload", "Engine", "Error"], rows)


def wrap_command(command: str) -> str:
    """Wraps after a space or a comma. Indentation would split a comma-separated argument."""
    return "\\\n".join(re.findall(r".{1,100}$|.{1,98}[ ,]|.{99}", command))


def charts(results: Results) -> dict[str, Chart]:
    small = "fillrandom overwrite overwrite_sync readrandom seekrandom_10 cold_readrandom"
    large = [
        (it.title + ("" if it.is_rate else ", less is better"), f"large_10000_{phase}", it)
        for phase, it in LARGE[:6]
    ]
    rates = [(it, it, RATE) for it in small.split()]
    latencies = [(it.title, SUSTAINED, it) for it in LATENCIES]
    drawn = {}
    for name, title, lines in (
        ("large-values", "Values of 10 KB", large),
        ("small-values", "Small values: operations per second", rates),
        ("sustained", "Put latency during sustained overwrites, less is better", latencies),
    ):
        if panels := {
            heading: {NAMES[engine]: it for engine, it in medians.items()}
            for heading, workload, metric in lines
            if (medians := results.medians(workload, metric))
        }:
            machine = processor(results.machines(it[1] for it in lines))
            drawn[name] = Chart(f"{title} ({machine})", panels)
    return drawn
