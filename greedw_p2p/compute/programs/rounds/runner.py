"""Runs a program on the samples of its job, micro-batch by micro-batch.

If the micro-batch size affects the result, or the user has set it, a round is split into
micro-batches of ``JobSpec.micro_batch_size`` samples, at boundaries that depend only on the round.
Each is one forward pass, with a random seed derived from its position, so batch normalization and
dropout behave the same on whichever node computes it.

Otherwise each machine computes its whole share in one pass, or in parts that fit into its memory.
With ``--fastest``, that includes models with batch normalization. The padded samples of a script
may also be regrouped (``regrouped_steps.py``).
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, starmap
from typing import Final, TypeVar

import msgspec

from greedw_p2p.compute.program_errors import (
    ProgramError,
    UnsuitableDeviceError,
    UnsupportedError,
    is_out_of_memory,
)
from greedw_p2p.compute.programs.model_backend import BatchScore, ModelBackend
from greedw_p2p.compute.programs.model_recipe import ModelRecipe
from greedw_p2p.compute.programs.program import (
    DRY_RUN_SAMPLES,
    Batch,
    Program,
    format_samples,
    samples_at,
)
from greedw_p2p.compute.programs.reading import HELD_OUT, MicroBatch
from greedw_p2p.compute.programs.rounds.batch_parts import BatchParts, SeparateParts, WholeBatch
from greedw_p2p.compute.programs.rounds.batch_sizes import size_of
from greedw_p2p.compute.programs.rounds.pass_limit import PassLimit
from greedw_p2p.compute.programs.rounds.regrouped_steps import DealtStep, Pass, RegroupedSteps
from greedw_p2p.compute.programs.rounds.share_tracker import ShareTracker
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.kinds import MICRO_BATCH
from greedw_p2p.description.passes.meter import WorkMeter
from greedw_p2p.description.program_settings import Regrouping
from greedw_p2p.description.progress import CONSECUTIVE_FAULTS_MAX
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import Cause, with_hint
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, MetricSums

ResultT = TypeVar("ResultT")

CONSECUTIVE_SHORTAGES_MAX: Final = 16
"""A machine that lacks the memory for this many rounds in a row leaves the job. Each such round is
repeated, so the others are faster without it."""

_PREDICTED_ROUNDS: Final = 4

EARLY_ROUNDS: Final = 32
"""The rounds on which a job may be timed while it loads."""


@dataclass(frozen=True, slots=True)
class SampleBatch:
    """A micro-batch that has been read. ``is_last`` marks the last one of the requested range.

    The computation of one that ``is_timed`` must wait for its device.
    """

    content: Batch
    samples: int
    seed: int
    round_samples: int
    is_last: bool
    is_timed: bool = False


@dataclass(slots=True)
class _ConsecutiveRounds:
    newest: int = -1
    count: int = 0

    def add(self, round_number: int) -> int:
        """Record a round, and return the number of consecutive ones that end with it."""
        if round_number != self.newest:
            self.count = self.count + 1 if round_number == self.newest + 1 else 1
        self.newest = round_number
        return self.count


class ProgramRunner:
    """Reads a job's samples, passes them to the model, and keeps count of failed rounds."""

    def __init__(self, spec: JobSpec, program: Program, backend: ModelBackend) -> None:
        """Use a model that has passed its dry run."""
        self._spec, self._program, self._backend = spec, program, backend
        self.meter: Final = WorkMeter(spec.typical_size, program.batch_size)
        self._clock_ns: Final = backend.host.clock_ns
        self.deal_checksum = 0
        """``MetricSums.deal`` for the newest call of ``run``."""

        is_mixed = spec.regrouping is Regrouping.ACROSS_BATCHES
        self._pass_limit = PassLimit(spec.batch if is_mixed else program.batch_size or spec.batch)
        self._dealt: tuple[object, DealtStep] | None = None
        """The newest dealt step, with its samples and its deal."""

        findings = None if spec.program is None else spec.program.findings
        program.is_splittable = findings is None or findings.is_splittable
        is_old = ModelRecipe.from_spec(spec).is_from_0_2
        self._orders = EpochOrders(spec.seed, spec.samples) if is_old else program.orders(spec.seed)
        self._share_tracker = ShareTracker(spec, program.batch_size)
        self._parts = BatchParts(spec, program.batch_size or spec.batch, self._read_positions)
        self._reader = backend.host.open_reader(self._read)
        self._largest_size = 0
        """The largest micro-batch of the newest call of ``run``."""

        self._counted: tuple[object, object] = None, None
        """The samples of the newest step whose items were counted, and their count."""

        self._faults = _ConsecutiveRounds()
        self._shortages = _ConsecutiveRounds()
        self._has_fit_in_memory = False
        """Whether a full micro-batch has ever been computed, which shows that one fits in memory.
        """

    @property
    def size_limit(self) -> int:
        """The largest micro-batch on this machine."""
        if self._spec.has_flexible_micro_batch:
            samples = self._pass_limit.samples
            if samples == self._program.batch_size:
                samples = max(samples, self._share_tracker.joined_samples)
            return min(samples, self._backend.host.micro_batch_max)
        return self._spec.unit_samples

    def warm(self) -> None:
        """Perform dry runs on short micro-batches and on held-out samples.

        Raises:
            ProgramError: the program fails on one of these batches.
        """
        spec = self._spec
        is_size_relevant = spec.pass_samples_min or not spec.has_flexible_micro_batch
        batch_size = self._program.batch_size or spec.batch
        full_size = batch_size if spec.pass_samples_min else spec.unit_samples
        for number in sorted({0, spec.rounds_per_epoch - 1}):
            start, stop = spec.batch_range(number)
            if is_size_relevant and (size := (stop - start) % full_size):
                self._try_short_batch(MicroBatch(0, stop - size, stop))
        if spec.held_out:
            size = min(
                max(
                    DRY_RUN_SAMPLES,
                    min(ModelRecipe.from_spec(spec).first_batch_size, spec.unit_samples),
                ),
                spec.held_out,
            )
            self._backend.score(self._read(MicroBatch(HELD_OUT, 0, size)), size, 0)

    def _try_short_batch(self, micro_batch: MicroBatch) -> None:
        """Perform a dry run on the short micro-batch at the end of a round."""
        try:
            self._backend.dry_run(self._read_own(micro_batch), self._seed(0, micro_batch.start))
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

    def run(
        self, round_number: int, positions: range, compute: Callable[[SampleBatch], ResultT]
    ) -> list[ResultT]:
        """Call ``compute`` on each micro-batch of a range of positions in a round.

        Raises:
            ProgramError: a sample cannot be read or computed. The message names the samples.
        """
        if not positions:
            return []
        self._pass_limit.begin_round(round_number)
        started_ns = self._clock_ns()
        step = self._dealt_step(round_number)
        self.deal_checksum = step.checksum if step is not None and self.meter.deal else 0
        if step is None or step.sizes is None:
            return self._run_in_order(round_number, positions, compute)
        costs, limit = self.meter.costs, self.size_limit
        passes = self._steps.passes(round_number, step, positions, costs, limit)
        counts = [len(one.positions) for one in passes]
        dealt_ns = self._clock_ns()
        results, sizes = self._run_passes(round_number, iter(passes), counts, compute)
        times_ns = dealt_ns - started_ns, self._clock_ns() - dealt_ns
        self.meter.record_passes(len(positions), sizes)
        if self.meter.is_judging:
            self.meter.record_dealing(*times_ns, step.sizes.saved_percent(self.meter.costs))
        return results

    def _run_in_order(
        self, round_number: int, positions: range, compute: Callable[[SampleBatch], ResultT]
    ) -> list[ResultT]:
        """Compute each position's own sample, in parts of the program's batches."""
        micro_batches = self._share_tracker.split(round_number, positions, self.size_limit)
        self._share_tracker.record(round_number, positions)
        parts = [range(one.start, one.stop) for one in micro_batches]
        contents = self._reader.batches(micro_batches, self._upcoming())
        passes = chain.from_iterable(map(_passes_of, parts, contents))
        counts = list(map(len, parts))
        results, sizes = self._run_passes(round_number, passes, counts, compute)
        if parts and (self.meter.deal is not None or round_number >= EARLY_ROUNDS):
            self.meter.record_sizes(sum(sizes), sum(counts))
        self.meter.record_passes(sum(counts), sizes)
        return results

    def _run_passes(
        self,
        round_number: int,
        passes: Iterator[Pass],
        counts: Sequence[int],
        compute: Callable[[SampleBatch], ResultT],
    ) -> tuple[list[ResultT], list[int]]:
        """Compute passes with these numbers of samples, and return their results and sizes."""
        spec, meter = self._spec, self.meter
        self._largest_size = max(counts, default=0)
        round_samples = len(range(*spec.batch_range(round_number)))
        results: list[ResultT] = []
        sizes: list[int] = []
        remaining = sum(counts)
        for one in passes:
            remaining -= len(one.positions)
            part, content = one.content if isinstance(one.content, WholeBatch) else one
            if part[0] != one.positions[0]:  # another pass computes the whole batch
                continue
            count, is_last = len(part), not remaining
            seed, graphs = self._seed(round_number, part[0]), self._backend.compiled_graphs()
            sizes.append(size_of(content) if spec.typical_size else 0)
            is_timed = meter.is_timed(sizes[-1], count)
            self._locate(round_number, part)
            started_ns = self._clock_ns()
            try:
                batch = SampleBatch(content, count, seed, round_samples, is_last, is_timed)
                results.append(compute(batch))
            except UnsupportedError:
                raise
            except ProgramError as error:
                numbers = samples_at(self._orders, spec.epoch_of(round_number), part)
                if not self._program.batch_size and not is_out_of_memory(error):
                    numbers = self._failing_samples(round_number, part, compute, error) or numbers
                raise error.at(format_samples(numbers)) from error
            if self._backend.compiled_graphs() > graphs:
                self._share_tracker.record_compilation(count)
            elif is_timed:
                meter.record_time(sizes[-1], self._clock_ns() - started_ns, is_last=is_last)
            self._has_fit_in_memory |= spec.has_flexible_micro_batch or count == spec.unit_samples
        return results, sizes

    def _failing_samples(
        self,
        round_number: int,
        part: Sequence[int],
        compute: Callable[[SampleBatch], object],
        error: ProgramError,
    ) -> list[int]:
        """Return the samples of a pass that raise its error alone."""
        epoch, seed = self._spec.epoch_of(round_number), self._seed(round_number, part[0])
        failing: list[int] = []
        for number in samples_at(self._orders, epoch, part):
            try:
                # The sample is duplicated, because some models fail on a batch of one.
                compute(SampleBatch(self._batch_of([number] * 2, epoch), 2, seed, 2, is_last=False))
            except ProgramError as own:
                if own.problem == error.problem:
                    failing.append(number)
        return failing

    def _dealt_step(self, round_number: int) -> DealtStep | None:
        """Return a round's step for the current deal; None if it is not to be regrouped."""
        if self._spec.regrouping is Regrouping.NONE or not self.meter.regroups:
            return None
        deal = self.meter.deal or ()
        positions = range(*self._spec.batch_range(round_number))
        numbers = self._orders.at(self._spec.epoch_of(round_number), positions)
        key = round_number, numbers, deal  # a hand-over may reorder
        if self._dealt is None or self._dealt[0] != key:
            step = self._steps.deal(round_number, deal)
            self._dealt = key, step
            if step.sizes is not None:
                self.meter.record_sizes(step.sizes.padded, len(positions))
        return self._dealt[1]

    @cached_property
    def _steps(self) -> RegroupedSteps:
        return RegroupedSteps(self._spec, self._parts, self._program.guarding_step)

    def saved_percent(self) -> int:
        """Return the part of the first rounds' time that regrouping saves, by the passes so far."""
        if self._spec.regrouping is Regrouping.NONE:
            return 0
        rounds = range(min(_PREDICTED_ROUNDS, self._spec.rounds_per_epoch))
        steps = [self._steps.deal(number, ()).sizes for number in rounds]
        return sum(one.saved_percent(self.meter.costs) for one in steps if one) // len(steps)

    def read_aside(self, round_number: int, positions: range) -> Iterator[SampleBatch]:
        """Yield micro-batches as ``run`` does, but leave the prefetched ones in place."""
        whole_round = range(*self._spec.batch_range(round_number))
        for part in self._share_tracker.split(round_number, positions, self.size_limit):
            content, seed = self._read_own(part), self._seed(round_number, part.start)
            self._locate(round_number, range(part.start, part.stop))
            yield SampleBatch(content, part.stop - part.start, seed, len(whole_round), False)  # noqa: FBT003

    def halve_micro_batches(self) -> bool:
        """Halve the micro-batch size after running out of memory; return False if impossible."""
        samples_min, tracker = self._spec.part_samples, self._share_tracker
        if tracker.joined_samples and self._largest_size > self._program.batch_size:
            tracker.joined_samples = self._program.batch_size  # whole batches may still fit
            return True
        if not self._spec.has_flexible_micro_batch or self._largest_size < 2 * samples_min:
            return False
        self._pass_limit.halve(self._largest_size)
        return True

    def fault_metrics(self, round_number: int, samples: int, fault: ProgramError) -> MetricSums:
        """Return the metrics of samples that failed, which the cluster then tries elsewhere.

        Raises:
            ProgramError: this machine cannot continue the job. It then leaves the job and reports
                the error. If all machines leave, the job fails with that error.
        """
        diagnosis = fault.diagnosis
        if is_out_of_memory(fault) and not isinstance(fault, UnsupportedError):
            self._record_shortage(round_number, fault)
            diagnosis = msgspec.structs.replace(diagnosis, cause=Cause.OUT_OF_MEMORY)
        else:
            self._record_fault(round_number, fault)
        return MetricSums(samples, math.nan, 0, fault=_summarize_error(fault), diagnosis=diagnosis)

    def evaluate(self, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples. If the loss is not finite, the fault names a cause.

        Raises:
            ProgramError: the program fails on a held-out sample.
        """
        total, stop = MetricSums(0, 0.0, 0), start + count
        size = (
            min(MICRO_BATCH, self.size_limit)
            if self._spec.has_flexible_micro_batch
            else self.size_limit
        )
        micro_batches = [
            MicroBatch(HELD_OUT, first, min(first + size, stop))
            for first in range(start, stop, size)
        ]
        batches = self._reader.batches(micro_batches, self._upcoming())
        for micro_batch in micro_batches:
            numbers = self._sample_indices(micro_batch)
            try:
                score = self._score(next(batches), numbers)
                if not math.isfinite(score.loss_sum):
                    return MetricSums(count, math.nan, 0, fault=self._non_finite_fault(numbers))
            except ProgramError as error:
                context = f"held-out {format_samples(numbers)} cannot be scored"
                raise error.at(context) from error
            sums = len(numbers), score.loss_sum, score.correct, score.weight
            total = total.plus(MetricSums(*sums, named=self._named_sums(score)))
        return total

    def _score(self, batch: Batch, numbers: Sequence[int]) -> BatchScore:
        """Evaluate a batch. One that is too small is repeated, and its sums are divided.

        A share may have a single sample, on which ``correct()`` and ``metrics()`` are not verified.
        """
        seed = self._seed(-1, numbers[0])
        copies = -(-max(self._spec.part_samples, DRY_RUN_SAMPLES) // len(numbers))
        if copies == 1 or not self._spec.has_flexible_micro_batch:
            return self._backend.score(batch, len(numbers), seed)
        repeated = list(numbers) * copies
        sums = self._backend.score(self._batch_of(repeated, HELD_OUT), len(repeated), seed)
        named = {name: (pair[0] / copies, pair[1] / copies) for name, pair in sums.named.items()}
        correct = sums.correct // copies
        return BatchScore(sums.loss_sum / copies, correct, sums.weight / copies, named)

    def _non_finite_fault(self, numbers: Sequence[int]) -> str:
        """Name the held-out samples that make a batch's loss non-finite."""

        def loss_of(number: int) -> float:
            # The sample is duplicated, because some models fail on a batch of one.
            batch = self._batch_of([number] * 2, HELD_OUT)
            return self._backend.score(batch, 2, self._seed(-1, numbers[0])).loss_sum

        causes = [number for number in numbers if not math.isfinite(loss_of(number))]
        return f"see held-out {format_samples(causes or numbers)}"

    def _named_sums(self, score: BatchScore) -> tuple[tuple[float, float], ...]:
        """Return a batch's metrics in the job's order. A missing metric gets weight 0."""
        names = self._spec.metric_names
        if names and (unknown := sorted(score.named.keys() - set(names))):
            raise ProgramError(
                f"metrics() returned {unknown[0]}, which it did not on the first held-out samples",
                hint="return the same names for every batch; (0, 0) gives a value no weight",
            )
        return tuple(score.named.get(name, (0.0, 0.0)) for name in names)

    def _locate(self, round_number: int, part: Sequence[int]) -> None:
        whole_round = range(*self._spec.batch_range(round_number))
        items = self._step_items(self._spec.epoch_of(round_number), whole_round)
        self._program.locate(round_number, whole_round, part, self._spec.loss_kind, items)

    def _step_items(self, epoch: int, positions: range) -> object:
        """Count over a step's batches. Reads are seeded, so random labels are the other nodes'."""
        if not self._program.needs_step_items:
            return None
        samples = epoch, positions, self._orders.at(epoch, positions)  # a hand-over may reorder
        if samples != self._counted[0]:
            size = self._program.batch_size
            ranges = (positions[at : at + size] for at in range(0, len(positions), size))
            batches = [self._batch_of(self._orders.at(epoch, one), epoch, one) for one in ranges]
            self._counted = samples, self._program.count_items(batches)
        return self._counted[1]

    def _upcoming(self) -> Iterator[MicroBatch]:
        return self._share_tracker.upcoming(self.size_limit)

    def _read(self, micro_batch: MicroBatch) -> Batch:
        epoch, start, stop = micro_batch
        if epoch == HELD_OUT:
            return self._batch_of(range(start, stop), epoch)
        return self._parts.read(epoch, range(start, stop))

    def _read_own(self, micro_batch: MicroBatch) -> Batch:
        """Read a micro-batch for a trial, whose result is not used."""
        content = self._read(micro_batch)
        if not isinstance(content, WholeBatch | SeparateParts):
            return content
        return self._read_positions(micro_batch.epoch, range(micro_batch.start, micro_batch.stop))

    def _read_positions(self, epoch: int, positions: Sequence[int]) -> Batch:
        return self._batch_of(samples_at(self._orders, epoch, positions), epoch, positions)

    def _batch_of(self, numbers: Sequence[int], epoch: int, positions: Sequence[int] = ()) -> Batch:
        """Read samples and collate them into a batch."""
        program, is_held_out = self._program, epoch == HELD_OUT
        data, split = (program.held_out, "held-out") if is_held_out else (program.train, "training")
        samples = program.samples(
            data, numbers, self._spec.seed, max(epoch, 0), split, positions=positions
        )
        collate = program.collate or self._backend.collate
        try:
            with program.wrap_errors("collate()"):
                return collate(samples)
        except ProgramError as error:
            error.locations = (format_samples(numbers), *error.locations)
            raise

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
            ProgramError: ``CONSECUTIVE_FAULTS_MAX`` consecutive rounds failed, or the program does
                something unsupported.
        """
        location = f"round {round_number + 1}"
        if isinstance(fault, UnsupportedError):
            raise ProgramError(with_hint(fault.problem, fault.hint)).at(location) from fault
        if self._faults.add(round_number) >= CONSECUTIVE_FAULTS_MAX:
            # Other machines have computed the earlier rounds, so the cause is this machine.
            error = ProgramError(fault.problem, hint=fault.hint, cause=Cause.UNSUITABLE_DEVICE)
            error.locations = fault.locations
            raise error.at(location) from fault

    def _record_shortage(self, round_number: int, fault: ProgramError) -> None:
        """Count a round for which this machine lacks the memory.

        Raises:
            ProgramError: the job's first full micro-batch does not fit, which a worker computes
                while it loads the job, or ``CONSECUTIVE_SHORTAGES_MAX`` is reached.
        """
        self._pass_limit.restore()
        if not self._has_fit_in_memory and not round_number:
            context = f"{self._spec.unit_samples} samples at a time do not fit in memory"
            hint = "try a smaller --micro-batch"
            if self._spec.has_flexible_micro_batch and self._spec.part_samples == 1:
                context, hint = "a single sample does not fit in memory", "use a smaller model"
            raise ProgramError(f"{context}: {fault.problem}", hint=hint) from fault
        if self._shortages.add(round_number) >= CONSECUTIVE_SHORTAGES_MAX:
            raise UnsuitableDeviceError(
                f"it has lacked the memory for {CONSECUTIVE_SHORTAGES_MAX} steps in a row: "
                f"{fault.problem}",
                hint="use shorter samples or a smaller model",
            ) from fault


def _passes_of(part: range, content: Batch) -> list[Pass]:
    is_separate = isinstance(content, SeparateParts)
    return list(starmap(Pass, content.parts)) if is_separate else [Pass(part, content)]


def _summarize_error(error: ProgramError) -> str:
    """Return a problem's first line and innermost frame. Its location shares the size limit."""
    text = error.problem.encode(errors="replace").decode()
    line, (_, mark, last) = text.partition("\n")[0], text.rpartition('\n  File "')
    fitting = (one for one in (last, last.partition("\n")[0]) if len(one) < FAULT_CHARS_MAX // 2)
    frame = next((mark + one for one in fitting if mark), "")
    return line[: FAULT_CHARS_MAX - len(error.diagnosis.location) - len(frame)] + frame
