"""Detection of slow rounds and repeatedly failing attempts. Diagnostic only.

The protocol tolerates both problems, so without these warnings a cluster could look healthy while
training at a fraction of its speed. The rules are:

1. A round's expected time is the slowest member's reported busy time, including duty-cycle sleep,
   plus the plan's predicted all-reduce time.
2. Only sustained slowdowns by large factors count, because machines are shared, estimates are
   rough, and a job's first rounds have no measurements. Time during which the job was stalled is
   excluded and reported separately.
3. The ``Start`` of a later attempt implies that an earlier attempt failed, and usually shows which
   node was lost.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Final

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.ids import Ballot, EntryIndex, JobId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.wire.messages import Start

WINDOW_US: Final = 60_000_000
"""Length of the sliding window. The latest ``ROUNDS_MIN`` rounds are kept regardless of age."""

OBSERVED_MIN_US: Final = 30_000_000
"""Minimum total duration of the observed rounds before a warning is raised."""

ROUNDS_MIN: Final = 3
WARM_UP_ROUNDS: Final = 3
"""Number of initial rounds of a job on this node that are ignored."""

SUSPENDED_US: Final = 8 * TICK_US
"""A longer gap between ticks means the process was suspended, so its timings are invalid."""

SLOW_FACTOR: Final = 4
"""A round is slow if it exceeds this multiple of its expected time plus ``SLACK_US``."""

SLACK_US: Final = 250_000
"""Extra time allowed per round, because a busy machine easily delays a short round."""

STRAGGLER_FACTOR: Final = 8
"""A straggler's busy time as a multiple of the others' median; shares aim at equal times."""

FAILURE_WINDOW_US: Final = 120_000_000
FAILURES_MIN: Final = 4
"""Failed attempts within ``FAILURE_WINDOW_US`` that raise a warning if they are also at least a
quarter of the rounds. One or two failures are normal when a machine is lost or returns."""

FAILURES_MANY: Final = 8
"""Failed attempts that raise a warning regardless of the number of rounds."""

BURST_US: Final = 10_000_000
"""Failures that span less than this time may stem from one event and raise no warning."""

THROTTLE_PERCENT_MIN: Final = 5
"""Minimum throttle percentage, which applies when all hosts request a pause."""

NameOf = Callable[[NodeId], str]


@dataclass(frozen=True, slots=True)
class _Round:
    """One round's commit time, actual and expected duration, and member reports."""

    at_us: int
    duration_us: int
    expected_us: int
    start_delay_us: int
    """Time from the previous commit to this round's first ``Start``."""

    leader: NodeId
    busy_us: dict[NodeId, int]
    wait_us: dict[NodeId, int]


@dataclass(frozen=True, slots=True)
class _Failure:
    """A superseded attempt; ``nodes`` holds the nodes at which it failed."""

    at_us: int
    nodes: frozenset[NodeId]
    reason: str


class SlowRoundDetector:
    """A detector that derives health warnings from round times and failed attempts."""

    def __init__(self) -> None:
        self._rounds: deque[_Round] = deque(maxlen=256)
        self._failures: deque[_Failure] = deque(maxlen=64)
        self._reported_failure: tuple[EntryIndex, frozenset[NodeId], str] | None = None
        """The latest reported failure, kept until the next attempt starts."""

        self._last_start: tuple[EntryIndex, Ballot] | None = None
        self._round_started_us = self._ticked_us = 0
        self._leader: NodeId | None = None
        self._job: JobId | None = None
        self._throttle_percent: dict[NodeId, int] = {}
        self._rounds_done = 0

    def tick(self, now_us: int, *, can_progress: bool) -> None:
        """Exclude the time in which the job is stalled."""
        self._ticked_us = now_us
        if not can_progress:
            self._round_started_us = now_us

    def record_failure(self, index: EntryIndex, nodes: frozenset[NodeId], reason: str) -> None:
        """Record why an attempt cannot complete, and at which nodes."""
        self._reported_failure = index, nodes, reason

    def started(self, start: Start, now_us: int) -> None:
        """Record the failure implied by a ``Start`` with a ballot above 0."""
        key = start.index, start.ballot
        if start.ballot.number == 0 or key == self._last_start:
            return
        self._last_start = key
        reported, self._reported_failure = self._reported_failure, None
        if reported is not None and reported[0] == start.index:
            self._failures.append(_Failure(now_us, *reported[1:]))
            return
        participants = {member.node for member in start.participants}
        earlier = (
            {member.node for member in start.earlier_participants[-1]}
            if start.earlier_participants
            else set[NodeId]()
        )
        unreachable = {node for pair in start.avoid for node in (pair.one, pair.other)}
        reason = (
            "the node was lost" if earlier - participants else "the nodes cannot reach each other"
        )
        nodes = frozenset((earlier - participants) or unreachable)
        self._failures.append(
            _Failure(now_us, nodes, reason if nodes else "the attempt made no progress")
        )

    def committed(self, entry: OpenEntry, value: Entry, now_us: int) -> None:
        """Record the timing of the committed ``value``; ``entry`` is its pre-commit state."""
        round_started_us, self._round_started_us = self._round_started_us, now_us
        leader, self._leader = self._leader, value.leader
        job = None if value.job is None else value.job.spec.id
        if job != self._job:
            self._job, self._rounds_done = job, 0
            self._rounds.clear()
            self._failures.clear()
        if value.kind is EntryKind.SEGMENT:
            self._rounds.clear()
        if value.kind is not EntryKind.ROUND or entry.attempt is None or entry.started_us is None:
            return
        self._rounds_done += 1
        if self._rounds_done <= WARM_UP_ROUNDS or leader is None:
            return
        if now_us - self._ticked_us > SUSPENDED_US:
            return  # this machine was suspended
        reports = value.delta.reports
        expected_us = max(map(self._throttled_busy_us, reports), default=0)
        expected_us += entry.attempt.plan.predicted_ns // 1_000
        self._throttle_percent = {report.node: report.allowed_percent for report in reports}
        self._rounds.append(
            _Round(
                at_us=now_us,
                duration_us=now_us - round_started_us,
                expected_us=expected_us,
                start_delay_us=max(entry.started_us - round_started_us, 0),
                leader=leader,
                busy_us={report.node: report.busy_us for report in reports},
                wait_us={report.node: report.wait_us for report in reports},
            )
        )
        while len(self._rounds) > ROUNDS_MIN and self._rounds[0].at_us < now_us - WINDOW_US:
            self._rounds.popleft()

    def health_warnings(self, now_us: int, name_of: NameOf) -> tuple[HealthWarning, ...]:
        """Return the health warnings about the running job's rounds."""
        warnings = (
            self._check_failures(now_us, name_of),
            self._check_open_round(now_us) or self._check_round_times(name_of),
            self._check_straggler(name_of),
        )
        return tuple(warning for warning in warnings if warning is not None)

    def _throttled_busy_us(self, report: RoundReport) -> int:
        """Return a node's busy time including duty-cycle sleep.

        The throttle may have changed during the round, so the lower of the last two values is used.
        """
        allowed = min(report.allowed_percent, self._throttle_percent.get(report.node, 100))
        return report.busy_us * 100 // max(allowed, THROTTLE_PERCENT_MIN)

    def _check_failures(self, now_us: int, name_of: NameOf) -> HealthWarning | None:
        recent = [f for f in self._failures if now_us - f.at_us < FAILURE_WINDOW_US]
        if not recent or recent[-1].at_us - recent[0].at_us < BURST_US:
            return None
        rounds = sum(now_us - r.at_us < FAILURE_WINDOW_US for r in self._rounds)
        if len(recent) < (FAILURES_MIN if 4 * len(recent) >= rounds else FAILURES_MANY):
            return None
        text = f"{len(recent)} round attempts had to be repeated within two minutes"
        counts = {node: sum(node in f.nodes for f in recent) for f in recent for node in f.nodes}
        most = max(counts.values(), default=0)
        if 2 * most <= len(recent):
            return HealthWarning(
                "attempts", f"{text}; last failure: {recent[-1].reason}", _TRACE_ADVICE
            )
        # A failing link is attributed to both ends each time, and either may be the cause.
        named = " and ".join(sorted(name_of(node) for node, n in counts.items() if n == most))
        last = next(f.reason for f in reversed(recent) if any(counts[n] == most for n in f.nodes))
        text += f", {most} of them because of {named}; last failure: {last}"
        advice = (
            f"check the network with greedw doctor and greedw logs on {named}; if a machine keeps "
            "failing, run greedw leave on it so that the others train faster"
        )
        return HealthWarning("attempts", text, advice)

    def _check_open_round(self, now_us: int) -> HealthWarning | None:
        """Warn if the current round is far over the expected time of the previous rounds."""
        expected_us = max((r.expected_us for r in self._rounds), default=0)
        elapsed_us = now_us - self._round_started_us
        if not self._rounds or elapsed_us <= SLOW_FACTOR * expected_us + OBSERVED_MIN_US:
            return None
        text = (
            f"the current round has taken {_format_seconds(elapsed_us)} so far; previous rounds "
            "were "
            f"expected to take at most {_format_seconds(expected_us)}"
        )
        return HealthWarning("rounds", text, _TRACE_ADVICE)

    def _check_round_times(self, name_of: NameOf) -> HealthWarning | None:
        rounds = self._rounds
        duration_us, expected_us = (
            sum(r.duration_us for r in rounds),
            sum(r.expected_us for r in rounds),
        )
        if len(rounds) < ROUNDS_MIN or duration_us < OBSERVED_MIN_US:
            return None
        if duration_us <= SLOW_FACTOR * expected_us + SLACK_US * len(rounds):
            return None
        count = len(rounds)
        text = (
            f"a round takes {_format_seconds(duration_us // count)}, but machine and link speeds "
            "predict "
            f"{_format_seconds(expected_us // count)}"
        )
        straggler = self._find_straggler(duration_us - expected_us)
        if straggler is None:
            return HealthWarning("rounds", text, _TRACE_ADVICE)
        name = name_of(straggler)
        advice = (
            f"check the other load on {name} and run greedw logs there; it is safe to restart "
            "greedwd on it, because the others continue"
        )
        return HealthWarning(
            "rounds", f"{text}; most of the time is spent waiting for {name}", advice
        )

    def _find_straggler(self, lost_us: int) -> NodeId | None:
        """Return the node that caused most of the lost time, if one can be identified."""
        newest = self._rounds[-1]
        leader_rounds = [r for r in self._rounds if r.leader == newest.leader]
        if 2 * sum(r.start_delay_us for r in leader_rounds) > lost_us:
            return newest.leader  # the leader starts rounds late
        total_wait_us = _sum_by_node([r.wait_us for r in self._rounds])
        if len(total_wait_us) < 2:
            return None
        least_waiting = min(total_wait_us, key=lambda node: (total_wait_us[node], node))
        others_us = median(us for node, us in total_wait_us.items() if node != least_waiting)
        return (
            least_waiting
            if 2 * others_us > lost_us and 4 * total_wait_us[least_waiting] < others_us
            else None
        )

    def _check_straggler(self, name_of: NameOf) -> HealthWarning | None:
        """Warn about a member that is busy far longer than the others, regardless of share."""
        rounds = self._rounds
        duration_us, busy_us = (
            sum(r.duration_us for r in rounds),
            _sum_by_node([r.busy_us for r in rounds]),
        )
        if len(rounds) < ROUNDS_MIN or duration_us < OBSERVED_MIN_US or len(busy_us) < 2:
            return None
        slowest = max(busy_us, key=lambda node: (busy_us[node], node))
        others_us = median(us for node, us in busy_us.items() if node != slowest)
        limit_us = STRAGGLER_FACTOR * others_us + SLACK_US * len(rounds)
        if busy_us[slowest] <= limit_us or 2 * busy_us[slowest] < duration_us:
            return None
        name, count = name_of(slowest), len(rounds)
        text = (
            f"{name} is a straggler: it is busy for {_format_seconds(busy_us[slowest] // count)} "
            "per "
            f"round, the others for {_format_seconds(int(others_us) // count)}"
        )
        advice = (
            f"check the other load on {name}; if it stays this slow, run greedw leave on it so "
            "that the others train faster"
        )
        return HealthWarning("rounds", text, advice)


_TRACE_ADVICE: Final = (
    "greedw trace shows where a round spends its time, and greedw events shows recent events"
)


def _sum_by_node(rounds: list[dict[NodeId, int]]) -> dict[NodeId, int]:
    """Return the sum of each node's values, for the nodes that reported in every round."""
    first = rounds[0] if rounds else {}
    everywhere = [node for node in sorted(first) if all(node in one for one in rounds)]
    return {node: sum(one[node] for one in rounds) for node in everywhere}


def _format_seconds(duration_us: int) -> str:
    return (
        f"{duration_us / 1e6:.2g} s" if duration_us < 10_000_000 else f"{duration_us / 1e6:,.0f} s"
    )
