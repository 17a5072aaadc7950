from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from greedw_cli.jobs.audit import audit_lines, other_job_lines
from greedw_cli.jobs.job_text import RANKING
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.cluster.log.audit import AuditTrail, count_rounds
from greedw_p2p.cluster.log.audit_report import AuditReport, audit
from greedw_p2p.cluster.log.history import JobHistory, JobRecord, Rounds
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import Exit
from greedw_p2p.ids import ContentDigest, EntryIndex, Incarnation, JobId, MemberId, NodeId
from greedw_p2p.ids import StateDigest as Digest
from greedw_p2p.reduction.parts import Contribution
from tests.support.forked_process import ForkedPopen
from tests.support.specs import changed_spec, make_spec

NODES = (NodeId("1" * 32), NodeId("2" * 32))
SPEC = make_spec(
    id=JobId("mnist-2nn-3f09ac"),
    kind="mnist-2nn",
    data_dir="",
    data_digest=ContentDigest(b"data"),
    samples=1000,
    held_out=10,
    epochs=3,
    batch=250,
    learning_rate=0.1,
    momentum=0.9,
    seed=1,
)


def record(rounds: list[int], *, done: int = 12, **changes: Any) -> JobRecord:
    """Return a job record that counts ``rounds``: four per epoch, with shares 200 and 50."""
    spec = changed_spec(SPEC, **changes)
    parts = tuple(
        Contribution(MemberId(node, Incarnation(1)), start, units)
        for node, start, units in ((NODES[0], 0, 200), (NODES[1], 200, 50))
    )
    trail = AuditTrail(spec.id)
    for index, number in enumerate(rounds):
        trail = count_rounds(trail, spec, number, EntryIndex(index + 1), 250, parts)
    state = msgspec.structs.replace(
        JobState.started(spec, Digest(b"s")), next_round=done, phase=JobPhase.FINISHED
    )
    return JobRecord(state, trail)


def report(*arguments: Any, **options: Any) -> AuditReport:
    return audit(record(*arguments, **options), lambda node: "ab"[NODES.index(node)])


def test_complete_audit_prints_the_verdict_and_then_the_evidence() -> None:
    assert list(audit_lines(report(list(range(12))))) == [
        "audit       complete: each sample of each round was counted once",
        "job         mnist-2nn-3f09ac, finished, round 12 of 12",
        "samples     3,000 of 3,000 samples counted",
        "epochs      1 to 3: 1,000 of 1,000 samples each",
        "nodes       a: 2,400 samples (80.0 %)",
        "            b: 600 samples (20.0 %)",
        "witness     this node saw every round committed",
    ]


def test_audit_of_a_later_job_names_its_first_round_and_the_other_jobs_of_its_run() -> None:
    later = msgspec.structs.replace(report(list(range(12))), first_round=41)
    assert list(audit_lines(later))[2].strip() == "this job and its audit begin with round 41"
    runs = {"a-1": None, "b-1": None, "a-2": "a-1"}
    jobs = [SimpleNamespace(id=name, run=run) for name, run in runs.items()]
    assert [[line.split()[-1] for line in other_job_lines(jobs, job)] for job in jobs] == [
        ["a-2"],
        [],
        ["a-1"],
    ]


def test_pagerank_audit_counts_edge_blocks_and_rounds() -> None:
    lines = list(audit_lines(report([0, 1], done=2, batch=250, samples=250), RANKING))
    assert lines[0] == "audit       complete: each block of each round was counted once"
    assert lines[2] == "blocks      500 of 500 blocks counted"
    assert lines[3] == "rounds      1 to 2: 250 of 250 blocks each"


def test_incomplete_audit_lists_missing_and_doubled_rounds() -> None:
    lines = list(audit_lines(report([0, 1, 2, 5, 6, 6, 6, 7, 8, 9, 10, 11])))
    assert lines[0].startswith("audit       NOT complete")
    assert "missing     rounds 4 to 5" in lines
    assert "wrong       round 7 in entry 6: doubled, it was counted before" in lines
    assert "epochs      1: 750 of 1,000 samples   <- differs" in lines
    assert "            2: 1,250 of 1,000 samples   <- differs" in lines
    assert "            3: 1,000 of 1,000 samples" in lines


def test_audit_of_a_resumed_job_names_the_previous_job() -> None:
    found = report([5, 6, 7, 8, 9, 10, 11], first_round=5, resumed_from=JobId("mnist-2nn-000000"))
    assert found.complete
    assert (
        "            resumed after 5 rounds of mnist-2nn-000000, which has its own audit"
        in list(audit_lines(found))
    )


def test_audit_lists_rounds_that_this_node_did_not_witness() -> None:
    partial = msgspec.structs.replace(
        record(list(range(12))), unwitnessed=(Rounds(0, 4), Rounds(6, 7))
    )
    (line,) = [line for line in audit_lines(audit(partial, str)) if line.startswith("witness")]
    assert line.endswith(": 1 to 4, 7")


def test_audit_is_unknown_without_an_audit_trail() -> None:
    unknown = msgspec.structs.replace(record([]), trail=None)
    lines = list(audit_lines(audit(unknown, str)))
    assert len(lines) == 3
    assert lines[0].startswith("audit       unknown")
    assert "on another machine" in lines[2]


@pytest.fixture
def cluster(fork: None) -> Any:
    with LocalCluster(["a"], popen=ForkedPopen) as prepared:
        yield prepared


@pytest.mark.slow
def test_command_exits_with_1_unless_the_audit_is_complete(
    cluster: LocalCluster, greedw: Callable[..., Any]
) -> None:
    daemon = cluster.first
    complete = record(list(range(12)))
    gap = record([0, 1, 3], done=4, id=JobId("mnist-2nn-abcdef"))
    with StateDir.open(daemon.state_dir) as directory:
        directory.write_history(JobHistory((complete, gap)))
    cluster.start()
    here = ("--state-dir", daemon.state_dir)
    assert greedw("jobs", "audit", "mnist-2nn-3", *here).code == Exit.DONE
    for arguments in ((), ("mnist-2nn-abcdef",)):
        answer = greedw("jobs", "audit", *arguments, "--json", *here)
        assert answer.code == Exit.FAILED
        found = msgspec.json.decode(answer.out)
        assert (found["schema"], found["complete"]) == (1, False)
        assert found["missing"] == [{"first": 3, "last": 3}]
    text = greedw("jobs", "audit", *here)
    assert (text.code, text.err) == (Exit.FAILED, "")
    assert "missing     rounds 3" in text.out
    unknown_job = greedw("jobs", "audit", "mnist-9", *here)
    assert unknown_job.code == Exit.FAILED
    assert "run greedw jobs audit mnist-9 on another machine" in " ".join(unknown_job.err.split())
    assert greedw("jobs", *here).out.splitlines()[1].startswith("mnist-2nn-3f09ac  finished  12/12")
