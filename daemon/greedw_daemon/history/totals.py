"""Counters and moving averages over the committed rounds, for the node's status."""

from collections import deque
from collections.abc import Sequence
from math import isfinite, sqrt
from typing import Final, Self

import msgspec
from msgspec.structs import replace

from greedw_p2p.cluster.log.entry import Entry, unpack_floats
from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.plan.view import RoundReport

TIME_WINDOW_ROUNDS: Final = 32
"""Number of rounds in the time breakdown. A briefly busy machine can distort a single round."""


class TimeBreakdown(msgspec.Struct, frozen=True):
    """Breakdown of all nodes' time in recent rounds, as fractions that sum to 1.

    All nodes start a round together, and none can finish it before the slowest has computed its
    share. A node that is done earlier counts as waiting until then. The rest of the round counts as
    transferring gradients and results. Communication that overlaps with computation costs no time
    and is not counted.
    """

    computing: float
    waiting: float
    transferring: float


class TimeWindow:
    """Sliding window of the nodes' reports for recent rounds."""

    def __init__(self) -> None:
        self._rounds: deque[Sequence[RoundReport]] = deque(maxlen=TIME_WINDOW_ROUNDS)

    def add(self, reports: Sequence[RoundReport]) -> None:
        """Add the nodes' reports for one round."""
        self._rounds.append(reports)

    def breakdown(self) -> TimeBreakdown | None:
        """Return the time breakdown, or None if no time has been reported."""
        computing = waiting = transferring = 0
        for reports in self._rounds:
            active = [report for report in reports if report.units]
            slowest_us = max((report.compute_us for report in active), default=0)
            for report in active:
                idle_us = min(slowest_us - report.compute_us, report.transfer_us)
                computing += report.compute_us
                waiting += idle_us
                transferring += report.transfer_us - idle_us
        total = computing + waiting + transferring
        return (
            TimeBreakdown(computing / total, waiting / total, transferring / total)
            if total
            else None
        )


# The loss of a round is that of one batch, and its noise exceeds the real change over dozens of
# rounds. A plain mean over one epoch includes every sample once, so it does not depend on the
# sample order. The trend is a linear fit over three times the mean's window, because one epoch has
# too few rounds to distinguish a slow change from noise.
LOSS_WINDOW_MIN: Final = 16
"""Minimum window of the mean, in rounds, for jobs with shorter epochs."""

LOSS_WINDOW_MAX: Final = 64
"""Maximum window of the mean, in rounds. A mean over a longer epoch would lag so far behind the
current loss that omitting some samples is the smaller error."""

TREND_WINDOW_FACTOR: Final = 3
"""Length of the trend's window, as a multiple of the mean's window."""

TREND_ROUNDS_MIN: Final = 8
"""Minimum number of rounds before a trend is reported."""

TREND_STANDARD_ERRORS: Final = 3.0
"""The trend is level if the slope is within this many standard errors of 0. Noise alone exceeds the
threshold once in a few hundred checks."""

LEVEL_FRACTION: Final = 0.01
"""The trend is also level if the change over the window is at most this fraction of the mean,
even if the slope is statistically significant."""


class SmoothedLoss(msgspec.Struct, frozen=True):
    """Mean loss of the last ``rounds`` rounds; ``trend`` is falling, level, rising or empty."""

    mean: float
    trend: str
    rounds: int


class LossWindow:
    """Sliding window of one job's recent losses."""

    def __init__(self, rounds_per_epoch: int) -> None:
        self._mean_rounds = min(max(rounds_per_epoch, LOSS_WINDOW_MIN), LOSS_WINDOW_MAX)
        self._losses: deque[float] = deque(maxlen=TREND_WINDOW_FACTOR * self._mean_rounds)
        self._weights: deque[float] = deque(maxlen=self._mean_rounds)

    def add(self, loss: float, weight: float = 1.0) -> None:
        """Add the next round's mean loss and the total weight of its samples."""
        if isfinite(loss) and isfinite(weight) and weight > 0:
            self._losses.append(loss)
            self._weights.append(weight)

    def smoothed(self) -> SmoothedLoss | None:
        """Return the weighted mean and the trend, or None if there is no finite loss yet."""
        count = min(len(self._losses), self._mean_rounds)
        if not count:
            return None
        newest = zip(reversed(self._losses), reversed(self._weights), strict=False)
        mean = sum(loss * weight for loss, weight in newest) / sum(self._weights)
        return SmoothedLoss(mean, self._trend(), count)

    def _trend(self) -> str:
        """Fit a line by least squares and classify its slope; empty with too few rounds."""
        count = len(self._losses)
        if count < TREND_ROUNDS_MIN:
            return ""
        mean, middle = sum(self._losses) / count, (count - 1) / 2
        x_squares = count * (count * count - 1) / 12
        slope = sum((x - middle) * y for x, y in enumerate(self._losses)) / x_squares
        # Square by multiplying: on overflow, ``*`` returns inf, whereas ``**`` raises an exception.
        y_squares = sum((y - mean) * (y - mean) for y in self._losses)
        standard_error = sqrt(
            max(0.0, y_squares - slope * slope * x_squares) / (count - 2) / x_squares
        )
        if abs(slope) <= TREND_STANDARD_ERRORS * standard_error or abs(
            slope
        ) * count <= LEVEL_FRACTION * abs(mean):
            return "level"
        return "falling" if slope < 0 else "rising"


JOBS_KEPT: Final = 64
"""Number of jobs whose smoothed loss is retained after they end."""


class RoundTotals(msgspec.Struct, dict=True):
    """Monotonic counters over all rounds committed during this incarnation of the node.

    ``samples`` covers all nodes. The times and ``sent_bytes`` are this node's own, for rounds and
    evaluations, taken from its reports, which are committed one entry later. ``transfer_us`` is the
    time from the end of the node's computation to the last byte of the result, and ``wait_us`` is
    the part of that time before the first result chunk arrived.

    ``work`` (the time breakdown of all nodes) and ``losses`` (per job) are averages over recent
    rounds for display, since a single round is noisy. ``snapshot`` computes them on demand, because
    rounds can be milliseconds apart and the status is read far less often.
    """

    rounds: int = 0
    samples: int = 0
    compute_us: int = 0
    transfer_us: int = 0
    wait_us: int = 0
    sent_bytes: int = 0
    work: TimeBreakdown | None = None
    losses: dict[JobId, SmoothedLoss] = {}

    def __post_init__(self) -> None:
        """Create the sliding windows, which are not fields and so not part of the status."""
        self._job: JobId | None = None
        self._times = TimeWindow()
        self._window = LossWindow(0)

    def on_commit(self, entry: Entry, me: NodeId) -> None:
        """Add a committed log entry to the totals."""
        if entry.kind.trains and entry.job is not None and entry.outcome is not None:
            losses = _losses_of(entry)
            self.rounds += len(losses)
            self.samples += entry.outcome.samples
            self._add_to_windows(entry.job.spec, entry.delta.reports, losses)
        for report in entry.delta.reports:
            if report.node == me:
                self.compute_us += report.compute_us * max(report.solo_rounds, 1)
                self.transfer_us += report.transfer_us
                self.wait_us += report.wait_us
                self.sent_bytes += report.sent_bytes

    def snapshot(self) -> Self:
        """Update ``work`` and ``losses`` to the latest round and return a copy of the totals."""
        self.work = self._times.breakdown()
        self._update_smoothed_loss()
        return replace(self, losses=dict(self.losses))

    def _add_to_windows(
        self, spec: JobSpec, reports: Sequence[RoundReport], losses: Sequence[tuple[float, float]]
    ) -> None:
        """Add an entry's reports and losses to the sliding windows."""
        if spec.id != self._job:  # only one job runs at a time
            self._update_smoothed_loss()
            self._job = spec.id
            self._times, self._window = TimeWindow(), LossWindow(spec.rounds_per_epoch)
        self._times.add(reports)
        if not is_benchmark(spec.kind) and not is_pagerank(spec.kind):
            for loss, weight in losses:
                self._window.add(loss, weight)

    def _update_smoothed_loss(self) -> None:
        loss = self._window.smoothed()
        if self._job is not None and loss is not None:
            self.losses[self._job] = loss
        while len(self.losses) > JOBS_KEPT:
            del self.losses[next(iter(self.losses))]


def _losses_of(entry: Entry) -> list[tuple[float, float]]:
    """Return the mean loss and the weight of each round that an entry commits.

    The weight is the one that the program reported, or else the number of samples that the loss
    covers.
    """
    job, outcome = entry.job, entry.outcome
    if job is None or outcome is None:
        return []
    losses, weights = unpack_floats(entry.losses), unpack_floats(entry.weights)
    if not losses:
        return [(outcome.mean_loss, outcome.weight or outcome.samples - outcome.skipped)]
    if len(weights) != len(losses):
        rounds = range(job.next_round - len(losses), job.next_round)
        weights = tuple(job.spec.samples_between(number, number + 1) for number in rounds)
    return list(zip(losses, weights, strict=True))
