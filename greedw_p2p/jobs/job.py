"""A job as its worker sees it: state, partial results that add up, and how a result is applied."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest, short
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import MIB
from greedw_p2p.models.text_settings import TextSettings, TextUse
from greedw_p2p.programs.settings import Findings, ProgramUse
from greedw_p2p.record import Record
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Tally


class GraphUse(Record, frozen=True, tag="graph"):
    """How a job uses a graph; ``undirected``: each edge counts both ways."""

    undirected: bool = False


StateBytes = NDArray[np.uint8]
"""One copy of a job's replicated state: flat, ``JobLayout.state_bytes`` long, starting at a
multiple of 64 bytes."""

Gradient = NDArray[np.float32]
"""A flat vector of ``JobLayout.gradient.elements`` floats, starting at a multiple of 64 bytes.

Where the layout's kind is int64, the same memory holds half as many of those: ``view`` it."""


DataUse = TextUse | GraphUse | ProgramUse
"""What a user says of a job that decides what is made of its data."""

STATE_RESULT_BYTES_MAX: Final = 64 * MIB
"""Largest state that may always be a result: four of them fit where earlier results are kept."""


@dataclass(frozen=True, slots=True)
class JobLayout:
    """What memory a job needs: the vector that is reduced, in buckets, and the state's size."""

    gradient: BucketLayout
    state_bytes: int
    has_room: bool = False
    """Whether results may be states however large those are, as the job's spec says."""

    applies_in_place: bool = False
    """Whether ``Job.apply`` may write the very state that it reads. That saves a copy of what a
    round leaves as it is, for one who does not need the state before."""

    @property
    def holds_states(self) -> bool:
        """Tell whether the memory for results has room for states as well."""
        return self.has_room or self.state_bytes <= STATE_RESULT_BYTES_MAX

    @property
    def result_bytes(self) -> int:
        """Bytes of the longest result: a gradient, or a state that one node has trained alone."""
        state_bytes = self.state_bytes if self.holds_states else 0
        return max(self.gradient.nbytes, state_bytes)


@dataclass(frozen=True, slots=True)
class StateArray:
    """An array within a job's state: little-endian, C order, at byte ``offset``.

    ``type`` is numpy's name of the elements' type. The bytes of a state that belong to no array are
    zero.
    """

    name: str
    shape: tuple[int, ...]
    offset: int
    type: str = "<f4"

    @property
    def nbytes(self) -> int:
        """Bytes of the array."""
        return math.prod(self.shape) * np.dtype(self.type).itemsize


@dataclass(frozen=True, slots=True)
class DataSetFacts:
    """Which data set it is: the digest of its decoded content, and the sizes of its two parts.

    ``payload_bytes`` is the size of what a round sums, where that depends on the data.
    ``text`` has what a model of texts is made for, None for other data.
    ``about`` describes the files to the user. Machines compare neither it nor the ``findings``
    about a program.
    """

    digest: ContentDigest
    samples: int
    held_out: int
    payload_bytes: int = 0
    text: TextSettings | None = None
    about: tuple[str, ...] = field(default=(), compare=False)
    findings: Findings | None = field(default=None, compare=False)


class Job(Protocol):
    """A job whose data is loaded. One thread calls it; each call ends before the next begins.

    Every state that is passed in may live in shared memory, at another place in each call.
    """

    @property
    def layout(self) -> JobLayout:
        """The sizes that every node must agree on."""
        ...

    def warm(self) -> None:
        """Compile every kernel that the other methods use, on inputs of a few samples."""
        ...

    def initial_state(self, state: StateBytes) -> None:
        """Write the state before the first round, from the spec's seed.

        Who comes to other bytes than the node where the job was started fetches those.
        """
        ...

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> Tally:
        """Write the SUM of the gradients of a share of the round into ``gradient``.

        Sums of int64 that do not fit come back to ``apply`` as ``kernels.summation.OVERFLOWN``.

        Args:
            state: the state before the round; not written.
            round_number: counts training rounds from 0; it decides the epoch.
            start: first position of the share within the epoch's permutation.
            count: samples of the share; with 0 the gradient is all zeros.
            gradient: overwritten, padding included.
            ready: called with each bucket's number, in order, as soon as the bucket is final.
        """
        ...

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after a round whose MEAN gradient is ``result``; of int64, the SUM.

        ``round_number`` is the one that its gradients were computed with.

        Uses only +, -, *, / and square root in a fixed order, unfused, so that equal inputs give
        equal bytes on every node. Writes neither ``state`` nor ``result``, which must not overlap
        ``new_state``; but both states may be one object where the layout ``applies_in_place``.
        """
        ...

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score ``count`` held-out samples from ``start`` on; 0 gives zeros."""
        ...


@runtime_checkable
class EarlyJob(Job, Protocol):
    """A job that can begin a round while the result of the one before it still comes in.

    Its state grows bucket by bucket, and a computation says which of them it is about to read.
    """

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Write what ``apply`` makes of one bucket of the result, and read no other.

        After all buckets, in any order, the new state has the bytes that ``apply`` writes.
        """
        ...

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] = ...,
    ) -> Tally:
        """Do what every job does, on a state that may lack buckets when it begins.

        ``needs(bucket)`` is called before anything is read that ``apply_bucket`` writes for that
        bucket, and returns when it is there. Whatever it or ``ready`` raises ends the computation;
        the next one is not affected.
        """
        ...


@runtime_checkable
class WalkingJob(Job, Protocol):
    """A job for which it matters which computations belong to one share.

    What the computations of a share write adds up to the share's sum. Not each by itself is that of
    its samples.
    """

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Begin another share, to which all belongs that is computed from now on.

        Args:
            samples: how many it probably has: others may take some, or leave some to this node.
            step_done: called after each step on the way, at moments when a pause does no harm.
        """
        ...


class Family(Protocol):
    """Kinds of jobs that are opened alike: a module with these functions."""

    def layout_of(self, spec: JobSpec) -> JobLayout:
        """Return the memory that a job needs when sums are float32."""
        ...

    def state_arrays(self, spec: JobSpec) -> tuple[StateArray, ...]:
        """Return the arrays that a job's state consists of."""
        ...

    def open_data(self, kind: str, data_dir: str, use: DataUse | None) -> DataSetFacts:
        """Read the data set that a job of this kind would use."""
        ...

    def open_job(self, spec: JobSpec) -> Job:
        """Load a job's data and allocate its scratch memory."""
        ...


def check_data(spec: JobSpec, found: DataSetFacts) -> None:
    """Compare what was read with what the spec names.

    Raises:
        DataSetError: it is another data set.
    """
    payload_bytes = spec.payload_bytes
    wanted = DataSetFacts(spec.data_digest, spec.samples, spec.held_out, payload_bytes)
    if found == wanted:
        return
    place = f"the data in {spec.data_dir}" if spec.data_dir else "the embedded data set"
    raise DataSetError(
        f"{place} is not the job's: here {_described(found)}, the job needs {_described(wanted)}",
        hint="put the same data files on every node, at the same path, or start the job again",
    )


def _described(facts: DataSetFacts) -> str:
    sizes = f"{facts.samples} samples, {facts.held_out} held out"
    if facts.payload_bytes:
        sizes = f"{facts.payload_bytes // 8} nodes, {facts.samples} blocks of edges"
    # Members are told of this. Who knows the whole digest of data counts as one that may have it.
    return f"{short(facts.digest)} ({sizes})"
