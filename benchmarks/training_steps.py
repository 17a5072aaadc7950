"""Compare a training step of the built-in models with PyTorch, on one and two threads.

    python benchmarks/training_steps.py

Runs ``greedw bench kernels`` several times and prints the medians and the range of the ratios,
because the speed of each core of a shared host varies independently.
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
"""Total samples over all steps of a run."""


def row_of(kind: str, runs: Sequence[dict[str, Any]]) -> list[str]:
    """Return the table row of a model."""
    ones = [run["steps"][kind] for run in runs]
    twos = [run["threads"]["steps"][kind] for run in runs]
    row = [kind, str(ones[0]["batch"])]
    for steps in (ones, twos):
        row.append(f"{median(step['ours_ms'] for step in steps):.2f} ms")
        row.append(spread([step["ratio"] for step in steps]))
    for key in ("ours_ms", "torch_ms"):
        gains = (one[key] / two[key] for one, two in zip(ones, twos, strict=True))
        row.append(f"{median(gains):.2f}")
    return row


def measured(batch: int) -> dict[str, Any]:
    """Run the command once and return its JSON. A model may reduce a batch that is too large."""
    command = [sys.executable, "-m", "greedw_cli", "bench", "kernels", "--json", "--threads", "2"]
    command += ["--batch", str(batch), "--steps", str(SAMPLES // max(batch, 1))]
    output = subprocess.check_output(command, env=clean_environment())  # noqa: S603 - our own module
    return dict(json.loads(output))


def main() -> int:
    """Run the benchmark and print the table."""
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
            return 1  # the command has reported that PyTorch is missing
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
