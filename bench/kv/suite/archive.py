#!/usr/bin/env python3
"""Measures the throughput of 3 nodes with and without an archive, and the time of restores.

Each timed run with an archive begins when that starts, so it includes the first base. The S3
settings come from the AWS_* variables. The files remain in a bucket.
"""

import argparse
import json
import os
import re
import statistics
import sys
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

from plan import GIB, BenchmarkError, Parameters
from programs import parse_programs, run
from systems import RaftTreering, Treering, temporary, wait_until_idle

from launcher import DUMMY_AWS_SETTINGS, ENVIRONMENT

ENGINES = {"raft": (RaftTreering, "raft0"), "quorum": (Treering, "default")}


@dataclass
class Bench:
    system: Treering
    keyspace: str
    kv_bench: Path
    prefix: str

    def put(self, records: int, *flags: str) -> str:
        value_bytes = str(self.system.parameters.value_bytes)
        common = ("--workload", "puts", "--uniform", "--json", "--value-bytes", value_bytes)
        client = self.system.clients()[0].arguments
        return run(self.kv_bench, *client, *common, "--records", str(records), *flags)

    def start_archive(self) -> str:
        target = f"{self.prefix}/{uuid.uuid4()}"
        self.system.cli("archive", "start", target)
        return target

    def protected_ms(self) -> int:
        status = json.loads(self.system.cli("archive", "status", "--json"))
        if status["problems"] or any(len(it["windows"]) > 1 for it in status["keyspaces"]):
            raise BenchmarkError(f"the archive has not kept up: {status}")
        return min((int(it["protected_ms"]) for it in status["keyspaces"]), default=0)

    def time_puts(self, is_archived: bool) -> float:
        wait_until_idle([self.system], timeout_s=20)
        if is_archived:
            self.start_archive()
        seconds = self.system.parameters.seconds
        output = self.put(self.system.records, "--loaded", "--seconds", str(seconds))
        if is_archived:
            if not self.protected_ms():
                print("  the base took the whole run")
            self.system.cli("archive", "stop", "--force")
        return float(json.loads(output)["completed"]) / seconds

    def archive(self, records: int) -> str:
        """Archives a base with `records`, and then overwrites a quarter as many."""
        self.put(records, "--load-only", "--clients", "256")
        target = self.start_archive()
        self.system.wait_until(lambda: self.protected_ms() > 0)
        self.put(records, "--loaded", "--operations", str(records // 4), "--seconds", "3600")
        wait_until_idle([self.system], timeout_s=20)
        self.system.cli("archive", "stop")
        return target

    def time_restore(self, target: str, records: int) -> float:
        wait_until_idle([self.system], timeout_s=20)
        started = time.monotonic()
        output = self.system.cli("restore", target, "-k", self.keyspace, "--as", "copy", "--json")
        seconds = time.monotonic() - started
        if (count := json.loads(output)["keyspaces"][0]["entries"]) != records:
            raise BenchmarkError(f"{count} of {records} entries were restored")
        self.system.cli("keyspace", "drop", "copy")
        return seconds


def report(title: str, pairs: list[tuple[float, float]]) -> None:
    first, second = (statistics.median(it) for it in zip(*pairs, strict=True))
    ratios = [other / one for one, other in pairs]
    spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"{title}: {first:,.1f} and {second:,.1f}, ratio {spread}", flush=True)


def measure(bench: Bench, engine: str, rounds: range) -> None:
    records = bench.system.records
    small, large = ((bench.archive(it), it) for it in (records // 10, records))
    pairs = [(bench.time_restore(*small), bench.time_restore(*large)) for _ in rounds]
    report(f"{engine}: seconds to restore a tenth and all", pairs)
    pairs = [(bench.time_puts(False), bench.time_puts(True)) for _ in rounds]
    report(f"{engine}: puts per second without and with an archive", pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", help="s3://BUCKET (default: a temporary directory)")
    parser.add_argument("--engine", choices=ENGINES, help="(default: both)")
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=65, help="logs are uploaded every 15")
    parser.add_argument("--rounds", type=int, default=3)
    options, server, kv_bench = parse_programs(parser)
    if options.target:
        for name in DUMMY_AWS_SETTINGS:
            del ENVIRONMENT[name]
        ENVIRONMENT.update(it for it in os.environ.items() if re.search("(?i)^AWS_|_proxy$", it[0]))
    parameters = Parameters(options.records, options.value_bytes, GIB, 64, options.seconds)
    for engine in [options.engine] if options.engine else ENGINES:
        kind, keyspace = ENGINES[engine]
        with temporary(kind, server, parameters, 3) as system:
            bench = Bench(system, keyspace, kv_bench, options.target or str(system.directory))
            measure(bench, engine, range(options.rounds))


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, OSError) as error:
        sys.exit(f"archive.py: {error}")
    except KeyboardInterrupt:
        sys.exit("archive.py: interrupted")
