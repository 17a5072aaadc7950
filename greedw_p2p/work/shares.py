"""This node's partial sums for a round, and their reuse across attempts.

Partial sums are keyed by the state that they were computed on, so a share computed for one attempt
serves all later attempts of the same round. If a later attempt also assigns this node samples of
dropped nodes, only those samples are computed and accumulated.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from greedw_p2p.log.entry import EntryKind
from greedw_p2p.reduction.parts import Tally, UnitRun
from greedw_p2p.work.requests import Computed

Runs: TypeAlias = tuple[UnitRun, ...]
"""Non-empty, non-overlapping ranges of samples."""

ShareKey: TypeAlias = tuple[int, EntryKind, int]
"""The version of the committed state, the kind of computation, and the round number."""


@dataclass(frozen=True, slots=True)
class Figures:
    """The tally and the timings of a computed share.

    ``apply_us`` is the time spent beforehand on applying the previous round's result; 0 if there
    was none. ``waited_us`` is the run-queue wait within ``compute_us``. ``computations`` is the
    number of requests that made up the share. ``is_plain`` means that the share was computed in one
    request without work stealing, so its time is representative of its size.
    """

    tally: Tally
    compute_us: int
    apply_us: int
    waited_us: int
    computations: int
    is_plain: bool


@dataclass(slots=True)
class Share:
    """The computation of this node's share, and its progress."""

    key: ShareKey
    runs: Runs
    is_open: bool = False
    """Whether work stealing may still add or remove units during the computation."""

    has_changed_hands: bool = False
    """Whether work stealing changed the share."""

    asked: int = 1
    """The number of requests for this share: the first computes it, and later ones accumulate into
    it."""

    done: list[Computed] = field(default_factory=list[Computed])
    """The replies to the completed requests."""

    buckets: list[int] = field(default_factory=list[int])
    """The buckets whose partial sums are final."""

    @property
    def is_whole(self) -> bool:
        """Whether the whole share is computed."""
        return len(self.done) == self.asked

    @property
    def is_final(self) -> bool:
        """Whether the last request is running, so that the buckets it reports are final."""
        return len(self.done) == self.asked - 1

    @property
    def figures(self) -> Figures:
        """The metrics of the whole share, summed over its requests."""
        first, *others = self.done
        tally = first.tally
        for done in others:
            tally = tally.plus(done.tally)
        return Figures(
            tally,
            sum(done.compute_us for done in self.done),
            sum(done.apply_us for done in self.done),
            sum(done.waited_us for done in self.done),
            computations=self.asked,
            is_plain=self.asked == 1 and not self.has_changed_hands,
        )

    def extend(self, runs: Runs) -> None:
        """Enlarge the share to ``runs``; one more request accumulates the additional samples."""
        self.runs = runs
        self.asked += 1
        self.buckets.clear()


def missing(held: Runs, wanted: Runs) -> Runs | None:
    """Return the ranges to add to a sum over ``held`` to obtain the sum over ``wanted``.

    Return None if the sum must be recomputed: ``held`` has samples outside ``wanted``, or is empty
    while ``wanted`` is not.
    """
    if held == wanted:
        return ()
    if not held:
        return None  # accumulating onto zeros costs as much as recomputing
    found: list[UnitRun] = []
    rest = _joined(held)
    for run in _joined(wanted):
        reached, stop = run.start, run.start + run.units
        while rest and rest[0].start < stop:
            first = rest.pop(0)
            if first.start < run.start or first.start + first.units > stop:
                return None
            found.append(UnitRun(reached, first.start - reached))
            reached = first.start + first.units
        found.append(UnitRun(reached, stop - reached))
    return None if rest else tuple(run for run in found if run.units)


def _joined(runs: Sequence[UnitRun]) -> list[UnitRun]:
    """Return the same samples with adjacent ranges merged."""
    joined: list[UnitRun] = []
    for run in sorted(runs, key=lambda run: run.start):
        if joined and joined[-1].start + joined[-1].units == run.start:
            joined[-1] = UnitRun(joined[-1].start, joined[-1].units + run.units)
        else:
            joined.append(run)
    return joined
