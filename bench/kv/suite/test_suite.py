"""Tests of the bookkeeping, which need no server. `run.py --quick` tests the rest."""

import importlib
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

from plan import (
    CURRENT,
    DATA_SETS,
    LOAD,
    RELEASES,
    ROWS,
    BenchmarkError,
    Parameters,
    Setup,
    size_of,
)
from results import Entry, Origin, Results, Sample
from run import schedule_of

ROW = next(it for it in ROWS if it.name == "load")
RELEASE, *OLDER_RELEASES = RELEASES
DATA_SET = next(it for it in DATA_SETS if it.name == ROW.data_set)


class SuiteTest(unittest.TestCase):
    def setUp(self) -> None:
        """Saves and reloads 3 rounds with speedups of 2 and 3, and a failure in the second."""
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "results.json"
        origin = Origin("today", "abc", "a machine", {RELEASE: "old"}, {CURRENT: "123"})
        self.entry = Entry(Parameters(1000, 1000, 1 << 30, 64, 3), origin)
        for index, sample in enumerate([Sample(6, 1000), Sample(error="full"), Sample(4, 1000)]):
            self.entry.put(index, (LOAD, RELEASE), Sample(12, 1000))
            self.entry.put(index, (LOAD, CURRENT), sample)
        results = Results(path)
        results.put(ROW, DATA_SET, self.entry)
        results.save()
        self.results = Results(path)

    def test_every_release_is_compared(self) -> None:
        released = importlib.import_module("history").RELEASES
        self.assertEqual(RELEASES, tuple(reversed(released)))

    def test_resume_takes_only_failed_and_missing_steps_in_rotating_order(self) -> None:
        entry = self.results.resume(ROW, DATA_SET, replace(self.entry, rounds=[]))
        new, old = (LOAD, CURRENT), (LOAD, RELEASE)
        expected = {1: [new], 3: [new, old], 4: [old, new]}
        self.assertEqual(schedule_of({ROW: entry}, DATA_SET, 5, OLDER_RELEASES), expected)

    def test_resume_rejects_other_settings_and_programs(self) -> None:
        smaller = replace(self.entry, parameters=replace(self.entry.parameters, records=1))
        rebuilt = replace(self.entry, origin=replace(self.entry.origin, checksums={CURRENT: "4"}))
        for entry, cause in ((smaller, "settings"), (rebuilt, "programs")):
            with self.assertRaisesRegex(BenchmarkError, f"different {cause}"):
                self.results.resume(ROW, DATA_SET, entry)

    def test_large_data_set_exceeds_memory_at_every_scale(self) -> None:
        large = next(it for it in DATA_SETS if it.exceeds_memory)
        for scale, is_quick in ((10, False), (1, False), (0.001, False), (1, True)):
            records, memory_bytes = size_of(Setup.YCSB, large, scale, is_quick)
            self.assertGreaterEqual((records + 1) * large.value_bytes, 4 * memory_bytes)
