"""Access to the sources of the last release, from the git history."""

import io
import json
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path

RELEASE_COMMIT = "2e535d2"
REPOSITORY = Path(__file__).resolve().parents[2]


def export_release() -> Path:
    """Exports the released sources below `target/compat`, once, and returns their directory."""
    sources = REPOSITORY / "target" / "compat" / RELEASE_COMMIT
    if not sources.exists():
        archive = subprocess.check_output(["git", "archive", RELEASE_COMMIT], cwd=REPOSITORY)
        partial = sources.with_suffix(".partial")
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            tar.extractall(partial, filter="data")
        partial.rename(sources)
    return sources


def build_server(sources: Path) -> Path:
    """Builds a debug `treering` in the `target` directory of `sources` and returns its path."""
    command = ["cargo", "build", "--locked", "-p", "treering-server", "--bin", "treering"]
    command += ["--target-dir", "target", "--message-format=json-render-diagnostics"]
    messages = map(json.loads, subprocess.check_output(command, cwd=sources).splitlines())
    return next(Path(it["executable"]) for it in messages if it.get("executable"))


def document(sources: Path, packages: list[str], target: Path) -> Path:
    """Writes the rustdoc JSON of `packages` and returns its directory."""
    with tempfile.TemporaryDirectory() as directory:
        # Only rustdoc gets the unstable switch: in Cargo's environment it would force a rebuild.
        wrapper = Path(directory) / "rustdoc"
        options = "-Zunstable-options --output-format=json"
        wrapper.write_text(f'#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc {options} "$@"\n')
        wrapper.chmod(0o755)
        command = ["cargo", "doc", "--locked", "--no-deps", "--lib", "--target-dir", str(target)]
        command += [f"--package={it}" for it in packages]
        subprocess.run(
            command, cwd=sources, env={**os.environ, "RUSTDOC": str(wrapper)}, check=True
        )
    return target / "doc"
