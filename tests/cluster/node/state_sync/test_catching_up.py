"""Newcomers and lagging members get a running job's state without long delays for others."""

import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.wire.messages import (
    Ack,
    Commit,
    Entries,
    GetSnapshot,
    Heartbeat,
    SnapshotOffer,
)
from tests.support.node.catching_up import (
    NEVER_ENDS,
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
from tests.support.node.clusters import set_sample_time

# -- newcomers ------------------------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(6))
def test_newcomer_is_admitted_and_computes_while_the_job_runs(seed: int) -> None:
    cluster = training(2, 3, seed)
    cluster.join(2)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=5 * SECOND_US)
    wait_until_it_computes(cluster, 2, within_us=SECOND_US)
    assert cluster.job_state(0) == "running"


@pytest.mark.slow
def test_several_newcomers_at_once_are_all_admitted() -> None:
    cluster = training(3, 7, seed=5)
    for number in (3, 4, 5, 6):
        slow_down(cluster, number, number)
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(7)), within_us=20 * SECOND_US)
    wait_until_it_computes(cluster, 6, within_us=2 * SECOND_US)


@pytest.mark.slow
def test_newcomer_fetches_from_another_member_when_source_crashes_mid_transfer() -> None:
    cluster = training(4, 5, seed=11)
    slow_down(cluster, 4, 200)
    cluster.join(4)
    cluster.run_until(lambda: fetches_state(cluster, 4), within_us=5 * SECOND_US)
    holder = next(n for n in range(4) if f"from host-{n}" in cluster.status(4).pause)
    cluster.run_for(SECOND_US // 4)
    assert fetches_state(cluster, 4)
    cluster.crash(holder)
    cluster.run_until(lambda: is_member(cluster, 4), within_us=60 * SECOND_US)
    assert "state not fetched" in events_of(cluster, 4)


@pytest.mark.slow
def test_newcomer_asks_the_nearest_member_for_the_state() -> None:
    cluster = training(3, 4, seed=14)
    newcomer = cluster.hosts[3]
    for number, times in ((0, 40), (1, 1), (2, 40)):
        other = cluster.hosts[number].node_id
        cluster.network.congestion[other, newcomer.node_id] = times
        cluster.network.congestion[newcomer.node_id, other] = times
    newcomer.load_us = 5 * SECOND_US  # time for the newcomer to measure its links
    set_sample_time(cluster, 20_000)
    recorder = MessageRecorder(cluster)
    cluster.join(3)
    cluster.run_until(lambda: is_member(cluster, 3), within_us=30 * SECOND_US)
    asked = [to.node for to, message in recorder.of(newcomer) if isinstance(message, GetSnapshot)]
    assert set(asked) == {cluster.hosts[1].node_id}


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", [0, 30, 100, 400, 900, 1500])
def test_catching_up_ends_cleanly_when_the_job_is_stopped_meanwhile(after_ms: int) -> None:
    cluster = training(3, 4, seed=17)
    slow_down(cluster, 3, 100)
    cluster.join(3)
    cluster.run_for(after_ms * 1000)
    cluster.stop_job(1, job_of(cluster))
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=10 * SECOND_US)
    cluster.run_until(lambda: not any(h.workers for h in cluster.hosts), within_us=5 * SECOND_US)
    cluster.submit(3)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in range(4)),
        within_us=60 * SECOND_US,
    )


@pytest.mark.slow
def test_newcomer_that_cannot_run_job_reports_why_and_is_admitted_after_it_ends() -> None:
    cluster = training(3, 4, seed=19, epochs=40)
    cluster.hosts[3].refusal_reason = "there is no data set at /data/mnist"
    cluster.join(3)
    cluster.run_for(SECOND_US)
    pause = cluster.status(3).pause
    assert "when job sim-1 has ended" in pause
    assert "cannot join the running job: there is no data set at /data/mnist" in pause
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=60 * SECOND_US)
    assert cluster.job_state(0) == "finished"


@pytest.mark.slow
def test_restarted_member_is_readmitted_while_the_job_runs() -> None:
    cluster = training(3, 3, seed=23)
    cluster.crash(2)
    cluster.run_for(SECOND_US)
    cluster.restart(2)
    cluster.run_until(lambda: is_member(cluster, 2), within_us=5 * SECOND_US)
    wait_until_it_computes(cluster, 2, within_us=SECOND_US)
    assert [m.incarnation for m in cluster.status(0).members if m.name == "host-2"] == [2]


# -- members that are behind ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("sleeper", range(4))
def test_member_paused_for_hundreds_of_rounds_participates_again(sleeper: int) -> None:
    cluster = training(4, 4, seed=sleeper, unit_us=2_000)
    before = cluster.status(sleeper).committed
    cluster.pause(sleeper, for_us=6 * SECOND_US)
    cluster.run_for(6 * SECOND_US)
    assert cluster.status((sleeper + 1) % 4).committed > before + 100
    recorder = MessageRecorder(cluster)
    cluster.run_for(SECOND_US // 10)
    wait_until_it_computes(cluster, sleeper, within_us=3 * SECOND_US)
    assert "state installed" in events_of(cluster, sleeper)
    # The member does not vote on entries from before the pause, and its log position never
    # decreases.
    messages = [message for _, message in recorder.of(cluster.hosts[sleeper])]
    indices = [message.committed for message in messages if isinstance(message, Heartbeat)]
    assert indices == sorted(indices)
    assert all(vote.index > before for vote in messages if isinstance(vote, Ack))


@pytest.mark.slow
def test_member_that_missed_few_entries_needs_no_snapshot() -> None:
    cluster = training(4, 4, seed=29)
    set_sample_time(cluster, 50_000)  # rounds of 0.2 s
    cluster.run_for(SECOND_US)
    cluster.loses = lambda _host, send: (
        isinstance(send.message, Commit | Entries) and send.to.node == cluster.hosts[3].node_id
    )
    behind = cluster.status(3).committed
    cluster.run_until(lambda: cluster.status(0).committed >= behind + 3, within_us=20 * SECOND_US)
    cluster.loses = lambda _host, _send: False
    wait_until_it_computes(cluster, 3, within_us=10 * SECOND_US)
    assert "state installed" not in events_of(cluster, 3)


def test_member_that_missed_an_admission_continues_with_only_the_new_member() -> None:
    cluster = training(2, 3, seed=37)
    set_sample_time(cluster, 50_000)  # rounds of 0.2 s, so the missed entries are still retained
    for one, other in ((0, 1), (1, 0), (2, 1), (1, 2)):
        cluster.block(one, other)
    missed = cluster.status(1).committed + 1
    cluster.run_until(lambda: cluster.status(0).committed > missed, within_us=10 * SECOND_US)
    cluster.join(2)
    cluster.run_until(
        lambda: [member.name for member in cluster.status(0).members][2:] == ["host-2"],
        within_us=10 * SECOND_US,
    )
    wait_until_it_computes(cluster, 2, within_us=5 * SECOND_US)
    assert len(cluster.status(1).members) == 2
    assert cluster.status(2).committed - cluster.status(1).committed <= 8
    # Only the newcomer remains, and host 1 does not yet know that it is a member.
    cluster.crash(0)
    cluster.unblock(1, 2)
    cluster.unblock(2, 1)
    reached = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > reached + 3, within_us=20 * SECOND_US)


@pytest.mark.slow
def test_member_gets_snapshot_when_missed_results_are_no_longer_retained() -> None:
    cluster = SimCluster.formed(4, seed=31)
    for host in cluster.hosts:
        host.results_kept, host.unit_us = 2, 1_000
    cluster.submit(0, epochs=NEVER_ENDS)
    cluster.run_for(2 * SECOND_US)
    cluster.pause(3, for_us=3 * SECOND_US)
    cluster.run_for(3 * SECOND_US)
    wait_until_it_computes(cluster, 3, within_us=3 * SECOND_US)
    assert "state installed" in events_of(cluster, 3)


# -- serving --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_snapshot_is_of_the_state_after_a_committed_entry() -> None:
    cluster = training(3, 4, seed=37)
    recorder = MessageRecorder(cluster)
    cluster.join(3)
    cluster.run_until(lambda: is_member(cluster, 3), within_us=5 * SECOND_US)
    messages = [message for host in cluster.hosts for _, message in recorder.of(host)]
    served = [message.checkpoint for message in messages if isinstance(message, SnapshotOffer)]
    chosen = {m.entry.previous: m.entry for m in messages if isinstance(m, Commit)}
    assert served
    assert all(chosen[found.entry.id()].state == found.state for found in served)


@pytest.mark.slow
def test_member_without_the_state_serves_no_snapshot() -> None:
    cluster = training(3, 3, seed=41)
    cluster.hosts[1].kill_worker(job_of(cluster), "ValueError: bad")
    cluster.run_for(SECOND_US)
    requester = cluster.hosts[2].member.id
    recorder = MessageRecorder(cluster)
    node = cluster.hosts[1].node
    assert node is not None
    cluster.hosts[1].deliver(events.MessageReceived(requester, node.lineage, GetSnapshot()))
    cluster.run_for(SECOND_US)
    messages = [message for _, message in recorder.of(cluster.hosts[1])]
    assert not any(isinstance(message, SnapshotOffer) for message in messages)
    assert any(isinstance(message, Entries) for message in messages)


# -- workers --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_others_continue_during_worker_restart_and_member_participates_again() -> None:
    cluster = training(3, 3, seed=43)
    before = cluster.status(0).committed
    cluster.hosts[1].crash_worker(job_of(cluster), "signal 9", restart_after_us=3 * SECOND_US)
    cluster.run_for(2 * SECOND_US)
    assert cluster.status(0).committed > before + 50
    cluster.run_for(SECOND_US)
    wait_until_it_computes(cluster, 1, within_us=3 * SECOND_US)


def test_member_whose_worker_is_back_before_the_next_round_fetches_its_lost_state() -> None:
    cluster = training(3, 3, seed=47)
    set_sample_time(cluster, 100_000)
    cluster.run_for(SECOND_US)
    cluster.hosts[1].crash_worker(job_of(cluster), "signal 9", restart_after_us=300_000)
    wait_until_it_computes(cluster, 1, within_us=10 * SECOND_US)
    assert events_of(cluster, 1).count("state installed") == 1


@pytest.mark.slow
def test_job_continues_without_failed_worker_and_fails_without_quorum_of_workers() -> None:
    cluster = training(3, 3, seed=53)
    job = job_of(cluster)
    cluster.hosts[1].kill_worker(job, "ValueError: one")
    before = cluster.status(0).committed
    cluster.run_for(2 * SECOND_US)
    assert cluster.status(0).committed > before + 50
    assert [cluster.job_state(n) for n in range(3)] == ["running"] * 3
    cluster.hosts[2].kill_worker(job, "ValueError: two")
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "failed" for n in range(3)), within_us=5 * SECOND_US
    )
    reason = cluster.jobs(0)[-1].reason
    assert reason == "ValueError: one (on host-1)\nValueError: two (on host-2)"
    cluster.run_until(lambda: not any(h.workers for h in cluster.hosts), within_us=SECOND_US)


# -- jobs that start without all members ------------------------------------------------


@pytest.mark.slow
def test_job_starts_without_crashed_member_which_catches_up_after_restart() -> None:
    cluster = SimCluster.formed(4, seed=59)
    cluster.crash(3)
    cluster.run_for(SECOND_US // 10)
    cluster.submit(1, epochs=NEVER_ENDS)
    cluster.run_until(lambda: cluster.job_state(0) in ("running", "waiting"), within_us=SECOND_US)
    cluster.run_for(SECOND_US)
    assert cluster.jobs(0)[-1].round > 20
    cluster.restart(3)
    wait_until_it_computes(cluster, 3, within_us=5 * SECOND_US)


@pytest.mark.slow
def test_job_starts_without_paused_member_which_catches_up_after_resuming() -> None:
    cluster = SimCluster.formed(4, seed=61)
    set_sample_time(cluster, 1_000)
    cluster.pause(3, for_us=8 * SECOND_US)
    cluster.run_for(4 * SECOND_US)
    cluster.submit(1, epochs=NEVER_ENDS)
    cluster.run_until(lambda: cluster.jobs(0) != (), within_us=SECOND_US)
    cluster.run_for(4 * SECOND_US)
    assert cluster.jobs(0)[-1].round > 20
    wait_until_it_computes(cluster, 3, within_us=5 * SECOND_US)


def test_submitted_job_starts_though_the_leader_dies_while_members_prepare() -> None:
    cluster = SimCluster.formed(4, seed=67)
    cluster.run_for(5 * SECOND_US)
    leader = next(n for n in range(4) if cluster.status(0).leader == f"host-{n}")
    origin = (leader + 1) % 4
    for host in cluster.hosts:
        host.load_us = 2 * SECOND_US
    cluster.submit(origin)
    cluster.run_for(SECOND_US)
    cluster.crash(leader)
    cluster.run_until(
        lambda: any(r.error == "" for r in cluster.hosts[origin].replies),
        within_us=20 * SECOND_US,
    )
    rest = [n for n in range(4) if n != leader]
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in rest), within_us=60 * SECOND_US
    )
