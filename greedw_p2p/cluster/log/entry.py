"""Entries of the replicated log."""

import math
import struct
from enum import StrEnum
from functools import cached_property
from typing import Annotated

import msgspec

from greedw_p2p.cluster.log.job_queue import JobQueue
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import (
    ContentDigestField,
    EntryId,
    EntryIdField,
    EntryIndexField,
    LineageIdField,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.plan.view import ViewDelta
from greedw_p2p.record import Record, digest
from greedw_p2p.reduction.parts import Contribution, Evaluation, MetricSums, StepRow


class EntryKind(StrEnum):
    """The kind of decision that an entry records."""

    CONFIG = "config"
    """An entry without computation: a membership change, a job start or stop, a change of the
    job queue, or new measurements."""

    ROUND = "round"
    """A training round, whose result is applied to the state."""

    EVALUATION = "evaluation"
    """An evaluation on the held-out samples, which leaves the state unchanged."""

    SEGMENT = "stretch"
    """A solo segment: several rounds trained by one node. Its result is the state after them."""

    def __init__(self, value: str) -> None:
        self.trains = value in {"round", "stretch"}
        """Whether the entry's result changes the state. This is an attribute rather than a property
        because each round reads it about 20 times."""


EVALUATIONS_MAX = 64
"""Maximum number of evaluations in a solo segment, which bounds the entry's size. The segment ends
at this limit."""

SEGMENT_ROUNDS_MAX = 2048
"""Maximum number of rounds in a solo segment, which bounds the entry's size. The segment ends at
this limit."""

LOSS_BYTES = 4
"""Size in bytes of one encoded loss or weight (float32)."""

Losses = Annotated[bytes, msgspec.Meta(max_length=LOSS_BYTES * SEGMENT_ROUNDS_MAX)]

StepRows = Annotated[tuple[StepRow, ...], msgspec.Meta(max_length=SEGMENT_ROUNDS_MAX)]

Evaluations = Annotated[tuple[Evaluation, ...], msgspec.Meta(max_length=EVALUATIONS_MAX)]

CONTRIBUTIONS_MAX = 8 * MEMBERS_MAX
"""Maximum number of sample ranges in a round. A participant has one range, and more if others
dropped out."""


class Entry(Record, frozen=True, dict=True):
    """One entry of the log.

    ``previous`` is the id of the preceding entry. ``state`` is the digest of the job state that the
    entry starts from, and ``result`` is the digest of the bytes that a round applies to that state.
    ``contributions`` records which member computed which samples, in sample order.

    A solo segment also has the ``evaluations`` scheduled within it, and each round's mean loss in
    ``losses``, as little-endian float32. ``weights`` holds the rounds' weights in the same format,
    and is empty unless the program's loss returns weights.

    ``config`` and ``leader`` take effect after the entry; the leader owns ballot 0 of the next
    entry. ``queue`` is the job queue after the entry. ``dropped`` is the final state of a waiting
    job that the entry removes from the queue, because it was stopped or cannot start.
    """

    lineage: LineageIdField
    index: EntryIndexField
    kind: EntryKind
    previous: EntryIdField
    state: StateDigestField
    result: ContentDigestField
    outcome: MetricSums | None
    contributions: Annotated[tuple[Contribution, ...], msgspec.Meta(max_length=CONTRIBUTIONS_MAX)]
    config: Config
    leader: NodeIdField
    job: JobState | None
    delta: ViewDelta
    evaluations: Evaluations = ()
    losses: Losses = b""
    weights: Losses = b""
    queue: JobQueue = ()
    dropped: JobState | None = None

    def with_shared_config(self, config: Config) -> "Entry":
        """Return the entry with its config replaced by this object, if the two are equal.

        Entries rarely change the config, and reusing the object preserves the values cached on it.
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
        """Whether all losses and metrics are finite; an entry with NaN would not equal itself."""
        job = self.job
        values = [] if job is None else [job.loss, job.held_out_loss, *job.metric_values]
        for sums in (self.outcome, *(evaluation.metrics for evaluation in self.evaluations)):
            if sums is None:
                continue
            if not sums.is_usable:
                return False
            values += (value for pair in sums.named for value in pair)
        return all(math.isfinite(value) for value in values if value is not None)


def unpack_floats(packed: bytes) -> tuple[float, ...]:
    """Decode the ``losses`` or ``weights`` of a solo segment."""
    return struct.unpack_from(f"<{len(packed) // LOSS_BYTES}f", packed)
