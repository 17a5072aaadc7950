"""This node's partial sums for a round, and their reuse across attempts.

Partial sums are keyed by the state that they were computed on, so a share computed for one attempt
serves all later attempts of the same round. If a later attempt also assigns this node samples of
dropped nodes, only those samples are computed and accumulated.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from greedw_p2p.cluster.executor.reports import Computed
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.description.passes.costs import Deal, ShareWork
from greedw_p2p.reduction.parts import MetricSums, UnitRun

Runs: TypeAlias = tuple[UnitRun, ...]
"""Non-empty, non-overlapping ranges of samples."""

ShareKey: TypeAlias = tuple[int, EntryKind, int, Deal]
"""The version of the committed state, the kind of computation, the round number and the deal."""


@dataclass(frozen=True, slots=True)
class ShareMetrics:
    """The metrics and timings of a computed share.

    ``apply_us`` is the time spent beforehand on applying the previous round's result; 0 if there
    was none. ``run_queue_us`` is the part of ``compute_us`` spent waiting for a CPU.
    ``computations`` is the number of requests that made up the share. ``is_representative`` means
    that the share was computed in one request without work stealing, so its time is typical for a
    share of that size.
    """

    metric_sums: MetricSums
    compute_us: int
    apply_us: int
    run_queue_us: int
    computations: int
    is_representative: bool
    work: ShareWork = field(default_factory=ShareWork)


@dataclass(slots=True)
class Share:
    """The computation of this node's share, and its progress."""

    key: ShareKey
    runs: Runs
    is_stealable: bool = False
    """Whether work stealing may still add or remove units during the computation."""

    is_rebalanced: bool = False
    """Whether work stealing changed the share."""

    request_count: int = 1
    """The number of requests sent to the worker for this share. The first starts the partial sum,
    and later ones add to it."""

    replies: list[Computed] = field(default_factory=list[Computed])
    """The replies to the completed requests."""

    buckets: list[int] = field(default_factory=list[int])
    """The buckets whose partial sums are final."""

    @property
    def is_complete(self) -> bool:
        """Whether the whole share is computed."""
        return len(self.replies) == self.request_count

    @property
    def is_final(self) -> bool:
        """Whether the last request is running, so that the buckets it reports are final."""
        return len(self.replies) == self.request_count - 1

    @property
    def metrics(self) -> ShareMetrics:
        """The metrics of the whole share, summed over its requests."""
        first, *others = self.replies
        metric_sums, work = first.metric_sums, first.work
        for reply in others:
            metric_sums = metric_sums.plus(reply.metric_sums)
            work = work.plus(reply.work)
        return ShareMetrics(
            metric_sums,
            sum(reply.compute_us for reply in self.replies),
            sum(reply.apply_us for reply in self.replies),
            sum(reply.run_queue_us for reply in self.replies),
            computations=self.request_count,
            is_representative=self.request_count == 1 and not self.is_rebalanced,
            work=work,
        )

    def extend(self, runs: Runs) -> None:
        """Enlarge the share to ``runs``; one more request accumulates the additional samples."""
        self.runs = runs
        self.request_count += 1
        self.buckets.clear()


def missing_runs(held: Runs, required: Runs) -> Runs | None:
    """Return the ranges to add to a sum over ``held`` to obtain the sum over ``required``.

    Return None if the sum must be recomputed: ``held`` has samples outside ``required``, or is
    empty while ``required`` is not.
    """
    if held == required:
        return ()
    if not held:
        return None  # accumulating onto zeros costs as much as recomputing
    missing: list[UnitRun] = []
    unmatched = _merged(held)
    for run in _merged(required):
        position, stop = run.start, run.start + run.units
        while unmatched and unmatched[0].start < stop:
            first = unmatched.pop(0)
            if first.start < run.start or first.start + first.units > stop:
                return None
            missing.append(UnitRun(position, first.start - position))
            position = first.start + first.units
        missing.append(UnitRun(position, stop - position))
    return None if unmatched else tuple(run for run in missing if run.units)


def _merged(runs: Sequence[UnitRun]) -> list[UnitRun]:
    """Return the same samples with adjacent ranges merged."""
    merged: list[UnitRun] = []
    for run in sorted(runs, key=lambda run: run.start):
        if merged and merged[-1].start + merged[-1].units == run.start:
            merged[-1] = UnitRun(merged[-1].start, merged[-1].units + run.units)
        else:
            merged.append(run)
    return merged
