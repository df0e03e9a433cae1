"""Draws bar charts as SVG files. Only `Chart.draw` needs matplotlib."""

import importlib
import math
from dataclasses import dataclass
from pathlib import Path

from markup import number

GREEN, GREY, ORANGE = "#1a7f37", "#8c959f", "#bc4c00"
# The opaque background keeps a chart readable on dark pages.
BACKGROUND = "#f6f8fa"
STYLE = {
    "figure.constrained_layout.h_pad": 0.09,
    "figure.constrained_layout.w_pad": 0.09,
    "font.size": 9,
    "svg.fonttype": "none",
    "svg.hashsalt": "treering",
    "text.color": "#1f2328",
    "ytick.labelcolor": "#1f2328",
    "ytick.left": False,
}


@dataclass(frozen=True)
class Chart:
    title: str
    # The bars of each panel. Each panel has its own scale.
    panels: dict[str, dict[str, float]]
    # Whether the bars are ratios to a peer, and not the figures of each system.
    is_relative: bool = False

    def describe(self) -> str:
        """Returns the figures as text. The file holds it, which shows whether it is up to date."""
        panels = (
            f"{title}: {'; '.join(f'{name} {number(it)}' for name, it in bars.items())}."
            for title, bars in self.panels.items()
        )
        return " ".join([f"{self.title}.", *panels])

    def draw(self, path: Path) -> None:
        pyplot = importlib.import_module("matplotlib.pyplot")
        pyplot.rcParams.update(STYLE)
        column_count = min(len(self.panels), 3)
        row_count = math.ceil(len(self.panels) / column_count)
        bar_count = max(map(len, self.panels.values()))
        height = 0.5 + row_count * (0.55 + 0.27 * bar_count)
        figure = pyplot.figure(figsize=(8.6, height), layout="constrained", facecolor=BACKGROUND)
        figure.suptitle(self.title, fontweight="bold", fontsize=10.5)
        for index, (title, bars) in enumerate(self.panels.items()):
            axes = figure.add_subplot(row_count, column_count, index + 1, frame_on=False)
            if self.is_relative:
                colours = [GREEN if it >= 1 else ORANGE for it in bars.values()]
                labels = [f"{it:.2f}x" for it in bars.values()]
                axes.axvline(1, color="#57606a", linestyle="--", linewidth=1, zorder=0)
            else:
                colours = [GREEN if it.startswith("Treering") else GREY for it in bars]
                labels = [number(it) for it in bars.values()]
            drawn = axes.barh(list(bars), list(bars.values()), height=0.7, color=colours)
            axes.bar_label(drawn, labels, padding=3, bbox={"fc": BACKGROUND, "lw": 0, "pad": 0})
            room = 1.1 if self.is_relative else 1.5
            axes.set(xticks=[], xlim=(0, room * max(bars.values())), ylim=(bar_count - 0.5, -0.5))
            axes.set_title(title, loc="left", fontsize=9.5)
        metadata = {"Title": self.title, "Description": self.describe()}
        figure.savefig(path, metadata=metadata | {"Date": None, "Creator": None})
        pyplot.close(figure)
