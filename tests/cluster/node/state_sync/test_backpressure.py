"""A script's job waits for disk space before a kept step, and the cluster stays usable."""

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings, ScriptSettings
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.testing.cluster import INITIAL_STATE, FaultHooks, SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.worker import measured_step_time
from tests.support.node.catching_up import SECOND_US, slow_down
from tests.support.specs import make_spec

from .large_jobs import report_slow_links

JOB = JobId("script")
STEPS = 60
KEPT = set(range(10, STEPS + 1, 10))

both_modes = pytest.mark.parametrize("solo", [False, True], ids=["rounds", "segments"])


class ScriptRun(FaultHooks):
    """A script's job on a cluster with one spare host. ``limits`` are the members' reports."""

    def __init__(self, *limits: int | None, solo: bool, standby: int | None = None) -> None:
        members = len(limits)
        cluster = self.cluster = SimCluster(members + 1, seed=5)
        self.solo = solo
        self.written: dict[str, set[int]] = {host.name: set() for host in cluster.hosts}
        self.kinds: set[EntryKind] = set()
        cluster.fault_hooks = self
        cluster.found()
        for number in range(1, members):
            cluster.join(number)
        self.wait(lambda: cluster.are_members(*range(members)))
        for number, host in enumerate(cluster.hosts):
            host.unit_us = (2_000 if number else 1_000) * (1 if standby is None else 10)
            if number == standby or (solo and standby is None and 0 < number < members):
                report_slow_links(cluster, number)
        cluster.run_for(2 * SECOND_US)
        script = ScriptSettings(STEPS, batches=STEPS, keep_every=(10,))
        spec = make_spec(
            id=JOB,
            kind=PROGRAM,
            data_dir="",
            data_digest=ContentDigest(b"data"),
            samples=16 * STEPS,
            held_out=0,
            epochs=1,
            batch=16,
            learning_rate=0.1,
            momentum=0.9,
            seed=5,
            payload_bytes=400_000,
            solo_enabled=solo,
            program=ProgramSettings(findings=ProgramFindings(script=script)),
        )
        self.report(*limits)
        origin = cluster.hosts[0]
        origin.load_for_submission(spec, INITIAL_STATE)
        step_time = measured_step_time(spec, origin.unit_us)
        origin.deliver(events.SubmitJob(1_000, spec, INITIAL_STATE, step_time))

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        if isinstance(effect, effects.WriteCheckpoint):
            self.written[host.name].add(effect.checkpoint.entry.job.next_round)
        elif isinstance(effect, effects.Committed) and effect.entry.kind.trains:
            self.kinds.add(effect.entry.kind)

    def report(self, *limits: int | None, job: JobId = JOB) -> None:
        for host, limit in zip(self.cluster.hosts, limits, strict=False):
            host.deliver(events.StorageReported(job, limit))

    def wait(self, condition) -> None:
        self.cluster.run_until(condition, within_us=30 * SECOND_US)

    def wait_for_job(self, state: str, rounds: int, waits_for: str = "") -> None:
        def shows(number: int) -> bool:
            jobs = [(j.id, j.state, j.round, j.waits_for) for j in self.cluster.jobs(number)]
            return (JOB, state, rounds, waits_for) in jobs

        self.wait(lambda: all(shows(n) for n, h in enumerate(self.cluster.hosts) if h.is_up))

    def rounds_before(self, kept: int) -> int:
        return kept - (10 if self.solo else 1)

    def wait_before(self, kept: int, names: str) -> None:
        self.wait_for_job("running", self.rounds_before(kept), f"disk space on {names}")

    def count(self, event: str) -> int:
        return sum(note.event == event for host in self.cluster.hosts for note in host.notes)


@pytest.mark.slow
@both_modes
def test_job_waits_without_alarms_until_half_of_the_members_have_space(solo: bool) -> None:
    run = ScriptRun(None, 29, 10, solo=solo)
    cluster = run.cluster
    run.wait_before(30, "host-1 and host-2")
    entries = cluster.oracle.entries
    cluster.run_for(70 * SECOND_US)
    assert cluster.oracle.entries == entries
    for status in cluster.statuses():
        (warning,) = status.health_warnings
        assert "waits for disk space on host-1 and host-2" in warning.text
        assert not status.pause
    assert run.count("job waits") == 3

    run.report(40, 20, 50)
    run.wait_before(50, "host-0 and host-1")
    assert all(len(status.health_warnings) == 1 for status in cluster.statuses())
    run.report(None, -1, 10**30)
    run.wait_for_job("finished", STEPS)
    assert run.kinds == {EntryKind.SEGMENT if solo else EntryKind.ROUND}
    assert run.count("ballot started") == run.count("worker lost") == 0
    assert not any(status.health_warnings for status in cluster.statuses())


def test_solo_trainer_needs_space_itself_and_writes_every_kept_state() -> None:
    run = ScriptRun(10, None, solo=True)
    run.wait_before(20, "host-0")
    run.report(None, 0)
    run.wait_for_job("finished", STEPS)
    run.wait(lambda: run.written["host-0"] >= KEPT)


def test_slow_participant_gets_every_kept_state_if_only_it_has_space() -> None:
    run = ScriptRun(0, None, solo=False)
    slow_down(run.cluster, 1, 2)
    run.wait_for_job("finished", STEPS)
    run.wait(lambda: run.written["host-1"] >= KEPT)


@both_modes
def test_report_for_another_job_gives_no_space(solo: bool) -> None:
    run = ScriptRun(None, None, solo=solo)
    run.report(None, None, job=JobId("earlier"))
    run.wait_before(10, "host-0 and host-1")


@pytest.mark.slow
def test_standby_member_neither_counts_nor_copies_the_state_at_every_wait() -> None:
    run = ScriptRun(20, 20, 20, None, None, solo=True, standby=4)
    for kept in (30, 40, 50):
        run.report(*[kept - 10] * 3)
        run.wait_for_job("running", kept - 1, "disk space on host-0, host-1 and host-2")
    assert run.cluster.jobs(0)[-1].mode.standby == ("host-4",)
    assert run.count("state installed") <= 1
    run.report(None)
    run.wait_for_job("finished", STEPS)


def test_segment_ends_before_its_kept_step_if_the_space_shrinks() -> None:
    run = ScriptRun(10, 10, solo=True)
    run.wait_before(20, "host-0 and host-1")
    run.cluster.hosts[0].unit_us = 5_000
    run.report(20)
    run.report(10)
    run.cluster.run_for(10 * SECOND_US)
    job = run.cluster.jobs(1)[-1]
    assert 10 < job.round < 20
    assert job.waits_for


@pytest.mark.slow
@both_modes
def test_member_without_a_worker_neither_counts_nor_takes_over(solo: bool) -> None:
    run = ScriptRun(10, 10, 10, solo=solo)
    run.wait_before(20, "host-0, host-1 and host-2")
    run.cluster.hosts[2].kill_worker(JOB, "out of memory")
    run.report(10, 10, None)
    run.wait_before(20, "host-0 and host-1")
    entries = run.cluster.oracle.entries
    run.cluster.run_for(15 * SECOND_US)
    assert run.cluster.oracle.entries == entries
    run.report(None, 10, 10)
    run.wait_for_job("finished", STEPS)


@pytest.mark.slow
@both_modes
def test_members_join_leave_and_fail_and_jobs_queue_and_stop_during_the_wait(solo: bool) -> None:
    run = ScriptRun(10, 10, 10, solo=solo)
    cluster = run.cluster
    run.wait_before(20, "host-0, host-1 and host-2")
    cluster.join(3)
    run.report(10, 10, 10, 10)
    run.wait(lambda: cluster.are_members(0, 1, 2, 3) and not cluster.status(3).catching_up)
    cluster.leave(2)
    run.wait_before(20, "host-0, host-1 and host-3")
    cluster.crash(0)
    run.wait(lambda: cluster.jobs(1)[-1].waits_for == "disk space on host-1 and host-3")
    queued = cluster.submit(1, may_queue=True)
    run.wait(lambda: any(job.state == "queued" for job in cluster.jobs(3)))
    cluster.stop_job(3, JOB)
    run.wait(lambda: cluster.job_state(1) == "finished")
    first, second = cluster.jobs(1)
    assert (first.state, first.waits_for, second.id) == ("stopped", "", queued)
    assert first.round < 20


@pytest.mark.slow_variants
@both_modes
def test_coordinated_restart_completes_during_the_wait(solo: bool) -> None:
    run = ScriptRun(10, 10, solo=solo)
    cluster = run.cluster
    run.wait_before(20, "host-0 and host-1")
    restart = events.Restart(cluster.status(0).committed + 3)
    for host in cluster.hosts:
        host.deliver(restart)
    run.wait(lambda: all(host.disk.incarnation == 2 for host in cluster.hosts[:2]))
    run.wait_before(20, "host-0 and host-1")  # the new incarnations have not reported
    run.report(None, None)
    run.wait_for_job("finished", STEPS)
