"""Controls callgrind, and divides the costs in its profiles among the layers of the server."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from programs import run

ALLOCATOR, OTHER = "allocator", "other"
# A function belongs to the first layer whose pattern is in its name. Any other function, such as
# `memcpy` or that of a container, belongs to the layer of its nearest caller that has one.
LAYERS = {
    "storage engine": r"treering_lsm::",
    "store adapter": r"treering_replication::storage::lsm",
    "records": r"treering_replication::version::",
    "quorum": r"treering_replication::quorum::",
    "raft-rs": r"(?<![:\w])raft(_proto)?::",
    "raft": r"treering_replication::raft::",
    "node": r"treering_replication::(node|membership|balance)::",
    "driver": r"treering_(server|dataplane)::driver::",
    "peer links": r"treering_(server|dataplane)::(net::link(s|_queue)|service::(peer|link))::",
    "DynamoDB API": r"treering_dynamodb::|treering_(server::serve|dataplane)::dynamodb::",
    "service": r"treering_(server|dataplane)::(service|admission)::",
    "HTTP and runtime": r"\b(h2|hyper|tonic|mio|tokio::(runtime|net|io|time))::",
}
ALLOCATOR_PATTERN = re.compile(r"_?mi_|_int_|(malloc|calloc|realloc|free|posix_memalign)$")
ALLOCATION_PATTERN = re.compile(r"(mi_)?(malloc|zalloc|calloc|realloc|posix_memalign)(_aligned)?$")
# Valgrind has no vDSO, so a clock read is a system call only there.
CLOCK_PATTERN = re.compile(r"clock_gettime|gettimeofday")

# With `--separate-callers`, the name of a function is followed by those of its callers.
COMMAND = (
    *("valgrind", "--tool=callgrind", "--quiet", "--instr-atstart=no", "--separate-callers=6"),
    *("--collect-systime=yes", "--fair-sched=yes", "--callgrind-out-file=profile.%p"),
)


@dataclass
class Cost:
    instructions: float = 0
    allocations: float = 0
    system_calls: float = 0
    clock_reads: float = 0

    def add(self, other: "Cost", factor: float = 1) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + factor * value)


def control(pids: list[int], *command: str) -> None:
    """Sends a monitor command to each process, and waits until it has been executed."""
    for pid in pids:
        run("vgdb", f"--pid={pid}", *command, timeout_s=120)


def parse(profile: Path) -> Iterator[tuple[list[str], Cost]]:
    """Yields costs with their call stacks, innermost function first."""
    names: dict[str, list[str]] = {}

    def stack_of(reference: str) -> list[str]:
        number, _, name = reference.partition(" ")
        return names.setdefault(number, name.split("'"))

    stack: list[str] = []
    callee: list[str] = []
    lines = iter(profile.read_text(errors="replace").splitlines())
    for line in lines:
        if line.startswith("fn="):
            stack = stack_of(line[3:])
        elif line.startswith("cfn="):
            callee = stack_of(line[4:])
        elif line.startswith("calls="):
            next(lines)  # The inclusive cost of the calls.
            if ALLOCATION_PATTERN.match(callee[0]) and not ALLOCATOR_PATTERN.match(stack[0]):
                yield stack, Cost(allocations=int(line[6:].split()[0]))
        elif line[:1].isdigit() or line[:1] in ("+", "-", "*"):
            instructions, calls = (int(it) for it in [*line.split()[1:], "0"][:2])
            if calls and any(map(CLOCK_PATTERN.search, stack[:2])):
                yield stack, Cost(instructions, clock_reads=calls)
            else:
                yield stack, Cost(instructions, system_calls=calls)


def owner_of(stack: list[str]) -> tuple[str, str]:
    """Returns the layer that a call stack counts for, and the function that decided it."""
    if ALLOCATOR_PATTERN.match(stack[0]):
        return ALLOCATOR, stack[0]
    for function in stack:
        for layer, pattern in LAYERS.items():
            if re.search(pattern, function):
                return layer, function
    return OTHER, stack[0]


def costs_by_owner(profiles: list[Path]) -> dict[tuple[str, str], Cost]:
    """Returns the total cost of each pair of a layer and a function."""
    by_stack: dict[tuple[str, ...], Cost] = defaultdict(Cost)
    for profile in profiles:
        for stack, cost in parse(profile):
            by_stack[tuple(stack)].add(cost)
    costs: dict[tuple[str, str], Cost] = defaultdict(Cost)
    for functions, cost in by_stack.items():
        costs[owner_of(list(functions))].add(cost)
    return costs
