"""A script as a program: it runs up to its first training step, and stays there.

No loop runs on a member, so any step can be repeated, and nothing after the training call is
executed.
"""

import copy
import math
import os
import sys
import zlib
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from greedw_p2p.compute.program_errors import ProgramError, format_names
from greedw_p2p.compute.programs.admitted_program import AdmittedProgram, leaving_member_out
from greedw_p2p.compute.programs.batches import (
    BatchSlice,
    SlicingError,
    WeightedBatches,
    copy_batch,
    rows_of,
)
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.observations import Inspection
from greedw_p2p.compute.programs.program import AccumulatedBatch, Batch, Functions, SampleOrders
from greedw_p2p.compute.programs.type_guards import is_pair
from greedw_p2p.compute.pytorch.model import label_means
from greedw_p2p.compute.pytorch.model.adapter_training import adapter_obstacle
from greedw_p2p.compute.pytorch.state.program_optimizer import OPTIMIZER
from greedw_p2p.compute.pytorch.state.state_tree import decode_tree
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import (
    ZERO_LOSS,
    BatchSlicing,
    LossKind,
    ProgramFindings,
    Regrouping,
)
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import unpack
from greedw_p2p.scripts.checks.failed_checks import attempt, overridable
from greedw_p2p.scripts.guards.first_step import check_first_step
from greedw_p2p.scripts.guards.outcome_check import is_checked
from greedw_p2p.scripts.guards.write_checks import statistics_remedy
from greedw_p2p.scripts.loaders.job_order import JobOrder
from greedw_p2p.scripts.machine.script_device import naming_unsuitable_device
from greedw_p2p.scripts.machine.thread_state import Arithmetic
from greedw_p2p.scripts.member.admission import (
    Admission,
    admit,
    fits_whole_batches,
    platform_of,
    prepare_admission,
    resembles_script,
    with_rounding_noise,
)
from greedw_p2p.scripts.member.member_guard import MemberGuard
from greedw_p2p.scripts.member.script_thread import ScriptThread
from greedw_p2p.scripts.member.term_guard import TermGuard
from greedw_p2p.scripts.recipes.checked_outcome import CheckedOutcome, compute_outcome
from greedw_p2p.scripts.recipes.optimization import Optimization, step_schedulers
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.recipes.recipe_summary import ScriptLaunch
from greedw_p2p.scripts.recipes.scheduler_state import (
    is_standard_schedule,
    load_scheduler_state,
    scheduler_state,
)
from greedw_p2p.scripts.recipes.step_values import (
    GRADIENT_NORM,
    OUTCOME,
    PartValues,
    RowLayout,
    collecting,
)
from greedw_p2p.scripts.recipes.used_settings import fingerprints_of
from greedw_p2p.scripts.recipes.weight_averages import AverageUpdates
from greedw_p2p.scripts.restart.start_state import (
    load_optimizer_state,
    load_start,
    load_tensors,
    optimizer_state_of,
    set_optimizer_state,
)
from greedw_p2p.scripts.values.value_trials import label_weight

_CHECKED_EPOCHS: Final = 3
"""Epochs after the first whose batch sizes are checked before the job starts."""


class ScriptProgram(AdmittedProgram):
    """The program whose functions come from a script's recipe."""

    creates_models = False
    sets_module_modes = declares_weight = True
    zero_loss = ZERO_LOSS
    _arithmetic: Arithmetic | None = None
    """That of the training call, once the set-up has reached it."""

    def _load(self, path: Path) -> Functions:
        try:
            launch = unpack(path.read_bytes(), ScriptLaunch)
        except (OSError, MalformedMessageError) as error:
            raise ProgramError(f"the script's description cannot be read: {error}") from error
        self.name, self._recipe_summary = launch.name, launch.recipe_summary
        self._start_file = self.directory / os.fsdecode(launch.start_file)
        self._initial_state: dict[str, Any] | None = None
        """The state of the optimizer and the schedulers, unless it is in the start file."""

        with self.wrap_errors("the set-up"):
            recipe = self._recipe = self._set_up(launch)
        self._arithmetic = recipe.arithmetic
        with self.wrap_errors("the set-up"):
            self.batch_size = recipe.orders.batch_size
            self._guard = MemberGuard(recipe, discards_writes=launch.discards_writes)
            self._terms = TermGuard(self, recipe)
            self._order = JobOrder(recipe.orders, launch.order)
        settings = self._recipe_summary.settings
        self.first_step = settings.first_step
        self.ignores_checks = self._recipe_summary.ignores_checks
        self.own_precision = recipe.settings.precision
        self.initial_loss_scale = recipe.loss_scale.initial
        if not (recipe.is_movable and recipe.device.type == "cpu"):
            self.own_device = recipe.device
        self.platform = platform_of(recipe, self.directory)
        self._admission: Admission | None = None
        self._prepared: Admission | None = None
        self._analysis_error: ProgramError | None = None
        """The failure of ``begin_analysis``. It counts only if the script keeps this job."""

        self._worker_id = os.getpid()
        self._is_verified = self._is_step = False
        self._position, self._scale, self._is_whole_batch = BatchPosition(0, 0), 1.0, True
        self._is_dry_run = True
        """Whether the model is being examined, which needs a loss even for a skipped batch."""

        self._layout: RowLayout | None = None
        self._part: Sequence[int] = (0,)
        self._is_summed = False
        self._parts: dict[int, PartValues] = {}
        """The values of the newest call of the loss on each part, by its first position."""

        self._clipping: _Clipping | None = None
        self._schedule: _Schedule | None = None
        self._outcome: CheckedOutcome | None = None

        return Functions(
            model=self._model,
            data=lambda: (recipe.dataset, list[object]()),
            collate=self._collate,
            loss=self._loss,
            optimizer=self._optimizer,
        )

    def _set_up(self, launch: ScriptLaunch) -> Recipe:
        """Run the script up to its first step, and give it the job's start."""
        working_directory = self.directory / os.fsdecode(launch.working_directory)
        working_directory.mkdir(parents=True, exist_ok=True)
        os.chdir(working_directory)
        self._preloaded_modules = set(sys.modules) - {"__main__"}
        self._thread = ScriptThread(launch, self.directory)
        recipe = self._thread.start()
        if launch.start_file:
            load_start(recipe, self._start_file)
            recipe.discover()  # a changed variable may have added a term to the loss
        else:
            self._keep_optimizer_state(recipe)
        self._recipe_summary.check_structure(recipe)  # the start file can freeze parameters
        self._recipe_summary.check_hyperparameters(recipe)
        return recipe

    def _keep_optimizer_state(self, recipe: Recipe) -> None:
        self._initial_state = copy.deepcopy(optimizer_state_of(recipe.optimization))

    @property
    def epoch_samples(self) -> int:
        """The number of samples that the script's sampler draws per epoch."""
        return self._recipe.orders.samples

    @property
    def late_step(self) -> int:
        """The last step, if the loss has read the trainer's step or epoch."""
        return self._recipe_summary.settings.steps - 1 if self._recipe.has_read_step() else 0

    @property
    def regrouping_max(self) -> Regrouping:
        """The widest regrouping that keeps each batch's logged values and its index."""
        layout, recipe = self._layout, self._recipe
        # The tests of other padding see only the first step.
        if self.obstacle or (self.late_step and self.batch_size > 1):
            return Regrouping.NONE
        has_values = layout is not None and layout.has_batch_values
        if has_values and recipe.values.needs_padding and self.batch_size > 1:
            return Regrouping.NONE
        needs_batches = recipe.values.gets_batch_index or self.late_step > 0 or has_values
        if recipe.settings.accumulate > 1 and not needs_batches:
            return Regrouping.ACROSS_BATCHES
        has_several = self.batch_size * recipe.settings.accumulate > 1
        return Regrouping.WITHIN_BATCHES if has_several else Regrouping.NONE

    def orders(self, seed: int) -> SampleOrders:
        """Return the orders of the script's sampler."""
        del seed
        return self._recipe.orders

    @cached_property
    def checksum(self) -> int:
        """CRC-32 of a few samples and of the first epoch's order."""
        return zlib.crc32(self._recipe.orders.checksum.to_bytes(4), super().checksum)

    @property
    def needs_step_items(self) -> bool:
        """Whether the loss of each batch needs a count over all batches of its step."""
        return self._recipe.needs_step_items()

    def count_items(self, batches: Sequence[Batch]) -> object:
        """Return that count; raises ProgramError."""
        with self.wrap_errors("the count of a step's tokens"):
            return self._recipe.count_items(batches)

    def locate(
        self, step: int, positions: range, part: Sequence[int], kind: LossKind, items: object = None
    ) -> None:
        """Set the position of the next micro-batch, and its weight within its step.

        The framework gives each batch of a step the same factor, also a short one at the end of an
        epoch, whereas the job averages over the step's samples.
        """
        size = self._recipe.orders.batch_size
        batches = -(-len(positions) // size)
        batch = part[0] // size
        samples = min(size, positions.stop - batch * size)
        self._position = BatchPosition(
            step, batch, batches, cast("Tensor | None", items), len(part) / samples
        )
        self._is_dry_run = False
        self._is_whole_batch = len(part) == samples and part[-1] // size == batch
        self._part, self._is_summed = part, kind is LossKind.SUM
        self._scale = self._recipe.batch_factor(batches)
        earlier = batch - positions.start // size
        self.accumulated = AccumulatedBatch(earlier, batches, samples / len(positions))
        if kind is LossKind.MEAN:
            self._scale *= len(positions) / samples

    def reset(self) -> None:
        """Return to the position before the first step."""
        super().reset()
        self._position, self._scale, self._is_whole_batch = BatchPosition(0, 0), 1.0, True
        self._is_dry_run, self._is_step = True, False

    def begin_values(self) -> None:
        """Discard the values of earlier calls of the loss."""
        self._parts.clear()
        self._outcome, self._is_step = None, True

    def load_own_state(self) -> bool:
        """Write the script's own state into the model, and return whether there is one."""
        if self.state_file is not None:
            with self.wrap_errors("the script's state"):
                load_tensors(self._recipe, self.state_file)
        return self.state_file is not None

    def checks_outcome(self, step: int) -> bool:
        """Return whether the state after a number of steps is compared with the script's."""
        summary = self._recipe_summary
        settings = msgspec.structs.replace(summary.settings, first_step=self.first_step)
        return OUTCOME in summary.value_names and is_checked(settings, step)

    def add_outcome(self, step: int) -> None:
        """Add the outcome of the current state to the values."""
        if step or self._admission is None:
            self._outcome = compute_outcome(self._recipe, step)
        else:
            self._outcome = self._admission.outcome

    def loss_values(self) -> bytes:
        """Return the values of the calls of the loss since ``begin_values``."""
        if self._layout is None or not self._parts:
            return b""
        norm = None if self._clipping is None else self._clipping.norm_of(self._position.step)
        settings = None if self._schedule is None else self._schedule.next_settings()
        return self._layout.encode(list(self._parts.values()), norm, self._outcome or (), settings)

    def optimizer_values(self) -> bytes:
        """Return the gradient norm of the newest step."""
        norm = None if self._clipping is None else self._clipping.norm
        return b"" if norm is None else RowLayout.encode_norm(norm)

    @property
    def awaits_reference(self) -> bool:
        """Whether ``admit`` needs a reference, because the files have preceded the first step."""
        return not self._recipe_summary.is_examined

    @property
    def resembles_submitter(self) -> bool:
        """Whether this worker will probably adopt the analysis of the script's machine."""
        return resembles_script(self._recipe.device, self._recipe_summary, self.directory)

    def prepare_admission(self, host: ProgramHost) -> None:
        """Make the passes of ``admit``, which need no reference; raises ProgramError."""
        if self._prepared is None:
            with leaving_member_out(), self.wrap_errors("the first step"):
                self._prepared = prepare_admission(self._recipe, self._recipe_summary, host)

    def begin_analysis(self) -> None:
        """Make the passes of ``verify``, if the memory allows them. ``admit`` reports a failure."""
        if self._prepared is None:
            return
        try:
            with self.wrap_errors("the first step"):
                self._prepared = with_rounding_noise(self._recipe, self._prepared)
                fits = fits_whole_batches(self._recipe, self._prepared)
            if fits:
                self._check_first_step()
        except ProgramError as error:
            self._analysis_error = error

    def admit(self, reference: bytes, host: ProgramHost) -> None:
        """Compare this process with the script's, before it loads a state; raises ProgramError."""
        self._order.on_change = host.discard_prefetched
        if self._admission is not None:
            return
        if self.awaits_reference:
            self._recipe_summary = self._recipe_summary.with_reference(reference)
        summary = self._recipe_summary
        self._recipe.average_rules[:] = summary.average_rules
        if summary.unread_variables is not None:
            self._guard.forbid_reads(summary.unread_variables)
        if summary.value_names:
            self._layout = RowLayout(summary.value_names, summary.settings.accumulate)
        admission = self._compare_with_script(host)
        if self._analysis_error is not None:
            raise self._analysis_error
        self._admission = admission

    def _compare_with_script(self, host: ProgramHost) -> Admission:
        with leaving_member_out(), self.wrap_errors("the first step"):
            warn = self.warnings.append
            return admit(self._recipe, self._recipe_summary, host, warn, self._prepared)

    def fits_whole_batches(self) -> bool:
        """Return whether this machine has the memory for ``verify``."""
        assert self._admission is not None, "the admission precedes the analysis"
        with self.wrap_errors("the first step"):
            return fits_whole_batches(self._recipe, self._admission)

    def verify(self) -> None:
        """Compare the recipe's gradient with the framework's, and find obstacles to splitting."""
        self._check_first_step()
        if not self.obstacle and self._layout is not None:
            self.obstacle = self._layout.obstacle

    def _check_first_step(self) -> None:
        if self._is_verified:
            return
        with self.wrap_errors("the first step"):
            warn = self.warnings.append if self.ignores_checks else None
            settings = self._recipe_summary.settings
            self._recipe.orders.check_sizes(
                min((settings.steps - 1) // settings.steps_per_epoch, _CHECKED_EPOCHS)
            )
            self.slicings = None, BatchSlicing()
            with overridable(warn):
                check_first_step(self._recipe, self._thread.compute_first_step, self._find_labels)
            self.obstacle = self._recipe.splitting_obstacle()
        self._is_verified = True

    def verify_partly(self) -> None:
        """Find the ways to split batches from two samples, in place of ``verify``."""
        self.slicings = None, BatchSlicing()

        def find_labels() -> None:
            batch, position = next(self._recipe.dry_run_batches(size=2))
            if torch.is_tensor(loss := self._recipe.loss(copy_batch(batch), position)):
                self._find_labels(batch, loss)

        with self._recipe.dry_run():
            attempt(find_labels)  # it only adds a candidate, and the inspection tests each one

    def _find_labels(self, batch: Batch, loss: Tensor) -> None:
        """Prefer slices only if labels need them, because each machine then reads whole batches."""
        with suppress(RuntimeError):  # the graph is already freed, or a tensor has an unusual type
            if self.slicings[0] is None and (field := label_means.find_labels(batch, loss)):
                slicing, is_uneven = BatchSlicing(field), label_means.is_uneven(batch, field)
                self.slicings = (slicing, None) if is_uneven else (None, slicing)

    def check_unreplicated(self, names: Sequence[str]) -> None:
        """Raise ProgramError, because the script's own process would miss the changes."""
        raise ProgramError(
            f"the loss changes {format_names(names)}, but each machine "
            "would have its own copy, and the script's process none",
            hint=self._recipe.values.variable_remedy,
        )

    def complete_findings(self, findings: ProgramFindings) -> ProgramFindings:
        """Add the script's settings."""
        settings, batch_factor = self._recipe_summary.settings, self._recipe.batch_factor
        last_batches = settings.batches_in(settings.steps_per_epoch - 1)
        factor = batch_factor(last_batches) / batch_factor(settings.accumulate)
        script = msgspec.structs.replace(
            settings, batch_size=self.batch_size, last_step_factor=factor
        )
        # The inspection sees the optimizer only as ``_optimizer`` wraps it.
        recipe = self._recipe
        unknown = "" if findings.is_partial else recipe.local_sgd_obstacle()
        obstacle = adapter_obstacle(recipe.module, recipe.trained, recipe.optimizer) or unknown
        return msgspec.structs.replace(
            findings,
            script=script,
            averaging_obstacle=obstacle[:200],
            compressed_bytes=() if unknown else findings.compressed_bytes,
            splitting_remedy=self._splitting_remedy(findings),
        )

    def _splitting_remedy(self, findings: ProgramFindings) -> str:
        if findings.has_flexible_micro_batch or findings.is_partial:
            return ""
        if self._layout is not None and self.obstacle and self.obstacle == self._layout.obstacle:
            return self._recipe.values.whole_batch_remedy
        with self.wrap_errors("the first step"):
            return statistics_remedy(self._recipe)

    def notes(self, inspection: Inspection) -> Iterator[str]:
        """Yield a note on a script whose result depends on the size of its forward passes."""
        if inspection.has_flexible_micro_batch:
            return
        splitting, options = inspection.splitting, inspection.options
        accumulate = self._recipe_summary.settings.accumulate
        cause = splitting.obstacle or splitting.uncertainty
        cause = cause or ("the model has batch normalization" if splitting.has_batch_norm else "")
        if options.micro_batch is None:
            # The remedy depends on the number of machines, so it follows with the job's plan.
            yield (
                f"{cause or 'the loss changes buffers or variables'}, so batches stay whole, and "
                f"at most {accumulate} of the machines can compute a step"
            )
        elif cause and options.micro_batch < self.batch_size:
            yield (
                f"{cause}, so parts of {options.micro_batch} samples train differently from the "
                f"script's batches of {self.batch_size}"
            )

    def variables(self) -> Iterator[tuple[object, str, Any]]:
        """Yield the functions, which reach the training call's objects, and then the globals."""
        functions = self._functions._replace(collate=self._recipe.collate)._asdict().items()
        yield from ((self._functions, name, one) for name, one in functions if one is not None)
        yield from self._module_variables()

    @contextmanager
    def wrap_errors(self, operation: str, hint: str = "") -> Generator[None]:
        """Give the script's code its arithmetic, and convert its exceptions and the device's."""
        arithmetic = nullcontext() if self._arithmetic is None else self._arithmetic.applied()
        with naming_unsuitable_device(), super().wrap_errors(operation, hint), arithmetic:
            yield

    def guarding_step(self) -> AbstractContextManager[None]:
        """Return a context that fails a step which reads a variable that may be outdated."""
        # A loader process may precede the first step. The worker repeats a read that fails there.
        is_guarded = self._is_step or os.getpid() != self._worker_id
        return self._guard.refusing_reads() if is_guarded else nullcontext()

    def samples(
        self,
        data: Sequence[Any],
        numbers: Sequence[int],
        seed: int,
        epoch: int,
        split: str,
        *,
        positions: Sequence[int] = (),
    ) -> list[Any]:
        """Read samples as a part of a step; raises ProgramError."""
        with self.guarding_step(), self._recipe.arithmetic.applied():
            return super().samples(data, numbers, seed, epoch, split, positions=positions)

    def _collate(self, samples: list[Any]) -> Batch:
        with self.guarding_step():
            return self._recipe.collate(samples)

    def _own_prefix(self, name: str) -> str:
        del name
        return f"{self.directory}{os.sep}"

    def _model(self) -> Module:
        trained = set(map(id, self._recipe.trained))
        for parameter in self._recipe.module.parameters():
            parameter.requires_grad = id(parameter) in trained
        return self._recipe.module

    def _loss(self, _model: Module, batch: Batch) -> Loss:
        try:
            if isinstance(batch, WeightedBatches):
                return self._weighted_sum(batch)
            if isinstance(batch, BatchSlice):
                return self._slice_loss(batch)
            loss = self._scaled_loss(batch)
            is_whole_mean = self._is_whole_batch and not self._is_dry_run and torch.is_tensor(loss)
            return label_means.without_empty_mean(loss) if is_whole_mean else loss
        except SlicingError as error:
            error.hint = self._whole_batch_hint()
            raise

    def _weighted_sum(self, batches: WeightedBatches) -> Loss:
        total = torch.zeros((), device=self._recipe.trained[0].device)
        for batch, weight in batches.terms:
            total = total + weight * label_means.without_empty_mean(self._scaled_loss(batch))
        if batches.terms and (part := self._parts.get(self._part[0])):
            # The last call has recorded the values of other samples than the part's.
            self._parts[self._part[0]] = part._replace(values=dict.fromkeys(part.values))
        return total

    def _slice_loss(self, part: BatchSlice) -> Loss:
        field = part.slicing.labels
        if len(part.rows) == part.samples:
            loss = self._scaled_loss(part.batch)
            return loss if field is None else label_means.without_empty_mean(loss)
        batch = rows_of(part.batch, part.samples, part.rows)
        if field is None:
            return self._scaled_loss(batch)
        labels = label_means.labels_in(part.batch, field)
        loss = self._scaled_loss(batch)
        weighted = label_means.weighted_loss(loss, labels, field, part.rows)
        if not self._is_dry_run and (values := self._parts.get(self._part[0])) and values.values:
            weight = label_weight(weighted, loss, len(part.rows))
            tokens = values.tokens if torch.is_tensor(values.tokens) else weight
            self._parts[self._part[0]] = values._replace(tokens=tokens, loss_weight=weight)
        return weighted

    def _scaled_loss(self, batch: Batch) -> Any:  # noqa: ANN401 - the caller knows its form
        recipe, position = self._recipe, self._position
        knows_position = recipe.has_read_step() or recipe.values.uses_batch_index
        with self._terms.watching(position if knows_position else None):
            with self.guarding_step():
                batch = recipe.prepare(batch, position)
            tokens = recipe.values.count_tokens(batch)  # the loss may remove the labels
            with (
                self._guard.watching(position.step if self._is_step else None),
                collecting() as values,
            ):
                found: Any = recipe.loss(copy_batch(batch), position)
        if (
            found is not None
            and self._terms.has_new_forms(batch, found)
            and self._relies_on_analysis(batch)
        ):
            traces = knows_position and not self._is_whole_batch
            self._terms.check(batch, position, found, self.late_step, traces=traces)
        if self._layout is not None and not self._is_dry_run:
            weight: Any = found[1] if is_pair(found) else len(self._part)
            self._parts[self._part[0]] = PartValues(
                values,
                position.batch % recipe.settings.accumulate,
                len(self._part),
                self._is_whole_batch,
                weight if tokens is None else tokens,
                None if self._is_summed else weight,
            )
        if found is None:
            return self._recipe.substitute_loss() if self._is_dry_run else self._skipped_loss()
        return found if is_pair(found) or self._scale == 1 else cast("Tensor", found) * self._scale

    def _relies_on_analysis(self, batch: Batch) -> bool:
        """Return whether the job's weight for this call is exact only for the tested terms."""
        if not self._is_step:
            return False
        if not self._is_whole_batch:
            return self.is_splittable
        lacks_items = self._position.batches > 1 and self._position.step_items is None
        return lacks_items and self._recipe.count_items([batch]) is not None

    def _whole_batch_hint(self) -> str:
        return (
            f"to keep batches whole, use --micro-batch {self._recipe.orders.batch_size}, with "
            "gradient accumulation so that each machine has a batch"
        )

    def _skipped_loss(self) -> Loss:
        """Return a loss without a gradient. The optimizer and the schedulers still take a step."""
        if not self._is_whole_batch:
            raise ProgramError(
                f"training_step has returned None for a part of a batch; {self._whole_batch_hint()}"
            )
        return torch.zeros((), device=self._recipe.trained[0].device)

    def _optimizer(self, _model: Module, steps: int) -> tuple[object, ...]:
        del steps
        if self.state_file is not None or self._initial_state is None:
            load_optimizer_state(self._recipe.optimization, self.state_file or self._start_file)
        else:
            set_optimizer_state(self._recipe.optimization, copy.deepcopy(self._initial_state))
        is_in_rows = self._layout is not None and bool(self._layout.settings)
        # The rows of a job of version 0.5 have no room for the settings, but its states do.
        is_reported = is_in_rows or not is_standard_schedule(self._recipe.schedulers)
        schedule = self._schedule = _Schedule(
            self._recipe.optimization, self.first_step, is_reported=is_reported
        )
        is_measured = GRADIENT_NORM in self._recipe_summary.value_names
        recipe = self._recipe
        averages = [
            AverageUpdates(
                *recipe.average_of(rule), partial(recipe.is_average_due, rule), self.first_step
            )
            for rule in recipe.average_rules
        ]
        self._clipping = _Clipping(recipe, schedule, is_measured=is_measured)
        self._clipping.averages = averages
        order = self._order.reset(self.state_file)
        return self._clipping, recipe.optimizer, schedule, *averages, *order


def gradient_norm_in(snapshot: Snapshot, step: int) -> float | None:
    """Return the gradient norm of the step after which a snapshot was taken, if it is known."""
    state = decode_tree(snapshot.metadata[OPTIMIZER], lambda _: torch.empty(0))[0]
    return state["norm"] if state.get("step") == step else None


class _Clipping:
    """Measures a step's gradient and clips it as the script would, as a part of ``optimizer()``."""

    def __init__(self, recipe: Recipe, schedule: "_Schedule", *, is_measured: bool) -> None:
        self._recipe, self._schedule, self._is_measured = recipe, schedule, is_measured
        clipped = recipe.model.parameters() if recipe.clips_model_only else recipe.optimized
        self._parameters: Final = [one for one in clipped if one.requires_grad]
        self.norm: Tensor | None = None
        self._step = 0
        self.averages: Sequence[AverageUpdates] = ()
        """Their pending updates need the weights from before the optimizer's step."""

    def norm_of(self, step: int) -> Tensor | None:
        return self.norm if step == self._step else None

    def step(self) -> None:
        for average in self.averages:
            average.apply_pending()
        parameters = self._parameters
        limit = self._recipe.settings.clip_norm
        if not self._is_measured:
            if limit:
                torch.nn.utils.clip_grad_norm_(parameters, limit)
            return
        gradients = [one.grad for one in parameters if one.grad is not None]
        dense = [one.coalesce().values() if one.is_sparse else one for one in gradients]
        self.norm, self._step = torch.nn.utils.get_total_norm(dense), self._schedule.steps_done + 1
        if limit:
            torch.nn.utils.clip_grads_with_norm_(parameters, limit, self.norm)

    def state_dict(self) -> dict[str, Any]:
        norm = math.nan if self.norm is None else float(self.norm)
        return {"step": self._step, "norm": norm} if math.isfinite(norm) else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state.get("step", 0)
        self.norm = torch.tensor(state["norm"], device="cpu") if state else None


class _Schedule(torch.optim.lr_scheduler.LRScheduler):
    """Steps a script's schedulers at their intervals, as a part of ``optimizer()``.

    The base class only marks it as a scheduler, which local SGD advances by all machines' steps.
    """

    def __init__(self, optimization: Optimization, first_step: int, *, is_reported: bool) -> None:
        self.optimizer = optimization.optimizer
        self._schedulers, self.steps_done = optimization.schedulers, first_step
        self._is_reported: Final = is_reported
        self._used_settings: dict[str, float] = {}

    def next_settings(self) -> dict[str, float]:
        if not self._is_reported:
            return {}
        return fingerprints_of(self.optimizer.param_groups, self.steps_done)

    def step(self, epoch: int | None = None) -> None:
        self._used_settings = self.next_settings()
        self.steps_done += 1
        step_schedulers(self._schedulers, self.steps_done)

    def state_dict(self) -> dict[str, Any]:
        states = [scheduler_state(scheduler) for scheduler, _ in self._schedulers]
        used = {"used_settings": self._used_settings} if self._used_settings else {}
        return {"steps_done": self.steps_done, "schedulers": states, **used}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.steps_done = state_dict["steps_done"]
        self._used_settings = state_dict.get("used_settings", {})
        for (scheduler, _), stored in zip(self._schedulers, state_dict["schedulers"], strict=True):
            load_scheduler_state(scheduler, stored)
