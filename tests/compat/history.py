"""Access to the sources of the releases, from the git history.

As a program, builds the server of the given release and prints its path.
"""

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

# The commit of each release, oldest first.
RELEASES = {"0.1.0": "2e535d2", "0.2.0": "210786d5", "0.3.0": "22ee50a2"}
REPOSITORY = Path(__file__).resolve().parents[2]


def is_since(first: str, release: str) -> bool:
    """Returns whether `release` is `first` or a later one."""
    return list(RELEASES).index(release) >= list(RELEASES).index(first)


def export_release(release: str) -> Path:
    """Exports the sources of `release` below `target/compat`, once, and returns their directory."""
    sources = REPOSITORY / "target" / "compat" / RELEASES[release]
    if not sources.exists():
        archive = subprocess.check_output(["git", "archive", RELEASES[release]], cwd=REPOSITORY)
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


def document(sources: Path, target: Path) -> Path:
    """Writes the rustdoc JSON of all libraries, with hidden items, and returns its directory."""
    with tempfile.TemporaryDirectory() as directory:
        # Only rustdoc gets the unstable switch: in Cargo's environment it would force a rebuild.
        wrapper = Path(directory) / "rustdoc"
        options = "-Zunstable-options --output-format=json --document-hidden-items"
        wrapper.write_text(f'#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc {options} "$@"\n')
        wrapper.chmod(0o755)
        command = ["cargo", "doc", "--locked", "--workspace", "--no-deps", "--lib"]
        command += ["--target-dir", str(target)]
        subprocess.run(
            command, cwd=sources, env={**os.environ, "RUSTDOC": str(wrapper)}, check=True
        )
    return target / "doc"


if __name__ == "__main__":
    print(build_server(export_release(sys.argv[1])))
