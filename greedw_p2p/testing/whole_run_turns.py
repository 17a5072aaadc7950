"""Checks that a simulated host starts its runs in a fair order, from the changes of its queue."""

from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.whole_runs.host import HostQueue, QueueFacts
from greedw_p2p.cluster.whole_runs.records import AttemptId, HostedAttempt, HostPhase
from greedw_p2p.ids import NodeId

_PASSES_PER_RUN: Final = 3
"""The documented number of attached runs for which each detached run waits."""


@dataclass(slots=True)
class _Wait:
    """``passed_by`` has the other origins that have had a turn since the attempt's own origin."""

    number: int
    passes_left: int
    later_attached: list[AttemptId] = field(default_factory=list[AttemptId])
    passed_by: set[NodeId] = field(default_factory=set[NodeId])


class TurnOracle:
    """The waits on one host."""

    def __init__(self) -> None:
        self._waits: dict[AttemptId, _Wait] = {}

    def fault_of(self, before: HostQueue, after: HostQueue, facts: QueueFacts) -> str:
        """Note one step of the queue, and return the rule that it breaks; usually empty."""
        new = {one.id: one for one in after.attempts if one.id not in self._waits}
        for order in facts.orders:
            if order.attempt in new:
                self._note_arrival(new.pop(order.attempt), after)
        if before.running is not None or (started := after.running) is None:
            return ""
        listed = *before.attempts, *after.attempts  # a step may remove the earlier attempt
        blocked = {one.id.run for one in listed if one.phase > HostPhase.QUEUED}
        for attempt in after.attempts:
            is_ready = attempt.id in facts.prepared and attempt.id.run not in blocked
            if attempt.id.origin == started.id.origin:
                self._waits[attempt.id].passed_by.clear()
            if is_ready and (fault := self._fault_of_start(started, attempt)):
                return f"{started.id.run} starts before {attempt.id.run}, {fault}"
        return ""

    def _note_arrival(self, new: HostedAttempt, queue: HostQueue) -> None:
        own = [one for one in queue.attempts if one.id.origin == new.id.origin]
        detached = [one for one in own if not one.order.submission.is_attended]
        self._waits[new.id] = _Wait(len(self._waits), _PASSES_PER_RUN * len(detached))
        for attempt in detached if new.order.submission.is_attended else ():
            if attempt.id in self._waits:
                self._waits[attempt.id].later_attached.append(new.id)

    def _fault_of_start(self, started: HostedAttempt, waiting: HostedAttempt) -> str:
        wait, own = self._waits[waiting.id], self._waits[started.id]
        if started.id.origin != waiting.id.origin:
            is_repeated = started.id.origin in wait.passed_by
            wait.passed_by.add(started.id.origin)
            return "although its origin has had the last turn" * is_repeated
        is_attended = started.order.submission.is_attended
        if is_attended == waiting.order.submission.is_attended:
            return "which has arrived earlier" * (wait.number < own.number)
        if is_attended:
            wait.passes_left -= wait.number < own.number
            return "which starves" * (wait.passes_left < 0)
        return "for which a terminal waits" * (waiting.id in own.later_attached[:_PASSES_PER_RUN])
