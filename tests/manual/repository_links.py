"""An mdBook preprocessor that adds the files outside docs/ that the manual links to.

The pages use relative links, so that they work as plain files. The book gets a chapter for each
target: a Markdown file as it is, another file as a code block, and a directory as a list.
"""

import json
import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
CONTENTS = "docs/SUMMARY.md"
# Code comes first, so that it is skipped.
LINK = re.compile(
    r"^ *```.*?^ *```|`[^`\n]*`|(?P<start>\]\(|^\[[^\]\n]+\]: )(?P<path>[^\s#):]+)(?=[\s#)])",
    re.DOTALL | re.MULTILINE,
)

Chapter = dict[str, Any]


def is_in_book(path: str) -> bool:
    return path.startswith("docs/") and path != CONTENTS


def location(path: str) -> str:
    """Returns where the book has a file of the repository."""
    if is_in_book(path):
        return path.removeprefix("docs/")
    return f"repository/{path}" if path.endswith(".md") else f"repository/source/{path}.md"


def relink(path: str, text: str, targets: list[str]) -> str:
    """Points the links of the page at `path` into the book, and adds new ones to `targets`."""

    def replace(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), match["path"]))
        if target.startswith("..") or not (REPOSITORY / target).exists():
            sys.exit(f"error: {path} links to {match['path']}, which does not exist")
        if not is_in_book(target) and target not in targets:
            targets.append(target)
        directory = posixpath.dirname(f"/{location(path)}")
        return match["start"] + posixpath.relpath(f"/{location(target)}", directory)

    return LINK.sub(replace, text)


def contents_of(path: str, targets: list[str]) -> str:
    file = REPOSITORY / path
    if file.suffix == ".md":
        return relink(path, file.read_text(), targets)
    if file.is_dir():
        names = sorted(it.name for it in file.iterdir() if not it.name.startswith((".", "__")))
        listing = "".join(f"- [{it}]({file.name}/{it})\n" for it in names)
        return relink(path, f"# {path}\n\n{listing}", targets)
    return f"# {path}\n\n``````{file.suffix[1:] or 'text'}\n{file.read_text()}\n``````\n"


def chapter(name: str, path: str | None, content: str, children: list[Chapter]) -> Chapter:
    fields = {"name": name, "path": path, "source_path": path, "content": content}
    return {"Chapter": fields | {"number": None, "sub_items": children, "parent_names": []}}


def chapters(items: list[Chapter]) -> Iterator[Chapter]:
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def main() -> None:
    if sys.argv[1:2] == ["supports"]:
        return
    _, book = json.load(sys.stdin)
    targets: list[str] = []
    for it in chapters(book["items"]):
        it["content"] = relink(f"docs/{it['path']}", it["content"], targets)
    # The list grows while it is read.
    added = {it: chapter(it, location(it), contents_of(it, targets), []) for it in targets}
    pages = [added[it] for it in sorted(added) if it.endswith(".md")]
    sources = [added[it] for it in sorted(added) if not it.endswith(".md")]
    # The sidebar nests and folds chapters by their numbers.
    files = chapter("Linked files", None, "", [*pages, chapter("Sources", None, "", sources)])
    number([files], [])
    book["items"] += [{"PartTitle": "Repository"}, files]
    json.dump(book, sys.stdout)


def number(items: list[Chapter], parent: list[int]) -> None:
    for index, item in enumerate(items, 1):
        item["Chapter"]["number"] = [*parent, index]
        number(item["Chapter"]["sub_items"], [*parent, index])


if __name__ == "__main__":
    main()
