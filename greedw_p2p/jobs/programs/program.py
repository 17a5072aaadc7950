"""Jobs that train a user's program: a :class:`greedw_p2p.jobs.job.Family`.

A round is cut into micro-batches of ``JobSpec.grain`` samples, at places that the round alone
decides. Each goes through the model at once, with random numbers that follow from its place. So
batch normalisation and dropout do the same whoever computes a micro-batch.

A spec's ``data_dir`` is here the path of the program's file on this machine.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.jobs.job import (
    DataSetFacts,
    DataUse,
    Gradient,
    JobLayout,
    StateArray,
    StateBytes,
)
from greedw_p2p.jobs.programs.examination import TRIED, Recipe, examine, opened
from greedw_p2p.jobs.programs.program_update import ProgramUpdate
from greedw_p2p.jobs.programs.trained import keep_model_file
from greedw_p2p.jobs.spec import PASSED_OVER_MAX, JobSpec, Reduction
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.programs.faults import ProgramError, UnsupportedError, lacks_memory
from greedw_p2p.programs.flat import Flat, Outgoing
from greedw_p2p.programs.machine import HERE
from greedw_p2p.programs.program import Batch, Program, named
from greedw_p2p.programs.reading import HELD_OUT, MicroBatch
from greedw_p2p.programs.seeding import seed_of
from greedw_p2p.programs.settings import ProgramUse
from greedw_p2p.programs.trainee import Scored, Trainee
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, Tally


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the sizes, as the log knows them: buckets are known to those who have the program."""
    elements = spec.payload_bytes // ELEMENT_BYTES
    return JobLayout(BucketLayout((elements,)), _rows(spec) * spec.payload_bytes)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the flat vectors. The job's ``ModelFile`` has the names and shapes within them."""
    elements = spec.payload_bytes // ELEMENT_BYTES
    names = ("parameters", *spec.optimizer.slots)
    return tuple(
        StateArray(name, (elements,), row * spec.payload_bytes) for row, name in enumerate(names)
    )


def open_data(kind: str, data_dir: str, use: DataUse | None) -> DataSetFacts:
    """Import the program, and make its data and its model.

    Raises:
        ProgramError: it is at fault, or something that it needs is missing here.
    """
    del kind
    return examine(data_dir, use if isinstance(use, ProgramUse) else None)


def open_job(spec: JobSpec) -> "ProgramJob":
    """Import the program, and make its data and its model.

    Raises:
        ProgramError: it is at fault, or something that it needs is missing here.
        DataSetError: its data or its model are others than where the job was started.
    """
    program, trainee = opened(spec)
    keep_model_file(spec, program, trainee)
    # Clipping, and a write to a trained parameter, make one bucket depend on others.
    is_written = bool(Flat.of(trainee.buffers, trainee.trained).written)
    is_early = spec.reduction == Reduction.FLOAT32 and not (spec.optimizer.clip_norm or is_written)
    return (EarlyProgramJob if is_early else ProgramJob)(spec, program, trainee)


class ProgramJob:
    """Implements :class:`greedw_p2p.jobs.job.Job`.

    The state has the model's vector, as ``Flat`` lays it out, then the optimizer's, which are as
    long. What is reduced has the same layout: for a buffer it is the change that a micro-batch
    made, times its samples.

    A round in which a sample cannot be computed is one that is not finite: it is skipped, and
    its tally says why.
    """

    def __init__(self, spec: JobSpec, program: Program, trainee: Trainee) -> None:
        """Take a program's model that was tried out."""
        self._spec, self._program, self._trainee = spec, program, trainee
        self._flat = Flat.of(trainee.buffers, trainee.trained)
        self._update = ProgramUpdate(spec, self._flat)
        orders = EpochOrders if Recipe.of(spec).is_from_0_2 else EpochOrders.of_program
        self._orders = orders(spec.seed, spec.samples)
        self._share = ProgramShare(spec)
        self._reader = HERE.make_reader(self._read)
        self.layout: Final = JobLayout(
            BucketLayout(self._flat.buckets), _rows(spec) * ELEMENT_BYTES * self._flat.elements
        )
        self._faulty_round, self._faults_in_row = -1, 0
        self._has_fitted = False
        """Whether a whole micro-batch was ever computed."""

    @property
    def buffer_elements(self) -> int:
        """The vector begins with so many elements that the optimizer does not update."""
        return self._flat.buffer_elements

    @property
    def not_gradients(self) -> tuple[NDArray[np.intp], ...]:
        """By bucket, the elements of a sum that are counts, weights or changes of buffers."""
        flat = self._flat
        found = [own - flat.slice_of(bucket).start for bucket, own in enumerate(flat.figures_of)]
        return (np.arange(flat.buffer_elements), *found[1:]) if flat.buffer_elements else (*found,)

    @property
    def parameters(self) -> int:
        """How many numbers are trained."""
        trained = (place for place in self._flat.places if place.settings is not None)
        return sum(place.stop - place.start for place in trained)

    def warm(self) -> None:
        """Compile the kernels, and try what has not been tried: samples that are held out or few.

        Raises:
            ProgramError: the program fails on them.
        """
        self._update.warm()
        spec = self._spec
        self._trainee.use(self._trainee.initial, 0)
        for number in sorted({0, spec.rounds_per_epoch - 1}):
            start, stop = spec.batch_range(number)
            if few := (stop - start) % spec.grain:
                self._rehearse(MicroBatch(0, stop - few, stop))
        if spec.held_out:
            few = min(max(TRIED, min(Recipe.of(spec).first_batch, spec.grain)), spec.held_out)
            self._trainee.score(self._read(MicroBatch(HELD_OUT, 0, few)), few, 0)

    def _rehearse(self, part: MicroBatch) -> None:
        """Try the few samples that a round ends with."""
        try:
            self._trainee.rehearse(self._read(part), self._seed(0, part.start))
        except ProgramError as error:
            raise ProgramError(
                f"a round ends with {part.stop - part.start} of its samples together, and that"
                f" fails: {error}",
                hint="choose --batch or --micro-batch so that more are left: normalisation, for"
                " one, needs at least two",
            ) from error

    def initial_state(self, state: StateBytes) -> None:
        """Write what the program's model began with."""
        rows = self._rows_of(state)
        rows[...] = 0
        for view, values in zip(self._flat.views(rows[0]), self._trainee.initial, strict=True):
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
    ) -> Tally:
        """Write the sum of the gradients over ``count`` samples from position ``start`` on."""
        return self._compute(state, round_number, range(start, start + count), gradient, ready)

    def _compute(
        self,
        state: StateBytes,
        round_number: int,
        places: range,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] | None = None,
    ) -> Tally:
        calls = _Calls(ready, needs)
        out = Outgoing(self._flat, gradient, calls.ready)
        if not places:
            out.give_up()
            return Tally(0, 0.0, 0)
        arrays = self._flat.views(self._rows_of(state)[0])
        try:
            self._trainee.use(arrays, round_number, calls.needs_of(self._flat))
            return self._sum(round_number, places, out, calls)
        except ProgramError as fault:
            calls.check()
            self._blame(round_number, fault)
            out.give_up()
            return Tally(len(places), math.nan, 0, fault=_summary(fault))

    def _sum(self, round_number: int, places: range, out: Outgoing, calls: "_Calls") -> Tally:
        """Send micro-batches through the model, and return the sum of their losses."""
        loss_sum, weight, parts = 0.0, 0.0, self._share.cut(round_number, places)
        self._share.note(round_number, places)
        batches = self._reader.batches(parts, self._share.following())
        round_samples = len(range(*self._spec.batch_range(round_number)))
        for part, batch in zip(parts, batches, strict=True):
            out.is_last = part is parts[-1]
            seed, count = self._seed(round_number, part.start), part.stop - part.start
            try:
                scored = self._trainee.gradient(batch, count, seed, out, round_samples)
            except UnsupportedError:
                raise
            except ProgramError as error:
                what = named(self._numbers(part))
                raise ProgramError(f"{what}: {error}", hint=error.hint) from error
            calls.check()
            loss_sum, weight = loss_sum + scored.loss_sum, weight + scored.weight
            self._has_fitted |= count == self._spec.grain
        return Tally(len(places), loss_sum, 0, weight)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Take one step with the mean gradient; buffers change by the mean of their changes."""
        self._update.apply(self._rows_of(state), result, self._rows_of(new_state), round_number)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score held-out samples. Those whose loss is not finite are left out of it, and named.

        Raises:
            ProgramError: the program fails on some of them.
        """
        self._trainee.use(self._flat.views(self._rows_of(state)[0]), 0)
        total, stop = Tally(0, 0.0, 0), start + count
        parts = [
            MicroBatch(HELD_OUT, first, min(first + self._spec.grain, stop))
            for first in range(start, stop, self._spec.grain)
        ]
        batches, skipped = self._reader.batches(parts, self._share.following()), list[int]()
        for part in parts:
            numbers = self._numbers(part)
            try:
                scored = loss = self._trainee.score(
                    next(batches), len(numbers), self._seed(-1, part.start)
                )
                if not math.isfinite(scored.loss_sum):
                    loss = self._finite_part(numbers, skipped)
            except ProgramError as error:
                what = f"held-out {named(numbers)} cannot be scored"
                raise ProgramError(f"{what}: {error}", hint=error.hint) from error
            total = total.plus(Tally(len(numbers), loss.loss_sum, scored.correct, loss.weight))
        verb = "has" if len(skipped) == 1 else "have"
        fault = f"held-out {named(skipped)} {verb} a loss that is not finite" if skipped else ""
        return total.plus(Tally(0, 0.0, 0, 0.0, len(skipped), fault))

    def _finite_part(self, numbers: Sequence[int], skipped: list[int]) -> Scored:
        """Score the samples whose loss is finite, and add the others to ``skipped``."""

        def score(some: Sequence[int]) -> Scored:
            seed = self._seed(-1, numbers[0])
            return self._trainee.score(self._batch_of(some, HELD_OUT), len(some), seed)

        # Each goes twice, since some models fail on a batch of one.
        sound = [number for number in numbers if math.isfinite(score([number] * 2).loss_sum)]
        scored = score(sound) if sound else Scored(math.nan)
        if not math.isfinite(scored.loss_sum):
            sound, scored = [], Scored(0.0)
        skipped += sorted(set(numbers) - set(sound))
        return scored

    def _read(self, part: MicroBatch) -> Batch:
        return self._batch_of(self._numbers(part), part.epoch)

    def _batch_of(self, numbers: Sequence[int], epoch: int) -> Batch:
        """Read samples and make a batch of them."""
        program, is_held_out = self._program, epoch == HELD_OUT
        data, of = (program.held_out, "held-out") if is_held_out else (program.train, "training")
        samples = program.samples(data, numbers, self._spec.seed, max(epoch, 0), of)
        collate = program.collate or self._trainee.collate
        with program.blamed(f"collate() of {named(numbers)}"):
            return collate(samples)

    def _numbers(self, part: MicroBatch) -> Sequence[int]:
        places = range(part.start, part.stop)
        return places if part.epoch == HELD_OUT else self._orders.at(part.epoch, places)

    def _seed(self, round_number: int, place: int) -> int:
        """Return what a micro-batch draws from, whoever computes it."""
        return seed_of(self._spec.seed, round_number, place)

    def _blame(self, round_number: int, fault: ProgramError) -> None:
        """Count a round that is skipped.

        Raises:
            ProgramError: it is the last of as many rounds in a row as a job pauses after. Then this
                machine leaves the job and says why; a job that all leave has failed with that.
                Or there is no memory for any round: that shows before the first one.
                Or the program does something that no later round can do either.
        """
        if isinstance(fault, UnsupportedError):
            raise ProgramError(f"round {round_number + 1}: {fault}. {fault.hint}") from fault
        if not self._has_fitted and lacks_memory(fault):
            what = f"{self._spec.grain} samples at a time do not fit into the memory"
            hint = "a smaller number may: --micro-batch"
            raise ProgramError(f"{what}: {fault}", hint=hint) from fault
        last, self._faulty_round = self._faulty_round, round_number
        if round_number != last:
            self._faults_in_row = self._faults_in_row + 1 if round_number == last + 1 else 1
        if self._faults_in_row >= PASSED_OVER_MAX:
            raise ProgramError(f"round {round_number + 1}: {fault}", hint=fault.hint) from fault

    def _rows_of(self, state: StateBytes) -> Floats:
        """Return a state's bytes as the model's vector and the optimizer's, each a row."""
        return state.view(np.float32).reshape(_rows(self._spec), -1)


class EarlyProgramJob(ProgramJob):
    """Implements :class:`greedw_p2p.jobs.job.EarlyJob`."""

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Write one bucket of the next state."""
        rows, new_rows = self._rows_of(state), self._rows_of(new_state)
        self._update.apply_bucket(rows, result, new_rows, round_number, bucket)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] | None = None,
    ) -> Tally:
        """Do the same on a state that may still be coming in."""
        places = range(start, start + count)
        return self._compute(state, round_number, places, gradient, ready, needs)


class _Calls:
    """Calls into the worker out of users' code.

    What they raise ends the computation, even where that code catches all that it can.
    """

    def __init__(self, ready: Callable[[int], None], needs: Callable[[int], None] | None) -> None:
        self._ready, self._needs = ready, needs
        self._raised: BaseException | None = None

    def ready(self, bucket: int) -> None:
        """Tell of a bucket."""
        self._call(self._ready, bucket)

    def needs_of(self, flat: Flat) -> Callable[[int], None] | None:
        """Return what waits for an array, by its number; None if all are there."""
        needs = self._needs
        if needs is None:
            return None
        return lambda number: self._call(needs, flat.places[number].bucket)

    def check(self) -> None:
        """Raise again what was raised."""
        if self._raised is not None:
            raise self._raised

    def _call(self, function: Callable[[int], None], bucket: int) -> None:
        self.check()
        try:
            function(bucket)
        except BaseException as error:
            self._raised = error
            raise


def _rows(spec: JobSpec) -> int:
    return 1 + len(spec.optimizer.slots)


def _summary(error: ProgramError) -> str:
    """Return an error's first line and its innermost place in the program, short enough to send."""
    text = str(error).encode(errors="replace").decode()
    line, (_, mark, last) = text.partition("\n")[0], text.rpartition('\n  File "')
    fitting = (one for one in (last, last.partition("\n")[0]) if len(one) < FAULT_CHARS_MAX // 2)
    place = next((mark + one for one in fitting if mark), "")
    return line[: FAULT_CHARS_MAX - len(place)] + place


# A worker does not know its next share before the round begins. Shares rarely move, so it reads
# ahead in the same part of the next round.
class ProgramShare:
    """This machine's share of each round, as far as it was computed."""

    def __init__(self, spec: JobSpec) -> None:
        """Begin before the first round."""
        self._spec = spec
        self._round = -1
        self._now = self._before = range(0)
        """Its places in the newest round and in the one before, counted from the round's first."""

    def cut(self, round_number: int, places: range) -> list[MicroBatch]:
        """Return the micro-batches of some places of a round."""
        epoch, grain = self._spec.epoch_of(round_number), self._spec.grain
        return [
            MicroBatch(epoch, first, min(first + grain, places.stop)) for first in places[::grain]
        ]

    def note(self, round_number: int, places: range) -> None:
        """Take note that these places of a round are being computed."""
        begin = self._spec.batch_range(round_number)[0]
        start, stop = places.start - begin, places.stop - begin
        if round_number != self._round:
            self._round, self._before, self._now = round_number, self._now, range(start, stop)
        else:
            self._now = range(min(self._now.start, start), max(self._now.stop, stop))

    def following(self) -> Iterator[MicroBatch]:
        """Yield what is left of the share, if it is as large as the last one, and the next."""
        share = self._now
        if self._before.start == share.start and self._before.stop > share.stop:
            share = self._before
        rest = self._places(self._round, range(self._now.stop, share.stop))
        return chain(rest, self._places(self._round + 1, share))

    def _places(self, round_number: int, share: range) -> Iterator[MicroBatch]:
        if 0 <= round_number < self._spec.rounds:
            start, stop = self._spec.batch_range(round_number)
            places = range(start + share.start, min(start + share.stop, stop))
            yield from self.cut(round_number, places)
