"""What rounds came to, summed up as they are decided: counters and means of the status."""

from collections import deque
from collections.abc import Sequence
from math import isfinite, sqrt
from typing import Final, Self

import msgspec

from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.jobs.kinds import only_measures, ranks_nodes
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.entry import Entry, floats_of
from greedw_p2p.view import RoundReport

ROUNDS: Final = 32
"""Over so many rounds: a single one may have met a busy machine."""


class WorkTime(msgspec.Struct, frozen=True):
    """Parts of the time of all nodes in the newest rounds, together 1.

    All begin a round together, and none can end it before the slowest has computed its share. So
    who is done earlier has waited for that one until then; what is left of the round after it goes
    by while sums and results travel. What travels meanwhile costs nothing, and counts nowhere.
    """

    computing: float
    waiting: float
    transferring: float


class WorkTimes:
    """What was told of the newest rounds."""

    def __init__(self) -> None:
        self._rounds: deque[Sequence[RoundReport]] = deque(maxlen=ROUNDS)

    def add(self, reports: Sequence[RoundReport]) -> None:
        """Take in what the nodes told of a round."""
        self._rounds.append(reports)

    def shown(self) -> WorkTime | None:
        """Return the parts of their time; None while nobody has told anything."""
        computing = waiting = transferring = 0
        for reports in self._rounds:
            told = [report for report in reports if report.units]
            slowest_us = max((report.compute_us for report in told), default=0)
            for report in told:
                idle_us = min(slowest_us - report.compute_us, report.transfer_us)
                computing += report.compute_us
                waiting += idle_us
                transferring += report.transfer_us - idle_us
        whole = computing + waiting + transferring
        return WorkTime(computing / whole, waiting / whole, transferring / whole) if whole else None


# The loss of one round is that of one batch, and jumps from batch to batch by more than it changes
# in dozens of rounds. A plain mean over one epoch has each sample once, so that it does not depend
# on which came when. A straight line through the newest three epochs tells the trend: one epoch
# alone has too few rounds to tell a slow change from chance.
ROUNDS_MIN: Final = 16
"""Where an epoch is shorter, the mean is over so many rounds."""

ROUNDS_MAX: Final = 64
"""Where an epoch is longer: what was learned meanwhile counts more than the samples left out."""

TREND_SPANS: Final = 3
"""The line goes through so many times the rounds of the mean."""

SURE_ROUNDS: Final = 8
"""Before so many, nothing is said of a trend."""

SURE_ERRORS: Final = 3.0
"""The line counts as level if its slope is within so many standard errors of 0: chance alone passes
that once in some hundred looks."""

LEVEL_PART: Final = 0.01
"""So is a change over all these rounds by less than this part of the mean, however sure it is."""


class SmoothedLoss(msgspec.Struct, frozen=True):
    """The mean of the newest ``rounds``; ``trend`` is falling, level, rising, or not known yet."""

    mean: float
    trend: str
    rounds: int


class LossWindow:
    """The newest losses of one job."""

    def __init__(self, rounds_per_epoch: int) -> None:
        self._span = min(max(rounds_per_epoch, ROUNDS_MIN), ROUNDS_MAX)
        self._losses: deque[float] = deque(maxlen=TREND_SPANS * self._span)
        self._weights: deque[float] = deque(maxlen=self._span)

    def add(self, loss: float, weight: float = 1.0) -> None:
        """Add the next round's mean loss, and the weight that it is the mean over."""
        if isfinite(loss) and isfinite(weight) and weight > 0:
            self._losses.append(loss)
            self._weights.append(weight)

    def shown(self) -> SmoothedLoss | None:
        """Return their weighted mean and trend; None while there was none that is a number."""
        count = min(len(self._losses), self._span)
        if not count:
            return None
        newest = zip(reversed(self._losses), reversed(self._weights), strict=False)
        mean = sum(loss * weight for loss, weight in newest) / sum(self._weights)
        return SmoothedLoss(mean, self._trend(), count)

    def _trend(self) -> str:
        """Fit a line by least squares, and see whether its slope is more than chance."""
        count = len(self._losses)
        if count < SURE_ROUNDS:
            return ""
        mean, middle = sum(self._losses) / count, (count - 1) / 2
        squares = count * (count * count - 1) / 12
        slope = sum((x - middle) * y for x, y in enumerate(self._losses)) / squares
        spread = sum((y - mean) * (y - mean) for y in self._losses)  # ** raises where * gives inf
        error = sqrt(max(0.0, spread - slope * slope * squares) / (count - 2) / squares)
        if abs(slope) <= SURE_ERRORS * error or abs(slope) * count <= LEVEL_PART * abs(mean):
            return "level"
        return "falling" if slope < 0 else "rising"


JOBS_KEPT: Final = 64
"""Jobs whose smoothed loss is still known after they have ended."""


class RoundTotals(msgspec.Struct, dict=True):
    """Totals over all rounds that this node saw decided in this life; they only grow.

    ``samples`` are those of all nodes. The rest is this node's own part, of rounds and evaluations,
    as it reported it: known one entry later. ``transfer_us`` is from the end of its computation to
    the last byte of the result, ``wait_us`` the part of it in which nothing had come yet.

    Beside them is what people are shown of the newest rounds, because a single one says little:
    ``work`` for all nodes, ``losses`` by job. ``shown`` works that out: rounds may follow each
    other within milliseconds, and nobody looks so often.
    """

    rounds: int = 0
    samples: int = 0
    compute_us: int = 0
    transfer_us: int = 0
    wait_us: int = 0
    sent_bytes: int = 0
    work: WorkTime | None = None
    losses: dict[JobId, SmoothedLoss] = {}

    def __post_init__(self) -> None:
        """Begin with nothing seen; this is no field, and no part of the status."""
        self._job: JobId | None = None
        self._times = WorkTimes()
        self._window = LossWindow(0)

    def committed(self, entry: Entry, me: NodeId) -> None:
        """Take in a decided entry of the log."""
        if entry.kind.trains and entry.job is not None and entry.outcome is not None:
            losses = _losses_of(entry)
            self.rounds += len(losses)
            self.samples += entry.outcome.samples
            self._keep(entry.job.spec, entry.delta.reports, losses)
        for report in entry.delta.reports:
            if report.node == me:
                self.compute_us += report.compute_us * max(report.lone_rounds, 1)
                self.transfer_us += report.transfer_us
                self.wait_us += report.wait_us
                self.sent_bytes += report.sent_bytes

    def shown(self) -> Self:
        """Return the totals with ``work`` and ``losses`` as of the newest round."""
        self.work = self._times.shown()
        self._show_loss()
        return self

    def _keep(
        self, spec: JobSpec, reports: Sequence[RoundReport], losses: Sequence[tuple[float, float]]
    ) -> None:
        """Take in what a round tells of its job and of the nodes' time."""
        if spec.id != self._job:  # one runs at a time
            self._show_loss()
            self._job = spec.id
            self._times, self._window = WorkTimes(), LossWindow(spec.rounds_per_epoch)
        self._times.add(reports)
        if not only_measures(spec.kind) and not ranks_nodes(spec.kind):
            for loss, weight in losses:
                self._window.add(loss, weight)

    def _show_loss(self) -> None:
        loss = self._window.shown()
        if self._job is not None and loss is not None:
            self.losses[self._job] = loss
        while len(self.losses) > JOBS_KEPT:
            del self.losses[next(iter(self.losses))]


def _losses_of(entry: Entry) -> list[tuple[float, float]]:
    """Return the mean loss of each round that an entry has decided, and its weight.

    The weight is the program's, or else the number of samples that the loss covers.
    """
    job, outcome = entry.job, entry.outcome
    if job is None or outcome is None:
        return []
    losses, weights = floats_of(entry.losses), floats_of(entry.weights)
    if not losses:
        return [(outcome.mean_loss, outcome.weight or outcome.samples - outcome.skipped)]
    if len(weights) != len(losses):
        rounds = range(job.next_round - len(losses), job.next_round)
        weights = tuple(job.spec.samples_between(number, number + 1) for number in rounds)
    return list(zip(losses, weights, strict=True))
