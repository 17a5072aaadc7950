"""Jobs run without their submitter, and without members whose devices are unsuitable."""

import random

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.node.events import JobLoaded
from greedw_p2p.cluster.node.scheduling.loading import JobLoading
from greedw_p2p.errors import Cause
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS
from greedw_p2p.testing.profiles import EXCLUSIONS
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run
from tests.support.node.clusters import cluster_of
from tests.support.node.excluded_members import (
    JOB,
    MODES,
    REFUSAL,
    make_unsuitable,
    submit_without_first,
    wait_for_progress,
)
from tests.support.node.job_queue import (
    LONG,
    SECOND_US,
    busy,
    queue,
    reply_to,
    status_of,
    wait_for_state,
)


def has_vote(cluster: SimCluster, number: int) -> bool:
    return cluster.oracle.liveness.newest_config().tie_breaker.node == cluster.hosts[number].node_id


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("hosts", [2, 3, 4])
def test_excluded_submitter_has_no_worker_and_gets_the_final_state(hosts: int, mode: str) -> None:
    cluster = SimCluster.formed(hosts, seed=hosts)
    submit_without_first(cluster, MODES[mode])
    reply = reply_to(cluster, 0, JOB)
    assert (reply.error, reply.chosen.members) == ("", hosts - 1)
    wait_for_state(cluster, JOB, "running")
    assert not cluster.hosts[0].workers
    assert has_vote(cluster, 0) == (hosts > 2)
    wait_for_state(cluster, JOB, "finished")
    cluster.run_for(3 * SECOND_US)
    assert any(note.event == "last state fetched" for note in cluster.hosts[0].notes)
    wait_for_state(cluster, cluster.submit(0), "finished")


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "origin"), [(2, 0), (2, 1), (3, 0)])
def test_queued_job_runs_without_the_tie_breaker(hosts: int, origin: int) -> None:
    cluster, first = busy(hosts)
    submit_without_first(cluster, origin=origin)
    assert reply_to(cluster, origin, JOB).error == ""
    cluster.stop_job(0, first)
    wait_for_state(cluster, JOB, "running")
    assert not cluster.hosts[0].workers
    wait_for_state(cluster, JOB, "finished")


def test_only_included_member_trains_solo_and_returns_the_vote_to_the_chosen_member() -> None:
    cluster = SimCluster.formed(2, seed=1)
    cluster.choose_tie_breaker(0, "host-0")
    cluster.run_for(SECOND_US)
    submit_without_first(cluster, epochs=LONG)
    assert wait_for_state(cluster, JOB, "running").mode.solo_trainer == "host-1"
    wait_for_progress(cluster, 0)
    assert has_vote(cluster, 1)
    cluster.stop_job(0, JOB)
    cluster.run_until(lambda: has_vote(cluster, 0), within_us=20 * SECOND_US)


def test_job_continues_when_one_of_two_included_members_leaves() -> None:
    cluster = SimCluster.formed(3, seed=2)
    submit_without_first(cluster, epochs=LONG)
    assert wait_for_state(cluster, JOB, "running").mode.standby == ()
    cluster.leave(1)
    cluster.run_until(lambda: has_vote(cluster, 2), within_us=30 * SECOND_US)
    wait_for_progress(cluster, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_job_without_its_submitter_finishes_after_a_restart(seed: int) -> None:
    rng, hosts = random.Random(seed), 2 + seed % 2  # noqa: S311
    cluster = SimCluster.formed(hosts, seed)
    submit_without_first(cluster, rng.choice(list(MODES.values())), epochs=20)
    wait_for_state(cluster, JOB, "running")
    cluster.run_until(lambda: bool(cluster.hosts[1].disk.checkpoints()), within_us=20 * SECOND_US)
    cluster.run_for(rng.randrange(3 * SECOND_US))
    victim = seed // 2 % hosts
    cluster.crash(victim)
    cluster.run_for(rng.randrange(8 * SECOND_US))
    cluster.restart(victim)
    wait_for_state(cluster, JOB, "finished", within_s=120)


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize(("hosts", "unsuitable"), [(2, 0), (2, 1), (3, 0), (3, 2)])
@pytest.mark.parametrize("cause", [Cause.NOT_ADMITTED, Cause.UNSUITABLE_DEVICE])
def test_unsuitable_member_is_left_out_with_a_note(
    hosts: int, unsuitable: int, is_queued: bool, cause: Cause
) -> None:
    (cluster, first), origin = busy(hosts), (unsuitable + 1) % hosts
    job = queue(cluster, origin, LONG) if is_queued else None
    make_unsuitable(cluster.hosts[unsuitable], cause)
    cluster.stop_job(0, first)
    wait_for_state(cluster, first, "stopped")
    job = job or queue(cluster, origin, LONG)
    wait_for_state(cluster, job, "running")
    wait_for_progress(cluster, origin, job)
    name = f"host-{unsuitable}"
    assert status_of(cluster, origin, job).warnings == (f"{name} is left out: {REFUSAL}",)
    for status in map(cluster.status, range(hosts)):
        assert [member.name for member in status.members if member.left_out] == [name]
        assert status.health_warnings == ()


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [2, 3])
def test_unsuitable_joiner_is_left_out_with_a_note(hosts: int) -> None:
    cluster = SimCluster.formed(hosts, seed=4)
    cluster.crash(1)
    for host in cluster.hosts:
        host.unit_us = 20_000
    job = queue(cluster, 0, LONG)
    make_unsuitable(cluster.hosts[1])
    cluster.restart(1)
    note = f"host-1 is left out: {REFUSAL}"
    cluster.run_until(lambda: note in status_of(cluster, 0, job).warnings, within_us=30 * SECOND_US)
    wait_for_progress(cluster, 0, job)


@pytest.mark.parametrize(
    ("machines", "secondaries", "error"),
    [
        (2, 0, "No machine of the job can run it"),
        (3, 0, "No machine of the job can run it"),
        (2, 1, "Too few machines can run it: without host-0 and host-1, only further GPUs"),
    ],
)
def test_job_is_refused_if_no_machine_suits_it(machines: int, secondaries: int, error: str) -> None:
    cluster = cluster_of(machines=machines, secondaries=secondaries)
    for number in range(1, machines):
        make_unsuitable(cluster.hosts[number])
    submit_without_first(cluster)
    assert f"cannot run it: {REFUSAL}\n{error}" in reply_to(cluster, 0, JOB).error
    assert has_vote(cluster, 0)


@pytest.mark.slow
def test_leaving_member_waits_for_the_member_that_will_need_the_vote() -> None:
    cluster = SimCluster.formed(3, seed=2)
    submit_without_first(cluster, MODES["together"], epochs=LONG)
    wait_for_state(cluster, JOB, "running")
    cluster.crash(2)
    cluster.run_for(3 * SECOND_US)
    cluster.leave(1)
    cluster.run_until(lambda: bool(cluster.hosts[1].replies), within_us=40 * SECOND_US)
    assert "the remaining members could not continue" in cluster.hosts[1].replies[0].error
    cluster.leave(1)
    cluster.restart(2)
    cluster.run_until(lambda: has_vote(cluster, 2), within_us=60 * SECOND_US)
    wait_for_progress(cluster, 0)


@pytest.mark.slow
def test_job_gets_the_vote_after_a_recovery_from_the_state_of_a_secondary_node() -> None:
    cluster = cluster_of(machines=3, secondaries=1)
    cluster.hosts[1].disk.full = True
    submit_without_first(cluster, MODES["together"], epochs=LONG)
    cluster.run_until(lambda: bool(cluster.hosts[3].disk.checkpoints()), within_us=20 * SECOND_US)
    cluster.hosts[1].disk.full = False
    for number in range(4):
        cluster.crash(number)
    for number in (0, 1, 3):
        cluster.restart(number)
    cluster.run_until(lambda: has_vote(cluster, 1), within_us=90 * SECOND_US)
    wait_for_progress(cluster, 1)


def test_only_included_member_saves_its_last_rounds_when_it_leaves() -> None:
    cluster = SimCluster.formed(2, seed=1)
    cluster.hosts[1].unit_us = 20_000
    job = cluster.submit(0, samples=64_000, alone=True, without=[0])
    wait_for_state(cluster, job, "running")
    cluster.run_for(5 * SECOND_US)
    cluster.leave(1)
    cluster.run_for(10 * SECOND_US)
    status = status_of(cluster, 0, job)
    saved = [c.entry.job.next_round for _, c in cluster.hosts[1].disk.checkpoints() if c.entry.job]
    assert max(saved) == status.round
    assert "greedw resume" in status.reason


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [2, 3])
def test_job_trains_if_a_former_leader_resets_the_mode_just_before_the_start(
    hosts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_prepare_job, loaded = JobLoading.on_prepare_job, JobLoading.loaded

    def confirm_and_reset(self: JobLoading, event: JobLoaded) -> None:
        loaded(self, event)
        if (request := self.request_for(JOB)) is not None and request.chosen is not None:
            on_prepare_job(self, cluster.hosts[0].member.id, replace(request, chosen=None))

    monkeypatch.setattr(JobLoading, "loaded", confirm_and_reset)
    cluster = SimCluster.formed(hosts, seed=1)
    submit_without_first(cluster, MODES["fastest"])
    wait_for_state(cluster, JOB, "finished")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [6, 13])
def test_jobs_that_leave_out_members_survive_random_faults(seed: int) -> None:
    assert run(plan_seed(seed, EXCLUSIONS, nodes=None, kinds=frozenset(KINDS))).fault == ""
