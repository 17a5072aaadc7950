"""Plot the results of allreduce.py as time over bound. Needs matplotlib.

    python benchmarks/plot.py allreduce.json allreduce.svg
    python benchmarks/plot.py monday.json tuesday.json both.svg

It does not import greedw, so any interpreter with matplotlib can run it.
"""

import json
import sys
from pathlib import Path
from typing import Any, Final

import matplotlib as mpl

mpl.use("Agg")
from matplotlib import pyplot as plt

COLOURS: Final = {"greedw": "#0b6e4f", "gloo": "#c8553d", "openmpi": "#6c757d"}
WIDTH: Final = 0.8
"""Fraction of a topology's slot that its bars fill."""


def draw(cases: list[dict[str, Any]], target: Path) -> None:
    """Write a plot with a panel per size, a bar group per topology and a bar per program."""
    sizes = sorted({int(case["nbytes"]) for case in cases})
    figure, panels = plt.subplots(
        len(sizes), 1, figsize=(9, 3.2 * len(sizes)), squeeze=False, layout="constrained"
    )
    for size, panel in zip(sizes, panels[:, 0], strict=True):
        _draw_panel(panel, [case for case in cases if int(case["nbytes"]) == size])
        panel.set_title(f"all-reduce of {size / 1e6:g} MB", loc="left")
    figure.savefig(target)


def _draw_panel(panel: Any, cases: list[dict[str, Any]]) -> None:  # noqa: ANN401 - untyped library
    programs = sorted({name for case in cases for name in case["programs"]}, key=_place)
    bar = WIDTH / max(1, len(programs))
    for index, program in enumerate(programs):
        for place, case in enumerate(cases):
            spread = case["programs"].get(program)
            if spread is None:
                continue
            # Without a bound, normalize to the fastest program.
            unit = case["bound_s"] or min(s["median_s"] for s in case["programs"].values())
            low, middle, high = (spread[name] / unit for name in ("p25_s", "median_s", "p75_s"))
            at = place + (index - (len(programs) - 1) / 2) * bar
            panel.bar(
                at,
                middle,
                bar * 0.95,
                color=COLOURS.get(program),
                label=program if place == 0 else None,
                yerr=[[middle - low], [high - middle]],
            )
            panel.annotate(f"{middle:.2f}", (at, high), ha="center", va="bottom", fontsize=7)
    panel.axhline(1.0, color="black", linewidth=1.2, label="bound")
    names = [case["topology"] + ("" if case["bound_s"] else "\n(no bound)") for case in cases]
    panel.set_xticks(range(len(cases)), names)
    panel.set_ylabel("time over bound")
    panel.legend(loc="upper left", fontsize=8, ncols=len(programs) + 1)
    panel.margins(y=0.2)


def _place(program: str) -> tuple[bool, str]:
    return program != "greedw", program


def main() -> int:
    """Read the result files and write the plot."""
    if len(sys.argv) < 3:
        sys.stderr.write("usage: plot.py RESULT.json ... PICTURE.svg (or .png, .pdf)\n")
        return 2
    *results, picture = (Path(name) for name in sys.argv[1:])
    runs = [json.loads(result.read_text(encoding="utf-8")) for result in results]
    draw([case for run in runs for case in run["cases"]], picture)
    return 0


if __name__ == "__main__":
    sys.exit(main())
