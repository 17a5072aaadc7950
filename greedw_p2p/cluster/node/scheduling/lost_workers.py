"""Members that do not compute the running job: excluded, or with a failed worker.

A node whose worker has failed permanently reports the failure to the leader every tick, because the
leader may change. The cause may be resolved later, for example when the machine's owner permits it
to run users' programs. The node then catches up with the job, and stops counting as failed as soon
as it can compute.
"""

from typing import Final

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.scheduling.refusals import ADMISSION_HINT
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.diagnosis import Diagnosis, primary_diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.wire.messages import Propose, RequestKind

_MEMBERS_LEFT: Final = (
    "too few of the job's machines remain in the cluster; when they are back, use greedw resume"
)


class LostWorkers:
    """Reports this node's worker failure. On the leader, tracks the failures of all members."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._own_failure: Propose | None = None
        self._reported_failures: dict[JobId, dict[MemberId, Propose]] = {}

    def record_failure(self, job: JobId, reason: str, diagnosis: Diagnosis) -> None:
        """Record that the job's worker has failed permanently, and notify the leader."""
        reason = reason[:4000]
        self._own_failure = Propose(RequestKind.FAIL_JOB, job, reason, diagnosis=diagnosis)
        reason = str(Fault.of(reason, diagnosis=diagnosis))
        self._context.lost_job = job
        self._context.lost_job_reason = reason
        self._context.out.log(Severity.ERROR, "worker failed", job=job, reason=reason)
        self.tick()

    def retry_load(self, job: JobId) -> None:
        """Retry a job that failed to load on this node, because the cause has been resolved."""
        context = self._context
        running = self._running_job()
        if running is None or running.spec.id != job or context.lost_job != job:
            return
        if context.job_excludes(context.me.node):
            return
        self._own_failure = None
        context.lost_job, context.lost_job_reason = None, ""
        context.drop_state()
        context.out.log(Severity.INFO, "job is loaded after all", job=job)

    def tick(self) -> None:
        """Resend this node's worker failure to the leader."""
        context, running = self._context, self._running_job()
        if self._own_failure is None or context.leader is None or not context.is_member:
            return
        if running is not None and running.spec.id == self._own_failure.job:
            context.out.send(context.leader, self._own_failure)

    def on_failure_report(self, sender: MemberId, message: Propose) -> None:
        """Record a member's worker failure, and log it once."""
        running = self._running_job()
        if running is None or running.spec.id != message.job:
            return
        reported = self._reported_failures.setdefault(message.job, {})
        if sender not in reported and sender != self._context.id:
            name = self._context.name_of(sender.node)
            reason = str(Fault.of(message.reason, diagnosis=message.diagnosis))
            self._context.out.log(
                Severity.WARNING, "member cannot compute", peer=name, reason=reason
            )
        reported[sender] = message

    def all(self) -> dict[MemberId, str]:
        """Return the members that are excluded from the running job or failed, with reasons."""
        running, config = self._running_job(), self._context.config
        if running is None or config is None:
            return {}
        excluded = {
            member: f"{self._context.name_of(member.node)} is left out "
            f"({running.exclusion_cause(member.node)})"
            for member in config.ids
            if member.node in running.excluded_nodes
        }
        return excluded | {member: report.reason for member, report in self._reports().items()}

    def newly_unsuitable(self) -> list[NodeId]:
        """Return the nodes that are reported as unsuitable, but are not left out yet."""
        return [
            member.node
            for member, report in self._reports().items()
            if report.diagnosis.cause.is_unsuitable and not self._context.job_excludes(member.node)
        ]

    def faults(self) -> tuple[Fault, ...]:
        """Return the distinct errors of the members whose worker has failed."""
        context = self._context
        members = () if context.config is None else context.config.ids
        named = sorted(
            (context.name_of(member.node), report.reason, report.diagnosis)
            for member, report in self._reports().items()
            if member in members and not context.job_excludes(member.node)
        )
        return group_by_cause(Fault.of(text, name, found) for name, text, found in named)

    def failed_state(self, job: JobState) -> JobState:
        """Return the failed job. Its reason has each error once, then the excluded members."""
        excluded = (
            reason for m, reason in self.all().items() if self._context.job_excludes(m.node)
        )
        faults = self.faults()
        diagnosis = primary_diagnosis(fault.diagnosis for fault in faults)
        lines = [*map(str, faults or (_MEMBERS_LEFT,)), *excluded]
        if diagnosis.cause is Cause.NOT_ADMITTED and not diagnosis.has_remedy:
            lines.append(ADMISSION_HINT)
        return job.ended(JobPhase.FAILED, "\n".join(lines), diagnosis)

    def committed(self, job: JobState, *, is_start: bool) -> None:
        """Record that a job starts without this node, or discard the failures of an ended job."""
        context = self._context
        if is_start and context.job_excludes(context.me.node):
            cause = job.exclusion_cause(context.me.node)
            context.lost_job = job.spec.id
            context.lost_job_reason = f"it was started without this machine ({cause})"
        if self._running_job() is None:
            self._reported_failures.pop(job.spec.id, None)
            if self._own_failure is not None and self._own_failure.job == job.spec.id:
                self._own_failure = None

    def _reports(self) -> dict[MemberId, Propose]:
        """Return the reports of the members that still cannot compute the running job."""
        running = self._running_job()
        reported = {} if running is None else self._reported_failures.get(running.spec.id, {})
        return {m: report for m, report in reported.items() if not self._computes_again(m)}

    def _computes_again(self, member: MemberId) -> bool:
        """Return whether a member that reported a failure is able to compute again."""
        if member == self._context.id:
            return self._context.is_capable
        peer = self._context.peers.get(member)
        return peer is not None and peer.heartbeat is not None and peer.heartbeat.capable

    def _running_job(self) -> JobState | None:
        ledger = self._context.ledger
        return None if ledger is None else ledger.running_job
