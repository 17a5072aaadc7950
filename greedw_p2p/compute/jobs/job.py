"""The job interface of a worker: state, partial sums, and applying a reduced result."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.description.program_settings import ProgramFindings, ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextSettings, TextUse
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest, short
from greedw_p2p.record import Record
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import MetricSums


class GraphOptions(Record, frozen=True, tag="graph"):
    """Options for reading a graph. With ``undirected``, each edge counts in both directions."""

    undirected: bool = False


StateBytes = NDArray[np.uint8]
"""One copy of a job's replicated state: flat, ``JobLayout.state_bytes`` long, 64-byte aligned."""

Gradient = NDArray[np.float32]
"""A flat, 64-byte aligned vector of ``JobLayout.gradient.elements`` floats.

If the layout's element kind is int64, the same memory holds half as many int64 values; access them
with ``view``.
"""


DataOptions = TextUse | GraphOptions | ProgramOptions
"""The user's job options that affect how the data is read and prepared."""


@dataclass(frozen=True, slots=True)
class JobLayout:
    """A job's memory layout: the buckets of the reduced vector and the size of the state."""

    gradient: BucketLayout
    state_bytes: int
    """The size of the state. For a program with its own optimizer, it is an estimate."""

    applies_in_place: bool = False
    """Whether ``Job.apply`` may write to the state that it reads. If the caller does not need the
    old state, this saves copying the parts that a round leaves unchanged."""


@dataclass(frozen=True, slots=True)
class StateArray:
    """An array within a job's state: little-endian, C order, at byte ``offset``.

    ``type`` is the numpy dtype string. State bytes outside all arrays are zero.
    """

    name: str
    shape: tuple[int, ...]
    offset: int
    type: str = "<f4"

    @property
    def dtype(self) -> str:
        """The element type's name in a safetensors file."""
        kind = np.dtype(self.type)
        return f"{kind.kind.upper()}{8 * kind.itemsize}"

    @property
    def nbytes(self) -> int:
        """Size of the array in bytes."""
        return math.prod(self.shape) * np.dtype(self.type).itemsize


@dataclass(frozen=True, slots=True)
class DataSetInfo:
    """A data set's identity: the digest of its decoded content and the sizes of its splits.

    ``payload_bytes`` is the size of the reduced vector, if that depends on the data. ``text`` holds
    the dimensions of a text model, and is None for other data. ``description`` describes the files
    to the user. Machines do not compare ``description`` or a program's ``findings``.
    """

    digest: ContentDigest
    samples: int
    held_out: int
    payload_bytes: int = 0
    text: TextSettings | None = None
    description: tuple[str, ...] = field(default=(), compare=False)
    findings: ProgramFindings | None = field(default=None, compare=False)
    parameters: int = field(default=0, compare=False)
    """The number of a program's trainable parameters."""

    warnings: tuple[str, ...] = field(default=(), compare=False)

    @property
    def lines(self) -> tuple[str, ...]:
        """The description and the warnings, as the user sees them."""
        return *self.description, *(f"warning: {warning}" for warning in self.warnings)


class Job(Protocol):
    """A job with its data loaded. A single thread calls it, and calls never overlap.

    The job holds no state itself; ``flat_replica.py`` passes one to each call.
    """

    @property
    def layout(self) -> JobLayout:
        """The sizes that every node must agree on."""
        ...

    def warm(self) -> None:
        """Compile every kernel that the other methods use, on inputs of a few samples."""
        ...

    def initial_state(self, state: StateBytes) -> None:
        """Write the initial state, derived from the spec's seed.

        A node whose bytes differ from those of the node that started the job fetches that node's
        state.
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
    ) -> MetricSums:
        """Write the SUM of the gradients over a share of the round into ``gradient``.

        An int64 sum that overflows reaches ``apply`` as ``kernels.summation.OVERFLOWED``.

        Args:
            state: the state before the round; not modified.
            round_number: the training round, counted from 0; it determines the epoch.
            start: the share's first position in the epoch's permutation.
            count: the number of samples in the share; with 0 the gradient is all zeros.
            gradient: overwritten, padding included.
            ready: called with each bucket's index, in the layout's send order, as soon as the
                bucket is final.
        """
        ...

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after a round. ``result`` is the MEAN gradient, or the SUM if int64.

        ``round_number`` is the number that the gradients were computed with.

        Use only +, -, *, / and square root, unfused and in a fixed order, so that equal inputs give
        equal bytes on every node. Do not modify ``state`` or ``result``. Neither may overlap
        ``new_state``, except that both states may be the same object if the layout has
        ``applies_in_place``.
        """
        ...

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate ``count`` held-out samples from ``start``. A count of 0 gives zeros."""
        ...


class JobFamily(Protocol):
    """The interface of a module that implements one or more related job kinds."""

    def layout_of(self, spec: JobSpec) -> JobLayout:
        """Return the job's memory layout for float32 sums."""
        ...

    def state_arrays(self, spec: JobSpec) -> tuple[StateArray, ...]:
        """Return the arrays that a job's state consists of."""
        ...

    def open_data(self, kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
        """Read the data set that a job of this kind would use."""
        ...

    def open_job(self, spec: JobSpec) -> Job:
        """Load a job's data and allocate its scratch memory."""
        ...


def check_data(spec: JobSpec, actual: DataSetInfo) -> None:
    """Check that the data set that was read is the one that the spec names.

    Raises:
        DataSetError: the data sets differ.
    """
    payload_bytes = spec.payload_bytes
    expected = DataSetInfo(spec.data_digest, spec.samples, spec.held_out, payload_bytes)
    if actual == expected:
        return
    location = f"the data in {spec.data_dir}" if spec.data_dir else "the embedded data set"
    raise DataSetError(
        f"{location} is not the job's: this machine has {_describe(actual)}, the job needs "
        f"{_describe(expected)}",
        hint="put the same data files on every node, at the same path, or start the job again",
    )


def _describe(info: DataSetInfo) -> str:
    sizes = f"{info.samples} samples, {info.held_out} held out"
    if info.payload_bytes:
        sizes = f"{info.payload_bytes // 8} nodes, {info.samples} blocks of edges"
    # This text is sent to members. Shorten the digest, as the full digest grants access to the
    # data.
    return f"{short(info.digest)} ({sizes})"
