"""Draw the README's bar chart from the stored cells of wall_clock.py and whole_runs.py.

    python benchmarks/wall_clock.py --rows real-lora-equal,real-lora-unequal,real-lora-failure
    python benchmarks/wall_clock.py --rows minilm --contenders python,greedw,ddp
    python benchmarks/whole_runs.py --only sweep
    python benchmarks/headline_chart.py

Each panel shows a row's whole commands, relative to ``python``. All panels have the same scale.
"""

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Final

from contest.cells import Cell, Results
from contest.rows import ROWS
from contest.sweep import SWEEP, load_sweep, sweep_file
from network.peers import ROOT
from report import failed, output_path
from wall_clock import CELLS, names

PICTURE: Final = ROOT / "docs" / "headline.svg"
TITLE: Final = "Time of the whole command, on two machines (shorter is better)"
RATIOS: Final = (
    "In parentheses: the time relative to python on the better machine. 0.50 is twice as fast."
)
PANELS: Final = {
    "real-lora-unequal": ("One machine is half as fast", "LoRA on SmolLM2-135M"),
    "real-lora-failure": (
        "One machine fails for 3 minutes",
        "LoRA; torchrun saves every 5 minutes",
    ),
    SWEEP: ("A sweep of six runs", "A small CNN, with --on any; equal machines"),
    "real-lora-equal": ("Equal machines", "LoRA on SmolLM2-135M"),
    "minilm": ("Large gradients, short steps", "Full fine-tune of MiniLM"),
}
"""The heading and the workload of each row that emulates no device."""

HEADLINE: Final = tuple(PANELS)
BARS: Final = {"python": "python", "ddp": "torchrun", "greedw": "greedw run"}
SWEEP_BARS: Final = {"python": "python", "ssh": "rsync + ssh", "greedw": "greedw run"}
LOSS_PERCENT_MAX: Final = 0.5
"""Times are comparable only at the same loss. With dropout, it differs slightly."""

_WIDTH: Final = 760
_MARGIN: Final = 16
_HEADER: Final = 52
_FOOTER: Final = 42
_PANEL_WIDTH: Final = 372
_PANEL_HEIGHT: Final = 106
_LABEL_WIDTH: Final = 84
_LONGEST_BAR: Final = 156
_BAR_PITCH: Final = 19
# The background is opaque, because a page's theme can differ from the browser's color scheme.
_STYLE: Final = """
text { font: 12px system-ui, Helvetica, Arial, sans-serif; fill: #1f2328 }
.heading { font-size: 14px; font-weight: 600 }
.note { fill: #59636e }
text.greedw { font-weight: 600 }
.page { fill: #ffffff }
rect.python { fill: #8c959f }
rect.ddp, rect.ssh { fill: #d9822b }
rect.greedw { fill: #0969da }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc }
  .note { fill: #9198a1 }
  .page { fill: #0d1117 }
  rect.greedw { fill: #4493f8 }
}
"""

Panel = Mapping[str, Cell]
"""A row's cells, by contender."""


class UnusableCellError(Exception):
    """A cell is missing, or its time is not comparable with that of ``python``."""


def chart(results: Results, rows: Sequence[str] = HEADLINE) -> str:
    """Return an SVG document with a panel for each row; raises UnusableCellError."""
    panels = {row: _load(results, row) for row in rows}
    ratio_max = max(_ratio(panel, contender) for panel in panels.values() for contender in panel)
    bottom = _HEADER + _PANEL_HEIGHT * ((len(panels) + 1) // 2)
    height = bottom + _FOOTER
    size = f'width="{_WIDTH}" height="{height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {_WIDTH} {height}">',
        f"<title>{TITLE}</title>",
        f"<style>{_STYLE}</style>",
        f'<rect class="page" {size} rx="6"/>',
        _text(_MARGIN, 24, "heading", TITLE),
        _text(_MARGIN, 41, "note", RATIOS),
    ]
    for number, (row, panel) in enumerate(panels.items()):
        x = _MARGIN + _PANEL_WIDTH * (number % 2)
        y = _HEADER + _PANEL_HEIGHT * (number // 2)
        lines.append(f'<g id="{row}" transform="translate({x} {y})">')
        lines.extend(_panel_lines(row, panel, _LONGEST_BAR / ratio_max))
        lines.append("</g>")
    cells = [cell for panel in panels.values() for cell in panel.values()]
    for number, note in enumerate(_notes(cells), 1):
        lines.append(_text(_MARGIN, bottom + 15 * number, "note", note))
    return "\n".join([*lines, "</svg>", ""])


def _load(results: Results, row: str) -> Panel:
    panel: dict[str, Cell] = {}
    losses: dict[str, float] = {}
    for contender in _bars_of(row):
        if row == SWEEP:
            file = sweep_file(results.cells)
            remedy = "run whole_runs.py --only sweep"
            cell = load_sweep(results.cells).get(contender)
        else:
            file = results.cell_file(ROWS[row], contender)
            remedy = f"run wall_clock.py --rows {row} --contenders {contender}"
            cell = results.load(ROWS[row], contender)
        if cell is None or cell.loss is None:
            raise UnusableCellError(f"{file} is missing or has no final loss; {remedy}")
        panel[contender] = cell
        losses[contender] = cell.loss
        if 100 * abs(cell.loss / losses["python"] - 1) > LOSS_PERCENT_MAX:
            raise UnusableCellError(
                f"{file} has the loss {cell.loss}, but python has {losses['python']}; "
                f"fix the cause, and {remedy}"
            )
    return panel


def _bars_of(row: str) -> Mapping[str, str]:
    return SWEEP_BARS if row == SWEEP else BARS


def _verdict(panel: Panel) -> str:
    if _ratio(panel, "greedw") >= 1:
        return ": no gain"
    if "ddp" in panel and _ratio(panel, "ddp") < _ratio(panel, "greedw"):
        return ": torchrun wins"
    return ""


def _ratio(panel: Panel, contender: str) -> float:
    return panel[contender].total_s / panel["python"].total_s


def _panel_lines(row: str, panel: Panel, python_width: float) -> Iterator[str]:
    heading, workload = PANELS[row]
    yield _text(0, 16, "heading", heading + _verdict(panel))
    yield _text(0, 32, "note", workload if row == SWEEP else f"{workload}; {ROWS[row].steps} steps")
    for number, (contender, label) in enumerate(_bars_of(row).items()):
        cell = panel[contender]
        ratio = _ratio(panel, contender)
        width = round(python_width * ratio)
        y = 41 + _BAR_PITCH * number
        value = f"{cell.total_s / 60:.1f} min"
        value += "" if contender == "python" else f" ({ratio:.2f})"
        value += " †" if cell.contention.is_distorting else ""
        yield _text(0, y + 11, contender, label)
        yield f'<rect class="{contender}" x="{_LABEL_WIDTH}" y="{y}" width="{width}" height="14"/>'
        yield _text(_LABEL_WIDTH + width + 6, y + 11, contender, value)


def _notes(cells: Sequence[Cell]) -> list[str]:
    commits = ", ".join(sorted({cell.commit or "unknown" for cell in cells}))
    mark = " † Busy host." if any(cell.contention.is_distorting for cell in cells) else ""
    return [
        "Each machine is one CPU core of the same host, without a GPU. Gradients cross 1 Gbit/s.",
        f"One run per bar. Final losses within {LOSS_PERCENT_MAX} %. Commit: {commits}.{mark}",
    ]


def _text(x: int, y: int, style: str, content: str) -> str:
    return f'<text class="{style}" x="{x}" y="{y}">{escape(content)}</text>'


def main() -> int:
    """Read the cells and write the chart."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    rows_help = f"default: {','.join(HEADLINE)}"
    parser.add_argument("--rows", type=names(PANELS), default=HEADLINE, help=rows_help)
    parser.add_argument("--cells", type=Path, default=CELLS, help="default: benchmarks/cells")
    parser.add_argument("--output", type=output_path, default=PICTURE, help="default: in docs")
    options = parser.parse_args()
    try:
        options.output.write_text(chart(Results(options.cells), options.rows), encoding="utf-8")
    except (UnusableCellError, OSError) as error:
        return failed(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
