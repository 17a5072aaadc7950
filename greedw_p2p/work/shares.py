"""What this node has computed of a round, and what is missing for another attempt at it.

Sums are kept under the state that they start from, so a share that was computed for an attempt
serves every later one of the same round; where that one gives this node samples of nodes that
dropped out, only those are computed, and added.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from greedw_p2p.log.entry import EntryKind
from greedw_p2p.reduction.parts import Tally, UnitRun
from greedw_p2p.work.requests import Computed

Runs: TypeAlias = tuple[UnitRun, ...]
"""Runs of samples, none of them empty, that do not overlap."""

ShareKey: TypeAlias = tuple[int, EntryKind, int]
"""Which committed state the sums start from, what is computed, and the round's number."""


@dataclass(frozen=True, slots=True)
class Figures:
    """What a share came to, and how long it took.

    ``apply_us`` is how long it took before that to apply the result of the round before, 0 where
    there was none. Of ``compute_us`` the worker waited ``waited_us`` for a core. ``computations``
    are those that the share is made of. The time of one that ``is_plain`` speaks for its size: it
    was computed at once, and at one pace.
    """

    tally: Tally
    compute_us: int
    apply_us: int
    waited_us: int
    computations: int
    is_plain: bool


@dataclass(slots=True)
class Share:
    """A computation of this node's samples, and how far it has come."""

    key: ShareKey
    runs: Runs
    is_open: bool = False
    """Whether units of it may go to others, or come from them, while it is computed."""

    has_changed_hands: bool = False
    """Whether some did."""

    asked: int = 1
    """The requests that it is made of: the first one computes, the others add to it."""

    done: list[Computed] = field(default_factory=list[Computed])
    """The answers to those that were carried out."""

    buckets: list[int] = field(default_factory=list[int])
    """Those that are final."""

    @property
    def is_whole(self) -> bool:
        """Tell whether all of it is computed."""
        return len(self.done) == self.asked

    @property
    def is_final(self) -> bool:
        """Tell whether nothing is added any more to a bucket that is reported now."""
        return len(self.done) == self.asked - 1

    @property
    def figures(self) -> Figures:
        """Return the figures of the whole share."""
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
        """Make it a larger share: what a new request computes is added."""
        self.runs = runs
        self.asked += 1
        self.buckets.clear()


def missing(held: Runs, wanted: Runs) -> Runs | None:
    """Return what must be added to the sum over ``held`` to get that over ``wanted``.

    None where that cannot be done, since ``held`` has samples that ``wanted`` has not.
    """
    if held == wanted:
        return ()
    if not held:
        return None  # zeros that are added cost as much as what is computed anew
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
    """Return the same samples in as few runs as possible."""
    joined: list[UnitRun] = []
    for run in sorted(runs, key=lambda run: run.start):
        if joined and joined[-1].start + joined[-1].units == run.start:
            joined[-1] = UnitRun(joined[-1].start, joined[-1].units + run.units)
        else:
            joined.append(run)
    return joined
