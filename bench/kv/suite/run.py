#!/usr/bin/env python3
"""Compares the server with its releases and with other databases, on real processes.

Saves the results after every measurement. bench/pages/render.py shows them in
docs/benchmarks/server.md, which describes the method, or compares them with the releases. Exits
with 1 if a measurement failed. Requires Linux; use an idle machine.
"""

import argparse
import contextlib
import datetime
import math
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from measure import Schedule, Session
from plan import (
    CURRENT,
    DATA_SETS,
    MEASUREMENTS,
    RELEASES,
    ROWS,
    SYSTEMS,
    BenchmarkError,
    DataSet,
    Parameters,
    Row,
    Setup,
    program_of,
    size_of,
)
from programs import (
    KV_BENCH,
    PROFILE,
    REPOSITORY,
    Program,
    describe_commit,
    describe_machine,
    find_programs,
)
from results import Entry, Origin, Results, Sample
from systems import stop_servers_on_signals

RESULTS = REPOSITORY / "bench" / "kv" / "results.json"
SCRATCH = REPOSITORY / "target" / "kv-suite"

# The rows that share a setup and a data set, each with its entry in the results.
Group = tuple[Setup, DataSet, dict[Row, Entry]]


def names_from(known: Sequence[str]) -> Callable[[str], list[str]]:
    def names(text: str) -> list[str]:
        if unknown := [it for it in text.split(",") if it not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(known)}")
        return text.split(",")

    return names


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 < kind(text) < math.inf:
            raise argparse.ArgumentTypeError(f"{text!r} is not a finite number above 0")
        return kind(text)

    return number


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    for flag, items in (("--rows", ROWS), ("--data-sets", DATA_SETS)):
        names = [it.name for it in items]
        description = f"comma-separated (default: {','.join(names)})"
        add(flag, type=names_from(names), default=names, metavar="NAMES", help=description)
    description = f"systems to leave out, which --resume can add (any of {','.join(SYSTEMS)})"
    add("--skip", type=names_from(SYSTEMS), default=[], metavar="NAMES", help=description)
    add("--scale", type=positive(float), default=1.0, help="fraction of the data (default: 1)")
    add("--rounds", type=positive(int), help="number of rounds (default: 5)")
    add("--seconds", type=positive(float), help="duration of a timed workload (default: 3)")
    add("--clients", type=positive(int), default=64, help="operations in flight (default: 64)")
    add("--minutes", type=positive(float), help="stop after this time; --resume continues")
    add("--resume", action="store_true", help="take only the missing and failed measurements")
    add("--quick", action="store_true", help=f"smoke test; writes to {relative(SCRATCH)}")
    for flag, description in (
        ("--current", "treering binary of the working tree (default: build it)"),
        *((f"--release-{it}", f"treering binary of {it} (default: build it)") for it in RELEASES),
        ("--kv-bench", "kv_bench binary (default: build it)"),
        ("--peers", "directory with the servers of other systems (default: search PATH)"),
        ("--dir", f"directory on the disk to test (default: {relative(SCRATCH)})"),
        ("--json", f"results file (default: {relative(RESULTS)})"),
    ):
        add(flag, type=Path, metavar="PATH", help=description)
    arguments = parser.parse_args()
    is_quick = arguments.quick
    arguments.rounds = arguments.rounds or (1 if is_quick else 5)
    arguments.seconds = arguments.seconds or (0.3 if is_quick else 3.0)
    arguments.dir = (arguments.dir or SCRATCH).resolve()
    arguments.json = arguments.json or (SCRATCH / "quick.json" if is_quick else RESULTS)
    return arguments


def relative(path: Path) -> Path:
    return path.relative_to(REPOSITORY)


def plan_groups(
    arguments: argparse.Namespace, results: Results
) -> tuple[list[Group], dict[str, Program]]:
    """Returns the groups to measure, main data sets first, and their programs."""
    selected = [
        (row, data_set)
        for data_set in DATA_SETS
        for row in ROWS
        if row.name in arguments.rows
        and data_set.name in arguments.data_sets
        and row.steps(data_set)
    ]
    if not selected:
        raise BenchmarkError("the selected rows do not run on the selected data sets")
    # A limited run should cover each row's main data set, and then the one that differs most.
    selected.sort(key=lambda it: (it[0].data_set != it[1].name, not it[1].exceeds_memory))
    systems = {system for row, data_set in selected for _, system in row.steps(data_set)}
    given = {CURRENT: arguments.current, KV_BENCH: arguments.kv_bench}
    given |= {release: getattr(arguments, f"release_{release}") for release in RELEASES}
    programs = find_programs(
        {program_of(it) for it in systems},
        given,
        arguments.peers,
        "dev" if arguments.quick else PROFILE,
    )
    programs |= {it: programs[program_of(it)] for it in systems}
    date, commit = datetime.date.today().isoformat(), describe_commit()
    machine = describe_machine(arguments.dir)
    groups: dict[tuple[Setup, DataSet], dict[Row, Entry]] = {}
    for row, data_set in selected:
        used = sorted({KV_BENCH, *(system for _, system in row.steps(data_set))})
        versions = {name: programs[name].version for name in used}
        checksums = {name: programs[name].checksum for name in used}
        records, memory_bytes = size_of(row.setup, data_set, arguments.scale, arguments.quick)
        parameters = Parameters(
            records, data_set.value_bytes, memory_bytes, arguments.clients, arguments.seconds
        )
        origin = Origin(date, commit, machine, versions, checksums, programs[CURRENT].profile)
        entry = Entry(parameters, origin)
        entry = results.resume(row, data_set, entry) if arguments.resume else entry
        groups.setdefault((row.setup, data_set), {})[row] = entry
    return [(*key, entries) for key, entries in groups.items()], programs


def schedule_of(
    entries: dict[Row, Entry], data_set: DataSet, round_count: int, skipped: Sequence[str] = ()
) -> Schedule:
    """Returns the steps that lack a result. The order of the systems rotates with each round."""
    systems = sorted({it for row in entries for _, it in row.steps(data_set)} - set(skipped))
    schedule = {}
    for index in range(round_count):
        missing = {
            step
            for row, entry in entries.items()
            for step in row.steps(data_set)
            if not entry.succeeded(index, step)
        }
        rotated = systems[index % len(systems) :] + systems[: index % len(systems)]
        steps = [(measurement, system) for measurement in MEASUREMENTS for system in rotated]
        if due := [step for step in steps if step in missing]:
            schedule[index] = due
    return schedule


def describe(sample: Sample, setup: Setup) -> str:
    if sample.error:
        return f"FAILED: {sample.error}"
    if setup is Setup.IDLE:
        return f"{sample.get('core_percent'):.1f}% of a core"
    if setup is Setup.FAILOVER:
        return f"{sample.seconds:.2f} s"
    return f"{sample.get('rate'):,.0f}/s for {sample.seconds:.2f} s"


def measure(arguments: argparse.Namespace, results: Results) -> int:
    """Takes the selected measurements, and returns the number that failed."""
    groups, programs = plan_groups(arguments, results)
    start, failure_count = time.monotonic(), 0
    for setup, data_set, entries in groups:
        parameters = next(iter(entries.values())).parameters
        records = f": {parameters.records:,} records of {data_set.title}"
        print(f"{setup.value}{records if setup.has_records else ''}", flush=True)
        with tempfile.TemporaryDirectory(dir=arguments.dir) as directory:
            session = Session(setup, data_set, parameters, programs, Path(directory))
            schedule = schedule_of(entries, data_set, arguments.rounds, arguments.skip)
            with contextlib.closing(session.run(schedule)) as outcomes:
                for index, step, sample in outcomes:
                    for row, entry in entries.items():
                        if step in row.steps(data_set) and not entry.succeeded(index, step):
                            entry.put(index, step, sample)
                            results.put(row, data_set, entry)
                    results.save()
                    failure_count += bool(sample.error)
                    elapsed_s = time.monotonic() - start
                    label = f"round {index + 1}, {step[0].name}, {step[1]}"
                    print(f"{elapsed_s:6.0f} s  {label}: {describe(sample, setup)}", flush=True)
                    if arguments.minutes and elapsed_s > 60 * arguments.minutes:
                        print("stopped at the time limit; add --resume to continue")
                        return failure_count
    return failure_count


def main() -> None:
    arguments = parse_arguments()
    stop_servers_on_signals()
    try:
        for directory in (arguments.dir, arguments.json.parent):
            directory.mkdir(parents=True, exist_ok=True)
        results = Results(arguments.json)
        failure_count = measure(arguments, results)
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted; add --resume to continue")
    print(f"wrote {arguments.json}; bench/pages/render.py updates the manual")
    if failure_count:
        sys.exit(f"error: {failure_count} measurements failed; add --resume to repeat them")


if __name__ == "__main__":
    main()
