"""No round is skipped: another member computes its samples, or the job pauses before it."""

import math

import pytest
from msgspec.structs import replace

from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.programs import SAMPLE_ERROR
from tests.support.node.clusters import audit_of

SECOND_US = 1_000_000
HOSTS = range(3)
LAST_ROUND = range(48, 64)
"""The positions of the fourth round of each epoch."""


def formed() -> SimCluster:
    return SimCluster.formed(len(HOSTS), seed=5)


def run_to_the_end(cluster: SimCluster, **options: object):
    cluster.submit(0, epochs=5, **options)
    cluster.run_until(
        lambda: all(cluster.job_state(n) in {"finished", "paused", "failed"} for n in HOSTS),
        within_us=60 * SECOND_US,
    )
    return cluster.jobs(0)[-1]


def newest_checkpoints(cluster: SimCluster) -> list[int]:
    cluster.run_for(SECOND_US)
    return [
        max(checkpoint.entry.job.next_round for _, checkpoint in host.disk.checkpoints())
        for host in cluster.hosts
    ]


@pytest.mark.parametrize("alone", [False, True])
def test_sample_that_raises_everywhere_pauses_the_job_with_its_state(alone: bool) -> None:
    cluster = formed()
    for host in cluster.hosts:
        host.program.bad_samples = range(50, 51)

    job = run_to_the_end(cluster, alone=alone)

    assert (job.state, job.round, job.skipped_rounds) == ("paused", 3, 0)
    assert job.reason.startswith(f"round 4 has failed: {SAMPLE_ERROR} (sample ")
    assert "learning rate" not in job.reason
    assert job.advice.command == f"greedw resume {job.id}"
    assert newest_checkpoints(cluster) == [3, 3, 3]
    assert not audit_of(cluster).faults


@pytest.mark.slow_variants
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("broken", [{0}, {1}, {2}, {0, 1}, {1, 2}])
def test_other_members_compute_the_samples_that_raise_on_some(
    broken: set[int], alone: bool
) -> None:
    cluster = formed()
    for number in broken:
        cluster.hosts[number].program.bad_samples = LAST_ROUND

    job = run_to_the_end(cluster, alone=alone)

    assert (job.state, job.skipped_rounds) == ("finished", 0)
    assert audit_of(cluster).complete
    if not alone:
        assert sorted(job.warnings) == [
            f"host-{number} has failed on some samples, which are passed to other machines: "
            f"{SAMPLE_ERROR}"
            for number in sorted(broken)
        ]


def test_samples_that_make_a_member_lose_its_device_reach_no_other_member() -> None:
    cluster, lost = formed(), Diagnosis(Cause.DEVICE_LOST)
    cluster.hosts[1].infinite_rounds = frozenset({5})
    cluster.hosts[1].program.adjust_metrics = lambda number, sums: (
        replace(sums, loss_sum=math.nan, fault="assertion", diagnosis=lost) if number == 5 else sums
    )

    job = run_to_the_end(cluster)

    assert (job.state, job.round) == ("paused", 5)
    assert job.reason.startswith("round 6 has failed: assertion (on host-1)")


@pytest.mark.parametrize("has_survivor", [True, False])
def test_paused_jobs_checkpoint_is_pending_only_while_a_member_has_its_state(
    has_survivor: bool,
) -> None:
    cluster, lost = formed(), Diagnosis(Cause.DEVICE_LOST)
    host = cluster.hosts[2]
    cluster.hosts[1].infinite_rounds = frozenset({3})
    cluster.hosts[1].program.adjust_metrics = lambda number, sums: (
        replace(sums, loss_sum=math.nan, fault="assertion", diagnosis=lost) if number == 3 else sums
    )
    job = cluster.submit(0, epochs=5)
    cluster.run_until(lambda: any(one.round for one in cluster.jobs(2)), within_us=20 * SECOND_US)
    host.crash_worker(job, "its device is lost", restart_after_us=60 * SECOND_US)
    cluster.run_until(lambda: cluster.job_state(2) == "paused", within_us=20 * SECOND_US)
    assert host.node.save_status(job).pending
    for number in () if has_survivor else (0, 1):
        cluster.crash(number)

    cluster.run_until(lambda: not host.node.save_status(job).pending, within_us=10 * SECOND_US)

    rounds = [checkpoint.entry.job.next_round for _, checkpoint in host.disk.checkpoints()]
    assert (3 in rounds, not host.node.save_status(job).error) == (has_survivor, has_survivor)


def test_first_non_finite_round_pauses_the_job_and_another_job_can_start() -> None:
    cluster = formed()
    cluster.hosts[2].infinite_rounds = frozenset({6})

    job = run_to_the_end(cluster)

    assert (job.state, job.round, job.skipped_rounds) == ("paused", 6, 0)
    assert job.reason.startswith("round 7 has failed: the gradients were not finite (on host-2)")
    assert job.advice.command == f"greedw resume {job.id} --lr 0.01"
    for host in cluster.hosts:
        paused = [note for note in host.notes if note.event == "job paused"]
        assert [note.fields["reason"] for note in paused] == [job.reason]
    # The state may be the cause, so it must not replace the checkpoint after the first epoch.
    assert newest_checkpoints(cluster) == [4, 4, 4]

    cluster.submit(1, epochs=1)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    assert [known.state for known in cluster.jobs(0)] == ["paused", "finished"]
