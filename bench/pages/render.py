#!/usr/bin/env python3
"""Fills the benchmark pages and the README with the recorded results, and draws their charts.

The text outside the generated blocks is written by hand. Drawing a chart that has changed needs
matplotlib: `pip install matplotlib`.
"""

import argparse
import html
import json
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path.append(str(REPOSITORY / "bench" / "kv" / "suite"))

import engine  # noqa: E402
import headlines  # noqa: E402
import server  # noqa: E402
from charts import Chart  # noqa: E402
from markup import PageError, fill, paragraph  # noqa: E402
from plan import BenchmarkError  # noqa: E402
from results import Results  # noqa: E402

ENGINE_RESULTS = REPOSITORY / "bench" / "results.json"
SERVER_RESULTS = REPOSITORY / "bench" / "kv" / "results.json"


def outdated(root: Path) -> dict[Path, str | Chart]:
    """Returns the new contents of the files below `root` that differ from the results."""
    library, nodes = engine.Results(json.loads(ENGINE_RESULTS.read_text())), Results(SERVER_RESULTS)
    table, chart = headlines.render(library, nodes)
    machines = {*library.machines(library.rounds)}
    machines |= {it.origin.machine for it in nodes.entries.values()}
    pages = {
        "README.md": {"headlines": table},
        "docs/benchmarks/engine.md": engine.blocks(library),
        "docs/benchmarks/server.md": server.blocks(nodes),
        "docs/benchmarks/overview.md": {
            "machines": "\n".join(paragraph(f"- {it}") for it in sorted(machines))
        },
    }
    files: dict[Path, str | Chart] = {}
    for name, blocks in pages.items():
        old = (root / name).read_text()
        if (new := fill(old, blocks)) != old:
            files[root / name] = new
    for name, it in {"headlines": chart, **engine.charts(library), **server.charts(nodes)}.items():
        path = root / "docs" / "benchmarks" / "charts" / f"{name}.svg"
        if not path.exists() or f">{it.describe()}<" not in html.unescape(path.read_text()):
            files[path] = it
    return files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    description = "only print the server's rates relative to the releases, from this results file"
    parser.add_argument(
        "--releases", type=Path, nargs="?", const=SERVER_RESULTS, metavar="JSON", help=description
    )
    releases = parser.parse_args().releases
    try:
        if releases:
            return print(server.releases(Results(releases.resolve(strict=True))))
        for path, contents in outdated(REPOSITORY).items():
            if isinstance(contents, Chart):
                contents.draw(path)
            else:
                path.write_text(contents)
            print(f"wrote {path.relative_to(REPOSITORY)}")
    except (BenchmarkError, ImportError, OSError, PageError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
