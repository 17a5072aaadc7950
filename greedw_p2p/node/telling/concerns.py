"""Health warnings about this node and its peers, and events for a stalled job."""

from typing import Final

from greedw_p2p.ids import MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.log.history import JOBS_KEPT
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Severity
from greedw_p2p.node.jobs.desk import JobDesk
from greedw_p2p.node.noted.troubles import ASLEEP_US
from greedw_p2p.node.peers.reach import meeting_concerns
from greedw_p2p.node.peers.versions import version_concerns
from greedw_p2p.node.states.replicas import Replicas
from greedw_p2p.node.status import Concern
from greedw_p2p.node.telling.report import pause_reason, state_digests

MUTE_US: Final = 30_000_000
"""Heartbeat gap that raises a warning. Peers send one every few seconds at any cluster size."""

IDLE_US: Final = 60_000_000
"""Time that a member may spend catching up before a warning is raised."""

TICKLESS_US: Final = 40 * TICK_US
"""Tick gap that raises a warning. Load delays ticks by hundreds of ms, not by ten seconds."""


class Concerns:
    """A monitor that derives health warnings from the node's components."""

    def __init__(self, context: Context, voting: Voting, desk: JobDesk, replicas: Replicas) -> None:
        self._context = context
        self._voting = voting
        self._desk = desk
        self._replicas = replicas
        self._ticked_us = self._awake_us = context.now_us
        self._is_held_up = False
        self._idle_since_us: dict[MemberId, int] = {}
        """The time since which each reachable member has been unable to compute in the running job.
        """

    def tick(self) -> None:
        """Update the detectors with the time and whether the running job can make progress."""
        context, attempt = self._context, None
        if self._voting.open is not None:
            attempt = self._voting.open.attempt
        if context.now_us - self._ticked_us > ASLEEP_US:
            self._awake_us = context.now_us
        self._ticked_us = context.now_us
        # Exclude evaluations, which have no expected duration.
        trains = attempt is None or attempt.kind is not EntryKind.EVALUATION
        able = context.is_capable and context.hears_quorum and not context.no_round
        told = ((p.heartbeat, p.member.node) for p in context.peers.all())
        paces = [(heartbeat.pace_us, node) for heartbeat, node in told if heartbeat is not None]
        paces.append((context.pace_us, context.me.node))
        context.troubles.tick(
            context.now_us,
            goes_on=able and trains,
            spacing=max((pace for pace in paces if pace[0]), default=None),
        )
        self._note_idle()
        self._note_pause()
        self._keep_digests()

    def all(self) -> tuple[Concern, ...]:
        """Return all health warnings, those about this node first."""
        context = self._context
        runs = context.ledger is not None and context.ledger.running_job is not None
        troubles = context.troubles.concerns(context.now_us, context.name_of) if runs else ()
        own = self._replicas.concerns() or self._of_own_worker()
        idle = self._of_the_idle() if runs else ()
        others = (*version_concerns(context), *meeting_concerns(context), *self._of_the_mute())
        return (*self._of_own_ticks(), *own, *others, *idle, *troubles)

    def _note_idle(self) -> None:
        context = self._context
        ledger, known = context.ledger, self._idle_since_us
        runs = ledger is not None and ledger.running_job is not None
        idle = [
            peer.member.id
            for peer in (context.peers.all() if runs else ())
            if peer.heartbeat is not None
            and not peer.heartbeat.capable
            and context.peers.is_reachable(peer.member.id)
        ]
        self._idle_since_us = {member: known.get(member, context.now_us) for member in idle}

    def _note_pause(self) -> None:
        """Log one event when a job stalls and one when it resumes."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        reason = pause_reason(context, self._voting.open) if job and context.is_member else ""
        was_held_up, self._is_held_up = self._is_held_up, bool(reason)
        if self._is_held_up == was_held_up or job is None:
            return
        if reason:
            context.out.note(Severity.WARNING, "job waits", job=job.spec.id, reason=reason)
        else:
            context.out.note(Severity.INFO, "job goes on", job=job.spec.id)

    def _keep_digests(self) -> None:
        """Save the replica digests of a finished job before another job replaces them."""
        context = self._context
        ledger = context.ledger
        if ledger is None or ledger.job is None or ledger.running_job is not None:
            return
        kept = context.final_digests
        kept[ledger.job.spec.id] = state_digests(context)
        if len(kept) > JOBS_KEPT:
            del kept[next(iter(kept))]

    def _of_own_ticks(self) -> tuple[Concern, ...]:
        """Warn if this daemon still handles requests but its tick loop has stopped."""
        still_us = self._context.now_us - self._ticked_us
        if still_us < TICKLESS_US:
            return ()
        name = self._context.my_name
        text = (
            f"greedwd on {name} has been stalled for {still_us // 1_000_000} s: it responds to "
            "requests, but its timers are not running, and other nodes may be waiting for it"
        )
        return (
            Concern("daemon", text, f"restart greedwd on {name}; greedw logs may show the cause"),
        )

    def _of_own_worker(self) -> tuple[Concern, ...]:
        """Warn if the running job continues without this node."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        if job is None or job.spec.id != context.lost_job or context.leaves_out(context.me.node):
            return ()
        name, why = context.my_name, _first_line(context.why_lost)
        text = f"job {job.spec.id} continues without {name}: {why}"
        advice = f"greedw logs has the details; {name} will take part in the next job"
        return (Concern("worker", text, advice),)

    def _of_the_idle(self) -> tuple[Concern, ...]:
        """Warn about members whose worker failed or that have not computed for ``IDLE_US``."""
        context, failures = self._context, self._desk.lost.all()
        members = () if context.config is None else context.config.ids
        found: list[Concern] = []
        for member in members:
            if member == context.id or context.leaves_out(member.node):
                continue
            idle_us = context.now_us - self._idle_since_us.get(member, context.now_us)
            name, why = context.name_of(member.node), failures.get(member)
            if why is not None:
                reason = _first_line(why).removeprefix(f"{name}: ")
                text = f"the job continues without {name}: {reason}"
            elif idle_us >= IDLE_US:
                text = (
                    f"{name} has not computed for {idle_us // 1_000_000} s: it has no worker or "
                    "does not have the job's state yet"
                )
            else:
                continue
            advice = f"greedw status on {name} has the details; the others continue without it"
            found.append(Concern("worker", text, advice))
        return tuple(found)

    def _of_the_mute(self) -> tuple[Concern, ...]:
        """Warn about reachable members that send no heartbeats, which indicates a stall."""
        context = self._context
        members = () if context.config is None else context.config.ids
        found: list[Concern] = []
        for member in members:
            peer = context.peers.get(member)
            if peer is None or not context.peers.is_reachable(member) or peer.told_us is None:
                continue
            silent_us = context.now_us - max(peer.told_us, peer.since_us, self._awake_us)
            if silent_us >= MUTE_US:
                name = context.name_of(member.node)
                text = (
                    f"{name} responds but has sent no heartbeat for {silent_us // 1_000_000} s: "
                    "its daemon is partly stalled, and rounds may wait for it"
                )
                advice = f"restart greedwd on {name}; the others continue in the meantime"
                found.append(Concern("daemon", text, advice))
        return tuple(found)


def _first_line(text: str) -> str:
    return text.strip().partition("\n")[0]
