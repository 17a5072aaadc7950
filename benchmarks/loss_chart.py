"""Draw the manual's chart of held-out loss against wall-clock time. Needs matplotlib.

    python benchmarks/wall_clock.py --rows lm
    python benchmarks/loss_chart.py

The chart shows the cells that wall_clock.py has stored for the language model: those of
``python``, greedw, DDP with equal batches, and the best peer at a loss within 2 %.
"""

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from matplotlib.figure import Figure

from contest.cells import Cell, Results
from contest.rows import ROWS
from network.peers import ROOT
from report import output_path
from wall_clock import CELLS

PICTURE: Final = ROOT / "docs" / "loss-against-time.png"
TITLE: Final = "A small language model on four emulated GPUs, scaled to GPT-2 over 1 Gbit/s"
LINES: Final = {
    "fastest": ("greedw run --fastest", "#009e73", "o"),
    "python": ("python, best machine alone", "#555555", "s"),
    "greedw": ("greedw run", "#0072b2", "^"),
    "ddp-equal": ("torchrun, DDP with equal batches", "#d55e00", "D"),
    "ddp": ("torchrun, DDP with balanced batches", "#cc79a7", "v"),
    "powersgd": ("torchrun, DDP with PowerSGD", "#cc79a7", "v"),
    "diloco": ("torchft DiLoCo", "#cc79a7", "v"),
}
"""The label, color and marker of each contender."""


def draw(cells: Mapping[str, Cell], picture: Path) -> None:
    """Write a chart with a line for each contender."""
    figure = Figure(figsize=(8, 4), dpi=120, layout="constrained")
    axes = figure.subplots()
    for contender, cell in cells.items():
        name, color, marker = LINES[contender]
        _, seconds, losses = zip(*cell.held_out, strict=True)
        label = f"{name}: {cell.total_s:.0f} s, loss {cell.loss:.3f}"
        axes.plot(seconds, losses, color=color, marker=marker, markersize=4, label=label)
    axes.set(xlabel="seconds since the command started", ylabel="held-out loss", xlim=(0, None))
    axes.set_title(TITLE, loc="left", fontsize=11)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    axes.legend(frameon=False)
    figure.savefig(picture, metadata={"Software": None})


def main() -> None:
    """Read the cells and write the chart."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cells", type=Path, default=CELLS, help="default: benchmarks/cells")
    parser.add_argument("--output", type=output_path, default=PICTURE, help="default: in docs")
    options = parser.parse_args()
    cells: dict[str, Cell] = {}
    results, row = Results(options.cells), ROWS["lm"]
    for contender in ("fastest", "python", "greedw", "ddp-equal", results.best_peer(row) or "ddp"):
        cell = results.load(row, contender)
        if cell is None or cell.loss is None:
            sys.exit(f"{options.cells} has no result of {contender}; run wall_clock.py --rows lm")
        cells[contender] = cell
    draw(cells, options.output)


if __name__ == "__main__":
    main()
