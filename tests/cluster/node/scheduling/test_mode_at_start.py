"""The leader chooses a job's execution mode from the members' timings when the job starts."""

import pytest

from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import NO_STATE
from greedw_p2p.plan.mode_records import ModeName
from greedw_p2p.wire.messages import JobPrepared
from tests.support.node.clusters import SECOND_US, formed


def submit(cluster, origin, **options):
    return cluster.submit(origin, samples=6_400, epochs=1, auto_steps=True, **options)


def finished_spec(cluster, number, job):
    ledger = cluster.hosts[number].node.ledger
    cluster.run_until(
        lambda: ledger.job and (ledger.job.spec.id, ledger.job.phase) == (job, JobPhase.FINISHED),
        within_us=100 * SECOND_US,
    )
    return ledger.job.spec


def leader_of(cluster):
    return [host.node_id for host in cluster.hosts].index(cluster.hosts[0].node.ledger.leader)


@pytest.mark.slow_variants
@pytest.mark.parametrize("origin", [0, 2])
def test_submitter_learns_the_mode_that_every_members_timing_has_led_to(origin):
    cluster = formed(200, 100, 400, load_s=3)
    spec = finished_spec(cluster, origin, submit(cluster, origin))
    chosen = cluster.hosts[origin].replies[-1].chosen
    assert (chosen.mode.name, chosen.fastest) == (ModeName.LOCAL_SGD, cluster.hosts[1].node_id)
    assert spec.mode.local.round_steps == chosen.mode.local_steps
    assert not any(host.disk.queued_jobs or host.disk.durable.queue for host in cluster.hosts)


def test_next_leader_chooses_again_after_the_workers_have_changed_their_mode():
    cluster, changed = formed(100, 100, 100, load_s=1), []

    def is_confirmation(host, send):
        if found := isinstance(send.message, JobPrepared) and send.message.chosen is not None:
            changed.append(host)
        return found

    cluster.loses = is_confirmation
    origin = (leader_of(cluster) + 1) % 3
    job = submit(cluster, origin)
    cluster.run_until(lambda: len(set(changed)) > 1, within_us=20 * SECOND_US)
    cluster.crash(leader_of(cluster))
    cluster.loses = lambda *_: False
    assert finished_spec(cluster, origin, job).mode.local.members == 2
    assert cluster.hosts[origin].replies[-1].chosen.members == 2


@pytest.mark.slow
def test_queued_job_gets_its_mode_from_the_members_that_are_present_at_its_start():
    cluster = formed(100, 100, 100)
    first = cluster.submit(0, epochs=100_000)
    job = submit(cluster, 2, may_queue=True)
    cluster.run_until(lambda: cluster.hosts[2].replies, within_us=20 * SECOND_US)
    assert cluster.hosts[2].replies[-1].chosen.members == 3
    cluster.crash(2)
    cluster.stop_job(0, first)
    assert finished_spec(cluster, 0, job).mode.local.members == 2


@pytest.mark.slow
def test_member_that_is_still_loading_at_the_start_joins_in_the_chosen_mode():
    cluster = formed(2_000, 2_000, 2_000, load_s=12)
    job = cluster.submit(0, samples=6_400, epochs=100, alone=True, auto_steps=True)
    late, ledger = cluster.hosts[2], cluster.hosts[0].node.ledger
    cluster.run_until(lambda: ledger.running_job, within_us=11 * SECOND_US)
    assert late.workers[job].is_loading
    cluster.run_until(lambda: len(ledger.entry.contributions) == 3, within_us=60 * SECOND_US)
    assert late.workers[job].spec == ledger.job.spec


def test_member_without_the_listed_state_catches_up_after_the_start():
    cluster = formed(100, 100)
    late, load = cluster.hosts[1], cluster.hosts[1].data.load
    late.data.load = lambda request: load(LoadJob(request.spec, NO_STATE, request.holder))
    assert finished_spec(cluster, 1, submit(cluster, 0)).mode.local is not None
    assert "state installed" in [note.event for note in late.notes]
