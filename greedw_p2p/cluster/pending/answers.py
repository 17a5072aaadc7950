"""The members' answers for a pending job, as the origin sees them at one time."""

from collections.abc import Mapping

from greedw_p2p.cluster.node.scheduling.refusals import Refusal, grouped
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.config import Member
from greedw_p2p.errors import Cause
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.wire.pending_messages import Analysis, LoadedJob, PendingJobLoaded, WorkerStage


class Answers:
    """Groups the members that the user has not excluded.

    Attributes:
        stages: the stages of the connected members that have not refused the job.
        loaded: the results of those that are ready.
        loading: the others among them.
        unsuitable: the refusers that have an unsuitable device or have failed admission.
        busy: the members that load the job after a whole run. They do not count as refusers.
        excluded: the nodes that the user has excluded, that have refused the job, or are busy.
    """

    def __init__(
        self,
        reports: Mapping[MemberId, PendingJobLoaded],
        own: PendingWorker,
        without: tuple[NodeId, ...],
        facts: Facts,
    ) -> None:
        self.own = own
        self.stages: dict[NodeId, WorkerStage] = {}
        self.loaded: dict[NodeId, LoadedJob] = {}
        self.loading: list[Member] = []
        self.busy: dict[NodeId, Refusal] = {}
        self._facts = facts
        self._analyses: dict[NodeId, Analysis] = {}
        self._refusals: dict[NodeId, Refusal] = {}
        members = {member.node: member for member in (*facts.members, *facts.peers)}
        self._others = {
            node: one for node, one in members.items() if node not in {*without, facts.me.node}
        }
        unsuitable: list[NodeId] = []
        for node, member in self._others.items():
            report = reports.get(member.id)
            if report is not None and report.refusal_cause is Cause.BUSY:
                self.busy[node] = Refusal(member.name, report.refusal, Cause.BUSY)
            elif report is not None and report.refusal:
                self._refusals[node] = Refusal(member.name, report.refusal, report.refusal_cause)
                if report.refusal_cause.is_unsuitable:
                    unsuitable.append(node)
            elif member in facts.peers:
                self._add(member, report)
        self.refusers = tuple(sorted(self._refusals))
        self.unsuitable = tuple(sorted(unsuitable))
        self.excluded = without + self.refusers + tuple(sorted(self.busy))

    def _add(self, member: Member, report: PendingJobLoaded | None) -> None:
        self.stages[member.node] = WorkerStage.ABSENT if report is None else report.stage
        if report is None or report.loaded is None or report.analysis is None:
            self.loading.append(member)
        else:
            self.loaded[member.node] = report.loaded
            self._analyses[member.node] = report.analysis

    def best(self) -> tuple[LoadedJob, Analysis] | None:
        """Return the origin's result, or else a member's, with complete findings if possible."""
        if self.own.loaded is not None and self.own.analysis is not None:
            return self.own.loaded, self.own.analysis
        results = ((self.loaded[node], one) for node, one in self._analyses.items())
        return min(results, key=lambda result: result[1].findings.is_partial, default=None)

    def has_starter(self) -> bool:
        """Return whether a member can start the job without its script, or may become able to."""
        is_complete = (not one.findings.is_partial for one in self._analyses.values())
        return not self.refusal() and (bool(self.loading) or any(is_complete))

    def refusal(self) -> str:
        """Return the reasons if the origin or all other members have refused; otherwise empty."""
        reasons = self._reasons()
        if self.own.refusal:
            reasons.append(Refusal(self._facts.me.name, self.own.refusal, self.own.refusal_cause))
        elif len(reasons) < len(self._others):
            return ""
        return "\n".join(f"{names} cannot run it: {text}" for names, text in grouped(reasons))

    def warnings(self) -> tuple[str, ...]:
        """Return the workers' warnings, and the reasons of the members that are left out."""
        found = [
            f"{self._others[node].name} {one.warning}"
            for node, one in self.loaded.items()
            if one.warning
        ]
        for analysis in filter(None, (*self._analyses.values(), self.own.analysis)):
            found += analysis.warnings
        if not self.refusal():
            found += (f"{one.machine} is left out: {one.reason}" for one in self._reasons())
            found += (f"{one.machine} joins later: {one.reason}" for one in self.busy.values())
        return tuple(dict.fromkeys(found))

    def _reasons(self) -> list[Refusal]:
        return sorted(self._refusals.values())
