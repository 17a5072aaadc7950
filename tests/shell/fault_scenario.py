"""A job that keeps training while faults are injected into its cluster.

The tests of a file share one job, and the last test audits it. Rounds are few and slow, so that
timing depends on the injected faults and not on CPU contention.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Self

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.training import Training

PROGRESS_S: Final = 60.0
LEARN_S: Final = 120.0
SLOW_MBIT: Final = 50.0
"""Bandwidth limit of each node. It allows a few rounds per second regardless of host load."""

ACCURACY: Final = 0.9
ROUNDS_PER_EPOCH: Final = 4
_REQUEST: Final = {"batch": 2000, "learning_rate": 0.2, "epochs": 100_000}
"""Job options. The model converges in 40 rounds, and the job outlasts any sequence of faults."""

Run = Callable[..., Any]


@dataclass(frozen=True)
class FaultScenario:
    """A cluster and the job that runs through all injected faults."""

    cluster: LocalCluster
    job: Training

    @classmethod
    def start(
        cls, cluster: LocalCluster, names: Iterable[str] = "", *, mbit: float = SLOW_MBIT
    ) -> Self:
        """Start the job on a formed cluster and wait until ``names`` (default: all) train."""
        for name in cluster.daemons:
            cluster.network.limit(name, mbit)
        scenario = cls(cluster, Training.start(cluster, cluster.first, **_REQUEST))
        scenario.wait_until_training(names or cluster.daemons)
        return scenario

    @property
    def daemons(self) -> dict[str, DaemonProcess]:
        return self.cluster.daemons

    def wait_until_training(self, names: Iterable[str], rounds: int = 2) -> None:
        """Wait until exactly the named daemons are members, can compute and commit rounds."""
        daemons = [self.daemons[name] for name in names]
        self.cluster.wait_for_members(names, PROGRESS_S)
        # A member learns only from the next commits that it has missed a round's result.
        self.job.wait_for_rounds(daemons, 2, PROGRESS_S)
        for daemon in daemons:
            computes = partial(_all_can_compute, daemon)
            self.cluster.wait_for(
                computes, PROGRESS_S, "all members to be able to compute", log_source=daemon
            )
        self.job.wait_for_rounds(daemons, rounds, PROGRESS_S)

    def wait_until_frozen(self, name: str) -> DaemonProcess:
        """Wait until a daemon reports that it cannot reach a quorum."""
        daemon = self.daemons[name]
        is_frozen = partial(_is_frozen, daemon)
        self.cluster.wait_for(is_frozen, PROGRESS_S, f"{name} to freeze", log_source=daemon)
        return daemon

    def stop_and_verify(self, greedw: Run) -> None:
        """Stop the job once it is accurate; check that replicas match and audits are complete."""
        cluster, job, daemons = self.cluster, self.job, self.daemons.values()
        for name in self.daemons:
            cluster.network.limit(name, 0)
        cluster.wait_for(self._is_accurate, LEARN_S, "the job to reach its accuracy")
        cluster.call(cluster.first, "stop", "the job to stop", timeout_s=PROGRESS_S, job=job.id)
        ended = job.wait_for_end(daemons, PROGRESS_S)
        assert {state["state"] for state in ended.values()} == {"stopped"}
        assert len({state["round"] for state in ended.values()}) == 1, ended
        assert len({state["digests"][name] for name, state in ended.items()}) == 1, ended
        for daemon in daemons:
            audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", daemon.state_dir)
            assert audit.json()["complete"] is True, (daemon.name, audit)

    def _is_accurate(self) -> bool:
        return bool((self.job.at(self.cluster.first) or {}).get("accuracy", 0) > ACCURACY)


def _all_can_compute(daemon: DaemonProcess) -> bool:
    status = daemon.status()
    return not status["catching_up"] and all(member["can_compute"] for member in status["members"])


def _is_frozen(daemon: DaemonProcess) -> bool:
    status = daemon.status()  # the advice appears shortly after the state
    return bool(status["state"] == "frozen" and status["advice"])
