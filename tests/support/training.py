"""Start a training job on a local cluster and track it on each daemon."""

from collections.abc import Iterable
from functools import partial
from typing import Any, Final, Self

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess

JOB_START_TIMEOUT_S: Final = 60.0
"""Timeout for starting a job, which includes starting workers and compiling kernels."""

ENDED: Final = frozenset({"finished", "paused", "stopped", "failed"})
_DEFAULT_OPTIONS: Final[dict[str, Any]] = {
    "kind": "mnist-2nn",
    "data_dir": "",
    "epochs": 1,
    "batch": 500,
    "learning_rate": 0.1,
    "momentum": 0.9,
    "seed": 7,
    "together": True,
}


class Training:
    """Handle for one training job."""

    def __init__(self, cluster: LocalCluster, job_id: str) -> None:
        self.id = job_id
        self._cluster = cluster

    @classmethod
    def start(cls, cluster: LocalCluster, at: DaemonProcess, **overrides: object) -> Self:
        """Start a job on the embedded digits. ``overrides`` override the default options."""
        response = at.call("train", timeout_s=JOB_START_TIMEOUT_S, **(_DEFAULT_OPTIONS | overrides))
        return cls(cluster, str(response["job"]))

    def at(self, daemon: DaemonProcess) -> dict[str, Any] | None:
        """Return the job's status on a daemon, or None if the daemon does not list the job."""
        jobs: list[dict[str, Any]] = daemon.call("jobs")["jobs"]
        return next((job for job in jobs if job["id"] == self.id), None)

    def round_at(self, daemon: DaemonProcess) -> int:
        """Return the number of rounds that a daemon has committed."""
        job = self.at(daemon)
        return 0 if job is None else int(job["round"])

    def wait_for_rounds(
        self, daemons: Iterable[DaemonProcess], more: int, timeout_s: float
    ) -> None:
        """Wait until each daemon has committed ``more`` additional rounds."""
        targets = [(daemon, self.round_at(daemon) + more) for daemon in daemons]
        for daemon, number in targets:
            self._cluster.wait_for(
                partial(self._has_reached, daemon, number),
                timeout_s,
                f"{daemon.name} to commit round {number}",
                log_source=daemon,
            )

    def wait_for_end(
        self, daemons: Iterable[DaemonProcess], timeout_s: float
    ) -> dict[str, dict[str, Any]]:
        """Wait until the job has ended on each daemon, and return its status by daemon name.

        Unless the job failed, each status includes the digest of that daemon's state.
        """
        return {
            daemon.name: self._cluster.wait_for(
                partial(self._ended_at, daemon),
                timeout_s,
                f"job {self.id} to end on {daemon.name}",
                log_source=daemon,
            )
            for daemon in daemons
        }

    def _ended_at(self, daemon: DaemonProcess) -> dict[str, Any] | None:
        job = self.at(daemon)
        if job is None or job["state"] not in ENDED or job["handing_over"]:
            return None
        return job if job["state"] == "failed" or daemon.name in job["digests"] else None

    def _has_reached(self, daemon: DaemonProcess, number: int) -> bool:
        return self.round_at(daemon) >= number
