#!/usr/bin/env python3
"""Measures the cost of reading one small value, as a unary gRPC call and over the `Pipe` stream.

The baseline is an empty gRPC handler that performs no lookup.
"""

import argparse
import itertools
import json
from pathlib import Path
from typing import Any

from plan import GIB, Parameters
from programs import PROFILE, REPOSITORY, build, parse_programs, run
from systems import System, Treering, temporary

RECORDS = 100_000


class EmptyHandler(System):
    def start(self, node_count: int) -> None:
        server = self.add_server()
        self.spawn(server, server.address)
        self.wait_for_listener(server)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int, nargs="?", default=5)
    parser.add_argument("seconds", type=float, nargs="?", default=5)
    parser.add_argument("--empty", type=Path, help="the baseline, instead of building it")
    options, server, kv_bench = parse_programs(parser)
    flags = (PROFILE, "--features", "programs")
    empty = options.empty or build(REPOSITORY, "treering-scenarios", "empty", *flags)
    parameters = Parameters(RECORDS, 100, GIB, 64, options.seconds)

    def read(system: System, *flags: object) -> Any:
        flags += ("--workload", "c", "--records", RECORDS, "--nodes", system.addresses(), "--json")
        return json.loads(run(kv_bench, *flags))

    with (
        temporary(Treering, server, parameters, 1) as node,
        temporary(EmptyHandler, empty.absolute(), parameters, 1) as baseline,
    ):
        read(node, "--seconds", 1)
        print("100-byte values in memory, in interleaved rounds")
        print("               clients    reads/s     p50 us     p99 us  server us/read")
        calls = ("--target", "calls")
        rows = [("empty handler", baseline, calls), ("call", node, calls), ("Pipe", node, ())]
        for _, clients, row in itertools.product(range(options.rounds), (64, 256), rows):
            name, system, target = row
            before_s = system.cpu_s()
            it = read(
                system, *target, "--loaded", "--clients", clients, "--seconds", options.seconds
            )
            cpu_us = 1e6 * (system.cpu_s() - before_s) / it["completed"]
            [latency] = it["operations"].values()
            print(
                f"{name:14} {clients:7} {it['completed'] / it['seconds']:10.0f} "
                f"{latency['p50_us']:10} {latency['p99_us']:10} {cpu_us:15.2f}"
            )


if __name__ == "__main__":
    main()
