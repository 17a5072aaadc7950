"""The state machine of a host's queue.

::

    receiving --> queued --> running --> ended --> released
        +------------+-------------------^

Rules:

1. An attempt is queued once its files and packages are stored. From then on it needs no other node.
2. The first prepared attempt (``turns.py``) starts when the device is free. The caller starts the
   command only when it stores that change, so a crash can lose a start, but cannot repeat one.
3. A withdrawal ends only an attempt that has not started.
4. An attempt's files stay until its origin releases it. A later attempt of that run waits until
   then, because it uses the same directory.
5. The ids of removed attempts stay, so that a late order cannot start one again.
6. A shared training keeps its place in the queue, but releases the device at its start. Its script
   claims the device like any other. Otherwise, trainings on two hosts would wait for each other.
7. An attempt whose run still has a job starts first, and without the device. That job may have the
   device, and the other users of the device may wait for that job.
8. While the cluster has no quorum, other attempts pass one that needs it.
9. An attempt that inherits results does not pass an unprepared one of its origin's project.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs import turns
from greedw_p2p.cluster.whole_runs.records import (
    ATTEMPTS_MAX,
    WARNINGS_MAX,
    AttemptId,
    AttemptOutcome,
    Ending,
    Goal,
    HostedAttempt,
    HostPhase,
    RunOrder,
    as_reason,
)
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.record import Record

REMOVED_KEPT: Final = 256
"""A message can be late only by the time that a broken connection takes to close."""


class HostQueue(Record, frozen=True):
    """A host's durable state. The attempts are in the order of their turns."""

    attempts: tuple[HostedAttempt, ...] = ()
    removed: tuple[AttemptId, ...] = ()

    @property
    def running(self) -> HostedAttempt | None:
        """The attempt whose command is running."""
        return next((one for one in self.attempts if one.phase is HostPhase.RUNNING), None)

    @property
    def device_holder(self) -> JobId | None:
        """The running run, unless it has released the device."""
        running = self.running
        return None if running is None or running.order.submission.is_shared else running.id.run


@dataclass(frozen=True, slots=True)
class QueueFacts:
    """The newest orders, and the results of the host's own work.

    Attributes:
        stops: the runs that a user has stopped here, or on a third machine.
        prepared: the attempts that could start now.
        outcomes: the refusals, and the ends of commands.
        cleaned: the released attempts whose files are dealt with.
        warnings: the texts for the users of the prepared attempts.
        now_s: the Unix time, which is only recorded.
        runs_with_jobs: the runs that have a running or queued job in the cluster's log.
    """

    orders: Collection[RunOrder]
    stops: Collection[JobId]
    prepared: Collection[AttemptId]
    outcomes: Mapping[AttemptId, AttemptOutcome]
    cleaned: Collection[AttemptId]
    is_device_available: bool
    warnings: Mapping[AttemptId, Sequence[str]] = field(
        default_factory=dict[AttemptId, Sequence[str]]
    )
    now_s: int = 0
    runs_with_jobs: Collection[JobId] = ()
    has_quorum: bool = True


def advance_queue(queue: HostQueue, facts: QueueFacts) -> HostQueue:
    """Return the next state. No attempt starts in the step in which another one ends."""
    attempts = [_advance(one, facts) for one in _with_orders(queue, facts.orders)]
    if (ended := queue.running) is not None and HostQueue(tuple(attempts)).running is None:
        attempts = turns.after_turn(attempts, ended.id.origin)
    if queue.running is None:
        ready = startable(attempts, facts.prepared, has_quorum=facts.has_quorum)
        first = attempt_with_job(attempts, ready, facts.runs_with_jobs)
        if first is None and facts.is_device_available:
            first = next_attempt(attempts, ready)
        attempts = [
            replace(one, phase=HostPhase.RUNNING, started_s=facts.now_s) if one is first else one
            for one in attempts
        ]
    removed = [one.id for one in attempts if one.id in facts.cleaned]
    kept = tuple(one for one in attempts if one.id not in facts.cleaned)
    return HostQueue(kept, (*queue.removed, *removed)[-REMOVED_KEPT:])


def startable(
    attempts: Iterable[HostedAttempt], prepared: Collection[AttemptId], *, has_quorum: bool
) -> set[AttemptId]:
    """Return the prepared attempts, except those that wait for a quorum or for an earlier run."""
    ready = set[AttemptId]()
    delayed = set[tuple[NodeId, bytes]]()
    for attempt in attempts:
        submission = attempt.order.submission
        if attempt.phase > HostPhase.QUEUED or (submission.needs_quorum and not has_quorum):
            continue
        series = attempt.id.origin, submission.series
        if attempt.id not in prepared:
            delayed.add(series)
        elif not (submission.inherits and series in delayed):
            ready.add(attempt.id)
    return ready


def next_attempt(
    attempts: Collection[HostedAttempt], prepared: Collection[AttemptId]
) -> HostedAttempt | None:
    """Return the attempt that waits only for the device."""
    started = {(one.id.origin, one.id.run) for one in attempts if one.phase > HostPhase.QUEUED}
    ready = (one for one in attempts if one.phase is HostPhase.QUEUED and one.id in prepared)
    return next((one for one in ready if (one.id.origin, one.id.run) not in started), None)


def attempt_with_job(
    attempts: Collection[HostedAttempt],
    prepared: Collection[AttemptId],
    runs_with_jobs: Collection[JobId],
) -> HostedAttempt | None:
    """Return the attempt that starts without the device, because it follows its run's job."""
    resumed = [one for one in prepared if one.run in runs_with_jobs]
    return next_attempt(attempts, resumed) if resumed else None


def _with_orders(queue: HostQueue, orders: Iterable[RunOrder]) -> Iterable[HostedAttempt]:
    attempts = {one.id: one for one in queue.attempts}
    for order in orders:
        known = attempts.get(order.attempt)
        if known is None:
            # An offer to a full queue is repeated, and its withdrawal must still be confirmed.
            limit = ATTEMPTS_MAX if order.goal is Goal.RUN else 2 * ATTEMPTS_MAX
            if len(attempts) >= limit or not _is_new(queue, order):
                continue
            if order.submission.is_attended:
                placed = turns.with_arrival(list(attempts.values()), HostedAttempt(order))
                attempts = {one.id: one for one in placed}
            else:  # it passes no other attempt, so a sweep needs no search of the queue
                attempts[order.attempt] = HostedAttempt(order)
        elif known.order != order:
            attempts[order.attempt] = _with_request(known, order.goal, order.interrupts)
    return attempts.values()


def _is_new(queue: HostQueue, order: RunOrder) -> bool:
    return order.goal is not Goal.RELEASE and order.attempt not in queue.removed


def _with_request(attempt: HostedAttempt, goal: Goal, interrupts: int = 0) -> HostedAttempt:
    known = attempt.order
    order = replace(known, goal=max(known.goal, goal), interrupts=max(known.interrupts, interrupts))
    return replace(attempt, order=order)


def _advance(attempt: HostedAttempt, facts: QueueFacts) -> HostedAttempt:
    if attempt.id.run in facts.stops:
        attempt = _with_request(attempt, Goal.STOP)
    if _is_released(attempt):
        return replace(attempt, phase=HostPhase.RELEASED)
    if outcome := _cancellation(attempt) or facts.outcomes.get(attempt.id):
        ended_s = attempt.ended_s or (attempt.started_s and facts.now_s)
        return replace(attempt, phase=HostPhase.ENDED, outcome=outcome, ended_s=ended_s)
    if attempt.phase <= HostPhase.QUEUED and attempt.id in facts.warnings:
        warnings = facts.warnings[attempt.id][:WARNINGS_MAX]
        attempt = replace(attempt, warnings=tuple(map(as_reason, warnings)))
    if attempt.phase is HostPhase.RECEIVING and attempt.id in facts.prepared:
        return replace(attempt, phase=HostPhase.QUEUED)
    return attempt


def _is_released(attempt: HostedAttempt) -> bool:
    return attempt.phase >= HostPhase.ENDED and attempt.order.goal is Goal.RELEASE


def _cancellation(attempt: HostedAttempt) -> AttemptOutcome | None:
    order = attempt.order
    if attempt.phase > HostPhase.QUEUED:
        return None
    if order.goal >= Goal.STOP or order.interrupts:
        return AttemptOutcome(Ending.STOPPED)
    return AttemptOutcome(Ending.WITHDRAWN) if order.goal is Goal.WITHDRAW else None
