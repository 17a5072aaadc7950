"""Members excluded from a job never load it, but still vote on other entries."""

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import ContentDigest, JobId, LineageId
from greedw_p2p.testing.cluster import INITIAL_STATE, SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import RequestFault
from tests.support.node.job_queue import status_of
from tests.support.specs import make_spec

SECOND_US = 1_000_000
REQUEST = 77
JOB = JobId("sim-without")


def submit(cluster: SimCluster, number: int, *left_out: int, epochs: int = 2) -> None:
    """Submit a job with slow rounds at host ``number``, excluding the hosts ``left_out``."""
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 10
    spec = make_spec(
        id=JOB,
        kind="mnist-2nn",
        data_dir="",
        data_digest=ContentDigest(b"data"),
        samples=64,
        held_out=8,
        epochs=epochs,
        batch=16,
        learning_rate=0.1,
        momentum=0.9,
        seed=1,
        excluded_nodes=tuple(sorted(cluster.hosts[n].node_id for n in left_out)),
    )
    cluster.hosts[number].load_for_submission(spec, INITIAL_STATE)
    cluster.hosts[number].deliver(events.SubmitJob(REQUEST, spec, INITIAL_STATE))


@pytest.mark.slow_variants
@pytest.mark.parametrize("left_out", range(3))
def test_job_finishes_without_excluded_member_regardless_of_leader(left_out: int) -> None:
    cluster = SimCluster.formed(3, seed=11)
    others = [number for number in range(3) if number != left_out]
    cluster.hosts[left_out].refusal_reason = "it was asked"
    submit(cluster, others[0], left_out)
    cluster.run_until(lambda: cluster.job_state(left_out) == "finished", within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US)
    assert not any(note.event == "job refused here" for note in cluster.hosts[left_out].notes)
    digests = cluster.jobs(left_out)[-1].digests
    assert sorted(digests) == [f"host-{number}" for number in others]
    assert len(set(digests.values())) == 1
    # The excluded member participates normally in the next job.
    cluster.hosts[left_out].refusal_reason = ""
    cluster.submit(left_out)
    cluster.run_until(
        lambda: len(cluster.jobs(others[0])[-1].digests) == 3, within_us=60 * SECOND_US
    )


@pytest.mark.slow
def test_excluded_member_is_shown_in_status_and_causes_no_warnings() -> None:
    cluster = SimCluster.formed(4, seed=3)
    submit(cluster, 1, 2, epochs=10_000)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.run_for(65 * SECOND_US)
    for number in range(4):
        status = cluster.status(number)
        assert [member.name for member in status.members if member.left_out] == ["host-2"]
        assert (status.health_warnings, status.pause, status.catching_up) == ((), "", "")
        assert sorted(status.topology.shares) == ["host-0", "host-1", "host-3"]
        assert sum(status.topology.shares.values()) == 16


def test_excluded_member_reports_status_when_no_participant_is_reachable() -> None:
    cluster = SimCluster.formed(3, seed=3)
    submit(cluster, 1, 2, epochs=10_000)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.crash(0)
    cluster.crash(1)
    cluster.run_for(10 * SECOND_US)
    status = cluster.status(2)
    assert status.state is NodeState.FROZEN
    assert sorted(status.topology.unreachable) == ["host-0", "host-1"]
    assert status.topology.shares == {}
    assert [member.share for member in status.members] == [0, 0, 0]


def test_excluded_member_reports_status_while_all_participants_leave() -> None:
    cluster = SimCluster.formed(3, seed=3)
    submit(cluster, 1, 2, epochs=10_000)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.leave(0)
    cluster.leave(1)
    for _ in range(400):
        cluster.run_for(SECOND_US // 10)
        assert "host-2" in [member.name for member in cluster.status(2).members]
    job = cluster.jobs(2)[-1]
    assert job.state == "failed"
    assert job.reason.splitlines() == [
        (
            "too few of the job's machines remain in the cluster; when they are back, use greedw "
            "resume"
        ),
        "host-2 is left out (--without)",
    ]


def test_job_that_excludes_all_members_is_refused() -> None:
    cluster = SimCluster.formed(3, seed=5)
    submit(cluster, 1, 0, 1, 2)
    cluster.run_until(lambda: cluster.hosts[1].replies != [], within_us=20 * SECOND_US)
    reply = cluster.hosts[1].replies[-1]
    assert reply.fault is RequestFault.USAGE
    assert reply.error == "without host-0 and host-1 and host-2, no machine would be left"


def test_excluded_member_votes_on_evictions_and_on_stopping_the_job() -> None:
    cluster = SimCluster.formed(3, seed=9)
    submit(cluster, 0, 2, epochs=10_000)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.crash(1)
    cluster.run_for(5 * SECOND_US)
    assert "host-2 is left out" in cluster.status(0).pause
    cluster.evict(0, 1)
    cluster.run_until(lambda: len(cluster.status(0).members) == 2, within_us=60 * SECOND_US)
    before = cluster.jobs(0)[-1].round
    cluster.run_until(lambda: cluster.jobs(0)[-1].round > before, within_us=60 * SECOND_US)
    cluster.stop_job(2, JOB)
    cluster.run_until(lambda: cluster.job_state(2) == "stopped", within_us=60 * SECOND_US)


@pytest.mark.slow
def test_restarted_excluded_member_waits_for_job_to_end_and_reports_why() -> None:
    cluster = SimCluster.formed(4, seed=21)
    cluster.hosts[3].refusal_reason = "it was asked"
    submit(cluster, 0, 3, epochs=12)
    cluster.run_until(lambda: cluster.job_state(3) == "running", within_us=20 * SECOND_US)
    cluster.crash(3)
    cluster.run_for(SECOND_US)
    cluster.restart(3)
    cluster.run_until(lambda: "without" in cluster.status(3).pause, within_us=20 * SECOND_US)
    assert "when job sim-without has ended" in cluster.status(3).pause
    cluster.run_until(lambda: cluster.status(3).state is NodeState.MEMBER, within_us=90 * SECOND_US)
    assert cluster.job_state(0) == "finished"
    assert not any(note.event == "worker failed" for note in cluster.hosts[3].notes)


def with_late_hosts(seed: int) -> tuple[SimCluster, JobSpec]:
    """Return two members and three further hosts, and a job that names the members."""
    cluster = SimCluster(5, seed)
    cluster.found()
    cluster.run_for(SECOND_US)
    cluster.join(1)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=60 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 10
    named = tuple(sorted(host.node_id for host in cluster.hosts[:2]))
    fields = {"data_dir": "", "data_digest": ContentDigest(b"data"), "samples": 64, "held_out": 8}
    spec = make_spec(id=JOB, kind="mnist-2nn", epochs=10, batch=16, **fields)
    return cluster, replace(spec, named_nodes=named)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("phase", ["running", "queued"])
def test_job_on_named_nodes_never_reaches_later_members(phase: str, seed: int) -> None:
    cluster, spec = with_late_hosts(seed)
    ahead = cluster.submit(0, epochs=10_000) if phase == "queued" else None
    cluster.run_for(5 * SECOND_US * bool(ahead))
    cluster.hosts[0].load_for_submission(spec, INITIAL_STATE)
    cluster.hosts[0].deliver(events.SubmitJob(REQUEST, spec, INITIAL_STATE, may_queue=True))
    cluster.run_until(lambda: status_of(cluster, 0, JOB).state == phase, within_us=60 * SECOND_US)
    reached: list[effects.Effect] = []
    observe = cluster.observe

    def record(host: SimHost, effect: effects.Effect, lineage: LineageId) -> None:
        is_transfer = isinstance(effect, effects.LoadJob | effects.StoreJob)
        if is_transfer and host in cluster.hosts[2:] and JOB in repr(effect):
            reached.append(effect)
        observe(host, effect, lineage)

    cluster.observe = record  # type: ignore[method-assign]
    for number in (2, 3, 4):  # they are a majority, which the job must not need
        cluster.join(number)
    cluster.run_for(20 * SECOND_US)
    assert status_of(cluster, 4, JOB).state == phase
    if ahead:
        assert cluster.are_members(*range(5))
        cluster.stop_job(0, ahead)
    cluster.run_until(
        lambda: status_of(cluster, 0, JOB).state == "finished", within_us=600 * SECOND_US
    )
    cluster.run_until(lambda: cluster.are_members(*range(5)), within_us=60 * SECOND_US)
    cluster.run_for(5 * SECOND_US)

    assert reached == []
    assert sorted(status_of(cluster, 0, JOB).digests) == ["host-0", "host-1"]
