"""Describes, stops and removes the test's runs, which their working directory identifies."""

import json
import os
import re
import statistics
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

from greedw_cli.diagnosis.training.processes import child_process, error_text
from greedw_cli.diagnosis.training.script_runner import GREEDW, RUN_NAME
from greedw_cli.jobs.job_choice import current_runs
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.diagnostic_calls import AuditJob
from greedw_daemon.history.curves import DIRECTORY as METRICS_DIRECTORY
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.config import is_secondary_name
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId

_TIMEOUT_S: Final = 60.0
_METRICS_TIMEOUT_S: Final = 5.0
"""The daemon buffers metrics for a second, and never writes a round that it has skipped."""

_POLL_S: Final = 0.1
_RUN_ID: Final = re.compile(rf"{RUN_NAME}-[0-9a-f]{{6}}")


@dataclass(frozen=True, slots=True)
class ClusterWork:
    """The work of a run's first job. None means that this machine does not know a value."""

    steps: int = 0
    machines: Sequence[str] = ()
    """The name, device and number of samples of each member that has computed."""

    idle: Sequence[str] = ()
    can_split: bool | None = None
    step_s: float | None = None
    first_step: int = 0
    """The number of steps that the script has computed before the job."""


class ClusterRuns:
    """The runs of one daemon. The methods raise DaemonError if it does not respond."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir, self._client = state_dir, ControlClient(state_dir, _TIMEOUT_S)

    def first_job(self, directory: Path) -> JobStatus | None:
        """Return the first job of the run in a directory, if it has one."""
        runs = self._started_in(directory)
        return next((job for job in current_runs(self._client).jobs if job.id in runs), None)

    def work(self, directory: Path) -> ClusterWork:
        """Describe the run that has just ended in a directory."""
        if (job := self.first_job(directory)) is None:
            return ClusterWork()
        status = current_runs(self._client)
        audit = self._client.send(AuditJob(job.id)).audit
        samples = {node.name: node.samples for node in audit.nodes if node.samples}
        devices = {member.name: member.device for member in status.members}
        machines = [
            f"{name}: {count} samples on {devices.get(name) or 'an unknown device'}"
            for name, count in sorted(samples.items())
        ]
        return ClusterWork(
            job.round,
            machines,
            sorted(devices.keys() - samples.keys()),
            self._can_split(job.id),
            self._step_s(job),
            job.first_round,
        )

    def stop(self, directory: Path) -> None:
        """Stop the runs in and below a directory, even if the daemon does not respond."""
        for name, run in self._started_in(directory).items():
            if run.is_closed():
                continue
            with suppress(DaemonError):  # a failed run has ended already
                self._command(directory, "stop", name)
            if run.is_running():
                run.stop()

    def remove(self, directory: Path) -> list[str]:
        """Remove this machine's files of those runs, and the checkpoints of earlier tests.

        Returns:
            The runs of which other members have checkpoints.
        """
        if not (own := self._started_in(directory)):
            return []
        self._client.send(calls.RefreshRuns())
        items = [
            item
            for item in self._client.send(calls.Clean()).items
            if (item.run or item.name) in own or (_RUN_ID.fullmatch(item.name) and not item.refusal)
        ]
        # Unlike the call, the command also cleans the nodes of this machine's other GPUs.
        self._command(directory, "clean", "--yes", *(item.name for item in items))
        return [item.name for item in items if not all(map(is_secondary_name, item.copies))]

    def _command(self, directory: Path, name: str, *arguments: str) -> None:
        command = [*GREEDW, name, "--state-dir", str(self._state_dir), *arguments]
        with child_process(command, directory, os.environ) as process:
            try:
                process.communicate(timeout=_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise DaemonError(f"greedw {name} did not end within {_TIMEOUT_S:g} s") from None
        if process.returncode:
            raise DaemonError(error_text(directory))

    def _started_in(self, directory: Path) -> dict[str, RunDirectory]:
        return {
            record.id: run
            for run, record in RunDirectory.all(self._state_dir)
            if Path(os.fsdecode(record.directory)).is_relative_to(directory)
        }

    def _step_s(self, job: JobStatus) -> float | None:
        """Return the median time between commits. The script's own times would include its lag."""
        if job.timing is not None and job.timing.single_node:  # a commit has several steps
            return job.timing.alone_step_ms / 1e3
        path = self._state_dir / METRICS_DIRECTORY / f"{job.id}.jsonl"
        deadline_s = time.monotonic() + _METRICS_TIMEOUT_S
        while job.round not in (times := _commit_times(path)) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
        steps_s = [end - start for start, end in pairwise(times.values())]
        return statistics.median(steps_s) if steps_s else None

    def _can_split(self, job: JobId) -> bool | None:
        stored = next(CheckpointStore(self._state_dir).list_checkpoints(job), None)
        state = None if stored is None else stored.checkpoint.entry.job
        return None if state is None else state.spec.has_flexible_micro_batch


def _commit_times(metrics: Path) -> dict[int, float]:
    """Return the time of each round in a metrics file, up to its first incomplete line."""
    times: dict[int, float] = {}
    with suppress(OSError, ValueError):
        for line in map(json.loads, metrics.read_bytes().splitlines()):
            if line["event"] == "round":
                times[line["round"]] = float(line["time"])
    return times
