"""Timings outside the rounds, which keep the speed of a member without a share up to date.

Rules:

1. A member's first timing is that of its loading. If the view lacks its speed, the leader publishes
   that timing before the member's first round, in every mode.
2. A member without a share, such as a standby member or a follower, periodically computes a few
   samples and discards the result. Its heartbeats carry the timing, and the next entry has it.
3. Timings take at most ``DUTY_PERCENT`` of the time that the owner's CPU limit allows, so a paused
   member makes none. They become rarer the longer a member has had no share. A short return does
   not count, so that timings that are too optimistic cause fewer and fewer returns.
4. A member outside the rounds reports its CPU limit in the same way.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.heartbeat import Timing
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import TimeWorker
from greedw_p2p.cluster.node.events import JobLoaded, WorkerTimed
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.config import Config
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.plan.mode_choice import first_reports
from greedw_p2p.plan.shares.allocation import compute_ns
from greedw_p2p.plan.standby import TIMING_DELAY_PERCENT
from greedw_p2p.plan.view import RoundReport

DUTY_PERCENT: Final = 10

INTERVAL_US_MIN: Final = 10_000_000
INTERVAL_US_MAX: Final = 300_000_000
IDLE_TIME_DIVISOR: Final = 4
"""Within those limits, the interval is this part of the time without a share."""

LASTING_RETURN_ROUNDS: Final = 32


class Pause(NamedTuple):
    """The pause after a timing of ``duration_us``, which followed ``idle_us`` without a share."""

    started_us: int
    idle_us: int
    duration_us: int
    duty_percent: int = DUTY_PERCENT

    def has_ended(self, now_us: int, allowed_percent: int) -> bool:
        """Return whether the next timing is due under this CPU limit."""
        elapsed_us = now_us - self.started_us
        interval_us = min(max(self.idle_us // IDLE_TIME_DIVISOR, INTERVAL_US_MIN), INTERVAL_US_MAX)
        earned_us = elapsed_us * self.duty_percent * allowed_percent // 100**2
        return elapsed_us >= interval_us and earned_us > self.duration_us


class OwnTimings:
    """Times this node's worker while it has no share, and writes ``Context.timing``."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._job: JobId | None = None
        self._rounds_with_share = 0
        """The number of consecutive newest rounds in which this node had a share."""

        self._idle_since_us: int | None = None
        self._computed_us = context.now_us
        """The time of the newest share, timing or request for one."""

        self._duration_us = 0

    def loaded(self, event: JobLoaded) -> None:
        """Offer the timing of a job's loading."""
        spec = event.spec
        times = {self._context.me.node: event.step_time}
        for report in first_reports(times, spec.round_samples, None, rank=spec.mode.rank):
            self._context.timing = Timing(spec.id, None, report)

    def timed(self, event: WorkerTimed) -> None:
        """Offer a new timing."""
        context = self._context
        self._computed_us = context.now_us
        self._duration_us = event.elapsed_us
        if context.ledger is not None:
            context.timing = Timing(event.job, context.ledger.index, event.report)

    def committed(self, entry: Entry) -> None:
        """Record whether this node had a share."""
        context = self._context
        if entry.job is not None and entry.job.spec.id != self._job:
            self._job = entry.job.spec.id
            self._idle_since_us = None
            self._computed_us = context.now_us
            self._duration_us = 0
        if not entry.kind.trains:
            return
        if any(part.member == context.id and part.units for part in entry.contributions):
            self._rounds_with_share += sum(r.solo_rounds for r in entry.delta.reports) or 1
            self._computed_us = context.now_us
            if self._rounds_with_share >= LASTING_RETURN_ROUNDS:
                self._idle_since_us = None
        else:
            self._rounds_with_share = 0
            self._idle_since_us = self._idle_since_us or context.now_us

    def tick(self, entry: OpenEntry | None) -> None:
        """Request a timing if one is due."""
        context = self._context
        ledger = context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is None or job is None or not self._is_due(ledger):
            return
        attempt = None if entry is None else entry.attempt
        has_share = attempt is not None and attempt.plan.units_of(context.me.node) > 0
        if has_share or context.requests_hold or job.spec.id == context.lost_job:
            return
        self._computed_us = context.now_us
        share_us = compute_ns(ledger.view, job.spec.round_samples) // 1_000
        context.out.emit(TimeWorker(job.spec.id, share_us))

    def _is_due(self, ledger: Ledger) -> bool:
        context = self._context
        view = ledger.view
        if self._rounds_with_share or self._idle_since_us is None or view.workload.min_share:
            return False
        is_participant = view.solo_trainer is None and not context.is_on_standby
        duty_percent = TIMING_DELAY_PERCENT if is_participant else DUTY_PERCENT
        idle_us = self._computed_us - self._idle_since_us
        pause = Pause(self._computed_us, idle_us, self._duration_us, duty_percent)
        return context.is_member and pause.has_ended(context.now_us, context.allowed_percent)


def unpublished_timings(context: Context, config: Config) -> tuple[RoundReport, ...]:
    """Return the timings and CPU limits of a config's members that the view lacks."""
    ledger = context.ledger
    job = None if ledger is None else ledger.running_job
    if ledger is None or job is None or not job.spec.allows_solo:
        return ()
    view = ledger.view
    offers: dict[NodeId, tuple[Timing | None, int]] = {
        peer.member.node: (peer.heartbeat.timing, peer.heartbeat.allowed_percent)
        for peer in context.peers.all()
        if peer.heartbeat is not None and peer.member.id in config
    }
    if context.id in config:
        offers[context.me.node] = context.timing, context.allowed_percent
    limits = {speed.node: speed.allowed_percent for speed in view.speeds}
    # The reports of rounds and segments have their participants' limits.
    participants = view.active_nodes if view.solo_trainer is None else (context.me.node,)
    reports: list[RoundReport] = []
    for node, (timing, percent) in sorted(offers.items()):
        if job.excludes(node):
            continue
        if timing is not None and timing.job == job.spec.id and timing.is_usable:
            is_newer = timing.index is not None and timing.index >= ledger.measured_at(node)
            if is_newer or node not in limits:
                reports.append(replace(timing.report, node=node, allowed_percent=percent))
                continue
        if limits.get(node, percent) != percent and node not in participants:
            reports.append(RoundReport(node, 0, 0, 0, 0, 0, 0, allowed_percent=percent))
    return tuple(reports)


def has_urgent_timings(context: Context, ledger: Ledger) -> bool:
    """Return whether a first speed or a CPU limit must be published before the next attempt."""
    timings = unpublished_timings(context, ledger.config)
    limits = {speed.node: speed.allowed_percent for speed in ledger.view.speeds} if timings else {}
    return any(limits.get(timing.node) != timing.allowed_percent for timing in timings)
