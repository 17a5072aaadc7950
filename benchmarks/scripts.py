"""Time an unchanged Trainer script under ``python`` and under ``greedw run`` on one machine.

    python benchmarks/scripts.py

The script is ``examples/finetune.py``, which needs transformers and accelerate and downloads its
model. A time runs from the start of the first step until the script exits, so it includes the
evaluation and the saving but not the start-up. The exit code is 1 if the goal is missed.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

from greedw_daemon.harness.cluster import LocalCluster
from report import spread, table

EXAMPLES: Final = Path(__file__).parent.parent / "examples"
RATIO_GOAL: Final = 1.1
ONE_THREAD: Final = {"GREEDW_THREADS": "1", "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}


def time_script(
    command: Sequence[object], start: str, arguments: Sequence[str]
) -> tuple[float, float, float]:
    """Return the seconds until the script prints ``start``, those after, and the held-out loss."""
    started_s, first_s, text = time.monotonic(), 0.0, ""
    with tempfile.TemporaryDirectory() as output:
        words = [*map(str, command), "finetune.py", *arguments, "--output", output]
        with subprocess.Popen(  # noqa: S603 - our own example
            words,
            cwd=EXAMPLES,
            env=os.environ | ONE_THREAD,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process:
            assert process.stdout is not None
            while piece := os.read(process.stdout.fileno(), 65_536):
                text += piece.decode(errors="replace")
                first_s = first_s or time.monotonic() * (start in text)
        ended_s = time.monotonic()
    if process.returncode or not first_s:
        sys.exit(f"{text}\n{' '.join(words)} ended with {process.returncode}")
    loss = float(re.findall(r"'eval_loss': '?([\d.]+)", text)[-1])
    return first_s - started_s, ended_s - first_s, loss


def main() -> int:
    """Alternate between the two commands, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    options = parser.parse_args()
    arguments = "--steps", str(options.steps), "--model", options.model
    with LocalCluster(["a"], environment=ONE_THREAD) as cluster:
        cluster.start()
        cluster.form()
        greedw = sys.executable, "-P", "-m", "greedw_cli", "--state-dir", cluster.first.state_dir
        commands = {
            "`python`": ([sys.executable], f" 0/{options.steps} "),  # Trainer's progress bar
            "`greedw run`": ([*greedw, "run"], "Job finetune-"),
        }
        turns = [
            [time_script(*command, arguments) for command in commands.values()]
            for _ in range(options.turns)
        ]
    ratios = [own[1] / plain[1] for plain, own in turns]
    rows: list[list[str]] = []
    for name, runs, ratio in zip(
        commands, zip(*turns, strict=True), ("-", spread(ratios)), strict=True
    ):
        _, rest_s, losses = zip(*runs, strict=True)
        rows.append([name, spread(rest_s, "s", 1), ratio, spread(losses)])
    head = "command", "training, evaluation and saving", "time ratio", "held-out loss"
    sys.stdout.write(table(head, rows))
    return int(median(ratios) > RATIO_GOAL)


if __name__ == "__main__":
    sys.exit(main())
