"""Builds or finds the programs under test, and describes them and the machine."""

import argparse
import functools
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from plan import (
    CURRENT,
    DYNALITE,
    DYNOXIDE,
    ETCD,
    GIB,
    KVROCKS,
    MOTO,
    RELEASES,
    VALKEY,
    BenchmarkError,
)

REPOSITORY = Path(__file__).resolve().parents[3]
sys.path += [str(REPOSITORY / it) for it in ("tests/compat", "support/python")]

from history import export_release  # noqa: E402

import launcher  # noqa: E402

KV_BENCH = "kv_bench"
PEER_PROGRAMS = {VALKEY: "valkey-server", KVROCKS: "kvrocks", ETCD: "etcd"}
PEER_PROGRAMS |= {DYNOXIDE: "dynoxide", DYNALITE: "dynalite", MOTO: "moto_server"}
CORE_COUNT = len(os.sched_getaffinity(0))
# The Cargo profile of published results. The releases have its settings under the name `release`.
PROFILE = "dist"

run = functools.partial(launcher.run, timeout_s=3600)


@dataclass(frozen=True)
class Program:
    path: Path
    version: str
    checksum: str

    @property
    def profile(self) -> str:
        """The Cargo profile, as far as the program's directory shows it."""
        profiles = {PROFILE: PROFILE, "release": "release", "debug": "dev"}
        return profiles.get(self.path.parent.name, "unknown")


def find_programs(
    systems: set[str],
    given: dict[str, Path | None],
    peers: Path | None = None,
    profile: str = PROFILE,
) -> dict[str, Program]:
    """Returns `kv_bench` and the servers of `systems`. Builds those that are not `given`."""
    paths = {name: find_peer(name, peers) for name in PEER_PROGRAMS if name in systems}
    for name, path in given.items():
        if path and not (path.is_file() and os.access(path, os.X_OK)):
            raise BenchmarkError(f"{path} is not an executable file")
        if path:
            paths[name] = path.resolve()
    for release in systems.intersection(RELEASES) - paths.keys():
        its_profile = "release" if profile == PROFILE else profile
        paths[release] = build(export_release(release), "treering-server", "treering", its_profile)
    if CURRENT not in paths:
        paths[CURRENT] = build(REPOSITORY, "treering-server", "treering", profile)
    if KV_BENCH not in paths:
        paths[KV_BENCH] = build(REPOSITORY, "treering-kv-bench", KV_BENCH, profile)
    return {name: describe(name, path) for name, path in paths.items()}


def parse_programs(parser: argparse.ArgumentParser) -> tuple[argparse.Namespace, Path, Path]:
    """Parses the command line, and returns its options, the server and `kv_bench`."""
    parser.add_argument("--server", type=Path, help="the binary to measure, instead of building it")
    parser.add_argument("--kv-bench", type=Path, help="the load generator, instead of building it")
    options = parser.parse_args()
    programs = find_programs(set(), {CURRENT: options.server, KV_BENCH: options.kv_bench})
    print(f"Cargo profile of the server: {programs[CURRENT].profile}")
    return options, programs[CURRENT].path, programs[KV_BENCH].path


def find_peer(name: str, directory: Path | None) -> Path:
    path = shutil.which(PEER_PROGRAMS[name], path=directory)
    if not path:
        raise BenchmarkError(
            f"{PEER_PROGRAMS[name]} was not found in {directory or 'PATH'}. Install the peers as "
            "docs/benchmarks/server.md describes and pass `--peers DIR/bin`, "
            "or select other rows with --rows"
        )
    return Path(path).absolute()


def build(sources: Path, package: str, binary: str, profile: str, *flags: str) -> Path:
    command = ["cargo", "build", "--locked", "--profile", profile, "-p", package, "--bin", binary]
    command += [*flags, "--target-dir", "target", "--message-format=json-render-diagnostics"]
    result = subprocess.run(command, cwd=sources, stdout=subprocess.PIPE)
    if result.returncode:
        raise BenchmarkError(f"cannot build {binary} in {sources}")
    messages = map(json.loads, result.stdout.splitlines())
    return next(Path(it["executable"]) for it in messages if it.get("executable"))


def describe(name: str, path: Path) -> Program:
    with path.open("rb") as file:
        checksum = hashlib.file_digest(file, "sha256").hexdigest()[:12]
    if name in RELEASES:
        # The binary of 0.2.0 reports 0.1.0.
        return Program(path, name, checksum)
    version = re.search(r"\d+\.\d+\.\d+", version_text(name, path))
    return Program(path, version[0] if version else "of unknown version", checksum)


def version_text(name: str, path: Path) -> str:
    # These two have no `--version`, and dynalite would start to serve.
    if name == DYNALITE:
        return str(json.loads(path.resolve().with_name("package.json").read_text())["version"])
    if name == MOTO:
        return " ".join(it.name for it in path.resolve().parents[1].glob("lib/*/*/moto-*-info"))
    return run(path, "--version", timeout_s=60)


def describe_commit() -> str:
    commit = run("git", "-C", REPOSITORY, "rev-parse", "--short=12", "HEAD").strip()
    changes = run("git", "-C", REPOSITORY, "status", "--porcelain", "--", "*.rs", "*.proto")
    return f"{commit} with changes" if changes else commit


def describe_machine(directory: Path) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / GIB
    file_system = run("df", "--output=fstype", directory).split()[-1]
    return (
        f"{model[1] if model else platform.machine()}, {CORE_COUNT} cores, "
        f"{memory_gib:.0f} GiB of memory, Linux {platform.release()}, {file_system}"
    )
