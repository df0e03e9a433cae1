#!/usr/bin/env python3
"""Checks that the Rust API of every release still compiles against the working tree.

Each file in `released_api` uses every public item of one release with its signature, one probe per
line.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from api_probes import Crate
from history import RELEASES, REPOSITORY, document, export_release

# Each crate follows those whose items it re-exports.
CRATES = ["treering_lsm", "treering_replication", "treering_client", "treering_server"]
UNSTABLE_CRATES = re.compile(r"\btreering_(archive|cli|dynamodb)::")
UNSTABLE_MODULES = {
    f"treering_lsm::{it}" for it in ("base", "db", "file", "format", "io", "job", "mem", "version")
}
UNSTABLE_MODULES |= {"treering_client::unstable", "treering_server::client::unstable"}
# It is public only for a test.
UNSTABLE_MODULES |= {"treering_server::status"}
# It exists only with the feature `fuzz`, which is not part of the API.
UNSTABLE_MODULES |= {"treering_server::service::fuzz"}
CHECK = ["check", "--workspace", "--lib"]
# These are the libraries that the tests use, so they are usually built already.
TEST_BUILD = ["test", "--workspace", "--no-run"]


def probes_of(release: str) -> Path:
    return Path(__file__).resolve().with_name("released_api") / f"{release}.rs"


def compiler_flags(sources: Path, command: list[str]) -> list[str]:
    """Runs a Cargo command in `sources`, and returns flags that link all of its libraries."""
    command = ["cargo", *command, "--locked", "--message-format=json-render-diagnostics"]
    artifacts = [
        it
        for it in map(json.loads, subprocess.check_output(command, cwd=sources).splitlines())
        if it["reason"] == "compiler-artifact"
        and "lib" in it["target"]["kind"]
        and not it["profile"]["test"]
    ]
    # A library can be listed twice, and the last one wins. The copy that serves the build scripts
    # has object code even after `cargo check`, and no debug assertions in the working tree.
    artifacts.sort(key=lambda it: (it["profile"]["debug_assertions"], len(it["filenames"]) == 1))
    libraries = {it["target"]["name"]: Path(it["filenames"][-1]) for it in artifacts}
    flags = [f"-Ldependency={libraries['tokio'].parent}"]
    return flags + [f"--extern={name}={path}" for name, path in libraries.items()]


def compile_errors(probes: Path, flags: list[str]) -> dict[int, str]:
    """Compiles `probes`, and returns an error message by the index of each failing line."""
    with tempfile.TemporaryDirectory() as directory:
        command = ["rustc", "--edition=2024", "--crate-type=lib", "--crate-name=probes", *flags]
        command += ["--emit=metadata", "--error-format=json", "--out-dir", directory, str(probes)]
        result = subprocess.run(command, capture_output=True, text=True)
    errors: dict[int, str] = {}
    for it in map(json.loads, result.stderr.splitlines()):
        for span in it.get("spans", []):
            if span["is_primary"] and span["file_name"] == str(probes):
                errors.setdefault(span["line_start"] - 1, it["message"])
    if result.returncode and not errors:
        sys.exit(result.stderr)
    return errors


def record(release: str, documents: Path, flags: list[str]) -> None:
    """Writes the probes of `release` from its rustdoc JSON. `flags` link its libraries."""
    crates: list[Crate] = []
    probes: dict[str, None] = {}
    for name in CRATES:
        crate = Crate(json.loads((documents / f"{name}.json").read_text()), crates)
        crates.append(crate)
        for path, owner, item in sorted(crate.exports(UNSTABLE_MODULES), key=lambda it: it[0]):
            probes.update(dict.fromkeys(owner.probes(path, item)))
    lines = [f"// @generated from commit {RELEASES[release]} by `rust_api.py`. Do not edit."]
    lines += ["#![allow(warnings)]"]
    lines += [f"const _: () = {{ {it} }};" for it in probes if not UNSTABLE_CRATES.search(it)]
    # A probe that the release itself rejects shows a limit of the generator. It stays visible.
    while True:
        probes_of(release).write_text("\n".join(lines) + "\n")
        errors = compile_errors(probes_of(release), flags)
        if not errors:
            break
        for index, message in errors.items():
            lines[index] = f"// Not checked ({message.splitlines()[0]}): {lines[index]}"


def check(release: str, flags: list[str]) -> bool:
    """Prints the probes of `release` that fail, and returns whether all passed."""
    probes = probes_of(release)
    errors = compile_errors(probes, flags)
    lines = probes.read_text().splitlines()
    for index, message in sorted(errors.items()):
        print(f"{probes.name}:{index + 1}: {message}\n    {lines[index][:300]}")
    checked = sum(line.startswith("const") for line in lines)
    skipped = sum(line.startswith("// Not checked") for line in lines)
    print(f"{release}: {checked - len(errors)} passed, {len(errors)} failed, {skipped} skipped")
    return not errors


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check-only",
        action="store_true",
        help="use the libraries of `cargo check` instead of those of the test build",
    )
    parser.add_argument(
        "--record", action="store_true", help="write the probes of the newest release"
    )
    arguments = parser.parse_args()
    if arguments.record:
        release = list(RELEASES)[-1]
        sources, target = export_release(release), REPOSITORY / "target"
        flags = compiler_flags(sources, [*CHECK, "--target-dir", str(target)])
        record(release, document(sources, target), flags)
        return 0
    flags = compiler_flags(REPOSITORY, CHECK if arguments.check_only else TEST_BUILD)
    results = [check(release, flags) for release in RELEASES]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
