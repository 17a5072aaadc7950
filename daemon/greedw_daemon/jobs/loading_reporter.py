"""Tells all members which step of loading a job this node is in, for a user who waits."""

from collections.abc import Callable
from typing import Final

from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_p2p.cluster.executor.reports import Stage
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.node.scheduling.installations import DEVICE_WAIT, INSTALLING, LoadingStep
from greedw_p2p.cluster.node.scheduling.job_data import REPORT_INTERVAL_US
from greedw_p2p.ids import JobId

_STEPS: Final = {
    Stage.IMPORTING: LoadingStep.IMPORTING,
    Stage.CHECKING: LoadingStep.CHECKING,
    Stage.COMPILING: LoadingStep.COMPILING,
}


class LoadingReporter:
    """Repeats one job's step at intervals, since the members' copies expire."""

    def __init__(
        self, job: JobId, environment: JobEnvironment, post: Callable[[InstallProgress], None]
    ) -> None:
        self._job, self._environment, self._post = job, environment, post
        self.step: LoadingStep | None = LoadingStep.LOADING
        """The current step; None while the worker waits for its turn on a GPU."""

        self._age_us = 0
        self._is_reported = False

    def describe(self) -> str:
        """Describe the activity of this node alone."""
        if activity := self._environment.activity:
            return f"{INSTALLING} on this machine: {activity}"
        return DEVICE_WAIT if self.step is None else f"{self.step} on this machine"

    def on_stage(self, stage: Stage) -> None:
        """Handle the worker's report of a stage."""
        if stage is Stage.WAITING:
            self.step = None
            self._post(InstallProgress(self._job, DEVICE_WAIT))
        else:
            self.step = _STEPS.get(stage, LoadingStep.LOADING)

    def on_whole_run(self, run: JobId) -> None:
        """Report that the worker cannot start before a whole run has ended."""
        self.step = None
        self._post(InstallProgress(self._job, "", whole_run=run))

    def tick(self, elapsed_us: int, *, is_loading: bool) -> None:
        """Report the step if that is due, or withdraw it once the loading has ended."""
        periods, self._age_us = divmod(self._age_us + elapsed_us, REPORT_INTERVAL_US)
        if self.step is None or self._environment.activity:  # these have their own reports
            return
        if is_loading and periods:
            self._is_reported = True
            self._post(InstallProgress(self._job, self.step.value))
        elif self._is_reported and not is_loading:
            self._is_reported = False
            self._post(InstallProgress(self._job, ""))
