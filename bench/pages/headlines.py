"""The figures that the README shows. They include the main losses."""

import statistics
from dataclasses import dataclass

import engine
import server
from charts import Chart
from markup import PageError, number, processor, ratio, table
from plan import CURRENT, Setup
from results import Results

ENGINE = [
    ("Library: unsynced overwrites, 10 KB", "large_10000_overwrite", engine.RATE),
    ("Library: random reads, 10 KB", "large_10000_readrandom", engine.RATE),
    ("Library: bytes written, 10 KB", "large_10000_settle", engine.WRITTEN),
]
# Each with its entry in the results, which has one measurement.
SERVER = [
    ("1 node: reads in memory, 10 KB", "reads/10kb"),
    ("1 node: reads beyond memory, 10 KB", "reads/large"),
    ("1 node: synced puts, 100 bytes", "puts/100b"),
    ("3 nodes, quorum: synced puts, 10 KB", "etcd/10kb"),
    ("3 nodes, Raft: compare-and-set, 100 bytes", "raft-cas/100b"),
]
PEERS = {"blobdb": "RocksDB with blob files", "fjall_kv": "fjall with blob files"}


@dataclass(frozen=True)
class Headline:
    title: str
    figure: str
    ratio: float
    peer: str
    machines: list[str]


def of_engine(results: engine.Results, title: str, name: str, metric: engine.Metric) -> Headline:
    if not (lead := results.lead(name, metric)):
        raise PageError(f"the README needs {name} for Treering and a peer; measure it")
    figure = number(results.medians(name, metric)[engine.OURS])
    figure += "/s" if metric.is_rate else " GB"
    peer = PEERS.get(lead[1], engine.NAMES[lead[1]])
    return Headline(title, figure, lead[0], peer, results.machines([name]))


def of_server(results: Results, title: str, key: str) -> Headline:
    for line in server.all_lines(results, *Setup):
        ratios = [(statistics.median(one), it) for it in line.peers if (one := line.speedups(it))]
        if line.entry is results.entries.get(key) and ratios:
            figure = number(statistics.median(line.values(CURRENT))) + "/s"
            lead, peer = min(ratios)
            return Headline(title, figure, lead, server.NAMES[peer], [line.entry.origin.machine])
    raise PageError(f"the README needs {key} for Treering and a peer; measure it")


def render(library: engine.Results, nodes: Results) -> tuple[str, Chart]:
    """Returns the table and the chart."""
    lines = [*(of_engine(library, *it) for it in ENGINE), *(of_server(nodes, *it) for it in SERVER)]
    machine = processor(one for it in lines for one in it.machines)
    rows = ([it.title, it.figure, it.peer, ratio(it.ratio)] for it in lines)
    bars = {f"{it.title} ({it.peer})": it.ratio for it in lines}
    title = f"Treering relative to the best peer ({machine})"
    chart = Chart(title, {"Above 1x is better": bars}, is_relative=True)
    return table(["Workload", "Treering", "Best peer", "Ratio"], rows), chart
