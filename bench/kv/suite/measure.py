"""Takes the measurements of one setup on one data set."""

import base64
import contextlib
import json
import os
import random
import shutil
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import page_cache
from dynamodb import DYNAMODB_KINDS
from plan import (
    BUILDS,
    C_ALL,
    CURRENT,
    E_QUORUM,
    IDLE_KEYSPACE_COUNT,
    JOIN,
    LOAD,
    QUERY,
    QUERY_UNIFORM,
    READ_ALL,
    RESTORE,
    SHORT_SCANS,
    BenchmarkError,
    DataSet,
    Measurement,
    Parameters,
    Setup,
    Step,
)
from programs import KV_BENCH, Program, run
from results import Sample
from systems import KINDS, Client, RaftTreering, System, Treering, running, wait_until_idle

# Treering starts further compactions once it has had no writes for 10 s.
IDLE_COMPACTION_DELAY_S = 12
# The reads that fill the caches after a load.
WARM_UPS = {Setup.YCSB: C_ALL, Setup.TABLE_SIZES: QUERY_UNIFORM}
FAILURES = (BenchmarkError, OSError)

# The steps that each round still needs, in order, by round index.
Schedule = dict[int, list[Step]]
Outcomes = Generator[tuple[int, Step, Sample], None, None]


@dataclass
class Session:
    setup: Setup
    data_set: DataSet
    parameters: Parameters
    programs: dict[str, Program]
    directory: Path

    def run(self, schedule: Schedule) -> Outcomes:
        """Yields each sample as soon as it is taken. A failure yields a sample with its error."""
        special = {
            Setup.BULK: self.run_bulk,
            Setup.FAILOVER: self.run_failover,
            Setup.IDLE: self.run_idle,
        }
        return special.get(self.setup, self.run_timed)(schedule)

    def kind_of(self, name: str) -> type[System]:
        if self.setup.uses_dynamodb:
            return DYNAMODB_KINDS[name]
        return RaftTreering if self.setup.uses_raft and name in BUILDS else KINDS[name]

    def run_timed(self, schedule: Schedule) -> Outcomes:
        """Loads every system once. The systems then take turns, while the others are idle."""
        steps = list(dict.fromkeys(step for it in schedule.values() for step in it))
        has_scans = any(measurement in (E_QUORUM, SHORT_SCANS, QUERY) for measurement, _ in steps)
        systems: dict[str, System] = {}
        errors: dict[str, str] = {}
        clients: dict[Step, Client] = {}
        with contextlib.ExitStack() as stack:
            for name in dict.fromkeys(name for _, name in steps):
                kind = self.kind_of(name)
                system = kind(self.programs[name].path, self.directory / name, self.parameters)
                try:
                    stack.enter_context(running(system, self.setup.node_count))
                    systems[name] = system
                    # At `ALL`, so that reads at `ONE` find every record.
                    flags = () if self.setup.uses_raft else ("--level", "all", "--unsynced")
                    self.load_with_client(system, *flags, "--workload", "e" if has_scans else "c")
                    system.finish_load()
                except FAILURES as error:
                    errors[name] = str(error)
            self.settle(list(systems.values()))
            for name in systems.keys() - errors.keys() if self.setup in WARM_UPS else ():
                try:
                    self.warm_up(systems[name])
                except FAILURES as error:
                    errors[name] = str(error)
            for round_index, round_steps in schedule.items():
                for step in round_steps:
                    measurement, name = step
                    try:
                        if name in errors:
                            raise BenchmarkError(errors[name])
                        if not self.data_set.exceeds_memory:
                            page_cache.fill(systems[name].directory)
                        if step not in clients:
                            clients[step] = self.fastest_client(systems[name], measurement)
                        wait_until_idle(list(systems.values()), 2 * self.parameters.seconds)
                        sample = self.time_workload(
                            systems[name], measurement, clients[step], self.parameters.seconds
                        )
                    except FAILURES as error:
                        sample = Sample(error=str(error))
                    yield round_index, step, sample

    def run_bulk(self, schedule: Schedule) -> Outcomes:
        """Gives each build a new cluster in each round."""
        for round_index, round_steps in schedule.items():
            for name in dict.fromkeys(name for _, name in round_steps):
                pending = [measurement for measurement, it in round_steps if it == name]
                system = Treering(self.programs[name].path, self.directory / name, self.parameters)
                try:
                    with running(system, 3):
                        for measurement, sample in self.transfer(system, pending.copy()):
                            pending.remove(measurement)
                            yield round_index, (measurement, name), sample
                except FAILURES as error:
                    for measurement in pending:
                        yield round_index, (measurement, name), Sample(error=str(error))

    def run_failover(self, schedule: Schedule) -> Outcomes:
        """Starts a new cluster in each round."""
        for round_index, (step,) in schedule.items():
            system = self.raft_cluster()
            try:
                with running(system, 3):
                    sample = self.fail_over(system)
            except FAILURES as error:
                sample = Sample(error=str(error))
            yield round_index, step, sample

    def run_idle(self, schedule: Schedule) -> Outcomes:
        """Observes one cluster in all rounds."""
        system, pending = self.raft_cluster(), schedule.copy()
        system.keyspace_count = IDLE_KEYSPACE_COUNT
        try:
            with running(system, 3):
                tablet_count = system.tablet_count()
                wait_until_idle([system], 2 * self.parameters.seconds)
                for round_index, (step,) in schedule.items():
                    sample = replace(self.idle(system), count=tablet_count)
                    del pending[round_index]
                    yield round_index, step, sample
        except FAILURES as error:
            for round_index, (step,) in pending.items():
                yield round_index, step, Sample(error=str(error))

    def raft_cluster(self) -> RaftTreering:
        return RaftTreering(self.programs[CURRENT].path, self.directory / CURRENT, self.parameters)

    def fail_over(self, system: RaftTreering) -> Sample:
        def write_each_tablet(client: Client) -> Sample:
            # The workload chooses its own keys.
            return self.kv_bench(client, "--loaded", "--workload", "each-tablet", records=1)

        write_each_tablet(system.clients()[0])
        leader_counts = system.leader_counts()
        victim = system.servers[leader_counts.index(max(leader_counts))]
        start = time.monotonic()
        victim.kill()
        sample = write_each_tablet(system.client_without(victim))
        return replace(sample, seconds=round(time.monotonic() - start, 6))

    def idle(self, system: System) -> Sample:
        """Returns the CPU time of the busiest node."""
        start, before_s = time.monotonic(), system.cpu_s_by_node()
        time.sleep(2 * self.parameters.seconds)
        seconds, after_s = time.monotonic() - start, system.cpu_s_by_node()
        system.check_running()
        cpu_s = max(after - before for before, after in zip(before_s, after_s, strict=True))
        return Sample(round(seconds, 6), cpu_s=round(cpu_s, 2))

    def transfer(
        self, system: Treering, measurements: list[Measurement]
    ) -> Iterator[tuple[Measurement, Sample]]:
        file = self.import_file() if system.has_import() else None
        os.sync()
        loaded = self.observe(
            system,
            lambda: self.import_records(system, file) if file else self.load_with_client(system),
        )
        if LOAD in measurements:
            yield LOAD, loaded
        if measurements != [LOAD]:
            self.settle([system], loaded.seconds, IDLE_COMPACTION_DELAY_S)
        if READ_ALL in measurements:
            flags = ("--loaded", "--workload", "read-all")
            client = system.clients()[0]
            yield READ_ALL, self.observe(system, lambda: self.kv_bench(client, *flags))
        if RESTORE in measurements:
            backup = system.directory / "backup"
            system.cli("backup", "--cluster", backup)
            system.cli("keyspace", "drop", "default")
            self.settle([system], loaded.seconds)
            yield RESTORE, self.observe(system, lambda: self.restore(system, backup))
            shutil.rmtree(backup)
        if JOIN in measurements:
            self.settle([system], loaded.seconds)
            joined = self.observe(system, lambda: self.join(system))
            system.cli("compare", "--wait", timeout_s=60 + joined.seconds)
            yield JOIN, joined

    def settle(self, systems: list[System], load_s: float = 0, quiet_s: float = 0) -> None:
        """Waits for the background work that follows a load, which grows with its duration."""
        wait_until_idle(systems, max(20 * self.parameters.seconds, load_s), quiet_s)
        os.sync()

    def warm_up(self, system: System) -> None:
        """Fills the caches of all replicas. Each later client prefers a node of its own."""
        seconds = 3 * self.parameters.seconds
        self.time_workload(system, WARM_UPS[self.setup], system.clients()[-1], seconds)

    def observe(self, system: System, work: Callable[[], Sample]) -> Sample:
        """Runs `work`, and adds the resources that the servers used to its sample."""
        with contextlib.ExitStack() as stack:
            if self.data_set.exceeds_memory:
                stack.enter_context(page_cache.evicting(system.directory))
            cpu_s, read_bytes = system.cpu_s(), system.disk_read_bytes()
            try:
                sample = work()
            finally:
                system.check_running()
            cpu_s, read_bytes = system.cpu_s() - cpu_s, system.disk_read_bytes() - read_bytes
        return replace(sample, cpu_s=round(cpu_s, 2), disk_read_bytes=read_bytes)

    def kv_bench(self, client: Client, *flags: str, records: int | None = None) -> Sample:
        sizes = ("--records", str(records or self.parameters.records))
        command = ("--json", *sizes, "--value-bytes", str(self.parameters.value_bytes), *flags)
        report = json.loads(run(self.programs[KV_BENCH].path, *client.arguments, *command))
        if not report["completed"]:
            raise BenchmarkError("no operation completed; raise --seconds")
        operations: list[dict[str, int]] = list(report["operations"].values())
        latency = max(operations, key=lambda it: it["count"], default={})
        return Sample(
            seconds=round(report["seconds"], 6),
            count=report["completed"],
            p50_us=latency.get("p50_us", 0),
            p99_us=latency.get("p99_us", 0),
            client=client.title,
        )

    def time_workload(
        self, system: System, measurement: Measurement, client: Client, seconds: float
    ) -> Sample:
        flags = [*measurement.arguments, "--loaded", "--clients", str(system.parameters.clients)]
        # With a repeated seed, a run would read the records that the previous one has cached.
        flags += ["--seconds", str(seconds), "--seed", str(random.getrandbits(31))]
        flags += ["--uniform"] if self.data_set.exceeds_memory else []
        return self.observe(system, lambda: self.kv_bench(client, *flags, records=system.records))

    def fastest_client(self, system: System, measurement: Measurement) -> Client:
        """Tries each candidate briefly, after a warm-up that spares the first one cold caches."""

        def rate(client: Client) -> float:
            seconds = self.parameters.seconds / 3
            return self.time_workload(system, measurement, client, seconds).get("rate")

        clients = system.clients()
        rate(clients[0])
        return max(clients, key=rate)

    def load_with_client(self, system: System, *flags: str) -> Sample:
        flags += ("--load-only", "--clients", str(system.load_client_count))
        sample = self.kv_bench(system.clients()[0], *flags, records=system.records)
        return replace(sample, client=f"{system.load_client_count} concurrent puts")

    def import_file(self) -> Path:
        """Returns a JSON Lines file with records like those of `kv_bench`, and writes it once."""
        path = self.directory / "records.jsonl"
        if not path.exists():
            with path.open("wb") as file:
                for record in range(self.parameters.records):
                    key = record * 0x9E3779B97F4A7C15 % 2**64
                    value = base64.b64encode(random.randbytes(self.parameters.value_bytes))
                    file.write(b'{"key":"user%016x","value_base64":"%s"}\n' % (key, value))
        return path

    def import_records(self, system: Treering, file: Path) -> Sample:
        start = time.monotonic()
        count = json.loads(system.cli("import", file, "--json"))["rows"]
        seconds = round(time.monotonic() - start, 6)
        if count != self.parameters.records:
            raise BenchmarkError(f"the import wrote {count} of {self.parameters.records} rows")
        return Sample(seconds, count, client="`treering import`")

    def restore(self, system: Treering, backup: Path) -> Sample:
        start = time.monotonic()
        output = system.cli("restore", backup)
        seconds = round(time.monotonic() - start, 6)
        if f"restored {self.parameters.records} entries" not in output:
            raise BenchmarkError(f"the restore lacks records: {output}")
        return Sample(seconds, self.parameters.records)

    def join(self, system: Treering) -> Sample:
        start = time.monotonic()
        system.add_node()
        system.wait_for_moves()
        # The new node takes a quarter of the 3 replicas of each record.
        return Sample(round(time.monotonic() - start, 6), self.parameters.records * 3 // 4)
