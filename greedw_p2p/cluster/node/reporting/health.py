"""Health warnings about this node and its peers, and events for a stalled job."""

from typing import Final

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.peers.reachability import connectivity_warnings
from greedw_p2p.cluster.node.peers.versions import version_warnings
from greedw_p2p.cluster.node.reporting.report import pause_reason, state_digests
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.cluster.node.state_sync.replicas import ReplicaChecker
from greedw_p2p.cluster.node.stats.slow_rounds import SUSPENDED_US
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.errors import NO_ROOM_HINT
from greedw_p2p.ids import MemberId
from greedw_p2p.limits import TICK_US

HEARTBEAT_GAP_US: Final = 30_000_000
"""Heartbeat gap that raises a warning. Peers send one every few seconds at any cluster size."""

IDLE_US: Final = 60_000_000
"""Time that a member may spend catching up before a warning is raised."""

TICK_GAP_US: Final = 40 * TICK_US
"""Tick gap that raises a warning. Load delays ticks by hundreds of ms, not by ten seconds."""


class HealthMonitor:
    """A monitor that derives health warnings from the node's components."""

    def __init__(
        self, context: Context, voting: Voting, submission: JobSubmission, replicas: ReplicaChecker
    ) -> None:
        self._context = context
        self._voting = voting
        self._submission = submission
        self._replicas = replicas
        self._ticked_us = self._resumed_us = context.now_us
        self._is_stalled = False
        self._idle_since_us: dict[MemberId, int] = {}
        """The time since which each reachable member has been unable to compute in the running job.
        """

    def tick(self) -> None:
        """Update the detection of slow rounds, idle members and stalls."""
        context, attempt = self._context, None
        if self._voting.open is not None:
            attempt = self._voting.open.attempt
        if context.now_us - self._ticked_us > SUSPENDED_US:
            self._resumed_us = context.now_us
        self._ticked_us = context.now_us
        # Exclude evaluations, which have no expected duration.
        trains = attempt is None or attempt.kind is not EntryKind.EVALUATION
        can_compute = context.is_capable and context.reaches_quorum and not context.no_round_reason
        can_progress = can_compute and trains and not context.announced_disk_shortage
        context.slow_rounds.tick(context.now_us, can_progress=can_progress)
        self._track_idle_members()
        self._report_stall()
        self._save_final_digests()

    def health_warnings(self) -> tuple[HealthWarning, ...]:
        """Return all health warnings, those about this node first."""
        context = self._context
        is_job_running = context.ledger is not None and context.ledger.running_job is not None
        slow_rounds = (
            context.slow_rounds.health_warnings(context.now_us, context.name_of)
            if is_job_running
            else ()
        )
        own = self._replicas.health_warnings() or self._check_own_worker()
        idle = self._check_idle_members() if is_job_running else ()
        others = (
            *version_warnings(context),
            *connectivity_warnings(context),
            *self._check_heartbeats(),
        )
        return (
            *self._check_own_ticks(),
            *own,
            *self._check_disk_space(),
            *others,
            *idle,
            *slow_rounds,
        )

    def _track_idle_members(self) -> None:
        context = self._context
        ledger, known = context.ledger, self._idle_since_us
        job = None if ledger is None else ledger.running_job
        standby = () if ledger is None else ledger.view.standby
        busy = () if job is None else self._submission.installations.busy_members(job.spec.id)
        idle = [
            peer.member.id
            for peer in (() if job is None else context.peers.all())
            if peer.heartbeat is not None
            and not peer.heartbeat.capable
            and peer.member.node not in standby
            and peer.member.id not in busy
            and context.peers.is_reachable(peer.member.id)
        ]
        self._idle_since_us = {member: known.get(member, context.now_us) for member in idle}

    def _report_stall(self) -> None:
        """Log one event when a job stalls and one when it resumes."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        reason = pause_reason(context, self._voting.open) if job and context.is_member else ""
        if not reason and context.job_waits_for:
            reason = f"it needs {context.job_waits_for}"
        was_stalled, self._is_stalled = self._is_stalled, bool(reason)
        if self._is_stalled == was_stalled or job is None:
            return
        if reason:
            context.out.log(Severity.WARNING, "job waits", job=job.spec.id, reason=reason)
        else:
            context.out.log(Severity.INFO, "job goes on", job=job.spec.id)

    def _save_final_digests(self) -> None:
        """Save the replica digests of a finished job before another job replaces them."""
        context = self._context
        ledger = context.ledger
        if ledger is None or ledger.job is None or ledger.running_job is not None:
            return
        final_digests = context.final_digests
        final_digests[ledger.job.spec.id] = state_digests(context)
        if len(final_digests) > JOB_HISTORY_MAX:
            del final_digests[next(iter(final_digests))]

    def _check_own_ticks(self) -> tuple[HealthWarning, ...]:
        """Warn if this daemon still handles requests but its tick loop has stopped."""
        stalled_us = self._context.now_us - self._ticked_us
        if stalled_us < TICK_GAP_US:
            return ()
        name = self._context.my_name
        text = (
            f"greedwd on {name} has been stalled for {stalled_us // 1_000_000} s: it responds to "
            "requests, but its timers are not running, and other nodes may be waiting for it"
        )
        return (
            HealthWarning(
                "daemon", text, f"restart greedwd on {name}; greedw logs may show the cause"
            ),
        )

    def _check_own_worker(self) -> tuple[HealthWarning, ...]:
        """Warn if the running job continues without this node."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        if job is None or job.spec.id != context.lost_job or context.job_excludes(context.me.node):
            return ()
        name, cause = context.my_name, _first_line(context.lost_job_reason)
        text = f"job {job.spec.id} continues without {name}: {cause}"
        advice = f"greedw logs has the details; {name} will take part in the next job"
        return (HealthWarning("worker", text, advice),)

    def _check_disk_space(self) -> tuple[HealthWarning, ...]:
        """Warn while a job waits for disk space."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        if job is None or not context.job_waits_for:
            return ()
        text = f"job {job.spec.id} waits for {context.job_waits_for}"
        advice = NO_ROOM_HINT
        if job.spec.run:
            advice += "; a script also frees space as it reads its states"
        return (HealthWarning("disk", text, advice),)

    def _check_idle_members(self) -> tuple[HealthWarning, ...]:
        """Warn about members whose worker failed or that have not computed for ``IDLE_US``."""
        context, failures = self._context, self._submission.lost_workers.all()
        members = () if context.config is None else context.config.ids
        warnings: list[HealthWarning] = []
        for member in members:
            if member == context.id or context.job_excludes(member.node):
                continue
            idle_us = context.now_us - self._idle_since_us.get(member, context.now_us)
            name, cause = context.name_of(member.node), failures.get(member)
            if cause is not None:
                reason = _first_line(cause).removeprefix(f"{name}: ")
                text = f"the job continues without {name}: {reason}"
            elif idle_us >= IDLE_US:
                text = (
                    f"{name} has not computed for {idle_us // 1_000_000} s: it has no worker or "
                    "does not have the job's state yet"
                )
            else:
                continue
            advice = f"greedw status on {name} has the details; the others continue without it"
            warnings.append(HealthWarning("worker", text, advice))
        return tuple(warnings)

    def _check_heartbeats(self) -> tuple[HealthWarning, ...]:
        """Warn about reachable members that send no heartbeats, which indicates a stall."""
        context = self._context
        members = () if context.config is None else context.config.ids
        warnings: list[HealthWarning] = []
        for member in members:
            peer = context.peers.get(member)
            if (
                peer is None
                or not context.peers.is_reachable(member)
                or peer.heartbeat_received_us is None
            ):
                continue
            silent_us = context.now_us - max(
                peer.heartbeat_received_us, peer.connected_at_us, self._resumed_us
            )
            if silent_us >= HEARTBEAT_GAP_US:
                name = context.name_of(member.node)
                text = (
                    f"{name} responds but has sent no heartbeat for {silent_us // 1_000_000} s: "
                    "its daemon is partly stalled, and rounds may wait for it"
                )
                advice = f"restart greedwd on {name}; the others continue in the meantime"
                warnings.append(HealthWarning("daemon", text, advice))
        return tuple(warnings)


def _first_line(text: str) -> str:
    return text.strip().partition("\n")[0]
