"""Tests of the tables and charts. They need no server and no matplotlib."""

import shutil
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from typing import Any

# First, because it makes the modules of bench/kv/suite importable.
import render

# isort: split
import engine
import server
from dynamodb import DYNAMODB_KINDS
from markup import PageError, fill
from plan import (
    CHANGES,
    CURRENT,
    DATA_SETS,
    ETCD,
    FAILOVER,
    IDLE,
    LOAD,
    PUTS,
    RELEASES,
    ROWS,
    TRANSFERS,
    Parameters,
    Setup,
    Step,
)
from results import Entry, Origin, Results, Sample


class PagesTest(unittest.TestCase):
    def test_pages_and_charts_match_the_recorded_results(self) -> None:
        self.assertEqual(list(render.outdated(render.REPOSITORY)), [], "run bench/pages/render.py")

    def test_edited_figures_are_outdated(self) -> None:
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(render.REPOSITORY / "docs/benchmarks", root / "docs/benchmarks")
        shutil.copy(render.REPOSITORY / "README.md", root)
        paths = [root / "README.md", root / "docs/benchmarks/charts/headlines.svg"]
        for path in paths:
            path.write_text(path.read_text().replace("10 KB", "11 KB"))
        self.assertEqual(list(render.outdated(root)), paths)

    def test_page_must_have_a_place_for_every_block(self) -> None:
        with self.assertRaisesRegex(PageError, "second"):
            fill("<!-- generated: first -->\n<!-- end -->", {"first": "", "second": ""})


class ServerTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.results = Results(directory / "results.json")
        origin = Origin("today", "abc", "a machine", {}, {})
        self.entry = Entry(Parameters(1000, 1000, 1 << 30, 64, 3), origin)

    def render_round(self, name: str, samples: dict[Step, Sample]) -> str:
        """Renders one round of a row, which must have these steps besides those of releases."""
        row = next(it for it in ROWS if it.name == name)
        data_set = next(it for it in DATA_SETS if it.name == row.data_set)
        steps = row.steps(data_set)
        self.assertCountEqual([it for it in steps if it[1] not in RELEASES], samples)
        entry = replace(self.entry, rounds=[])
        for step in steps:
            entry.put(0, step, samples.get(step, Sample(1, 777)))
        self.results.put(row, data_set, entry)
        return server.section(self.results, row.setup)

    def test_failed_round_is_reported_and_gives_no_figure(self) -> None:
        for index, sample in enumerate([Sample(6, 1000), Sample(error="full"), Sample(4, 1000)]):
            self.entry.put(index, (LOAD, RELEASES[0]), Sample(12, 1000))
            self.entry.put(index, (LOAD, CURRENT), sample)
        self.results.put(next(it for it in ROWS if it.name == "load"), DATA_SETS[0], self.entry)
        text = server.section(self.results, Setup.BULK)
        self.assertIn("(**failed in 1 of 3 rounds**) | 208 | 167 to 250 |", text)
        self.assertIn("| 2.50x | 2 to 3 |", server.releases(self.results))

    def test_each_machine_has_its_own_table(self) -> None:
        self.render_round("load", {(LOAD, CURRENT): Sample(1, 11)})
        other = replace(self.entry, origin=replace(self.entry.origin, machine="another"), rounds=[])
        other.put(0, (LOAD, CURRENT), Sample(1, 22))
        self.results.put(next(it for it in ROWS if it.name == "load"), DATA_SETS[2], other)
        self.assertRegex(
            server.section(self.results, Setup.BULK),
            r"^a machine.*\n\n.*\n.*\n.* 11 .*\n\nanother.*\n\n.*\n.*\n.* 22 .*$",
        )

    def test_figures_in_which_a_peer_wins_are_bold_and_releases_are_omitted(self) -> None:
        ours, theirs = Sample(1, 4000, p99_us=30), Sample(1, 1000, p99_us=20)
        text = self.render_round("raft-puts", {(PUTS, CURRENT): ours, (PUTS, ETCD): theirs})
        self.assertIn("| Treering | 4,000 | 0.03 |", text)
        self.assertIn("| etcd | 1,000 | **0.02** | 4.00x |", text)
        self.assertNotIn("777", text)

    def test_transfers_and_change_streams_are_compared_with_their_peers(self) -> None:
        for row, it, peer in (("raft-transfers", TRANSFERS, ETCD), ("raft-changes", PUTS, CHANGES)):
            text = self.render_round(row, {(it, CURRENT): Sample(1, 50), (it, peer): Sample(1, 40)})
            self.assertIn(f"| {server.NAMES[peer]} | 40 | 1.25x |", text)

    def test_every_system_of_the_dynamodb_rows_has_a_server_and_a_row(self) -> None:
        for row in (it for it in ROWS if it.setup.uses_dynamodb):
            steps = [it for it in row.steps(DATA_SETS[0]) if it[1] not in RELEASES]
            text = self.render_round(row.name, dict.fromkeys(steps, Sample(1, 50)))
            for peer in row.peers:
                self.assertIn(peer, DYNAMODB_KINDS)
                self.assertIn(f"| {server.NAMES[peer]} | 50 |", text)

    def test_failover_and_idle_cpu_are_reported(self) -> None:
        text = self.render_round("raft-failover", {(FAILOVER, CURRENT): Sample(3.5, 256)})
        self.assertIn("accept writes in 3.5 s", text)
        text = self.render_round("raft-idle", {(IDLE, CURRENT): Sample(5, 2560, cpu_s=0.1)})
        self.assertIn("uses 2% of a core", text)


class EngineTest(unittest.TestCase):
    def setUp(self) -> None:
        def run(cpu: str) -> dict[str, Any]:
            machine = {"cpu": cpu, "cores": 2, "memory_bytes": 0, "kernel": "", "file_system": ""}
            return {"machine": machine, "commit": "abc", "secs": 1, "command": "cargo run -- -x"}

        self.results = engine.Results({"results": {}, "failures": {}, "runs": [run("A"), run("B")]})
        for ops in (300, 100, 200):
            self.add("fillrandom", "treering", 10 * ops)
            self.add("fillrandom", "rocksdb", ops)

    def add(self, workload: str, name: str, ops: int, **others: int) -> None:
        zeros = "cpu_secs written_bytes user_bytes disk_bytes live_bytes rss_bytes run"
        latency = dict.fromkeys(["p50", "p99", "p999", "p9999", "max"], 1000)
        one = dict.fromkeys(zeros.split(), 0) | {"ops": ops, "secs": 1, "latency": latency} | others
        self.results.rounds.setdefault(workload, {}).setdefault(name, []).append(one)

    def text(self) -> str:
        return "\n".join(engine.blocks(self.results).values())

    def test_report_shows_medians_ratios_and_failures(self) -> None:
        self.results.failures["fillrandom"] = {"fjall": "open | failed"}
        self.assertIn("| `fillrandom` | 2,000 | 200 | 10x |", self.text())
        self.assertIn("A, commit abc, 3 rounds", self.text())
        self.assertIn("| `fillrandom` | fjall | open \\| failed |", self.text())

    def test_results_in_which_a_peer_wins_are_shown(self) -> None:
        self.add("default_readseq", "treering", 100, rss_bytes=130 << 20)
        self.add("default_readseq", "rocksdb", 200, rss_bytes=17 << 20)
        self.assertIn("| 100 | **200** | **0.50x** |", self.text())
        self.assertIn("| `default_readseq` | 130 / 17 RocksDB |", self.text())
        self.assertIn("exceeded its memory", self.text())

    def test_large_values_are_compared_with_the_best_peer(self) -> None:
        for name, ops in (("treering", 300), ("rocksdb", 100), ("blobdb", 400)):
            self.add("large_4000_fillrandom", name, ops)
            self.add("json_1000_fillrandom", name, ops)
        self.assertIn("### Values of 4 KB", self.text())
        self.assertIn("### JSON documents of 1 KB", self.text())
        self.assertIn("| 300 | 100 | **400** | **0.75x** |", self.text())

    def test_table_cannot_mix_machines(self) -> None:
        self.add("readseq", "treering", 100, run=1)
        self.assertRaisesRegex(PageError, "one machine", self.text)

    def test_prose_and_commands_are_wrapped(self) -> None:
        arguments = "--workloads " + ",".join(["fillrandom"] * 30)
        self.results.runs[0]["command"] = f"cargo run -- {arguments}"
        lines = [it for it in self.text().splitlines() if not it.startswith("|")]
        self.assertLessEqual(max(map(len, lines)), 100)
        self.assertIn(arguments, self.text().replace("\\\n", ""))

    def test_charts_show_partial_results(self) -> None:
        (chart,) = engine.charts(self.results).values()
        self.assertIn("fillrandom: Treering 2,000; RocksDB 200.", chart.describe())
