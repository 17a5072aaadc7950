"""Time an unchanged Trainer script under ``python`` and under ``greedw run`` on one machine.

    python benchmarks/scripts.py

The script is ``examples/finetune.py``, which needs transformers and accelerate and downloads
DistilBERT. A time runs from the first logged loss until the script exits, so it includes the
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


def time_script(command: Sequence[object], steps: int) -> tuple[float, float, float]:
    """Return the seconds until the first logged loss, those after it, and the held-out loss."""
    started_s, first_s, lines = time.monotonic(), 0.0, list[str]()
    with tempfile.TemporaryDirectory() as output:
        words = [*map(str, command), "finetune.py", "--steps", str(steps), "--output", output]
        with subprocess.Popen(  # noqa: S603 - our own example
            words, cwd=EXAMPLES, env=os.environ | ONE_THREAD, stdout=subprocess.PIPE, text=True
        ) as process:
            for line in process.stdout or ():
                first_s = first_s or time.monotonic() * ("'loss'" in line)
                lines.append(line)
        ended_s = time.monotonic()
    if process.returncode:
        sys.exit(f"{' '.join(words)} ended with {process.returncode}")
    loss = float(re.findall(r"'eval_loss': '?([\d.]+)", "".join(lines))[-1])
    return first_s - started_s, ended_s - first_s, loss


def main() -> int:
    """Alternate between the two commands, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--steps", type=int, default=40)
    options = parser.parse_args()
    with LocalCluster(["a"], environment=ONE_THREAD) as cluster:
        cluster.start()
        cluster.form()
        greedw = sys.executable, "-P", "-m", "greedw_cli", "--state-dir", cluster.first.state_dir
        commands = {"`python`": [sys.executable], "`greedw run`": [*greedw, "run"]}
        turns = [
            [time_script(command, options.steps) for command in commands.values()]
            for _ in range(options.turns)
        ]
    ratios = [own[1] / plain[1] for plain, own in turns]
    rows: list[list[str]] = []
    for name, runs, ratio in zip(
        commands, zip(*turns, strict=True), ("-", spread(ratios)), strict=True
    ):
        start_s, rest_s, losses = zip(*runs, strict=True)
        rows.append([name, spread(start_s, "s", 0), spread(rest_s, "s", 1), ratio, spread(losses)])
    head = "command", "until step 10", "after step 10", "time ratio", "held-out loss"
    sys.stdout.write(table(head, rows))
    return int(median(ratios) > RATIO_GOAL)


if __name__ == "__main__":
    sys.exit(main())
