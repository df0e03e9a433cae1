#!/usr/bin/env python3
"""Checks that an embedded database can return to release 0.3.0 until its format is raised.

The application in `engine_rollback.rs` is built against both engines, which take turns to write
one database and to check each other's files. A last run plants a bug that writes the newest format
early, and must fail.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from history import REPOSITORY, export_release

RELEASE = "0.3.0"
PLANTED_BUG = "format-raised-early"


class Failure(Exception):
    """A command of the application failed."""


@dataclass(frozen=True)
class Application:
    program: Path
    environment: dict[str, str]

    def with_environment(self, **variables: str) -> "Application":
        return replace(self, environment=self.environment | variables)

    def run(self, command: str, root: Path, number: int, path: Path | None = None) -> None:
        """Runs `command` for round `number`. `path` defaults to a scratch directory."""
        with tempfile.TemporaryDirectory() as scratch:
            result = subprocess.run(
                [self.program, command, root, str(number), path or scratch],
                env=os.environ | self.environment,
                capture_output=True,
                text=True,
                timeout=600,
            )
        if result.returncode:
            raise Failure(f"{self.program.name} {command} {number}: {result.stderr.strip()}")


def build(sources: Path, program: Path, is_current: bool) -> Application:
    """Builds the engine in `sources` without optimization, and links the application to it."""
    target = REPOSITORY / "target"
    command = ["cargo", "build", "--locked", "-p", "treering-lsm", "--features", "zstd"]
    for profile in ["profile.dev", "profile.dev.package.treering-lsm"]:
        command += ["--config", f"{profile}.opt-level=0"]
    command += ["--target-dir", str(target), "--message-format=json-render-diagnostics"]
    # The wrapper compiles the planted bugs in.
    wrapper = str(REPOSITORY / "tests" / "rustc") if is_current else ""
    environment = os.environ | {"RUSTC_WORKSPACE_WRAPPER": wrapper}
    lines = subprocess.check_output(command, cwd=sources, env=environment).splitlines()
    files = [name for line in lines for name in json.loads(line).get("filenames", [])]
    library = next(name for name in files if "libtreering_lsm" in name and name.endswith(".rlib"))
    command = ["rustc", "--edition=2024", str(Path(__file__).with_suffix(".rs")), "-Dwarnings"]
    command += ["--extern", f"treering_lsm={library}", "-L", f"dependency={target}/debug/deps"]
    command += ["-o", str(program), *(["--cfg", "current"] if is_current else [])]
    subprocess.run(command, check=True)
    return Application(program, {})


def files_below(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def copy_database(root: Path, name: str) -> Path:
    return Path(shutil.copytree(root / "db", root / name))


def check_rollback(root: Path, old: Application, new: Application, tool: Path | None) -> None:
    """Upgrades, rolls back, upgrades again and raises the format. Each write checks the last."""
    old.run("write", root, 1)
    new.run("write", root, 2)
    closed, repaired = copy_database(root, "closed"), copy_database(root, "repaired")
    old.run("write", root, 3)
    old.run("check-copies", root, 2)
    new.run("check", root, 2, closed)
    old.run("check", root, 2, closed)
    if tool:
        (repaired / "CURRENT").unlink()
        subprocess.run([tool, "repair", repaired], check=True, stdout=subprocess.DEVNULL)
        old.run("check", root, 2, repaired)
    new.run("write", root, 4)
    new.run("check-copies", root, 3)

    interrupted = copy_database(root, "interrupted")
    new.run("raise", root, 4, root / "db")
    # A raise that crashes before it replaces CURRENT leaves its manifest and mirror behind.
    for manifest in [*(root / "db").glob("MANIFEST-*"), *(root / "db").glob("MIRROR-*")]:
        shutil.copy(manifest, interrupted)
    old.run("check", root, 4, interrupted)

    new.run("write", root, 5)
    before = files_below(root)
    old.run("check-refused", root, 5)
    if files_below(root) != before:
        raise Failure(f"{RELEASE} changed the files that it refused")
    old.run("check-copies", root, 4)
    new.run("check-copies", root, 5)
    new.run("check", root, 5, root / "db")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tool", type=Path, help="a current treering-tool, to check its repair")
    tool = parser.parse_args().tool
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        old = build(export_release(RELEASE), directory / "old", is_current=False)
        new = build(REPOSITORY, directory / "new", is_current=True)

        for state in ["on", "off"]:
            engines = [it.with_environment(CHANGE_LOG=state) for it in [old, new]]
            check_rollback(directory / state, engines[0], engines[1], tool)
            print(f"rolled back to {RELEASE}, upgraded and raised, with the change log {state}")

        new.run("write", directory / "created", 1)
        old.run("write", directory / "created", 2)
        print(f"{RELEASE} opens a new database of format 3")

        try:
            planted = new.with_environment(TREERING_PLANTED=PLANTED_BUG)
            check_rollback(directory / "planted", old, planted, tool)
        except Failure as failure:
            if not str(failure).startswith("old write 3: Error: NewerFormat"):
                raise
            print(f"the planted bug {PLANTED_BUG} is caught: {failure}")
            return 0
    print(f"the planted bug {PLANTED_BUG} was missed", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
