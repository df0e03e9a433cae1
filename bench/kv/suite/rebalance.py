#!/usr/bin/env python3
"""Measures how long a fourth node takes to join three nodes with many empty keyspaces."""

import argparse
import time

from plan import MIB, Parameters
from programs import parse_programs
from systems import Treering, temporary

WRITTEN = "treering_engine_written_bytes_total"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keyspaces", type=int, nargs="?", default=50, help="of 256 tablets each")
    options, server, _ = parse_programs(parser)
    with temporary(Treering, server, Parameters(0, 0, 256 * MIB, 0, 0), 3) as system:
        system.cli("keyspace", "drop", "default")
        for number in range(options.keyspaces):
            system.cli("keyspace", "create", f"k{number}", "--tablets", "256")
        written, cpu_s, start = system.metric(WRITTEN), system.cpu_s(), time.monotonic()
        system.add_node()
        keyspaces = system.status("--wait")["keyspaces"]
        print(f"time:              {1000 * (time.monotonic() - start):.0f} ms")
        print(f"CPU of all nodes:  {1000 * (system.cpu_s() - cpu_s):.0f} ms")
        print(f"written by node 1: {(system.metric(WRITTEN) - written) // 1000} KB")
        moves = sum(4 in tablet["members"] for it in keyspaces for tablet in it["tablets"])
        print(f"moves:             {moves}")


if __name__ == "__main__":
    main()
