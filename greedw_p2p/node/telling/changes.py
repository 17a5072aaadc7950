"""Events for changes of members, leader, tree and shares.

These all derive from the log: each entry is compared with its predecessor, and differences are
reported with the measurements that caused them. A ballot above 0 is reported when first seen,
because it indicates a leader takeover or a repeated attempt.
"""

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import Ballot, EntryIndex, NodeId, short
from greedw_p2p.jobs.spec import JobPhase, JobSpec, JobState
from greedw_p2p.log.entry import Entry
from greedw_p2p.membership.rumour import Liveness
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Severity
from greedw_p2p.node.noted.plan_news import (
    MEMBERS_CHANGED,
    NAMED_MAX,
    first_tree_in_words,
    listed,
    plan_in_words,
    why_other_plan,
)
from greedw_p2p.plan.shares.allocation import spans_after
from greedw_p2p.plan.shares.told_speeds import implausible
from greedw_p2p.view import Speed, View
from greedw_p2p.wire.messages import Prepare, Start

SHARES_EVERY_US = 10_000_000
"""Minimum interval between share events; on busy machines, shares change every few rounds."""

SHARE_MOVED_PERCENT = 20
"""Minimum relative change of a share that is reported."""

_NO_STEP = (EntryIndex(-1), Ballot(0, NodeId("")))


class Changes:
    """A reporter that compares the cluster state before and after each entry."""

    def __init__(self, context: Context) -> None:
        self._context = context
        ledger = context.ledger
        self._config: Config | None = None if ledger is None else ledger.config
        self._lineage = context.lineage
        self._leader: NodeId | None = None if ledger is None else ledger.leader
        self._view: View | None = None if ledger is None else ledger.view
        self._shares: tuple[tuple[NodeId, int], ...] = ()
        self._speeds: dict[NodeId, Speed] = {}
        self._implausible: set[NodeId] = set()
        self._present: tuple[tuple[NodeId, int], ...] = ()
        self._basis: object = None
        self._shares_us = 0
        job = None if ledger is None else ledger.job
        self._passed_over = 0 if job is None else job.passed_over
        self._prepared = self._started = _NO_STEP

    def committed(self, entry: Entry) -> None:
        """Report the changes of members, leader, tree and shares that an entry makes."""
        ledger = self._context.ledger
        assert ledger is not None, "an entry was committed"
        self._context.ages.heard(entry.delta.links, self._context.now_us)
        if self._config is not None and self._config != entry.config:
            self._note_members(self._config, entry)
        if self._leader is not None and self._leader != entry.leader:
            self._note_leader(entry, self._leader)
        view = ledger.view
        if self._view is not None and self._view.stripes != view.stripes and len(view.members) > 1:
            self._note_tree(self._view, view, entry)
        self._note_shares(view, ledger.running_job, entry)
        self._note_implausible(entry)
        job = entry.job
        passed_over = 0 if job is None else job.passed_over
        # A skipped round that pauses the job is reported with the job's end instead.
        if job is not None and job.phase is not JobPhase.PAUSED and passed_over > self._passed_over:
            self._note_passing(job, entry)
        self._passed_over = passed_over
        self._config, self._leader, self._view = entry.config, entry.leader, view
        self._lineage = self._context.lineage

    def on_prepare(self, message: Prepare) -> None:
        """Report that a member other than the leader is taking over the open entry."""
        context = self._context
        ledger = context.ledger
        step = (message.index, message.ballot)
        if ledger is None or message.ballot.owner == ledger.leader or step <= self._prepared:
            return
        self._prepared = step
        context.out.note(
            Severity.INFO,
            "entry taken over",
            entry=message.index,
            ballot=message.ballot.number,
            by=context.name_of(message.ballot.owner),
            leader=context.name_of(ledger.leader),
        )

    def on_start(self, message: Start) -> None:
        """Report a repeated attempt and the members that it excludes."""
        context = self._context
        step = (message.index, message.ballot)
        if context.config is None or message.ballot.number == 0 or step <= self._started:
            return
        self._started = step
        missing = [m.node for m in context.config.ids if m not in message.participants]
        without = listed(missing, context.name_of)
        context.out.note(
            Severity.INFO,
            "attempt repeated",
            entry=message.index,
            ballot=message.ballot.number,
            by=context.name_of(message.ballot.owner),
            who=f"without {without}" if without else "with every member",
        )

    def _note_passing(self, job: JobState, entry: Entry) -> None:
        self._context.out.note(
            Severity.WARNING,
            "round passed over",
            job=job.spec.id,
            round=job.next_round,
            entry=entry.index,
            reason=job.reason,
        )

    # -- members and leader -----------------------------------------------------------------------

    def _note_members(self, config: Config, entry: Entry) -> None:
        before, after = config.members, entry.config.members
        nodes = {member.node for member in after}
        for member in before:
            if member.node not in nodes:
                self._tell("member removed", member, entry, reason=self._why_gone(member))
        for member in after:
            if member in before:
                continue
            earlier = next((m for m in before if m.node == member.node), None)
            if earlier is None:
                self._tell("member admitted", member, entry)
            elif earlier.incarnation != member.incarnation:
                self._tell("member replaced", member, entry, reason="its daemon restarted")

    def _tell(self, event: str, member: Member, entry: Entry, **fields: str) -> None:
        self._context.out.note(
            Severity.INFO,
            event,
            member=self._name_of(member),
            members=len(entry.config.members),
            entry=entry.index,
            **fields,
        )

    def _name_of(self, member: Member) -> str:
        """Return a member's name, even for a former member that never connected to this node."""
        name = self._context.name_of(member.node)
        return member.name if name == short(member.node) else name

    def _why_gone(self, member: Member) -> str:
        context = self._context
        peer = context.peers.get(member.id)
        said = peer is not None and peer.heartbeat is not None and peer.heartbeat.leaving
        rumour = context.roster.rumour_of(member.node)
        left = rumour is not None and rumour.liveness is Liveness.LEFT
        if said or left or (member.id == context.id and context.leaving):
            return "it left"
        if context.lineage != self._lineage:
            ancestors = context.durable.ancestors
            if ancestors and ancestors[-1].forced:
                return "removed by greedw recover --force"
            return "it was absent when the cluster recovered"
        return "a quorum could not reach it"

    def _note_leader(self, entry: Entry, before: NodeId) -> None:
        context = self._context
        member = entry.config.find(before)
        gone = member is None or not context.peers.is_reachable(member.id)
        context.out.note(
            Severity.INFO,
            "leader changed",
            leader=context.name_of(entry.leader),
            before=context.name_of(before),
            entry=entry.index,
            reason=f"{context.name_of(before)} is unreachable or has left"
            if gone
            else "the new leader is the best root for the tree",
        )

    # -- tree and shares --------------------------------------------------------------------------

    def _note_tree(self, before: View, after: View, entry: Entry) -> None:
        self._context.out.note(
            Severity.INFO,
            "tree changed",
            plan=plan_in_words(before, after),
            tree=first_tree_in_words(after, self._context.name_of),
            entry=entry.index,
            reason=why_other_plan(before, after, self._context.name_of),
        )

    def _note_shares(self, view: View, job: JobState | None, entry: Entry) -> None:
        """Report a change in the shares of a full round."""
        if job is None:
            self._shares, self._speeds = (), {}
            self._implausible.clear()
            return
        if view.alone is not None and len(view.members) > 1:
            return  # single-node mode has no shares
        if set(job.spec.without).issuperset(view.members):
            return  # all participants have left
        basis = (view.members, view.basis, job.spec.id)
        if basis != self._basis:  # otherwise the cached shares are still valid
            self._basis = basis
            self._present = shares_of(view, job.spec)
        shares = self._present
        if not self._is_worth_telling(shares):
            return
        self._shares_us = self._context.now_us
        speeds = {speed.node: speed for speed in view.basis}
        reason = (
            self._why_other_shares(shares, speeds) if self._shares else "initial shares of the job"
        )
        self._shares, self._speeds = shares, speeds
        named = [f"{self._context.name_of(n)} {units}" for n, units in shares[:NAMED_MAX]]
        if len(shares) > NAMED_MAX:
            named.append(f"and {len(shares) - NAMED_MAX} more")
        self._context.out.note(
            Severity.INFO,
            "shares changed",
            shares=", ".join(named),
            entry=entry.index,
            reason=reason,
        )

    def _is_worth_telling(self, shares: tuple[tuple[NodeId, int], ...]) -> bool:
        """Return whether the members changed, or a share changed clearly and is due a report."""
        told = dict(self._shares)
        if [node for node, _ in shares] != list(told):
            return True
        if self._context.now_us - self._shares_us < SHARES_EVERY_US:
            return False
        return any(
            abs(units - told[node]) > max(1, SHARE_MOVED_PERCENT * told[node] // 100)
            for node, units in shares
        )

    def _why_other_shares(
        self, shares: tuple[tuple[NodeId, int], ...], speeds: dict[NodeId, Speed]
    ) -> str:
        """Describe the member change, throttle change or largest throughput change."""
        if [node for node, _ in shares] != [node for node, _ in self._shares]:
            return MEMBERS_CHANGED
        name_of, before = self._context.name_of, self._speeds
        for node in sorted(speeds):
            allowed = speeds[node].allowed_percent
            if allowed != (before[node].allowed_percent if node in before else 100):
                return f"{name_of(node)} is now allowed {allowed} % of its speed"
        paces = {
            node: (before[node].unit_ns, speeds[node].unit_ns) for node in before if node in speeds
        }
        moved = [(100 * max(both) // min(both), node) for node, both in sorted(paces.items())]
        if not moved:
            return "the members' speeds have been measured"
        _, node = max(moved)
        was, now = (unit_ns / 1e6 for unit_ns in paces[node])
        return f"{name_of(node)} went from {was:.3g} to {now:.3g} ms per sample"

    def _note_implausible(self, entry: Entry) -> None:
        """Warn once per job about each member that reports an implausible throughput."""
        for report in implausible(entry.delta.reports):
            if report.node not in self._implausible:
                self._implausible.add(report.node)
                self._context.out.note(
                    Severity.WARNING,
                    "speed not plausible",
                    member=self._context.name_of(report.node),
                    units=report.units,
                    busy_us=report.busy_us,
                    entry=entry.index,
                )


def shares_of(view: View, spec: JobSpec) -> tuple[tuple[NodeId, int], ...]:
    """Return each non-excluded member's sample count in a full round."""
    nodes = tuple(node for node in view.members if node not in spec.without)
    units = min(spec.batch, spec.samples)
    grain, most = view.traffic.grain, view.traffic.most_percent
    spans = spans_after((nodes,), units, view.basis, grain, most)
    return tuple((span.node, span.units) for span in spans)
