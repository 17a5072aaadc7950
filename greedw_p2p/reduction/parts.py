"""Whose work is in a sum: parts, how they join, and what must be true of them.

A participant's work is one run of units, or several where it took over those of participants that
dropped out. One without any units still names itself, with an empty run: that its figures are in
the sum must show, too.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Annotated, Final

import msgspec

from greedw_p2p.errors import ContributionError
from greedw_p2p.ids import Counter, MemberId
from greedw_p2p.record import Record

FAULT_CHARS_MAX: Final = 300
"""Enough for sample numbers and an exception's first line. The machine's log has the rest."""

FaultText = Annotated[str, msgspec.Meta(max_length=FAULT_CHARS_MAX)]


class UnitRun(Record, frozen=True):
    """The work units [start, start + units)."""

    start: Counter
    units: Counter


class Contribution(Record, frozen=True):
    """One participant's part in a sum: the units [start, start + units) of the round."""

    member: MemberId
    start: Counter
    units: Counter


class Tally(Record, frozen=True):
    """What units came to, beside their gradients: sums over their samples.

    ``loss_sum`` is NaN or infinite where the state or the samples gave a loss that is; nothing
    replaces it by a number. Floats are added in the order of the tree, and the root's figure is
    what counts. ``correct`` counts samples whose most likely class is the right one.

    ``weight`` is the sum of the weights that a program's loss returned, or 0 if it returns none.
    ``skipped`` counts the samples that are missing from ``loss_sum``: those of local steps that
    were not taken, and held-out samples whose loss is not finite. ``fault`` names the first cause
    of skipped samples or of a loss that is not finite, if the job knows it.
    """

    samples: Counter
    loss_sum: float
    correct: Counter
    weight: float = 0.0
    skipped: Counter = 0
    fault: FaultText = ""

    @property
    def mean_loss(self) -> float:
        """The loss per unit of weight, or else per sample that was not skipped."""
        return self.loss_sum / (self.weight or max(self.samples - self.skipped, 1))

    @property
    def is_usable(self) -> bool:
        """Whether the loss is finite and not every sample was skipped."""
        is_finite = math.isfinite(self.weight) and math.isfinite(self.mean_loss)
        return is_finite and (self.skipped < self.samples or not self.skipped)

    def sendable(self) -> "Tally":
        """Return the tally with a fault of at most ``FAULT_CHARS_MAX`` bytes of valid UTF-8.

        An exception may quote a file name that is not UTF-8, and a frame's limit is in bytes. A
        traceback is cut between lines: half a line of source would be a wrong quotation.
        """
        if not self.fault:
            return self
        encoded = self.fault.encode(errors="backslashreplace")
        if len(encoded) > FAULT_CHARS_MAX:
            whole_lines = encoded[: FAULT_CHARS_MAX + 1].rpartition(b"\n")[0]
            encoded = whole_lines or encoded[:FAULT_CHARS_MAX]
        return msgspec.structs.replace(self, fault=encoded.decode(errors="ignore"))

    def plus(self, other: "Tally") -> "Tally":
        """Return the sum, ``self`` first."""
        return Tally(
            self.samples + other.samples,
            self.loss_sum + other.loss_sum,
            self.correct + other.correct,
            self.weight + other.weight,
            self.skipped + other.skipped,
            self.fault or other.fault,
        )


class Evaluation(Record, frozen=True):
    """What the held-out samples came to after so many rounds: one node has scored them all."""

    rounds_done: Counter
    tally: Tally


class Part(msgspec.Struct, frozen=True, gc=False):
    """Whose work a sum holds, and its figures: at least one run of every member in it."""

    contributions: tuple[Contribution, ...]
    figures: Tally


def merge(parts: Iterable[Part]) -> Part:
    """Add the figures in order, and join the contributions."""
    first, *others = parts
    contributions, figures = first.contributions, first.figures
    for part in others:
        contributions += part.contributions
        figures = figures.plus(part.figures)
    return Part(contributions, figures)


def _in_order(contributions: Iterable[Contribution]) -> list[Contribution]:
    """Return those that have units, by where these begin."""
    return sorted([r for r in contributions if r.units], key=lambda r: (r.start, r.units, r.member))


def check_parts(
    parts: Sequence[Part], participants: Sequence[MemberId], blamed: int | None
) -> None:
    """Refuse strangers, members that are in two parts, and units that are in the sum twice.

    Raises:
        ContributionError: naming ``blamed``, the child whose part was the last to come.
    """
    allowed = frozenset(participants)
    seen: set[MemberId] = set()
    for part in parts:
        # In the order of the runs, so that every node names the same fault.
        members = [r.member for r in part.contributions]
        for member in members:
            if member not in allowed:
                raise ContributionError(f"{_name(member)} takes no part in this round", blamed)
            if member in seen:
                raise ContributionError(f"{_name(member)} is in the sum twice", blamed)
        seen.update(members)
    _check_overlaps([r for part in parts for r in part.contributions], blamed)


def check_round(
    contributions: tuple[Contribution, ...], participants: tuple[MemberId, ...], total_units: int
) -> None:
    """Check that every participant is in the sum, and every unit; none is in it twice by now.

    Raises:
        ContributionError: somebody is missing, or units are.
    """
    present = {r.member for r in contributions}
    absent = [member for member in participants if member not in present]
    if absent:
        raise ContributionError(f"the sum lacks {', '.join(map(_name, absent))}", None)
    covered = 0
    for r in _in_order(contributions):
        if r.start != covered:
            raise ContributionError(
                f"the units leave a hole at {covered}: {_name(r.member)} computed"
                f" [{r.start}, {r.start + r.units}), all before it reach {covered}",
                None,
            )
        covered += r.units
    if covered != total_units:
        raise ContributionError(f"{covered} units were summed, the round has {total_units}", None)


def _check_overlaps(contributions: list[Contribution], blamed: int | None) -> None:
    """Refuse units that are in the sum twice, and an empty run beside others of its member."""
    members = [r.member for r in contributions]
    for r in contributions:
        if not r.units and members.count(r.member) > 1:
            raise ContributionError(f"{_name(r.member)} is in the sum twice", blamed)
    reached = 0
    for r in _in_order(contributions):
        if r.start < reached:
            raise ContributionError(
                f"the units overlap at {r.start}: {_name(r.member)} computed"
                f" [{r.start}, {r.start + r.units}), all before it reach {reached}",
                blamed,
            )
        reached = r.start + r.units


def _name(member: MemberId) -> str:
    """Return a life of a node in a form for messages."""
    return f"{member.node[:8]}/{member.incarnation}"
