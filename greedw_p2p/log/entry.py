"""Entries of the replicated log."""

import math
import struct
from enum import StrEnum
from functools import cached_property
from typing import Annotated

import msgspec

from greedw_p2p.config import Config
from greedw_p2p.ids import (
    ContentDigestField,
    EntryId,
    EntryIdField,
    EntryIndexField,
    LineageIdField,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.jobs.spec import JobState
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import Record, digest
from greedw_p2p.reduction.parts import Contribution, Evaluation, Tally
from greedw_p2p.view import ViewDelta


class EntryKind(StrEnum):
    """What an entry decides."""

    CONFIG = "config"
    """Members, job start, job stop, fresh measurements: no computation."""

    ROUND = "round"
    """A training round: its result is applied to the state."""

    EVALUATION = "evaluation"
    """The held-out samples were scored; the state stays."""

    STRETCH = "stretch"
    """Several rounds that one node has trained by itself: its result is the state after them."""

    def __init__(self, value: str) -> None:
        self.trains = value in {"round", "stretch"}
        """Whether a result leads to another state. No property: a round asks twenty times."""


EVALUATIONS_MAX = 64
"""Of one stretch; then it ends."""

STRETCH_ROUNDS_MAX = 2048
"""Of one stretch; then it ends."""

LOSS_BYTES = 4
Losses = Annotated[bytes, msgspec.Meta(max_length=LOSS_BYTES * STRETCH_ROUNDS_MAX)]

Evaluations = Annotated[tuple[Evaluation, ...], msgspec.Meta(max_length=EVALUATIONS_MAX)]

CONTRIBUTIONS_MAX = 8 * MEMBERS_MAX
"""Runs of samples of one round: a participant has one, and more where others dropped out."""


class Entry(Record, frozen=True, dict=True):
    """One decided step.

    ``previous`` chains it to the entry before, ``state`` names the job state it starts from,
    ``result`` the bytes that a round applies to that state, ``contributions`` who computed which
    of the round's samples, in their order. A stretch has the ``evaluations`` that were due in it,
    and the mean loss of each round: ``losses`` are float32, little-endian. So are the rounds'
    ``weights``, which are empty unless the program's loss returns weights.

    ``config`` and ``leader`` are what holds after it; the leader owns ballot 0 of the next entry.
    """

    lineage: LineageIdField
    index: EntryIndexField
    kind: EntryKind
    previous: EntryIdField
    state: StateDigestField
    result: ContentDigestField
    outcome: Tally | None
    contributions: Annotated[tuple[Contribution, ...], msgspec.Meta(max_length=CONTRIBUTIONS_MAX)]
    config: Config
    leader: NodeIdField
    job: JobState | None
    delta: ViewDelta
    evaluations: Evaluations = ()
    losses: Losses = b""
    weights: Losses = b""

    def sharing(self, config: Config) -> "Entry":
        """Return the entry with this very config in the place of its own, if they are equal.

        What has been derived from a config is kept with it, and seldom does an entry change it.
        """
        if self.config is config or self.config != config:
            return self
        return msgspec.structs.replace(self, config=config)

    def id(self) -> EntryId:
        """Return the digest of the whole entry."""
        return self._id

    @cached_property
    def _id(self) -> EntryId:
        return EntryId(digest(self))

    @property
    def is_finite(self) -> bool:
        """Tell whether the figures are numbers; with NaN an entry would not even equal itself."""
        losses = () if self.job is None else (self.job.loss, self.job.held_out_loss)
        tallies = (self.outcome, *(found.tally for found in self.evaluations))
        return all(math.isfinite(loss) for loss in losses if loss is not None) and all(
            tally.is_usable for tally in tallies if tally is not None
        )


def floats_of(packed: bytes) -> tuple[float, ...]:
    """Return the ``losses`` or ``weights`` of a stretch as numbers."""
    return struct.unpack_from(f"<{len(packed) // LOSS_BYTES}f", packed)
