"""Formats figures and tables, and fills the generated blocks of a Markdown page."""

import re
import textwrap
from collections.abc import Iterable, Sequence

BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


class PageError(Exception):
    """The results cannot be shown, or a page lacks a place for them."""


def fill(page: str, blocks: dict[str, str]) -> str:
    """Replaces the contents of each block. The page must have exactly these blocks."""
    if unmatched := {it[2] for it in BLOCK.finditer(page)} ^ blocks.keys():
        raise PageError(f"the page and its generator differ in the blocks {sorted(unmatched)}")
    return BLOCK.sub(lambda it: f"{it[1]}\n{blocks[it[2]]}\n\n{it[3]}", page)


def number(value: float) -> str:
    """Formats a number with 3 significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def figure(value: float | None, ours: float | None, is_rate: bool) -> str:
    """Formats a figure, in bold if it is better than Treering's even after rounding."""
    if value is None:
        return "-"
    if ours is None or number(value) == number(ours) or (value > ours) != is_rate:
        return number(value)
    return f"**{number(value)}**"


def ratio(value: float) -> str:
    """Formats the factor by which Treering is better, in bold if it is worse."""
    text = f"{value:.2f}x" if value < 10 else f"{number(value)}x"
    return f"**{text}**" if round(value, 2) < 1 else text


def span(values: Sequence[float]) -> str:
    return f"{number(min(values))} to {number(max(values))}" if values else "-"


def size(byte_count: int) -> str:
    return f"{byte_count / 1000:g} KB" if byte_count >= 1000 else f"{byte_count} bytes"


def either(values: Iterable[object]) -> str:
    return " or ".join(sorted(set(map(str, values))))


def processor(machines: Iterable[str]) -> str:
    """Names the processor of a table or chart, whose figures must all come from one machine."""
    machine, *others = sorted(set(machines))
    if others:
        raise PageError(f"a table mixes {[machine, *others]}; measure all its rows on one machine")
    return re.sub(r"\(R\)| Processor.*", "", machine.split(",")[0])


def paragraph(text: str) -> str:
    return textwrap.fill(text, 100, break_long_words=False, break_on_hyphens=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(re.sub(" +", " ", f"| {' | '.join(it)} |") for it in lines)
