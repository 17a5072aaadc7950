"""The job history and its audit trails persist across daemon restarts."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest

from greedw_daemon.cluster.state_dir import HISTORY, StateDir
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_p2p.cluster.log.audit import AuditTrail
from greedw_p2p.cluster.log.audit_report import NodeShare, RoundSpan
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX, JobRecord, Rounds
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId, StateDigest
from tests.support.daemon.history_records import NODE, record


def history_with(directory: StateDir, *records: JobRecord) -> JobHistoryStore:
    async def write() -> JobHistoryStore:
        history = JobHistoryStore(directory)
        for one in records:
            history.update([one])
        async with asyncio.timeout(30):
            await history.close()
        return history

    return asyncio.run(write())


@pytest.fixture
def directory(tmp_path: Path) -> Iterable[StateDir]:
    with StateDir.open(tmp_path / "node") as opened:
        yield opened


def test_jobs_and_audits_survive_a_restart(directory: StateDir) -> None:
    history_with(directory, record("job-1"), record("job-2", rounds=(0, 1, 3)))
    history = JobHistoryStore(directory)
    assert [job.id for job in history.status_entries(set())] == ["job-1", "job-2"]
    assert [job.id for job in history.status_entries({"job-1"})] == ["job-2"]
    whole, gap = (history.audit(job, (), lambda _: "a") for job in ("job-1", "job-2"))
    assert (whole.complete, whole.missing) == (True, ())
    assert (gap.complete, gap.missing) == (False, (RoundSpan(3, 3),))
    assert whole.nodes == (NodeShare(NODE, "a", 40),)


def test_time_of_an_end_is_recorded_once_and_survives_a_restart(
    directory: StateDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    for now_s, phase in ((10, JobPhase.RUNNING), (20, JobPhase.STOPPED), (30, JobPhase.STOPPED)):
        monkeypatch.setattr("time.time", lambda now_s=now_s: now_s)
        history_with(directory, record(phase=phase))
    history = JobHistoryStore(directory)
    assert (history.end_of(JobId("job-1")), history.end_of(JobId("job-2"))) == (20, None)


def test_job_running_when_its_node_stopped_is_listed_as_interrupted(directory: StateDir) -> None:
    history_with(directory, record(phase=JobPhase.RUNNING))
    (job,) = JobHistoryStore(directory).status_entries(set())
    assert (job.state, job.round) == ("interrupted", 4)
    assert "greedw resume" in job.reason


def test_live_record_takes_precedence_over_the_stored_history(directory: StateDir) -> None:
    history = history_with(directory, record(rounds=(0,), phase=JobPhase.RUNNING))
    assert history.audit("job-1", [record()], str).complete
    assert not history.audit("job-1", [], str).complete


def test_stored_trail_is_kept_when_a_later_record_has_no_trail(
    directory: StateDir,
) -> None:
    without_trail = record(has_trail=False)
    history = history_with(directory, record(), without_trail)
    assert history.audit("job-1", [without_trail], str).complete
    further = JobRecord(
        msgspec.structs.replace(without_trail.state, next_round=5), None, (Rounds(0, 5),)
    )
    unknown = history.audit("job-1", [further], str)
    assert (unknown.known, unknown.complete) == (False, False)


def test_only_the_newest_jobs_are_kept(directory: StateDir) -> None:
    history_with(
        directory, *(record(f"job-{number}", rounds=()) for number in range(JOB_HISTORY_MAX + 5))
    )
    ids = [job.id for job in JobHistoryStore(directory).status_entries(set())]
    assert ids == [f"job-{number}" for number in range(5, JOB_HISTORY_MAX + 5)]


def test_end_of_a_job_is_recorded_once(directory: StateDir) -> None:
    queried: list[JobState] = []

    async def run() -> None:
        history = JobHistoryStore(directory)
        ended = record()
        running = msgspec.structs.replace(ended.state, phase=JobPhase.RUNNING)
        for state in (running, ended.state, ended.state):

            def records(state: JobState = state) -> list[JobRecord]:
                queried.append(state)
                return [ended]

            history.on_commit(state, records)
        history.on_commit(None, list)
        await history.close()

    asyncio.run(run())
    assert [state.phase for state in queried] == [JobPhase.STOPPED]
    assert len(JobHistoryStore(directory).status_entries(set())) == 1


def test_damaged_history_is_reported_and_reset(
    directory: StateDir, capsys: pytest.CaptureFixture[str]
) -> None:
    history_with(directory, record())
    file = directory.path / HISTORY
    file.write_bytes(file.read_bytes()[:-1])
    assert JobHistoryStore(directory).status_entries(set()) == []
    assert str(file) in "".join(capsys.readouterr())
    history_with(directory, record("job-2"))
    assert [job.id for job in JobHistoryStore(directory).status_entries(set())] == ["job-2"]


def test_failure_to_write_the_history_is_logged_once_and_keeps_it_in_memory(
    directory: StateDir, capsys: pytest.CaptureFixture[str]
) -> None:
    (directory.path / f".{HISTORY}.new").mkdir()
    history = history_with(directory, record())
    assert len(history.status_entries(set())) == 1
    assert "".join(capsys.readouterr()).count("history of jobs not written") == 1


def test_audit_of_an_unknown_job_raises_an_error(directory: StateDir) -> None:
    with pytest.raises(DaemonError, match="does not know the job 'job-9'"):
        JobHistoryStore(directory).audit("job-9", (), str)


def test_audit_before_the_first_round_is_complete(directory: StateDir) -> None:
    state = JobState.started(record().state.spec, StateDigest(b"s"))
    started = JobRecord(state, AuditTrail(state.spec.id))
    audit = JobHistoryStore(directory).audit("job-1", [started], str)
    assert (audit.complete, audit.samples, audit.expected) == (True, 0, 0)


def test_data_description_survives_a_restart(directory: StateDir) -> None:
    async def begin() -> None:
        history = JobHistoryStore(directory)
        history.set_data_description(
            JobId("job-1"), ["24 texts in 2 classes", "read as Windows-1252"]
        )
        history.update([record("job-1"), record("job-2")])
        async with asyncio.timeout(30):
            await history.close()

    asyncio.run(begin())
    about = [list(job.data_description) for job in JobHistoryStore(directory).status_entries(set())]
    assert about == [["24 texts in 2 classes", "read as Windows-1252"], []]
