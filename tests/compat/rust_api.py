#!/usr/bin/env python3
"""Checks that the released Rust API still compiles against the working tree.

`released_api.rs` uses every released public item with its signature, one probe per line.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from api_probes import Crate
from history import RELEASE_COMMIT, REPOSITORY, document, export_release

PROBES = Path(__file__).with_name("released_api.rs")
PACKAGES = ["treering-lsm", "treering-replication", "treering-server"]
UNSTABLE_MODULES = {
    f"treering_lsm::{it}" for it in ("base", "db", "file", "format", "io", "job", "mem", "version")
}
HEADER = [
    f"// @generated from commit {RELEASE_COMMIT} by `rust_api.py --regenerate`. Do not edit.",
    "#![allow(warnings)]",
]


def compiler_flags(sources: Path, command: list[str]) -> list[str]:
    """Builds the server in `sources`, and returns flags that link all of its libraries."""
    command = ["cargo", *command, "--locked"]
    command.append("--message-format=json-render-diagnostics")
    libraries: dict[str, Path] = {}
    for it in map(json.loads, subprocess.check_output(command, cwd=sources).splitlines()):
        # A library can be listed twice. The unoptimized one serves the build scripts.
        is_library = it["reason"] == "compiler-artifact" and "lib" in it["target"]["kind"]
        if is_library and not it["profile"]["test"]:
            name = it["target"]["name"]
            is_build_dependency = it["profile"]["opt_level"] == "0"
            if name not in libraries or not is_build_dependency:
                libraries[name] = Path(it["filenames"][-1])
    flags = [f"-Ldependency={libraries['tokio'].parent}"]
    return flags + [f"--extern={name}={path}" for name, path in libraries.items()]


def compile_errors(flags: list[str]) -> dict[int, str]:
    """Compiles the probes, and returns an error message by the index of each failing line."""
    with tempfile.TemporaryDirectory() as directory:
        command = ["rustc", "--edition=2024", "--crate-type=lib", "--emit=metadata", *flags]
        command += ["--error-format=json", "--out-dir", directory, str(PROBES)]
        result = subprocess.run(command, capture_output=True, text=True)
    errors: dict[int, str] = {}
    for it in map(json.loads, result.stderr.splitlines()):
        for span in it.get("spans", []):
            if span["is_primary"] and span["file_name"] == str(PROBES):
                errors.setdefault(span["line_start"] - 1, it["message"])
    if result.returncode and not errors:
        sys.exit(result.stderr)
    return errors


def regenerate() -> None:
    sources = export_release()
    documents = document(sources, PACKAGES, sources / "target")
    names: dict[str, str] = {}
    probes: dict[str, None] = {}
    for package in PACKAGES:
        text = (documents / f"{package.replace('-', '_')}.json").read_text()
        crate = Crate(json.loads(text), names)
        for path, item in sorted(crate.exports(UNSTABLE_MODULES), key=lambda it: it[0]):
            probes.update(dict.fromkeys(crate.probes(path, item)))
    lines = HEADER + [f"const _: () = {{ {it} }};" for it in probes]
    check = ["check", "-p", "treering-server", "--lib", "--target-dir", "target"]
    flags = compiler_flags(sources, check)
    # A probe that the release itself rejects shows a limit of the generator. It stays visible.
    while True:
        PROBES.write_text("\n".join(lines) + "\n")
        errors = compile_errors(flags)
        if not errors:
            break
        for index, message in errors.items():
            lines[index] = f"// Not checked ({message.splitlines()[0]}): {lines[index]}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--regenerate", action="store_true", help="rewrite released_api.rs")
    if parser.parse_args().regenerate:
        regenerate()
        return 0
    # These are the libraries that the tests use, so they are usually built already.
    errors = compile_errors(compiler_flags(REPOSITORY, ["test", "--workspace", "--no-run"]))
    lines = PROBES.read_text().splitlines()
    for index, message in sorted(errors.items()):
        print(f"{PROBES.name}:{index + 1}: {message}\n    {lines[index][:300]}")
    checked = sum(line.startswith("const") for line in lines)
    skipped = sum(line.startswith("// Not checked") for line in lines)
    print(f"{checked - len(errors)} passed, {len(errors)} failed, {skipped} skipped")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
