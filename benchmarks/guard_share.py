"""Measure the guards' share of the time in a training with short steps.

    python benchmarks/guard_share.py
    python benchmarks/guard_share.py --kept-steps 10

Needs PyTorch and transformers, and an idle machine. The workload ``quick`` of ``wall_clock.py``
trains on two local daemons, with ``--together``. The *share* is the guards' CPU time in the script,
divided by the elapsed time. Both count from the end of the first step, so they omit the checks of
the start. The exit code is 1 if the share exceeds 2 %.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from contest.rows import EMULATION, GPU_VARIABLE, QUICK_SLEEP_S
from data_size import RUN_S, RunError
from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.errors import DaemonError
from report import failed, table

MODELS: Final = Path(__file__).with_name("models")
SCRIPT: Final = "sampled_guards.py"
ENVIRONMENT: Final = {
    "GREEDW_PROGRAMS": "members",
    "GREEDW_THREADS": "1",
    "OMP_NUM_THREADS": "1",
    GPU_VARIABLE: f"0,{QUICK_SLEEP_S}",
}
SHARE_MAX: Final = 0.02


class Times(NamedTuple):
    """The script's report. ``parts`` has the CPU seconds of each guard."""

    elapsed_s: float
    parts: dict[str, float]


def measure(cluster: LocalCluster, steps: int, kept_steps: int) -> Times:
    """Run the script in a new directory."""
    with tempfile.TemporaryDirectory() as project:
        for name in SCRIPT, "quick_trainer.py", "minilm_trainer.py", *EMULATION:
            shutil.copy(MODELS / name, project)
        greedw = Path(sys.executable).with_name("greedw")
        options = "--state-dir", str(cluster.first.state_dir), "--together"
        done = subprocess.run(  # noqa: S603
            [str(greedw), "run", *options, SCRIPT, str(steps), str(kept_steps)],
            cwd=project,
            env=os.environ | ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=RUN_S,
            check=False,
        )
        report = None if done.returncode else json.loads(Path(project, "report.json").read_text())
    if report is None:
        raise RunError(f"the script has failed, or has left its job:\n{done.stderr}")
    return Times(**report)


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--kept-steps", type=int, default=2, help="evaluations with a checkpoint")
    options = parser.parse_args()
    try:
        with closing(LocalCluster(["a", "b"], environment=ENVIRONMENT)) as cluster:
            cluster.start()
            cluster.form()
            times = measure(cluster, options.steps, options.kept_steps)
    except (DaemonError, RunError, subprocess.TimeoutExpired) as error:
        return failed(error)
    total_s = sum(times.parts.values())
    listed = times.parts | {"all guards": total_s, "elapsed time": times.elapsed_s}
    rows = (
        [name, f"{1000 * one_s / options.steps:.2f} ms", f"{100 * one_s / times.elapsed_s:.2f} %"]
        for name, one_s in listed.items()
    )
    sys.stdout.write(table(("guard", "per step", "share"), rows))
    return int(total_s > SHARE_MAX * times.elapsed_s)


if __name__ == "__main__":
    sys.exit(main())
