"""Rounds wait for a node's state transfer, but a bad node cannot stall the job."""

from collections.abc import Callable

import msgspec
import pytest

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.consensus.holds import LIMIT_US_MIN, SEGMENTS_ENDED_MAX, STALL_US
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import GetSnapshot, Heartbeat, Prepare, SnapshotOffer
from tests.support.node.catching_up import (
    SECOND_US,
    MessageRecorder,
    events_of,
    fetches_state,
    is_member,
    job_of,
    slow_down,
    training,
    wait_until_it_computes,
)

from .large_jobs import large_job, report_slow_links

LONG_EPOCH = 64_000
"""Samples of a job that writes no checkpoint during a test."""


class Fetches(FaultHooks):
    """Counter of the states and results that one host fetches."""

    def __init__(self, cluster: SimCluster, number: int) -> None:
        self._host = cluster.hosts[number]
        self.states = self.results = 0
        cluster.fault_hooks = self

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        if host is self._host:
            self.states += isinstance(effect, effects.InstallState)
            self.results += isinstance(effect, effects.FetchResult)


def joining_slowly(seed: int = 3, *, epochs: int = 100_000) -> SimCluster:
    """Return three training members, and a host whose transfer would take hundreds of rounds."""
    cluster = training(3, 4, seed, epochs=epochs, unit_us=5_000)
    for host in cluster.hosts:
        host.results_kept = 3
    slow_down(cluster, 3, 300)
    cluster.join(3)
    return cluster


def rounds_within(cluster: SimCluster, duration_us: int) -> int:
    before = cluster.oracle.rounds
    cluster.run_for(duration_us)
    return cluster.oracle.rounds - before


def wait_for_hold(cluster: SimCluster) -> None:
    cluster.run_until(lambda: fetches_state(cluster, 3), within_us=10 * SECOND_US)
    cluster.run_for(SECOND_US // 4)
    assert rounds_within(cluster, SECOND_US // 4) == 0


@pytest.mark.slow
def test_newcomer_needs_at_most_a_second_transfer_if_its_hold_request_arrives_late() -> None:
    cluster = joining_slowly(2)  # the request waits on the slow link for more than ten rounds
    fetches = Fetches(cluster, 3)
    cluster.run_until(lambda: is_member(cluster, 3), within_us=20 * SECOND_US)
    assert 1 <= fetches.states <= 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2, 3])
def test_newcomer_is_admitted_after_one_transfer_that_outlasts_the_retained_results(
    seed: int,
) -> None:
    cluster = joining_slowly(seed)
    fetches = Fetches(cluster, 3)
    cluster.run_until(lambda: is_member(cluster, 3), within_us=20 * SECOND_US)
    assert fetches.states == 1
    assert fetches.results <= 2  # a round is shorter than the request's latency
    wait_until_it_computes(cluster, 3, within_us=10 * SECOND_US)


@pytest.mark.slow
def test_rounds_continue_while_the_newcomer_loads_the_job() -> None:
    cluster = training(2, 3, seed=5, unit_us=5_000)
    cluster.hosts[2].load_us = 3 * SECOND_US
    recorder, started_us = MessageRecorder(cluster), cluster.agenda.now_us
    cluster.join(2)
    cluster.run_until(lambda: is_member(cluster, 2), within_us=10 * SECOND_US)
    cluster.run_for(SECOND_US)
    assert max(recorder.gaps_us(started_us, cluster.agenda.now_us)) < SECOND_US // 5
    assert "job waits" not in events_of(cluster, 0)


@pytest.mark.slow
def test_member_that_lost_its_state_with_its_worker_needs_one_transfer() -> None:
    cluster = training(3, 3, seed=7, unit_us=5_000, samples=LONG_EPOCH)
    for host in cluster.hosts:
        host.results_kept, host.snapshot_us = 3, SECOND_US
    fetches = Fetches(cluster, 1)
    cluster.hosts[1].crash_worker(job_of(cluster), "signal 9", restart_after_us=2 * SECOND_US)
    assert rounds_within(cluster, 2 * SECOND_US) > 20
    wait_until_it_computes(cluster, 1, within_us=10 * SECOND_US)
    assert fetches.states == 1


def test_members_that_do_not_reach_the_newcomer_explain_the_hold_and_do_not_take_over() -> None:
    cluster = training(3, 4, seed=9, unit_us=5_000, samples=LONG_EPOCH)
    leader = int(cluster.status(0).leader[-1])
    for host in cluster.hosts:
        host.snapshot_us = 8 * SECOND_US
    recorder = MessageRecorder(cluster)
    record, newcomer = cluster.loses, cluster.hosts[3]

    def loses(host: SimHost, send: effects.Send) -> bool:
        message = send.message
        is_request = host is newcomer and isinstance(message, Heartbeat) and message.requests_hold
        return record(host, send) or (is_request and send.to.node != cluster.hosts[leader].node_id)

    cluster.loses = loses
    cluster.join(3)
    wait_for_hold(cluster)
    assert rounds_within(cluster, 6 * SECOND_US) == 0
    for number in range(3):
        assert "rounds wait until host-3 has fetched" in cluster.status(number).pause
    assert not any(isinstance(send.message, Prepare) for _, send in recorder.sent)


def test_holder_with_a_step_of_many_seconds_is_not_failed() -> None:
    cluster = training(2, 3, seed=11, unit_us=5_000)
    for host in cluster.hosts[:2]:
        host.apply_us = 4 * SECOND_US
    cluster.run_for(SECOND_US)
    cluster.join(2)
    cluster.run_until(lambda: is_member(cluster, 2), within_us=30 * SECOND_US)
    assert "state not fetched" not in events_of(cluster, 2)


FAILURES: dict[str, Callable[[SimCluster], None]] = {
    "crash": lambda cluster: cluster.crash(3),
    "suspension": lambda cluster: cluster.pause(3, for_us=20 * SECOND_US),
    "failed worker": lambda cluster: cluster.hosts[3].kill_worker(job_of(cluster), "ValueError"),
}


@pytest.mark.slow
@pytest.mark.parametrize("failure", FAILURES)
def test_hold_ends_when_the_newcomer_fails(failure: str) -> None:
    cluster = joining_slowly()
    wait_for_hold(cluster)
    FAILURES[failure](cluster)
    # The failure detector is patient with a slow link.
    assert rounds_within(cluster, (10 if failure == "suspension" else 1) * SECOND_US) > 5


def keep_requesting(cluster: SimCluster, number: int, *, makes_progress: bool) -> None:
    """Let a host join whose heartbeats always request a hold, and that never gets a snapshot."""
    bad, by_node = cluster.hosts[number], {host.node_id: host for host in cluster.hosts}

    def loses(host: SimHost, send: effects.Send) -> bool:
        message = send.message
        if host is not bad or not isinstance(message, Heartbeat):
            return host is bad and isinstance(message, GetSnapshot)
        progress = cluster.agenda.now_us * makes_progress
        message = msgspec.structs.replace(message, requests_hold=True, progress=progress)
        received = events.MessageReceived(bad.member.id, bad.node.lineage, message)
        by_node[send.to.node].deliver_later(100, received)
        return True

    cluster.loses = loses
    cluster.join(number)


@pytest.mark.slow
@pytest.mark.parametrize(("makes_progress", "limit_us"), [(False, STALL_US), (True, LIMIT_US_MIN)])
def test_hold_is_bounded_and_followed_by_a_cooldown(*, makes_progress: bool, limit_us: int) -> None:
    cluster = training(2, 3, seed=13, unit_us=100_000)
    keep_requesting(cluster, 2, makes_progress=makes_progress)
    cluster.run_for(2 * SECOND_US)
    assert rounds_within(cluster, limit_us - 3 * SECOND_US) == 0
    cluster.run_for(4 * SECOND_US)
    assert rounds_within(cluster, 50 * SECOND_US) > 40
    assert cluster.job_state(0) == "running"


@pytest.mark.slow
def test_hold_is_granted_again_after_the_cooldown() -> None:
    cluster = training(2, 3, seed=12, unit_us=100_000)
    keep_requesting(cluster, 2, makes_progress=False)
    cluster.run_for(6 * STALL_US + 5 * SECOND_US)
    assert rounds_within(cluster, 5 * SECOND_US) == 0


@pytest.mark.slow
def test_job_that_is_about_to_end_is_not_held_for_a_longer_transfer() -> None:
    cluster = training(3, 4, seed=17, epochs=20, unit_us=5_000)
    for host in cluster.hosts[:3]:
        host.results_kept = 3
    cluster.hosts[3].load_us = 2 * SECOND_US
    slow_down(cluster, 3, 100)
    recorder, started_us = MessageRecorder(cluster), cluster.agenda.now_us
    cluster.join(3)
    cluster.run_for(SECOND_US)
    report_slow_links(cluster, 3)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=30 * SECOND_US)
    assert any(isinstance(send.message, SnapshotOffer) for _, send in recorder.sent)
    assert max(recorder.gaps_us(started_us, cluster.agenda.now_us)) < SECOND_US // 5
    cluster.run_until(lambda: is_member(cluster, 3), within_us=10 * SECOND_US)


def test_hold_lasts_no_longer_than_the_rest_of_the_job() -> None:
    cluster = training(2, 3, seed=19, epochs=2, unit_us=50_000)
    keep_requesting(cluster, 2, makes_progress=True)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=10 * SECOND_US)


# -- single-node mode -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
def test_long_segment_ends_early_and_its_state_is_the_only_transfer(members: int) -> None:
    cluster = large_job(members, members + 1, alone=True, unit_us=1_000)
    cluster.run_for(35 * SECOND_US)
    assert cluster.hosts[0].node.ledger.view.solo_trainer is not None
    slow_down(cluster, members, 100)
    fetches = Fetches(cluster, members)
    cluster.join(members)
    cluster.run_until(lambda: is_member(cluster, members), within_us=8 * SECOND_US)
    assert (fetches.states, fetches.results) == (1, 0)
    assert "state not fetched" not in events_of(cluster, members)
    assert "job waits" not in events_of(cluster, 0)


def test_newcomer_that_keeps_failing_shortens_only_a_few_segments() -> None:
    cluster = large_job(1, 2, alone=True)
    cluster.run_for(35 * SECOND_US)
    ledger = cluster.hosts[0].node.ledger
    before = ledger.index
    cluster.loses = lambda _host, send: isinstance(send.message, GetSnapshot)
    cluster.join(1)
    cluster.run_for(50 * SECOND_US)
    assert ledger.index - before == SEGMENTS_ENDED_MAX + 1
