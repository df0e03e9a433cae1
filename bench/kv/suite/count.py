#!/usr/bin/env python3
"""Counts the instructions, allocations and system calls of the servers per operation, by layer.

The servers run under callgrind with one serving thread each. The figures are sums over all nodes
and threads, in user space. Unless `--plain` is given, 2 distortions of callgrind are corrected:

- The clocks are slowed about as much as the code. In real time, the counts would include too many
  heartbeats and retransmissions.
- The C library copies and fills memory in vector loops. Callgrind would count its `rep movsb` and
  `rep stosb` as one instruction for each byte.
"""

import argparse
import base64
import contextlib
import json
import random
import shutil
import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import callgrind
from callgrind import Cost
from dynamodb import CallsTreering, DynamoDbTreering, TenfoldTreering
from plan import GIB, VALKEY, BenchmarkError, Parameters
from programs import find_peer, parse_programs, run
from slow_clock import SlowClock
from systems import (
    ChangesTreering,
    RaftTreering,
    System,
    Treering,
    Valkey,
    running,
    stop_servers_on_signals,
    wait_until_idle,
)

CLIENT_COUNT = 64
SLOWDOWN = 30
VECTOR_LOOPS = "GLIBC_TUNABLES=" + ":".join(
    f"glibc.cpu.x86_rep_{name}_threshold={GIB}" for name in ("movsb", "stosb")
)
KEY_COUNT = 5000
# Enough overwrites that nearly every record holds its full list of superseded operations.
WARM_UP_COUNT = 12 * KEY_COUNT
# Enough reads after a flush that 99% of the records are cached.
CACHE_FILL_COUNT = 5 * KEY_COUNT

Command = tuple[str | Path, ...]


@dataclass(frozen=True)
class Row:
    name: str
    kind: type[System]
    node_count: int
    # A workload of `kv_bench`, or "import".
    workload: str
    value_bytes: int = 100
    operation_count: int = 20_000


ROWS = (
    Row("quorum-put-1", Treering, 1, "puts"),
    Row("raft-put-1", RaftTreering, 1, "puts"),
    Row("valkey-put-1", Valkey, 1, "puts"),
    Row("quorum-get-1", Treering, 1, "c", operation_count=100_000),
    # The large values fill several memtables, so that the count has a fair share of flushes.
    Row("quorum-put-10kb-1", Treering, 1, "puts", 10_000),
    Row("quorum-put-3", Treering, 3, "puts", operation_count=10_000),
    Row("quorum-get-3", Treering, 3, "c"),
    Row("quorum-put-10kb-3", Treering, 3, "puts", 10_000),
    # Far more than the memtables hold, so that the count includes flushes and compactions.
    Row("import-3", Treering, 3, "import", 1000, 1_000_000),
    Row("raft-put-3", RaftTreering, 3, "puts", operation_count=10_000),
    Row("raft-put-changes-3", ChangesTreering, 3, "puts", operation_count=10_000),
    Row("raft-transfer-3", RaftTreering, 3, "transfers", operation_count=5000),
    Row("raft-get-3", RaftTreering, 3, "c"),
    Row("dynamodb-get-1", DynamoDbTreering, 1, "c", 1000, 5000),
    Row("calls-get-1", CallsTreering, 1, "c", 1000, 5000),
    Row("dynamodb-put-1", DynamoDbTreering, 1, "puts", 1000, 5000),
    Row("calls-put-1", CallsTreering, 1, "puts", 1000, 5000),
    Row("dynamodb-query-1", DynamoDbTreering, 1, "queries", 1000, 5000),
    Row("calls-query-1", CallsTreering, 1, "queries", 1000, 5000),
    Row("dynamodb-query-tenfold-1", TenfoldTreering, 1, "queries", 1000, 5000),
)


def run_workload(row: Row, system: System, kv_bench: Command, count: int, *flags: str) -> None:
    """Runs exactly `count` operations."""
    output = run(
        *kv_bench,
        *(*system.clients()[0].arguments, "--workload", row.workload, "--uniform"),
        *("--records", str(system.records), "--value-bytes", str(row.value_bytes), "--json"),
        *("--clients", str(CLIENT_COUNT), "--operations", str(count), "--seconds", "3000"),
        *flags,
    )
    if (completed := json.loads(output)["completed"]) != count:
        raise BenchmarkError(f"{row.name} completed {completed} of {count} operations")


def run_import(row: Row, system: System, cli: Command, count: int) -> None:
    path = system.directory / "rows.jsonl"
    with path.open("w") as file:
        for _ in range(count):
            value = base64.b64encode(random.randbytes(row.value_bytes))[: row.value_bytes].decode()
            print(json.dumps({"key": random.randbytes(10).hex(), "value": value}), file=file)
    run(*cli, "import", path, "--node", system.servers[0].address)


def measure(row: Row, server: Path, kv_bench: Path, directory: Path, is_plain: bool) -> list[Path]:
    """Runs a row, and returns the profile of each node."""
    parameters = Parameters(KEY_COUNT, row.value_bytes, GIB, CLIENT_COUNT, seconds=0)
    system = row.kind(server, directory / "nodes", parameters)
    clock = SlowClock(directory)
    system.wrapper = (*clock.wrapper, *(() if is_plain else (VECTOR_LOOPS,)), *callgrind.COMMAND)
    system.flags = ("--threads", "1") if isinstance(system, Treering) else ()

    def operate(count: int, *flags: str) -> None:
        if row.workload == "import":
            run_import(row, system, (*clock.wrapper, server), count)
        else:
            run_workload(row, system, (*clock.wrapper, kv_bench), count, *flags)

    def warms_up() -> bool:
        # Valgrind now translates all code again. The nodes stall, and clients may time out.
        with contextlib.suppress(BenchmarkError, ChildProcessError):
            # A larger import would occupy the last level, and send the counted one through the WAL.
            operate(min(row.operation_count // 10, KEY_COUNT), "--loaded")
            return True
        return False

    with running(system, row.node_count):
        pids = system.pids()
        clock.slow_down(1 if is_plain else SLOWDOWN)
        is_small_put = row.workload == "puts" and row.value_bytes <= 1000
        operate(WARM_UP_COUNT if is_small_put and row.kind is Treering else KEY_COUNT)
        system.finish_load()
        if isinstance(system, Treering) and system.flushes_load and row.workload != "puts":
            operate(CACHE_FILL_COUNT, "--loaded")
        wait_until_idle([system], timeout_s=60)
        callgrind.control(pids, "instrumentation", "on")
        system.wait_until(warms_up)
        callgrind.control(pids, "zero")
        operate(row.operation_count, "--loaded")
        if row.workload == "import":
            wait_until_idle([system], timeout_s=600, quiet_s=3)
        callgrind.control(pids, "dump")
        return [
            (system.directory / f"profile.{pid}.1").replace(directory / f"{row.name}.{node}")
            for node, pid in enumerate(pids)
        ]


def print_costs(row: Row, profiles: list[Path], function_count: int) -> None:
    layers: dict[str, Cost] = defaultdict(Cost)
    functions: dict[str, Cost] = defaultdict(Cost)
    total = Cost()
    for (layer, function), cost in callgrind.costs_by_owner(profiles).items():
        for account in (layers[layer], functions[function], total):
            account.add(cost, 1 / row.operation_count)

    def by_size(costs: dict[str, Cost]) -> list[tuple[str, Cost]]:
        return sorted(costs.items(), key=lambda it: -it[1].instructions)

    print(f"\ninstructions  allocations  system calls  clock reads  {row.name}")
    for name, it in [("total", total), *by_size(layers), *by_size(functions)[:function_count]]:
        print(
            f"{it.instructions:12,.0f} {it.allocations:12.2f} {it.system_calls:13.3f} "
            f"{it.clock_reads:12.2f}  {name}",
            flush=True,
        )


def main() -> None:
    names = [row.name for row in ROWS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of: {', '.join(names)}")
    parser.add_argument("--peers", type=Path, help="the directory of valkey-server")
    parser.add_argument(
        "--functions", type=int, default=0, metavar="N", help="also list the N costliest functions"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="copy the profiles to DIR")
    parser.add_argument("--plain", action="store_true", help="leave the distortions in")
    options, treering, kv_bench = parse_programs(parser)
    if unknown := [name for name in options.rows if name not in names]:
        parser.error(f"unknown row {unknown[0]!r}; the rows are {', '.join(names)}")
    if not (shutil.which("valgrind") and shutil.which("vgdb")):
        raise BenchmarkError("valgrind was not found; install it")
    defaults = [row.name for row in ROWS if row.kind is not Valkey or options.peers]
    rows = [row for row in ROWS if row.name in (options.rows or defaults)]
    stop_servers_on_signals()
    for row in rows:
        server = find_peer(VALKEY, options.peers) if row.kind is Valkey else treering
        with tempfile.TemporaryDirectory(prefix="treering-count-") as directory:
            profiles = measure(row, server, kv_bench, Path(directory), options.plain)
            print_costs(row, profiles, options.functions)
            if options.keep:
                shutil.copytree(directory, options.keep, dirs_exist_ok=True)


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, OSError) as error:
        sys.exit(f"count.py: {error}")
    except KeyboardInterrupt:
        sys.exit("count.py: interrupted")
