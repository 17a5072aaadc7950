"""Jobs wait in a replicated queue, and start in order."""

import pytest

from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.cluster.node.scheduling.queue_changes import FILES_WAIT_TICKS
from greedw_p2p.limits import QUEUE_LENGTH_MAX, TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Propose, RequestFault, RequestKind
from tests.support.node.job_queue import (
    LONG,
    SECOND_US,
    busy,
    queue,
    reply_to,
    status_of,
    wait_for_state,
)


def started(host: SimHost) -> list[object]:
    return [note.fields["job"] for note in host.notes if note.event == "job started"]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("hosts", "alone"), [(1, True), (2, False), (3, False), (3, True)])
def test_queued_jobs_have_positions_and_no_workers_and_run_in_order(
    hosts: int, alone: bool
) -> None:
    cluster, first = busy(hosts, alone=alone)
    second, third = queue(cluster, hosts - 1), queue(cluster, 0)
    wait_for_state(cluster, third, "queued")
    for number, host in enumerate(cluster.hosts):
        listed = [(job.id, job.state, job.position) for job in cluster.jobs(number)]
        assert listed == [(second, "queued", 1), (third, "queued", 2), (first, "running", None)]
        assert (list(host.workers), host.disk.queued_jobs) == ([first], {second, third})
    cluster.stop_job(0, first)
    wait_for_state(cluster, third, "finished")
    for host in cluster.hosts:
        assert started(host) == [first, second, third]
        assert host.disk.queued_jobs == set()


def test_job_that_may_wait_starts_directly_on_an_idle_cluster() -> None:
    cluster = SimCluster.formed(3, 5)
    job = queue(cluster, 1, LONG)
    assert wait_for_state(cluster, job, "running").position is None
    assert not any(host.disk.queued_jobs for host in cluster.hosts)


def test_simultaneous_submissions_on_an_idle_cluster_all_run() -> None:
    cluster = SimCluster.formed(3, 5)
    jobs = [cluster.submit(number, epochs=1, may_queue=True) for number in range(3)]
    for number, job in enumerate(jobs):
        assert reply_to(cluster, number, job).error == ""
        wait_for_state(cluster, job, "finished")
    assert sorted(map(str, started(cluster.hosts[0]))) == jobs


def test_job_that_may_not_wait_cannot_overtake_the_queue() -> None:
    cluster, first = busy(3)
    queue(cluster, 1)
    for host in cluster.hosts:
        host.load_us = 3 * SECOND_US
    cluster.stop_job(0, first)
    wait_for_state(cluster, first, "stopped")
    assert reply_to(cluster, 2, cluster.submit(2)).fault is RequestFault.BUSY


@pytest.mark.slow
@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("submitter", [0, 2])
def test_acknowledged_job_survives_the_death_of_any_member(submitter: int, victim: int) -> None:
    cluster, first = busy(3)
    job = queue(cluster, submitter)
    cluster.lose_power(victim)
    survivor = (victim + 1) % 3
    cluster.run_for(5 * SECOND_US)
    cluster.stop_job(survivor, first)
    wait_for_state(cluster, job, "finished")
    assert started(cluster.hosts[survivor]) == [first, job]


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [1, 3])
def test_queue_survives_a_power_failure_that_returns_to_an_older_checkpoint(hosts: int) -> None:
    cluster, first = busy(hosts)
    cluster.run_until(
        lambda: all(host.disk.checkpoints() for host in cluster.hosts), within_us=10 * SECOND_US
    )
    stopped, kept = queue(cluster, 0), queue(cluster, hosts - 1)
    cluster.stop_job(0, stopped)
    wait_for_state(cluster, stopped, "stopped")
    for number in range(hosts):
        cluster.lose_power(number)
    for number in range(hosts):
        cluster.restart(number)
    wait_for_state(cluster, first, "running")
    assert wait_for_state(cluster, kept, "queued").position == 1
    cluster.run_for(2 * SECOND_US)  # the job loads its checkpoint
    cluster.stop_job(0, first)
    wait_for_state(cluster, kept, "finished")
    assert started(cluster.hosts[0]) == [first, kept]


def test_job_starts_again_if_power_fails_before_its_first_checkpoint() -> None:
    cluster, first = busy(3)
    job = queue(cluster, 1)
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "running")
    for number in range(3):
        cluster.lose_power(number)
    for number in range(3):
        cluster.restart(number)
    assert wait_for_state(cluster, job, "finished").round == 4


@pytest.mark.slow
def test_job_is_not_reported_as_queued_before_another_member_has_it() -> None:
    cluster, _ = busy(2)
    cluster.hosts[1].queue_files.transfer_us = 20 * SECOND_US
    job = cluster.submit(0, may_queue=True)  # the oldest of two members is a quorum
    cluster.run_for(19 * SECOND_US)
    assert [reply for reply in cluster.hosts[0].replies if reply.job == job] == []
    wait_for_state(cluster, job, "preparing", within_s=0)
    assert reply_to(cluster, 0, job).error == ""


def test_later_members_copy_the_job_so_that_all_its_first_holders_may_leave() -> None:
    cluster = SimCluster(2, 5)
    cluster.found().unit_us = cluster.hosts[1].unit_us = 20_000
    first = cluster.submit(0, epochs=LONG)
    wait_for_state(cluster, first, "running")
    job = queue(cluster, 0)
    cluster.join(1)
    cluster.run_until(lambda: job in cluster.hosts[1].disk.queued_jobs, within_us=10 * SECOND_US)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=10 * SECOND_US)
    cluster.leave(0)
    cluster.run_until(lambda: not cluster.hosts[0].is_up, within_us=10 * SECOND_US)
    cluster.stop_job(1, first)
    wait_for_state(cluster, job, "finished")


def test_stop_removes_a_queued_job_and_its_files() -> None:
    cluster, first = busy(3)
    removed, kept = queue(cluster, 1), queue(cluster, 1)
    cluster.stop_job(2, removed)
    assert reply_to(cluster, 2, removed).error == ""
    assert wait_for_state(cluster, removed, "stopped").reason == "stopped by a user at host-2"
    assert wait_for_state(cluster, kept, "queued").position == 1
    wait_for_state(cluster, first, "running", within_s=0)
    assert all(host.disk.queued_jobs == {kept} for host in cluster.hosts)


@pytest.mark.slow_variants
@pytest.mark.parametrize("after_us", [0, 100_000, 300_000, 600_000])
def test_canceled_submission_never_runs(after_us: int) -> None:
    cluster, first = busy(3)
    job = cluster.submit(1, may_queue=True)
    cluster.run_for(after_us)
    cluster.stop_job(1, job)
    cluster.run_for(3 * SECOND_US)
    cluster.stop_job(0, first)
    cluster.run_for(5 * SECOND_US)
    for host in cluster.hosts:
        assert (started(host), host.workers, host.disk.queued_jobs) == ([first], {}, set())


@pytest.mark.slow
def test_full_queue_refuses_a_job() -> None:
    cluster, _ = busy(2)
    for _ in range(QUEUE_LENGTH_MAX):
        queue(cluster, 0)
    job = cluster.submit(1, may_queue=True)
    reply = reply_to(cluster, 1, job)
    assert reply.fault is RequestFault.BUSY
    assert reply.error.startswith(f"the queue is full: it holds {QUEUE_LENGTH_MAX} jobs")
    assert job not in {*cluster.hosts[1].workers, *cluster.hosts[1].disk.queued_jobs}


def test_member_that_cannot_store_the_job_fails_its_submission() -> None:
    cluster, _ = busy(3)
    cluster.hosts[2].disk.full = True
    reply = reply_to(cluster, 0, cluster.submit(0, may_queue=True))
    assert reply.fault is RequestFault.UNFIT
    assert reply.error.startswith("host-2 cannot run it: the disk is full")


def test_job_that_cannot_start_fails_with_its_reason_and_the_next_one_runs() -> None:
    cluster, first = busy(3)
    failing, following = queue(cluster, 0), queue(cluster, 0)
    for host in cluster.hosts[1:]:
        host.refusal_reason = "no module named timm"
    cluster.stop_job(0, first)
    cluster.run_until(
        lambda: all(any(n.event == "job refused here" for n in h.notes) for h in cluster.hosts[1:]),
        within_us=10 * SECOND_US,
    )
    for host in cluster.hosts:
        host.refusal_reason = ""
    reason = wait_for_state(cluster, failing, "failed").reason
    assert reason == (
        "host-1 and host-2 cannot run it: no module named timm\n"
        "To train without them: --without host-1 --without host-2"
    )
    wait_for_state(cluster, following, "finished")
    assert not any(failing in host.workers for host in cluster.hosts)


def test_queued_job_starts_without_a_member_that_refuses_it() -> None:
    cluster, first = busy(3)
    job = queue(cluster, 0)
    cluster.hosts[2].refusal_reason = "no module named timm"
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "finished")


@pytest.mark.slow
def test_job_whose_submitter_dies_before_any_copy_does_not_block_the_queue() -> None:
    cluster, first = busy(3)
    orphan = cluster.submit(2, may_queue=True)
    cluster.run_until(lambda: status_of(cluster, 0, orphan) is not None, within_us=5 * SECOND_US)
    cluster.crash(2)
    following = queue(cluster, 1)
    cluster.stop_job(0, first)
    wait_s = FILES_WAIT_TICKS * TICK_US // SECOND_US + 10
    reason = wait_for_state(cluster, orphan, "failed", wait_s).reason
    assert reason.startswith("no reachable machine has the job's files")
    wait_for_state(cluster, following, "finished")


def test_paused_job_lets_the_next_one_start() -> None:
    cluster, first = busy(3)
    job = queue(cluster, 1)
    cluster.hosts[0].infinite_rounds = frozenset(range(4, 1000))
    wait_for_state(cluster, first, "paused")
    wait_for_state(cluster, job, "finished")


def test_next_job_waits_until_a_lagging_member_has_the_previous_final_state() -> None:
    cluster, first = busy(3)
    job = queue(cluster, 0, LONG)
    lagging = cluster.hosts[2]
    lagging.snapshot_us = 8 * SECOND_US
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "running")
    saved = [checkpoint.entry.job for _, checkpoint in lagging.disk.checkpoints()]
    assert [(state.spec.id, state.phase) for state in saved if state].count((first, "stopped"))


def test_delayed_request_does_not_queue_a_job_again() -> None:
    cluster, first = busy(3)
    requests: list[Propose] = []

    def record(_host: SimHost, send: Send) -> bool:
        if isinstance(send.message, Propose) and send.message.kind is RequestKind.QUEUE_JOB:
            requests.append(send.message)
        return False

    cluster.loses = record
    follower = next(n for n in range(3) if cluster.status(0).leader != f"host-{n}")
    job = queue(cluster, follower)
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "finished")
    for host in cluster.hosts:
        if host is not cluster.hosts[follower]:
            cluster.send_control(cluster.hosts[follower], Send(host.member.id, requests[0]))
    cluster.run_for(3 * SECOND_US)
    assert [status.position for status in cluster.jobs(0)] == [None, None]
