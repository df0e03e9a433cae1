"""Slows the clocks of processes, so that their timers keep pace with code under callgrind."""

import os
import struct
import time
from pathlib import Path

from programs import run

# A start in the future keeps the clocks monotonic while it is being written.
LEAD_NS = 200_000_000


class SlowClock:
    """The shared clock of all commands that are started with `wrapper`."""

    def __init__(self, directory: Path) -> None:
        library, self.control = directory / "slow_clock.so", directory / "slow_clock"
        source = Path(__file__).with_suffix(".c")
        run("cc", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o", library, source, "-ldl")
        self.control.write_bytes(struct.pack("3q", 1, 0, 0))
        self.wrapper = ("env", f"LD_PRELOAD={library}", f"SLOW_CLOCK_FILE={self.control}")

    def slow_down(self, factor: int) -> None:
        """Makes the clock `factor` times as slow from now on. Can be called only once."""
        starts = struct.pack("2q", time.time_ns() + LEAD_NS, time.monotonic_ns() + LEAD_NS)
        with self.control.open("r+b") as file:
            os.pwrite(file.fileno(), starts, 8)
            os.pwrite(file.fileno(), struct.pack("q", factor), 0)
        time.sleep(LEAD_NS / 1e9)
