"""A member that fails admission is left out by its cause, whatever the text of its refusal is."""

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.node.events import JobRefused, JobStored, SubmitJob
from greedw_p2p.cluster.node.scheduling.queue_storage import REFUSED_RETRY_US
from greedw_p2p.cluster.node.scheduling.refusals import ADMISSION_HINT
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause, DataSetError
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.excluded_members import wait_for_progress
from tests.support.node.job_queue import (
    LONG,
    SECOND_US,
    busy,
    queue,
    reply_to,
    status_of,
    wait_for_state,
)

REASON = "its loss is 0.9 instead of 0.7"
NOT_ADMITTED = Diagnosis(Cause.NOT_ADMITTED)


def fail_admission(host):
    host.refusal_reason = REASON
    host.data.refusal_cause = Cause.NOT_ADMITTED


def count(host, event):
    return sum(note.event == event for note in host.notes)


def wait_for_warning(cluster, job, *, on, about):
    def has_warning():
        status = status_of(cluster, on, job)
        return status is not None and status.warnings == (f"host-{about} is left out: {REASON}",)

    cluster.run_until(has_warning, within_us=30 * SECOND_US)


def rewrite_events(monkeypatch, host, kind, **fields):
    """Change the fields of a host's events of one kind, and return the list of those events."""
    deliver = host.deliver
    events = []

    def rewrite(event):
        if isinstance(event, kind):
            event = replace(event, **fields)
            events.append(event)
        deliver(event)

    monkeypatch.setattr(host, "deliver", rewrite)
    return events


def test_job_is_refused_with_its_cause_and_a_remedy_if_no_member_is_admitted():
    cluster = SimCluster.formed(2, seed=1)
    fail_admission(cluster.hosts[1])
    reply = reply_to(cluster, 0, cluster.submit(0, without=[0]))
    assert reply.error == f"host-1 cannot run it: {REASON}\n{ADMISSION_HINT}"
    assert reply.diagnosis == NOT_ADMITTED


@pytest.mark.parametrize(("cause", "without"), [(Cause.NOT_ADMITTED, [0]), (Cause.UNSPECIFIED, [])])
def test_refusal_with_its_own_remedy_gets_no_general_one(monkeypatch, cause, without):
    cluster = SimCluster.formed(2 if without else 3, seed=1)
    fail_admission(cluster.hosts[1])
    diagnosis = Diagnosis.of(DataSetError(REASON, hint="seed it", cause=cause))
    rewrite_events(monkeypatch, cluster.hosts[1], JobRefused, diagnosis=diagnosis)
    reply = reply_to(cluster, 0, cluster.submit(0, without=without))
    assert reply.error == f"host-1 cannot run it: {REASON}"


@pytest.mark.parametrize(("field", "refusals"), [("unsuitable_nodes", 0), ("late_nodes", 1)])
def test_hand_over_starts_without_a_member_that_refuses_it(monkeypatch, field, refusals):
    cluster = SimCluster.formed(3, seed=1)
    origin, slow, refuser = cluster.hosts
    slow.load_us = SECOND_US
    refuser.refusal_reason = "it lacks a file"
    rewrite_events(monkeypatch, origin, SubmitJob, **{field: (refuser.node_id,)})
    assert reply_to(cluster, 0, cluster.submit(0)).error == ""
    assert count(refuser, "job refused here") == refusals


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "failing"), [(2, 0), (2, 1), (3, 0), (3, 2)])
def test_member_whose_replaced_worker_fails_admission_is_left_out(hosts, failing):
    cluster, job = busy(hosts)
    host = cluster.hosts[failing]
    host.workers[job].fail(REASON, saves=False, diagnosis=NOT_ADMITTED)
    other = (failing + 1) % hosts
    wait_for_warning(cluster, job, on=other, about=failing)
    cluster.run_for(20 * SECOND_US)
    wait_for_progress(cluster, other, job)
    assert count(host, "worker failed") == 1


@pytest.mark.slow
def test_job_fails_with_its_cause_if_all_replaced_workers_fail_admission():
    cluster, job = busy(2)
    for host in cluster.hosts:
        host.workers[job].fail(REASON, saves=False, diagnosis=NOT_ADMITTED)
    status = wait_for_state(cluster, job, "failed")
    assert status.cause == Cause.NOT_ADMITTED
    assert status.reason.startswith(REASON)
    assert status.reason.endswith(ADMISSION_HINT)


@pytest.mark.slow
def test_submitter_that_was_absent_at_the_start_of_its_queued_job_gets_the_warning():
    cluster, first = busy(4)
    job = queue(cluster, 3, LONG)
    fail_admission(cluster.hosts[2])
    cluster.crash(3)
    cluster.stop_job(0, first)
    wait_for_state(cluster, job, "running")
    cluster.run_for(10 * SECOND_US)
    cluster.restart(3)
    wait_for_warning(cluster, job, on=3, about=2)
    assert count(cluster.hosts[2], "job refused here") == 1


@pytest.mark.slow
def test_member_that_fails_admission_for_the_queue_does_not_try_again(monkeypatch):
    cluster, first = busy(3)
    refusal = {"error": REASON, "is_refusal": True, "diagnosis": NOT_ADMITTED}
    attempts = rewrite_events(monkeypatch, cluster.hosts[2], JobStored, **refusal)
    job = queue(cluster, 1, LONG)
    cluster.run_for(REFUSED_RETRY_US + 5 * SECOND_US)
    cluster.stop_job(0, first)
    wait_for_warning(cluster, job, on=1, about=2)
    wait_for_progress(cluster, 1, job)
    assert len(attempts) == 1
