"""The results file: the samples of each row and data set, by round."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from plan import BenchmarkError, DataSet, Parameters, Row, Step

Quantity = Literal["rate", "seconds", "p99_ms", "cpu_us", "disk_bytes", "core_percent"]


@dataclass(frozen=True)
class Sample:
    """One measurement. If it failed, only `error` is set."""

    seconds: float = 0
    # Operations that succeeded, records of a bulk transfer, or tablets.
    count: int = 0
    cpu_s: float = 0
    disk_read_bytes: int = 0
    # The latency of the most frequent kind of operation.
    p50_us: int = 0
    p99_us: int = 0
    client: str = ""
    error: str = ""

    def get(self, quantity: Quantity) -> float:
        if quantity == "seconds":
            return self.seconds
        if quantity == "rate":
            return self.count / self.seconds
        if quantity == "p99_ms":
            return self.p99_us / 1000
        if quantity == "cpu_us":
            return 1e6 * self.cpu_s / self.count
        if quantity == "disk_bytes":
            return self.disk_read_bytes // self.count
        return 100 * self.cpu_s / self.seconds


@dataclass(frozen=True)
class Origin:
    """Where and with what an entry was measured."""

    date: str
    commit: str
    machine: str
    versions: dict[str, str]
    checksums: dict[str, str]
    # The Cargo profile of the working tree's server.
    profile: str = "dist"


@dataclass
class Entry:
    """The rounds of one row on one data set."""

    parameters: Parameters
    origin: Origin
    rounds: list[dict[str, Sample]] = field(default_factory=list)

    def get(self, round_index: int, step: Step) -> Sample | None:
        is_started = round_index < len(self.rounds)
        return self.rounds[round_index].get(key_of(step)) if is_started else None

    def succeeded(self, round_index: int, step: Step) -> Sample | None:
        sample = self.get(round_index, step)
        return None if sample is None or sample.error else sample

    def put(self, round_index: int, step: Step, sample: Sample) -> None:
        self.rounds += [{} for _ in range(round_index + 1 - len(self.rounds))]
        self.rounds[round_index][key_of(step)] = sample

    def samples(self, step: Step) -> list[Sample]:
        """Returns all samples of a step, including failures."""
        return [it for index in range(len(self.rounds)) if (it := self.get(index, step))]

    def values(self, step: Step, quantity: Quantity) -> list[float]:
        """Returns a quantity of each round in which the step succeeded."""
        return [it.get(quantity) for it in self.samples(step) if not it.error]

    def speedups(self, step: Step, other: Step) -> list[float]:
        """Returns the ratio of the two rates in each round in which both steps succeeded."""
        rounds = range(len(self.rounds))
        pairs = [(self.succeeded(index, step), self.succeeded(index, other)) for index in rounds]
        return [ours.get("rate") / its.get("rate") for ours, its in pairs if ours and its]


def key_of(step: Step) -> str:
    return f"{step[0].name}/{step[1]}"


class Results:
    def __init__(self, path: Path) -> None:
        """Reads the file at `path`, if it exists."""
        self.path = path
        self.entries: dict[str, Entry] = {}
        try:
            for key, it in json.loads(path.read_text()).items():
                rounds = [{k: Sample(**v) for k, v in one.items()} for one in it["rounds"]]
                parameters, origin = Parameters(**it["parameters"]), Origin(**it["origin"])
                self.entries[key] = Entry(parameters, origin, rounds)
        except FileNotFoundError:
            pass
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise BenchmarkError(f"{path} is not a results file: {error!r}") from None

    def get(self, row: Row, data_set: DataSet) -> Entry | None:
        return self.entries.get(f"{row.name}/{data_set.name}")

    def put(self, row: Row, data_set: DataSet, entry: Entry) -> None:
        self.entries[f"{row.name}/{data_set.name}"] = entry

    def resume(self, row: Row, data_set: DataSet, new: Entry) -> Entry:
        """Returns the recorded entry, which must be comparable with `new`, or else `new`."""
        old = self.get(row, data_set) or new
        for name, is_same in (
            ("settings", old.parameters == new.parameters),
            ("programs", old.origin.checksums == new.origin.checksums),
            ("hardware", old.origin.machine == new.origin.machine),
        ):
            if not is_same:
                raise BenchmarkError(
                    f"cannot resume row {row.name} on data set {data_set.name}: it was measured "
                    f"with different {name}; omit --resume to replace it"
                )
        return old

    def save(self) -> None:
        document = {key: asdict(entry) for key, entry in sorted(self.entries.items())}
        write_atomically(self.path, json.dumps(document, indent=1) + "\n")


def write_atomically(path: Path, text: str) -> None:
    partial = path.with_name(path.name + ".partial")
    partial.write_text(text)
    partial.replace(path)
