"""Restarts, leaves and recoveries allow for the time that a large state needs."""

import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.effects import WriteCheckpoint
from greedw_p2p.cluster.node.recovery.reincarnation import RESTART_TIMEOUT_US
from greedw_p2p.ids import EntryIndex
from greedw_p2p.plan.costs.snapshots import disk_allowance_us, transfer_allowance_us
from tests.support.node.catching_up import job_of

from .large_jobs import SECOND_US, large_job

GPT_2_BYTES = 1_500_000_000


def test_timeouts_grow_only_for_a_large_state() -> None:
    assert disk_allowance_us(64 * 2**20) == transfer_allowance_us(64 * 2**20) == 0
    assert disk_allowance_us(GPT_2_BYTES) == 150 * SECOND_US
    assert transfer_allowance_us(GPT_2_BYTES) == 1_350 * SECOND_US


def test_restart_ends_a_solo_segment_early_and_keeps_its_rounds() -> None:
    cluster = large_job(1, 1, alone=True, state_bytes=GPT_2_BYTES)
    cluster.run_for(50 * SECOND_US)
    host, after = cluster.hosts[0], EntryIndex(cluster.status(0).committed + 1)
    incarnation, lineage, rounds = (
        host.member.incarnation,
        host.node.lineage,
        cluster.jobs(0)[-1].round,
    )
    host.deliver(events.Restart(after))
    cluster.run_until(lambda: host.member.incarnation > incarnation, within_us=10 * SECOND_US)
    checkpoint = host.disk.newest_checkpoint(lineage)
    assert checkpoint.index == after
    assert checkpoint.entry.job.next_round > rounds


def test_restart_waits_for_its_entry_and_requests_a_slow_write_only_once() -> None:
    cluster = large_job(1, 1, alone=True, state_bytes=GPT_2_BYTES)
    cluster.run_for(40 * SECOND_US)
    node, now_us = cluster.hosts[0].node, cluster.agenda.now_us

    def writes(after: int, at_us: int) -> int:
        effects = node.handle(events.Restart(EntryIndex(after)), at_us)
        return sum(isinstance(effect, WriteCheckpoint) for effect in effects)

    late_us = now_us + RESTART_TIMEOUT_US + SECOND_US
    assert [writes(1_000, now_us), writes(1_000, late_us)] == [0, 0]
    assert [writes(0, late_us + seconds * SECOND_US) for seconds in (0, 200, 220)] == [1, 0, 1]


def test_leave_is_not_stuck_while_a_remaining_member_waits_for_the_state() -> None:
    cluster = large_job(2, 2)
    cluster.run_for(10 * SECOND_US)
    cluster.hosts[1].crash_worker(job_of(cluster), "signal 9", restart_after_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    node, started_us = cluster.hosts[0].node, cluster.agenda.now_us
    cluster.leave(0)
    while cluster.hosts[0].is_up:
        assert node.leave_stuck_us(cluster.agenda.now_us) <= SECOND_US
        cluster.run_for(SECOND_US // 2)
    assert cluster.agenda.now_us - started_us > 15 * SECOND_US


@pytest.mark.slow
def test_members_wait_for_the_slow_load_of_a_checkpoint_after_a_recovery() -> None:
    cluster = large_job(2, 2, state_bytes=GPT_2_BYTES)
    cluster.hosts[1].disk.full = True
    cluster.run_for(10 * SECOND_US)
    for host in cluster.hosts:
        host.load_us = 90 * SECOND_US
        host.crash_worker(job_of(cluster), "signal 9", restart_after_us=100_000)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=20 * SECOND_US)
    incarnations = [host.member.incarnation for host in cluster.hosts]
    rounds = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > rounds + 1, within_us=120 * SECOND_US)
    assert [host.member.incarnation for host in cluster.hosts] == incarnations
