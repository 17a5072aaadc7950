"""Times a training step of greedw's own models beside PyTorch's, with one thread and with two.

    python benchmarks/training_steps.py

It runs ``greedw bench kernels`` several times and prints the medians, with the least and the
greatest ratio: a shared host's cores are now faster and now slower, and not both alike.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from statistics import median
from typing import Any, Final

from network.peers import clean_environment
from report import failed, spread, table

SAMPLES: Final = 12_800
"""Of all steps of a run together."""


def row_of(kind: str, runs: Sequence[dict[str, Any]]) -> list[str]:
    """Return what the runs have found of a model."""
    ones = [run["steps"][kind] for run in runs]
    twos = [run["threads"]["steps"][kind] for run in runs]
    row = [kind, str(ones[0]["batch"])]
    for steps in (ones, twos):
        row.append(f"{median(step['ours_ms'] for step in steps):.2f} ms")
        row.append(spread([step["ratio"] for step in steps]))
    for whose in ("ours_ms", "torch_ms"):
        gains = (one[whose] / two[whose] for one, two in zip(ones, twos, strict=True))
        row.append(f"{median(gains):.2f}")
    return row


def measured(batch: int) -> dict[str, Any]:
    """Return what one run tells; a model that takes no such batch has a smaller one."""
    command = [sys.executable, "-m", "greedw_cli", "bench", "kernels", "--json", "--threads", "2"]
    command += ["--batch", str(batch), "--steps", str(SAMPLES // max(batch, 1))]
    told = subprocess.check_output(command, env=clean_environment())  # noqa: S603 - our own module
    return dict(json.loads(told))


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--batches", type=int, nargs="+", default=[64, 256], metavar="SAMPLES")
    parser.add_argument("--runs", type=int, choices=range(1, 10), default=3)
    options = parser.parse_args()
    rows: list[list[str]] = []
    for batch in options.batches:
        try:
            runs = [measured(batch) for _ in range(options.runs)]
        except subprocess.CalledProcessError as error:
            return failed(error)
        if runs[0]["machine"]["torch"] is None:
            return 1  # the command has said so
        kinds = [kind for kind, step in runs[0]["steps"].items() if step["batch"] == batch]
        rows += [row_of(kind, runs) for kind in kinds]
    head = (
        "model", "samples", "1 thread", "ratio to PyTorch, 1 thread", "2 threads",
        "ratio to PyTorch, 2 threads", "speedup from 2 threads", "PyTorch's speedup",
    )  # fmt: skip
    sys.stdout.write(table(head, rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
