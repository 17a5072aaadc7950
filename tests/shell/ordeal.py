"""A job that goes on while its cluster fails: the tests of a file share one, and see it whole.

Its rounds are few and slow, so that daemons wait for failures and not for a processor.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Self

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.training import Training

GO_ON_S: Final = 60.0
LEARN_S: Final = 120.0
SLOW_MBIT: Final = 50.0
"""What each node sends and receives: some rounds a second, whatever else the machine does."""

ACCURACY: Final = 0.9
ROUNDS_PER_EPOCH: Final = 4
_ORDER: Final = {"batch": 2000, "learning_rate": 0.2, "epochs": 100_000}
"""It learns in 40 rounds, and does not end before the last failure, however long that takes."""

Run = Callable[..., Any]


@dataclass(frozen=True)
class Ordeal:
    """The cluster and the job that goes through everything."""

    cluster: LocalCluster
    job: Training

    @classmethod
    def begin(
        cls, cluster: LocalCluster, names: Iterable[str] = "", *, mbit: float = SLOW_MBIT
    ) -> Self:
        """Start the job in a cluster that has formed, of the named daemons or of all."""
        for name in cluster.daemons:
            cluster.network.limit(name, mbit)
        ordeal = cls(cluster, Training.start(cluster, cluster.first, **_ORDER))
        ordeal.trains(names or cluster.daemons)
        return ordeal

    @property
    def daemons(self) -> dict[str, DaemonProcess]:
        return self.cluster.daemons

    def trains(self, names: Iterable[str], rounds: int = 2) -> None:
        """Check that the named daemons, and they alone, are members, compute and commit rounds."""
        daemons = [self.daemons[name] for name in names]
        self.cluster.wait_for_members(names, GO_ON_S)
        for daemon in daemons:
            computes = partial(_all_compute, daemon)
            self.cluster.wait_for(computes, GO_ON_S, "all to compute", log_source=daemon)
        self.job.wait_for_rounds(daemons, rounds, GO_ON_S)

    def freezes(self, name: str) -> DaemonProcess:
        """Wait until a daemon says that it hears no quorum."""
        daemon = self.daemons[name]
        is_frozen = partial(_is_frozen, daemon)
        self.cluster.wait_for(is_frozen, GO_ON_S, f"{name} to freeze", log_source=daemon)
        return daemon

    def ends_whole(self, greedw: Run) -> None:
        """Stop the job once it has learnt, and check that nothing of it was lost or doubled."""
        cluster, job, daemons = self.cluster, self.job, self.daemons.values()
        for name in self.daemons:
            cluster.network.limit(name, 0)
        cluster.wait_for(self._has_learnt, LEARN_S, "the job to have learnt")
        cluster.call(cluster.first, "stop", "the job to stop", timeout_s=GO_ON_S, job=job.id)
        ended = job.wait_for_end(daemons, GO_ON_S)
        assert {state["state"] for state in ended.values()} == {"stopped"}
        assert len({state["round"] for state in ended.values()}) == 1, ended
        assert len({state["digests"][name] for name, state in ended.items()}) == 1, ended
        for daemon in daemons:
            told = greedw("jobs", "audit", job.id, "--json", "--state-dir", daemon.state_dir)
            assert told.json()["complete"] is True, (daemon.name, told)

    def _has_learnt(self) -> bool:
        return bool((self.job.at(self.cluster.first) or {}).get("accuracy", 0) > ACCURACY)


def _all_compute(daemon: DaemonProcess) -> bool:
    return all(member["can_compute"] for member in daemon.status()["members"])


def _is_frozen(daemon: DaemonProcess) -> bool:
    status = daemon.status()  # what to do then is known a moment later
    return bool(status["state"] == "frozen" and status["advice"])
