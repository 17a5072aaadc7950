"""A machine returns while a script evaluates, and so keeps its own worker from any request."""

import pytest

from greedw_p2p.cluster.executor.reports import Stage, StageReached
from greedw_p2p.cluster.executor.requests import Apply, Compute, Request, SaveSnapshot
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.node.scheduling.installations import DEVICE_WAIT
from greedw_p2p.testing import transfers
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.catching_up import SECOND_US, events_of, job_of, wait_until_it_computes
from tests.support.node.rounding import train, training

pytestmark = pytest.mark.slow

UNREPORTED_US = 5 * SECOND_US
"""The time for which a worker waits before it tells the members."""


class Evaluation:
    """Holds a worker's requests from the first of some kind on, as a wait for its turn does."""

    def __init__(self, cluster: SimCluster, number: int, first: type[Request]) -> None:
        self.held: list[Request] = []
        self._cluster, self._host, self._first = cluster, cluster.hosts[number], first
        self._worker = self._host.workers[job_of(cluster)]
        self._submit, self._worker._process.submit = self._worker._process.submit, self._hold

    def end(self) -> None:
        self._worker._process.submit = self._submit
        while self.held:
            self._submit(self.held.pop(0))

    def _hold(self, request: Request) -> None:
        if self.held:
            self.held.append(request)
        elif isinstance(request, self._first):
            self.held.append(request)
            self._host.call_later(0, lambda: self._keep_alive(0))
        else:
            self._submit(request)

    def _keep_alive(self, waited_us: int) -> None:
        if self.held:
            self._worker.post(StageReached(Stage.WAITING))
            if waited_us > UNREPORTED_US:
                self._host.deliver(InstallProgress(self._worker.spec.id, DEVICE_WAIT))
            step_us = SECOND_US // 2
            self._host.call_later(step_us, lambda: self._keep_alive(waited_us + step_us))


def return_during_evaluation(
    roundings: tuple[int, int, int], first: type[Request], load_s: int
) -> tuple[SimCluster, Evaluation, int]:
    """Return the cluster, the evaluation on its leader, and a host for which that is nearest."""
    cluster, _ = training(*roundings)
    script = int(cluster.status(0).leader.removeprefix("host-"))
    third, returning = sorted({0, 1, 2} - {script})
    ends = cluster.hosts[third].node_id, cluster.hosts[returning].node_id
    cluster.crash(returning)
    cluster.network.congestion[ends] = cluster.network.congestion[ends[::-1]] = 40
    train(cluster)
    # The state at the end of an epoch would have a snapshot already.
    cluster.run_until(lambda: cluster.oracle.rounds % 4 == 2, within_us=SECOND_US)
    evaluation = Evaluation(cluster, script, first)
    cluster.run_for(SECOND_US // 2)
    assert evaluation.held
    cluster.hosts[returning].load_us = load_s * SECOND_US
    cluster.restart(returning)
    return cluster, evaluation, returning


@pytest.mark.parametrize("first", [Apply, Compute], ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("load_s", [3, 15], ids=["early", "late"])
def test_state_comes_from_a_third_machine_during_the_evaluation(
    first: type[Request], load_s: int
) -> None:
    cluster, evaluation, returning = return_during_evaluation((1, 1, 1), first, load_s)
    cluster.run_until(
        lambda: "state installed" in events_of(cluster, returning), within_us=20 * SECOND_US
    )
    is_early = load_s * SECOND_US < UNREPORTED_US
    assert ("state not fetched" in events_of(cluster, returning)) == is_early
    was_asked = any(isinstance(request, SaveSnapshot) for request in evaluation.held)
    assert is_early or not was_asked
    evaluation.end()
    wait_until_it_computes(cluster, returning, within_us=10 * SECOND_US)


def test_no_fetch_times_out_while_all_members_need_the_scripts_parameters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A daemon waits for parameters for as long as their holder replies.
    monkeypatch.setattr(transfers, "PARAMETERS_TIMEOUT_US", 1_000 * SECOND_US)
    monkeypatch.setattr(transfers, "PARAMETERS_POLL_US", SECOND_US // 10)
    cluster, evaluation, returning = return_during_evaluation((1, 2, 3), Apply, 15)
    cluster.run_for(140 * SECOND_US)  # two holders would exceed their limits
    notes = cluster.hosts[returning].notes
    assert [note.fields for note in notes if note.event == "state not fetched"] == []
    assert "asking" in cluster.status(returning).pause
    evaluation.end()
    wait_until_it_computes(cluster, returning, within_us=10 * SECOND_US)
    assert events_of(cluster, returning).count("state installed") == 1
