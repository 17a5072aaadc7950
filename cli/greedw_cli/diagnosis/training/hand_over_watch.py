"""Ends the test script a few steps after its job has taken over.

The script announces a long training, because a short one would not be worth a hand-over. It ends
at its first evaluation from the step in ``LAST_STEP_FILE`` on.
"""

import time
from pathlib import Path
from typing import Final

from greedw_cli.diagnosis.training.cluster_runs import ClusterRuns
from greedw_p2p.atomic_files import replacing

LAST_STEP_FILE: Final = "last-step"

HAND_OVER_TIMEOUT_S: Final = 300.0
"""The earlier cases have installed the packages, so the other machines only import them."""

_JOB_STEPS: Final = 12
"""These include two evaluations, for which the script takes its GPU back."""


class HandOverWatch:
    """Watches the run in one directory."""

    def __init__(self, runs: ClusterRuns, directory: Path) -> None:
        self._runs = runs
        self._directory = directory
        self._deadline_s = time.monotonic() + HAND_OVER_TIMEOUT_S

    def poll(self) -> None:
        """Set the last step once the job computes or the time is up; raises DaemonError."""
        path = self._directory / LAST_STEP_FILE
        if path.exists():
            return
        job = self._runs.first_job(self._directory)
        if job is not None and job.newest_round > job.first_round > 0:
            last_step = job.first_round + _JOB_STEPS
        elif time.monotonic() > self._deadline_s:
            last_step = 0
        else:
            return
        with replacing(path) as draft:
            draft.write_text(str(last_step), encoding="ascii")
