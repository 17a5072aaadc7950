"""Solo training moves to the best machine, although only the trainer reports throughput."""

from itertools import groupby

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.events import KeptStepPassed
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.solo_training import SECOND_US, training


def wait_for_trainer(cluster: SimCluster, number: int) -> None:
    """Run until a host has trained a solo segment, and check that it remains the trainer."""
    host = cluster.hosts[number]

    def has_trained() -> bool:
        entry = host.node.ledger and host.node.ledger.entry
        is_segment = entry and entry.kind is EntryKind.SEGMENT
        return bool(is_segment) and entry.contributions[0].member.node == host.node_id

    cluster.run_until(has_trained, within_us=20 * SECOND_US)
    index = host.node.ledger.index
    cluster.run_for(7 * SECOND_US)
    assert has_trained()
    assert 2 <= host.node.ledger.index - index <= 5, "expected solo segments and few other entries"


@pytest.mark.slow
@pytest.mark.parametrize("action", ["stop", "pause", "trainer leaves", "another leaves"])
def test_request_ends_the_current_segment_early(action: str) -> None:
    cluster = training(100, 300, 900)
    wait_for_trainer(cluster, 0)
    ledger = cluster.hosts[1].node.ledger
    index = ledger.index
    cluster.run_until(lambda: ledger.index > index, within_us=3 * SECOND_US)
    rounds = ledger.job.next_round
    if action == "stop":
        cluster.stop_job(1, ledger.job.spec.id)
    elif action == "pause":
        cluster.hosts[0].allowed_percent = 0
    else:
        cluster.leave(0 if action == "trainer leaves" else 2)
    cluster.run_until(lambda: ledger.job.next_round > rounds, within_us=SECOND_US)


@pytest.mark.slow
def test_job_can_be_stopped_in_first_segment_after_trainer_crashes() -> None:
    cluster = training(50, 100, 100)
    wait_for_trainer(cluster, 0)
    cluster.crash(0)
    cluster.run_for(SECOND_US // 2)
    ledger = cluster.hosts[2].node.ledger
    cluster.stop_job(2, ledger.job.spec.id)
    cluster.run_until(lambda: ledger.running_job is None, within_us=SECOND_US)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 2])
def test_a_faster_newcomer_takes_over(members: int) -> None:
    cluster = training(400, 900, 100, members=members)
    wait_for_trainer(cluster, 0)
    cluster.join(2)
    wait_for_trainer(cluster, 2)


@pytest.mark.slow
def test_training_returns_to_a_host_after_its_pause() -> None:
    cluster = training(100, 300, 900)
    wait_for_trainer(cluster, 0)
    cluster.hosts[0].allowed_percent = 0
    wait_for_trainer(cluster, 1)
    cluster.hosts[0].allowed_percent = 100
    wait_for_trainer(cluster, 0)


@pytest.mark.slow
@pytest.mark.parametrize("unit_us", [(600, 50, 600, 200), (600, 50, 200, 600)])
def test_second_fastest_host_takes_over_when_fastest_crashes(unit_us: tuple[int, ...]) -> None:
    cluster = training(*unit_us)
    wait_for_trainer(cluster, 1)
    cluster.crash(1)
    wait_for_trainer(cluster, unit_us.index(200))
    (job,) = cluster.hosts[0].node.jobs(cluster.agenda.now_us)
    assert job.mode.solo_trainer == cluster.hosts[unit_us.index(200)].node.status(0).name
    cluster.restart(1)
    wait_for_trainer(cluster, 1)


@pytest.mark.slow
def test_rounds_that_prove_slower_than_one_machine_end_and_their_retries_cost_little() -> None:
    cluster = training(60_000, 60_000, samples=16 * 60, epochs=1, fastest=True)
    for host in cluster.hosts:
        host.apply_us = 800_000  # the timing has missed this cost
    ledger, kinds = cluster.hosts[0].node.ledger, {}

    def has_ended() -> bool:
        if ledger.entry.kind.trains:
            kinds[ledger.index] = ledger.entry.kind
        return bool(kinds) and ledger.running_job is None

    cluster.run_until(has_ended, within_us=66 * SECOND_US)  # one machine needs 58 s
    modes = [kind for kind, _ in groupby(kinds.values())]
    assert (modes[0], modes[-1]) == (EntryKind.ROUND, EntryKind.SEGMENT)
    assert modes.count(EntryKind.ROUND) <= 3


@pytest.mark.slow
@pytest.mark.parametrize(("passed", "segments"), [(1, 1), (10**9, 2)])
def test_stop_first_commits_the_steps_that_a_script_has_read(passed: int, segments: int) -> None:
    cluster = training(100, 300, 900)
    wait_for_trainer(cluster, 0)
    trainer = cluster.hosts[0]
    ledger = trainer.node.ledger
    index = ledger.index
    cluster.run_until(lambda: ledger.index > index, within_us=3 * SECOND_US)
    cluster.run_for(SECOND_US // 10)
    index = ledger.index
    trainer.deliver(KeptStepPassed(ledger.job.spec.id, passed))
    assert not trainer.node.is_stopping_job
    cluster.stop_job(1, ledger.job.spec.id)
    cluster.run_until(lambda: trainer.node.is_stopping_job, within_us=SECOND_US)
    cluster.run_until(lambda: ledger.running_job is None, within_us=3 * SECOND_US)
    assert ledger.index == index + segments + 1
