"""Records of a job and a run in a daemon's history."""

from collections.abc import Iterable

import msgspec

from greedw_p2p.cluster.log.audit import AuditTrail, count_rounds
from greedw_p2p.cluster.log.history import JobRecord, RunState, RunSummary
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import EntryIndex, Incarnation, JobId, MemberId, NodeId
from greedw_p2p.reduction.parts import Contribution
from tests.daemon.checkpoint_victim import checkpoint_at

NODE = NodeId("1" * 32)
RUN = RunSummary("a", NODE, "laptop", "train.py", 0, RunState.RUNNING, version=2)


def record(
    job: str = "job-1",
    *,
    rounds: Iterable[int] = range(4),
    phase: JobPhase = JobPhase.STOPPED,
    has_trail: bool = True,
) -> JobRecord:
    """Return a job after four rounds, of which ``rounds`` are in the audit trail."""
    state = checkpoint_at(4, job=JobId(job)).entry.job
    assert state is not None
    trail = AuditTrail(JobId(job))
    for number in rounds:
        part = (Contribution(MemberId(NODE, Incarnation(1)), 0, 10),)
        trail = count_rounds(trail, state.spec, number, EntryIndex(number + 1), 10, part)
    return JobRecord(msgspec.structs.replace(state, phase=phase), trail if has_trail else None)
