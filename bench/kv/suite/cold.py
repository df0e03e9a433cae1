#!/usr/bin/env python3
"""Measures how disk reads affect the latency of cached reads.

A background load issues 10% of the requests, and the other 90% read cached records and are timed.
Both loads are open-loop: latency is measured from the time at which a request was scheduled. The
background load alternates between cached and uncached records, at the same rate.
"""

import argparse
import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import page_cache
from plan import MIB, Parameters
from programs import parse_programs, run
from systems import Treering, temporary

HOT_RECORDS = 10_000
MISSES = "treering_engine_cache_misses_total"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int, nargs="?", default=5)
    parser.add_argument("seconds", type=float, nargs="?", default=5)
    parser.add_argument("rate", type=int, nargs="?", default=10_000, help="reads per second")
    parser.add_argument("--records", type=int, default=4_000_000)
    options, server, kv_bench = parse_programs(parser)
    parameters = Parameters(options.records, 100, 256 * MIB, 64, options.seconds)

    def read(records: int, *flags: object) -> Any:
        flags += ("--workload", "c", "--uniform", "--records", records, "--json")
        return json.loads(run(kv_bench, "--nodes", node.addresses(), *flags))

    with temporary(Treering, server, parameters, 1) as node, ThreadPoolExecutor(1) as pool:
        read(options.records, "--clients", 512, "--unsynced", "--load-only")
        print("background load     p50 us     p99 us   p99.9 us  cache misses")
        loads = [("in memory", HOT_RECORDS), ("cold", options.records)]
        for index, (name, records) in itertools.product(range(options.rounds), loads):
            read(HOT_RECORDS, "--loaded", "--seconds", 1)
            timed = ("--loaded", "--seconds", options.seconds, "--rate")
            # With the same seed, the background load would read records that are now cached.
            seed, before = ("--seed", 100 * (index + 1)), node.metric(MISSES)
            with page_cache.evicting(node.directory):
                background = pool.submit(read, records, *seed, *timed, options.rate // 10)
                [it] = read(HOT_RECORDS, *timed, options.rate * 9 // 10)["operations"].values()
                background.result()
            latencies = " ".join(f"{it[key]:10}" for key in ("p50_us", "p99_us", "p99.9_us"))
            print(f"{name:15} {latencies} {node.metric(MISSES) - before:13}")


if __name__ == "__main__":
    main()
