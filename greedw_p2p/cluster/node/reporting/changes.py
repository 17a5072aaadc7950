"""Events for changes of members, leader, tree, mode and shares.

These all derive from the log: each entry is compared with its predecessor, and differences are
reported with the measurements that caused them. A ballot above 0 is reported when first seen,
because it indicates a leader takeover or a repeated attempt.
"""

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.membership.gossip_update import Liveness
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.stats.plan_changes import (
    MEMBERS_CHANGED,
    NAMED_MAX,
    describe_plan_change,
    format_first_tree,
    format_names,
    plan_change_reason,
)
from greedw_p2p.config import Config, Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import Ballot, EntryIndex, NodeId, short
from greedw_p2p.plan.shares.allocation import spans_for_attempt
from greedw_p2p.plan.shares.reported_speeds import implausible_reports
from greedw_p2p.plan.view import Speed, View
from greedw_p2p.wire.messages import Prepare, Start

SHARES_INTERVAL_US = 10_000_000
"""Minimum interval between share events; on busy machines, shares change every few rounds."""

SHARE_CHANGE_PERCENT = 20
"""Minimum relative change of a share that is reported."""

_NO_BALLOT = (EntryIndex(-1), Ballot(0, NodeId("")))


class ChangeReporter:
    """A reporter that compares the cluster state before and after each entry."""

    def __init__(self, context: Context) -> None:
        self._context = context
        ledger = context.ledger
        self._config: Config | None = None if ledger is None else ledger.config
        self._lineage = context.lineage
        self._leader: NodeId | None = None if ledger is None else ledger.leader
        self._view: View | None = None if ledger is None else ledger.view
        self._reported_shares: tuple[tuple[NodeId, int], ...] = ()
        self._speeds: dict[NodeId, Speed] = {}
        self._implausible: set[NodeId] = set()
        self._current_shares: tuple[tuple[NodeId, int], ...] = ()
        self._shares_cache_key: object = None
        self._shares_reported_us = 0
        self._last_prepare = self._last_start = _NO_BALLOT

    def committed(self, entry: Entry) -> None:
        """Report the changes of members, leader, tree, mode and shares that an entry makes."""
        ledger = self._context.ledger
        assert ledger is not None, "an entry was committed"
        self._context.link_ages.record_received(entry.delta.links, self._context.now_us)
        if self._config is not None and self._config != entry.config:
            self._report_members(self._config, entry)
        if self._leader is not None and self._leader != entry.leader:
            self._report_leader(entry, self._leader)
        view = ledger.view
        if self._view is not None and self._view.stripes != view.stripes and len(view.members) > 1:
            self._report_tree(self._view, view, entry)
        if self._view is not None and ledger.running_job is not None:
            self._report_mode(self._view, view, entry)
        self._report_shares(view, ledger.running_job, entry)
        self._report_implausible(entry)
        self._config, self._leader, self._view = entry.config, entry.leader, view
        self._lineage = self._context.lineage

    def on_prepare(self, message: Prepare) -> None:
        """Report that a member other than the leader is taking over the open entry."""
        context = self._context
        ledger = context.ledger
        ballot_key = (message.index, message.ballot)
        if (
            ledger is None
            or message.ballot.owner == ledger.leader
            or ballot_key <= self._last_prepare
        ):
            return
        self._last_prepare = ballot_key
        context.out.log(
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
        ballot_key = (message.index, message.ballot)
        if context.config is None or message.ballot.number == 0 or ballot_key <= self._last_start:
            return
        self._last_start = ballot_key
        missing = [m.node for m in context.config.ids if m not in message.participants]
        without = format_names(missing, context.name_of)
        context.out.log(
            Severity.INFO,
            "attempt repeated",
            entry=message.index,
            ballot=message.ballot.number,
            by=context.name_of(message.ballot.owner),
            who=f"without {without}" if without else "with every member",
        )

    # -- members and leader -----------------------------------------------------------------------

    def _report_members(self, config: Config, entry: Entry) -> None:
        before, after = config.members, entry.config.members
        nodes = {member.node for member in after}
        for member in before:
            if member.node not in nodes:
                self._report_member(
                    "member removed", member, entry, reason=self._removal_reason(member)
                )
        for member in after:
            if member in before:
                continue
            earlier = next((m for m in before if m.node == member.node), None)
            if earlier is None:
                self._report_member("member admitted", member, entry)
            elif earlier.incarnation != member.incarnation:
                self._report_member("member replaced", member, entry, reason="its daemon restarted")

    def _report_member(self, event: str, member: Member, entry: Entry, **fields: str) -> None:
        self._context.out.log(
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

    def _removal_reason(self, member: Member) -> str:
        context = self._context
        peer = context.peers.get(member.id)
        announced = peer is not None and peer.heartbeat is not None and peer.heartbeat.leaving
        update = context.roster.update_of(member.node)
        left = update is not None and update.liveness is Liveness.LEFT
        if announced or left or (member.id == context.id and context.leaving):
            return "it left"
        if context.lineage != self._lineage:
            ancestors = context.durable.ancestors
            if ancestors and ancestors[-1].forced:
                return "removed by greedw recover --force"
            return "it was absent when the cluster recovered"
        return "a quorum could not reach it"

    def _report_leader(self, entry: Entry, before: NodeId) -> None:
        context = self._context
        member = entry.config.find(before)
        is_unreachable = member is None or not context.peers.is_reachable(member.id)
        context.out.log(
            Severity.INFO,
            "leader changed",
            leader=context.name_of(entry.leader),
            before=context.name_of(before),
            entry=entry.index,
            reason=f"{context.name_of(before)} is unreachable or has left"
            if is_unreachable
            else "the new leader is the best root for the tree",
        )

    # -- tree and shares --------------------------------------------------------------------------

    def _report_tree(self, before: View, after: View, entry: Entry) -> None:
        self._context.out.log(
            Severity.INFO,
            "tree changed",
            plan=describe_plan_change(before, after),
            tree=format_first_tree(after, self._context.name_of),
            entry=entry.index,
            reason=plan_change_reason(before, after, self._context.name_of),
        )

    def _report_mode(self, before: View, after: View, entry: Entry) -> None:
        """Report another solo trainer or other standby members in a running job."""
        is_same = (before.solo_trainer, before.standby) == (after.solo_trainer, after.standby)
        if is_same or not before.workload.is_same_job(after.workload):
            return
        name_of, mode = self._context.name_of, "in data-parallel mode"
        if after.solo_trainer is not None:
            mode = f"in single-node mode on {name_of(after.solo_trainer)}"
        elif after.standby:
            mode += f", with {format_names(after.standby, name_of)} on standby"
        self._context.out.log(Severity.INFO, "mode changed", mode=mode, entry=entry.index)

    def _report_shares(self, view: View, job: JobState | None, entry: Entry) -> None:
        """Report a change in the shares of a full round."""
        if job is None:
            self._reported_shares, self._speeds = (), {}
            self._implausible.clear()
            return
        if view.solo_trainer is not None and len(view.members) > 1:
            return  # single-node mode has no shares
        if set(job.excluded_nodes).issuperset(view.members):
            return  # all participants have left
        cache_key = (view.active_nodes, view.share_speeds, job.spec.id)
        if cache_key != self._shares_cache_key:  # otherwise the cached shares are still valid
            self._shares_cache_key = cache_key
            self._current_shares = shares_of(view, job.spec)
        shares = self._current_shares
        if not self._should_report(shares):
            return
        self._shares_reported_us = self._context.now_us
        speeds = {speed.node: speed for speed in view.share_speeds}
        reason = (
            self._share_change_reason(shares, speeds)
            if self._reported_shares
            else "initial shares of the job"
        )
        self._reported_shares, self._speeds = shares, speeds
        named = [f"{self._context.name_of(n)} {units}" for n, units in shares[:NAMED_MAX]]
        if len(shares) > NAMED_MAX:
            named.append(f"and {len(shares) - NAMED_MAX} more")
        self._context.out.log(
            Severity.INFO,
            "shares changed",
            shares=", ".join(named),
            entry=entry.index,
            reason=reason,
        )

    def _should_report(self, shares: tuple[tuple[NodeId, int], ...]) -> bool:
        """Return whether the members changed, or a share changed by a reportable amount.

        A change of shares alone is reported at most once per ``SHARES_INTERVAL_US``.
        """
        reported = dict(self._reported_shares)
        if [node for node, _ in shares] != list(reported):
            return True
        if self._context.now_us - self._shares_reported_us < SHARES_INTERVAL_US:
            return False
        return any(
            abs(units - reported[node]) > max(1, SHARE_CHANGE_PERCENT * reported[node] // 100)
            for node, units in shares
        )

    def _share_change_reason(
        self, shares: tuple[tuple[NodeId, int], ...], speeds: dict[NodeId, Speed]
    ) -> str:
        """Describe the member change, throttle change or largest throughput change."""
        if [node for node, _ in shares] != [node for node, _ in self._reported_shares]:
            return MEMBERS_CHANGED
        name_of, before = self._context.name_of, self._speeds
        for node in sorted(speeds):
            allowed = speeds[node].allowed_percent
            if allowed != (before[node].allowed_percent if node in before else 100):
                return f"{name_of(node)} is now allowed {allowed} % of its speed"
        unit_times = {
            node: (before[node].unit_ns, speeds[node].unit_ns) for node in before if node in speeds
        }
        change_percents = [
            (100 * max(both) // min(both), node) for node, both in sorted(unit_times.items())
        ]
        if not change_percents:
            return "the members' speeds have been measured"
        _, node = max(change_percents)
        was, now = (unit_ns / 1e6 for unit_ns in unit_times[node])
        return f"{name_of(node)} went from {was:.3g} to {now:.3g} ms per sample"

    def _report_implausible(self, entry: Entry) -> None:
        """Warn once per job about each member that reports an implausible throughput."""
        for report in implausible_reports(entry.delta.reports):
            if report.node not in self._implausible:
                self._implausible.add(report.node)
                self._context.out.log(
                    Severity.WARNING,
                    "speed not plausible",
                    member=self._context.name_of(report.node),
                    units=report.units,
                    busy_us=report.busy_us,
                    entry=entry.index,
                )


def shares_of(view: View, spec: JobSpec) -> tuple[tuple[NodeId, int], ...]:
    """Return each active member's sample count in a full round."""
    workload = view.workload
    limits = workload.micro_batch_size, workload.max_share_percent, workload.min_share
    spans = spans_for_attempt((view.active_nodes,), spec.round_samples, view.share_speeds, *limits)
    return tuple((span.node, span.units) for span in spans)
