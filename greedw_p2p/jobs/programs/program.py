"""Jobs that train a user program. A :class:`greedw_p2p.jobs.job.JobFamily`.

A round is split into micro-batches of ``JobSpec.micro_batch_size`` samples, at boundaries that
depend only on the round. Each micro-batch is one forward pass, with a random seed derived from its
position. Batch normalization and dropout therefore behave the same on whichever node computes it.

For these jobs, the spec's ``data_dir`` is the path of the program file on this machine.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.jobs.job import (
    DataOptions,
    DataSetInfo,
    Gradient,
    JobLayout,
    StateArray,
    StateBytes,
)
from greedw_p2p.jobs.programs.inspection import (
    TRIAL_SAMPLES,
    ModelRecipe,
    inspect_program,
    open_checked,
)
from greedw_p2p.jobs.programs.program_update import ProgramUpdate
from greedw_p2p.jobs.programs.trained import save_model_file
from greedw_p2p.jobs.spec import CONSECUTIVE_SKIPS_MAX, JobSpec
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.programs.errors import ProgramError, UnsupportedError, is_out_of_memory
from greedw_p2p.programs.flat_layout import FlatLayout, GradientWriter
from greedw_p2p.programs.machine import PROGRAM_HOST
from greedw_p2p.programs.model_backend import BatchScore, ModelBackend
from greedw_p2p.programs.program import Batch, Program, format_samples
from greedw_p2p.programs.reading import HELD_OUT, MicroBatch
from greedw_p2p.programs.seeding import seed_of
from greedw_p2p.programs.settings import ProgramOptions
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, MetricSums


def layout_of(spec: JobSpec) -> JobLayout:
    """Return a single-bucket layout. The real buckets are known only once the model is built."""
    elements = spec.payload_bytes // ELEMENT_BYTES
    return JobLayout(BucketLayout((elements,)), _row_count(spec) * spec.payload_bytes)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the flat vectors. The job's ``ModelFile`` names the arrays within them."""
    elements = spec.payload_bytes // ELEMENT_BYTES
    names = ("parameters", *spec.optimizer.slots)
    return tuple(
        StateArray(name, (elements,), row * spec.payload_bytes) for row, name in enumerate(names)
    )


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Import the program and create its data and model.

    Raises:
        ProgramError: the program has an error, or something it needs is missing on this machine.
    """
    del kind
    return inspect_program(data_dir, options if isinstance(options, ProgramOptions) else None)


def open_job(spec: JobSpec) -> "ProgramJob":
    """Import the program and create its data and model.

    Raises:
        ProgramError: the program has an error, or something it needs is missing on this machine.
        DataSetError: the data or the model differs from that of the machine that started the job.
    """
    program, backend = open_checked(spec)
    save_model_file(spec, program, backend)
    return ProgramJob(spec, program, backend)


class ProgramJob:
    """Trains a user program. Implements :class:`greedw_p2p.jobs.job.Job`.

    The state is the model's vector, laid out by ``FlatLayout``, followed by optimizer vectors of
    the same length. The reduced vector has the same layout. For a buffer, it holds the sum of the
    micro-batches' changes to the buffer, weighted by sample count.

    If a sample cannot be computed, ``compute`` returns a NaN loss and the reason, and the round is
    skipped.
    """

    def __init__(self, spec: JobSpec, program: Program, backend: ModelBackend) -> None:
        """Use a model that has passed its trial run."""
        self._spec, self._program, self._backend = spec, program, backend
        self._flat = FlatLayout.from_arrays(backend.buffers, backend.trained)
        self._update = ProgramUpdate(spec, self._flat)
        orders = EpochOrders if ModelRecipe.from_spec(spec).is_from_0_2 else EpochOrders.of_program
        self._orders = orders(spec.seed, spec.samples)
        self._share_tracker = ShareTracker(spec)
        self._reader = PROGRAM_HOST.make_reader(self._read)
        self.layout: Final = JobLayout(
            BucketLayout(self._flat.buckets), _row_count(spec) * ELEMENT_BYTES * self._flat.elements
        )
        self._last_failed_round, self._consecutive_faults = -1, 0
        self._has_fit_in_memory = False
        """Whether a full micro-batch has ever been computed, which shows that one fits in memory.
        """

    @property
    def buffer_elements(self) -> int:
        """Number of leading elements of the vector that the optimizer does not update."""
        return self._flat.buffer_elements

    @property
    def non_gradient_indices(self) -> tuple[NDArray[np.intp], ...]:
        """For each bucket, the indices of usage counts, loss weights and buffer changes."""
        flat = self._flat
        indices = [
            own - flat.slice_of(bucket).start for bucket, own in enumerate(flat.metadata_indices)
        ]
        return (
            (np.arange(flat.buffer_elements), *indices[1:]) if flat.buffer_elements else (*indices,)
        )

    @property
    def parameter_count(self) -> int:
        """Number of trainable parameters."""
        trained = (location for location in self._flat.locations if location.settings is not None)
        return sum(location.stop - location.start for location in trained)

    def warm(self) -> None:
        """Compile the kernels, and run trials on short micro-batches and held-out samples.

        Raises:
            ProgramError: the program fails on one of these batches.
        """
        self._update.warm()
        spec = self._spec
        self._backend.bind_state(self._backend.initial, 0)
        for number in sorted({0, spec.rounds_per_epoch - 1}):
            start, stop = spec.batch_range(number)
            if size := (stop - start) % spec.micro_batch_size:
                self._try_short_batch(MicroBatch(0, stop - size, stop))
        if spec.held_out:
            size = min(
                max(
                    TRIAL_SAMPLES,
                    min(ModelRecipe.from_spec(spec).first_batch_size, spec.micro_batch_size),
                ),
                spec.held_out,
            )
            self._backend.score(self._read(MicroBatch(HELD_OUT, 0, size)), size, 0)

    def _try_short_batch(self, micro_batch: MicroBatch) -> None:
        """Run a trial on the short micro-batch at the end of a round."""
        try:
            self._backend.dry_run(self._read(micro_batch), self._seed(0, micro_batch.start))
        except ProgramError as error:
            raise ProgramError(
                f"a round ends with a micro-batch of size {micro_batch.stop - micro_batch.start}, "
                "which fails: "
                f"{error}",
                hint=(
                    "choose --batch or --micro-batch so that the last micro-batch is larger: "
                    "batch normalization, for example, needs at least two samples"
                ),
            ) from error

    def initial_state(self, state: StateBytes) -> None:
        """Write the model's initial values and zero the optimizer state."""
        rows = self._rows_of(state)
        rows[...] = 0
        for view, values in zip(self._flat.views(rows[0]), self._backend.initial, strict=True):
            view[...] = values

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
        """Write the sum of the gradients over ``count`` samples from position ``start`` on."""
        positions, callback = range(start, start + count), _ReadyCallback(ready)
        out = GradientWriter(self._flat, gradient, callback.ready)
        if not positions:
            out.abort()
            return MetricSums(0, 0.0, 0)
        arrays = self._flat.views(self._rows_of(state)[0])
        try:
            self._backend.bind_state(arrays, round_number)
            return self._compute_micro_batches(round_number, positions, out, callback)
        except ProgramError as fault:
            callback.reraise()
            self._record_fault(round_number, fault)
            out.abort()
            return MetricSums(len(positions), math.nan, 0, fault=_summarize_error(fault))

    def _compute_micro_batches(
        self,
        round_number: int,
        positions: range,
        out: GradientWriter,
        callback: "_ReadyCallback",
    ) -> MetricSums:
        """Run the micro-batches through the model and return the sum of their losses."""
        loss_sum, weight, micro_batches = (
            0.0,
            0.0,
            self._share_tracker.split(round_number, positions),
        )
        self._share_tracker.record(round_number, positions)
        batches = self._reader.batches(micro_batches, self._share_tracker.upcoming())
        round_samples = len(range(*self._spec.batch_range(round_number)))
        for micro_batch, batch in zip(micro_batches, batches, strict=True):
            out.is_last = micro_batch is micro_batches[-1]
            seed, count = (
                self._seed(round_number, micro_batch.start),
                micro_batch.stop - micro_batch.start,
            )
            try:
                scored = self._backend.gradient(batch, count, seed, out, round_samples)
            except UnsupportedError:
                raise
            except ProgramError as error:
                context = format_samples(self._sample_indices(micro_batch))
                raise ProgramError(f"{context}: {error}", hint=error.hint) from error
            callback.reraise()
            loss_sum, weight = loss_sum + scored.loss_sum, weight + scored.weight
            self._has_fit_in_memory |= count == self._spec.micro_batch_size
        return MetricSums(len(positions), loss_sum, 0, weight)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Take one step with the mean gradient, and add the mean change to each buffer."""
        self._update.apply(self._rows_of(state), result, self._rows_of(new_state), round_number)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples. Those with a non-finite loss are excluded and reported.

        Raises:
            ProgramError: the program fails on a held-out sample.
        """
        self._backend.bind_state(self._flat.views(self._rows_of(state)[0]), 0)
        total, stop = MetricSums(0, 0.0, 0), start + count
        micro_batches = [
            MicroBatch(HELD_OUT, first, min(first + self._spec.micro_batch_size, stop))
            for first in range(start, stop, self._spec.micro_batch_size)
        ]
        batches, skipped = (
            self._reader.batches(micro_batches, self._share_tracker.upcoming()),
            list[int](),
        )
        for micro_batch in micro_batches:
            numbers = self._sample_indices(micro_batch)
            try:
                scored = loss = self._backend.score(
                    next(batches), len(numbers), self._seed(-1, micro_batch.start)
                )
                if not math.isfinite(scored.loss_sum):
                    loss = self._score_finite_samples(numbers, skipped)
            except ProgramError as error:
                context = f"held-out {format_samples(numbers)} cannot be scored"
                raise ProgramError(f"{context}: {error}", hint=error.hint) from error
            total = total.plus(MetricSums(len(numbers), loss.loss_sum, scored.correct, loss.weight))
        verb = "has" if len(skipped) == 1 else "have"
        fault = (
            f"held-out {format_samples(skipped)} {verb} a loss that is not finite"
            if skipped
            else ""
        )
        return total.plus(MetricSums(0, 0.0, 0, 0.0, len(skipped), fault))

    def _score_finite_samples(self, numbers: Sequence[int], skipped: list[int]) -> BatchScore:
        """Evaluate the samples whose loss is finite, and add the others to ``skipped``."""

        def score(some: Sequence[int]) -> BatchScore:
            seed = self._seed(-1, numbers[0])
            return self._backend.score(self._batch_of(some, HELD_OUT), len(some), seed)

        # Each sample is duplicated, because some models fail on a batch of one.
        finite = [number for number in numbers if math.isfinite(score([number] * 2).loss_sum)]
        scored = score(finite) if finite else BatchScore(math.nan)
        if not math.isfinite(scored.loss_sum):
            finite, scored = [], BatchScore(0.0)
        skipped += sorted(set(numbers) - set(finite))
        return scored

    def _read(self, micro_batch: MicroBatch) -> Batch:
        return self._batch_of(self._sample_indices(micro_batch), micro_batch.epoch)

    def _batch_of(self, numbers: Sequence[int], epoch: int) -> Batch:
        """Read samples and collate them into a batch."""
        program, is_held_out = self._program, epoch == HELD_OUT
        data, split = (program.held_out, "held-out") if is_held_out else (program.train, "training")
        samples = program.samples(data, numbers, self._spec.seed, max(epoch, 0), split)
        collate = program.collate or self._backend.collate
        with program.wrap_errors(f"collate() of {format_samples(numbers)}"):
            return collate(samples)

    def _sample_indices(self, micro_batch: MicroBatch) -> Sequence[int]:
        positions = range(micro_batch.start, micro_batch.stop)
        return (
            positions
            if micro_batch.epoch == HELD_OUT
            else self._orders.at(micro_batch.epoch, positions)
        )

    def _seed(self, round_number: int, position: int) -> int:
        """Return a micro-batch's random seed, which is the same on every node."""
        return seed_of(self._spec.seed, round_number, position)

    def _record_fault(self, round_number: int, fault: ProgramError) -> None:
        """Count a round that failed on this machine.

        Raises:
            ProgramError: ``CONSECUTIVE_SKIPS_MAX`` consecutive rounds failed, the first full
                micro-batch did not fit in memory, or the program does something unsupported. This
                machine then leaves the job and reports the error. If all machines leave, the job
                fails with that error.
        """
        if isinstance(fault, UnsupportedError):
            raise ProgramError(f"round {round_number + 1}: {fault}. {fault.hint}") from fault
        if not self._has_fit_in_memory and is_out_of_memory(fault):
            context = f"{self._spec.micro_batch_size} samples at a time do not fit in memory"
            hint = "try a smaller --micro-batch"
            raise ProgramError(f"{context}: {fault}", hint=hint) from fault
        last, self._last_failed_round = self._last_failed_round, round_number
        if round_number != last:
            self._consecutive_faults = (
                self._consecutive_faults + 1 if round_number == last + 1 else 1
            )
        if self._consecutive_faults >= CONSECUTIVE_SKIPS_MAX:
            raise ProgramError(f"round {round_number + 1}: {fault}", hint=fault.hint) from fault

    def _rows_of(self, state: StateBytes) -> Floats:
        """View a state as rows: the model's vector, then each optimizer vector."""
        return state.view(np.float32).reshape(_row_count(self._spec), -1)


class _ReadyCallback:
    """The worker's callback for final buckets, which is invoked from inside user code.

    An exception from it is recorded, so that it aborts the computation even if the user code
    catches it.
    """

    def __init__(self, ready: Callable[[int], None]) -> None:
        self._ready = ready
        self._error: BaseException | None = None

    def ready(self, bucket: int) -> None:
        """Report that a bucket is final."""
        self.reraise()
        try:
            self._ready(bucket)
        except BaseException as error:
            self._error = error
            raise

    def reraise(self) -> None:
        """Re-raise the recorded exception, if any."""
        if self._error is not None:
            raise self._error


def _row_count(spec: JobSpec) -> int:
    return 1 + len(spec.optimizer.slots)


def _summarize_error(error: ProgramError) -> str:
    """Return an error's first line and innermost frame, truncated to ``FAULT_CHARS_MAX``."""
    text = str(error).encode(errors="replace").decode()
    line, (_, mark, last) = text.partition("\n")[0], text.rpartition('\n  File "')
    fitting = (one for one in (last, last.partition("\n")[0]) if len(one) < FAULT_CHARS_MAX // 2)
    frame = next((mark + one for one in fitting if mark), "")
    return line[: FAULT_CHARS_MAX - len(frame)] + frame


# A worker does not know its next share until the round starts. Shares rarely move, so it prefetches
# the same range of the next round.
class ShareTracker:
    """Tracks the part of each round that this machine has computed, to guide prefetching."""

    def __init__(self, spec: JobSpec) -> None:
        """Start with no round recorded."""
        self._spec = spec
        self._round = -1
        self._current = self._previous = range(0)
        """The share's positions in the latest and the previous round, relative to the round's
        start."""

    def split(self, round_number: int, positions: range) -> list[MicroBatch]:
        """Split a range of positions in a round into micro-batches."""
        epoch, size = self._spec.epoch_of(round_number), self._spec.micro_batch_size
        return [
            MicroBatch(epoch, first, min(first + size, positions.stop))
            for first in positions[::size]
        ]

    def record(self, round_number: int, positions: range) -> None:
        """Record that these positions of a round are being computed."""
        begin = self._spec.batch_range(round_number)[0]
        start, stop = positions.start - begin, positions.stop - begin
        if round_number != self._round:
            self._round, self._previous, self._current = (
                round_number,
                self._current,
                range(start, stop),
            )
        else:
            self._current = range(min(self._current.start, start), max(self._current.stop, stop))

    def upcoming(self) -> Iterator[MicroBatch]:
        """Yield the micro-batches to prefetch: the rest of this share, then the next round's."""
        share = self._current
        if self._previous.start == share.start and self._previous.stop > share.stop:
            share = self._previous
        rest = self._micro_batches_of(self._round, range(self._current.stop, share.stop))
        return chain(rest, self._micro_batches_of(self._round + 1, share))

    def _micro_batches_of(self, round_number: int, share: range) -> Iterator[MicroBatch]:
        if 0 <= round_number < self._spec.rounds:
            start, stop = self._spec.batch_range(round_number)
            positions = range(start + share.start, min(start + share.stop, stop))
            yield from self.split(round_number, positions)
