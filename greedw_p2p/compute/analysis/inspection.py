"""The analysis of a program, which one worker makes for its job."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from greedw_p2p.compute.analysis import fingerprint, plain_values, regrouping, sample_scan
from greedw_p2p.compute.analysis.job_checks import program_info, sample_readers
from greedw_p2p.compute.analysis.regrouping import RegroupingAnalysis
from greedw_p2p.compute.analysis.splitting import analyze_splitting, with_default_obstacle
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.program_errors import (
    AdmissionError,
    LossError,
    ProgramError,
    format_names,
    is_out_of_memory,
)
from greedw_p2p.compute.programs.admitted_program import AdmittedProgram
from greedw_p2p.compute.programs.batches import BatchSlice, SlicingError
from greedw_p2p.compute.programs.factor_layout import compressed_sizes
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.model_backend import ModelBackend, Observer
from greedw_p2p.compute.programs.model_recipe import ModelRecipe
from greedw_p2p.compute.programs.numpy_backend import NumpyBackend
from greedw_p2p.compute.programs.observations import (
    Inspection,
    LossCall,
    LossStructure,
    Observation,
    ObservedGroup,
    SplitAnalysis,
    TracedBatch,
)
from greedw_p2p.compute.programs.program import DRY_RUN_SAMPLES, Batch, Program, samples_at
from greedw_p2p.description.kinds import MICRO_BATCH
from greedw_p2p.description.program_settings import (
    BATCH_NORM_OBSTACLE,
    BatchSlicing,
    Bfloat16Gradients,
    LossKind,
    Precision,
    ProgramFindings,
    ProgramOptions,
    Regrouping,
)

_NORMALIZED_SAMPLES_MIN: Final = 8
"""The fewest samples that ``--fastest`` normalizes together. Fewer give too noisy statistics."""

BuildModel = Callable[[ModelRecipe], tuple[Program, ModelBackend]]
"""Returns a model that has passed its dry run. An equal recipe gives the previous model."""


def inspect_program(
    path: str, options: ProgramOptions, load: Callable[[str], Program], build_model: BuildModel
) -> DataSetInfo:
    """Inspect a program for a new job. The result's ``description`` has notes for the user.

    Raises:
        ProgramError: the program cannot be trained with these options.
    """
    program, notes = load(path), list[str]()
    is_partial = not _verify(program, options)
    # Only the samples of one batch can interact.
    options = msgspec.structs.replace(options, batch=program.batch_size or options.batch)
    batch = min(options.batch, program.epoch_samples)
    recipe = find_working_recipe(program, path, options, build_model)
    program, backend = build_model(recipe)
    if backend.initialises and program.creates_models:
        fitting = _fitting_first_batch(program, backend, options.seed, recipe, batch)
        recipe = replace(recipe, first_batch_size=fitting)
        if recipe.first_batch_size < batch:
            notes.append(
                f"the model initializes itself from its first {recipe.first_batch_size} samples: a "
                f"batch of {batch} may not fit in memory"
            )
        del backend
        program, backend = build_model(recipe)
    _check_options(program, options)
    layout = FlatLayout.from_arrays(backend.buffers, backend.trained)
    with program.watch_files():
        if not program.batch_size:
            _check_variables(program, backend, recipe)
        splitting = _detect_splitting(program, backend, options.seed, batch)
        if not (program.batch_size or options.micro_batch or "fastest" in options.option_names):
            splitting = with_default_obstacle(splitting, has_loss_state=backend.has_loss_state)
        train, held_out = (fingerprint.fingerprint_of(*one) for one in sample_readers(program))
        steps = options.steps or options.epochs * -(-program.epoch_samples // batch)
        state_bytes, obstacle = (
            (0, "") if program.optimizer is None else backend.inspect_optimizer(steps, recipe.seed)
        )
        is_flexible = options.micro_batch is None and _allows_any_size(splitting, backend)
        can_normalize_parts = (
            is_flexible and splitting.has_batch_norm and batch >= 2 * _NORMALIZED_SAMPLES_MIN
        )
        normalizes_parts = can_normalize_parts and "fastest" in options.option_names
        is_flexible &= normalizes_parts or not splitting.has_batch_norm
        is_numpy = isinstance(backend, NumpyBackend)
        read = partial(_read_batch, program, backend, options.seed)
        # The frameworks' default collation never pads.
        size = options.batch if program.collate and not is_numpy else 0
        batches, grouping = sample_scan.first_batches(program, read, size), RegroupingAnalysis()
        if is_flexible and not (is_partial or splitting.slicing or splitting.has_batch_norm):
            splitting, grouping = _detect_padding(
                program, backend, options.seed, batches, splitting, is_comparable=bool(train.count)
            )
            is_flexible = _allows_any_size(splitting, backend)
        findings = ProgramFindings(
            splitting.kind,
            not splitting.obstacle,
            recipe.first_batch_size,
            train,
            held_out,
            has_optimizer=program.optimizer is not None,
            optimizer_state_bytes=state_bytes,
            has_flexible_micro_batch=is_flexible,
            metric_names=_metric_names(program, backend, recipe),
            averaging_obstacle=obstacle,
            untouched_bytes=backend.untouched_bytes(batch),
            pass_samples_min=_NORMALIZED_SAMPLES_MIN * normalizes_parts,
            slicing=splitting.slicing,
            compressed_bytes=() if is_numpy else compressed_sizes(layout),
            frozen=backend.frozen if backend.frozen.sketch else None,
            reference=options.reference,
            platform=program.platform if isinstance(program, AdmittedProgram) else 0,
            is_partial=is_partial,
            bfloat16_gradients=_bfloat16_gradients(layout, backend),
            verified_samples_min=splitting.samples_min,
            regrouping=grouping.regrouping,
            typical_size=_typical_size(batches) if program.batch_size else 0,
            shapes=grouping.shapes,
            joined_samples=grouping.joined_samples,
        )
    findings = program.complete_findings(findings)
    if splitting.has_batch_norm and findings.script is None and not obstacle:
        # Set last, because an obstacle of the optimizer also rules out low-rank compression.
        findings = msgspec.structs.replace(findings, averaging_obstacle=BATCH_NORM_OBSTACLE)
    micro_batch = options.micro_batch or (batch if splitting.obstacle else MICRO_BATCH)
    notes += backend.notes
    notes += program.notes(
        Inspection(options, batch, micro_batch, is_flexible, splitting, layout, can_normalize_parts)
    )
    if normalizes_parts:
        notes.append(
            "with --fastest, machines that share a batch apply batch normalization to their own "
            f"parts of at least {_NORMALIZED_SAMPLES_MIN} samples, as DistributedDataParallel "
            "does. A machine that trains alone normalizes whole batches, if they fit in its memory"
        )
    notes += _launch_notes(program)
    if not (train.sketch and held_out.sketch):
        notes.append(
            "a sample differs each time that it is read, so the machines' data cannot be compared"
            " in full, and loaders may repeat each other's draws. Draw from random, numpy.random"
            " or torch, or keep your generator in the data set"
        )
    description = tuple(f"note: {note}" for note in notes)
    info, warnings = program_info(program, backend), tuple(program.warnings)
    return replace(info, findings=findings, description=description, warnings=warnings)


def _typical_size(batches: Sequence[sample_scan.ScannedBatch]) -> int:
    return sum(one.size for one in batches) // max(sum(len(one.positions) for one in batches), 1)


def _verify(program: Program, options: ProgramOptions) -> bool:
    """Run the program's own checks, and return whether the memory has allowed all of them."""
    if isinstance(program, AdmittedProgram) and not (
        options.is_submitter or program.fits_whole_batches()
    ):
        program.verify_partly()
        return False
    program.verify()
    return True


def splits_alike(own: ProgramFindings, other: ProgramFindings) -> bool:
    """Return whether an analysis has verified the way in which another one splits batches."""
    fields = "loss", "is_splittable", "has_flexible_micro_batch", "slicing", "part_samples"
    is_regrouped_alike = other.regrouping in {Regrouping.NONE, own.regrouping}
    is_regrouped_alike &= own.shapes == other.shapes and own.joined_samples >= other.joined_samples
    return is_regrouped_alike and all(getattr(own, one) == getattr(other, one) for one in fields)


def check_splitting(
    program: Program, backend: ModelBackend, seed: int, findings: ProgramFindings
) -> None:
    """Raise AdmissionError if a job's way of splitting a script's batches is wrong here."""
    is_exact = (backend.declared_kind is LossKind.WEIGHTED) == (findings.loss is LossKind.WEIGHTED)
    if is_exact and findings.has_flexible_micro_batch and program.batch_size > 1:
        is_exact = False
        with backend.observing() as observer, suppress(SlicingError):
            own = _analyze(program, backend, observer, seed, program.batch_size, findings.slicing)
            is_exact = own.kind is findings.loss and not (own.obstacle or own.uncertainty)
            is_exact &= own.samples_min <= findings.part_samples
    if is_exact and findings.has_flexible_micro_batch:
        read = partial(_read_batch, program, backend, seed)
        is_exact = regrouping.is_exact(program, backend, read, findings)
    if not is_exact:
        raise AdmissionError(
            "the loss of a batch depends differently on its parts on this machine",
            hint="install the same package versions on all machines, and use the same dtypes",
        )


def find_working_recipe(
    program: Program, path: str, options: ProgramOptions, build_model: BuildModel
) -> ModelRecipe:
    """Perform a dry run on two samples. If the loss fails, retry on a whole micro-batch.

    Raises:
        ProgramError: both dry runs fail.
    """
    recipe = ModelRecipe(path, options.seed, options.precision)
    try:
        build_model(recipe)
    except LossError as error:
        batch = min(program.batch_size or options.batch, program.epoch_samples)
        samples = min(batch, options.micro_batch or MICRO_BATCH)
        if samples <= DRY_RUN_SAMPLES:
            raise
        first_error = LossError(
            str(error), hint=error.hint
        )  # drops the traceback, which holds the model
    else:
        return recipe
    recipe = replace(recipe, first_batch_size=samples)
    try:
        build_model(recipe)
    except LossError as error:
        raise first_error if is_out_of_memory(error) else error from None
    return recipe


def _fitting_first_batch(
    program: Program, backend: ModelBackend, seed: int, recipe: ModelRecipe, batch: int
) -> int:
    """Return the samples from which a model can initialize itself within the memory."""
    positions = range(recipe.first_batch_size or min(DRY_RUN_SAMPLES, batch))
    dry_run = partial(backend.dry_run, _read_batch(program, backend, seed, positions), seed)
    samples_that_fit = backend.host.measure_headroom(dry_run)
    return int(min(batch, max(samples_that_fit, DRY_RUN_SAMPLES, recipe.first_batch_size)))


def _read_batch(
    program: Program, backend: ModelBackend, seed: int, positions: Sequence[int]
) -> Batch:
    numbers = samples_at(program.orders(seed), 0, positions)
    samples = program.samples(program.train, numbers, seed, 0, "training", positions=positions)
    with program.wrap_errors("collate()"):
        return (program.collate or backend.collate)(samples)


def _detect_splitting(
    program: Program, backend: ModelBackend, seed: int, batch: int
) -> SplitAnalysis:
    """Return the first way to split batches that is exact, or else the analysis without slicing."""
    if program.batch_size == 1:  # two samples never share a pass, and may not fit into one batch
        return SplitAnalysis(backend.declared_kind)
    slicings = (None,) if program.obstacle else program.slicings
    results = _analyses(program, backend, seed, batch, slicings)
    return next(filter(_is_exact, results.values()), None) or results[None]


def _analyses(
    program: Program,
    backend: ModelBackend,
    seed: int,
    batch: int,
    slicings: Iterable[BatchSlicing | None],
) -> dict[BatchSlicing | None, SplitAnalysis]:
    """Analyze ways to split batches, until one is exact."""
    results: dict[BatchSlicing | None, SplitAnalysis] = {}
    with backend.observing() as observer:
        for slicing in slicings:
            with suppress(SlicingError):
                results[slicing] = _analyze(program, backend, observer, seed, batch, slicing)
                if _is_exact(results[slicing]):
                    break
    return results


def _is_exact(analysis: SplitAnalysis) -> bool:
    return not (analysis.obstacle or analysis.uncertainty)


def _detect_padding(
    program: Program,
    backend: ModelBackend,
    seed: int,
    batches: Sequence[sample_scan.ScannedBatch],
    own: SplitAnalysis,
    *,
    is_comparable: bool,
) -> tuple[SplitAnalysis, RegroupingAnalysis]:
    """Confirm an analysis whose parts are collated alone, or return one that keeps the padding."""
    read = partial(_read_batch, program, backend, seed)
    # Each machine must read the same samples, and compute any one of them in a pass.
    allowed = program.regrouping_max if is_comparable and own.samples_min == 1 else Regrouping.NONE
    if (found := regrouping.find_regrouping(program, backend, read, batches, own, allowed)) is None:
        size = len(batches[0].positions)
        sliced = _analyses(program, backend, seed, size, filter(None, program.slicings))
        exact = next(filter(_is_exact, sliced.values()), None)
        return exact or replace(own, obstacle=regrouping.PADDING_OBSTACLE), RegroupingAnalysis()
    return own, found


def _analyze(
    program: Program,
    backend: ModelBackend,
    observer: Observer,
    seed: int,
    batch: int,
    slicing: BatchSlicing | None,
) -> SplitAnalysis:
    group, structure = range(0), LossStructure()
    is_traceable = not program.obstacle and not isinstance(backend, NumpyBackend)
    last = ObservedGroup(group, LossCall(0))

    def observe(positions: range, call: LossCall) -> Observation:
        nonlocal group, last
        if call.part is None or slicing is None:
            group = positions
        content = _read_batch(program, backend, seed, group)
        if slicing is not None:
            content = BatchSlice(content, len(group), call.part or range(len(group)), slicing)
        if is_traceable and call.part is None and call.term is None:
            structure.samples, content = len(positions), TracedBatch(content, structure)
            last = ObservedGroup(positions, call)
        found = observer(content, len(positions), call)
        if last.positions and replace(call, part=None) == last.call:
            last.observations[positions] = found
        return found

    def measure_headroom(work: Callable[[], object]) -> float:
        headroom = backend.host.measure_headroom(work)
        last.headroom = headroom
        return headroom

    analyze = partial(analyze_splitting, program, observe, batch, measure_headroom, slicing)
    analysis = analyze()
    if program.obstacle and analysis is not None:
        analysis = replace(analysis, obstacle=program.obstacle)
    if program.late_step and analysis is not None and not analysis.obstacle:
        # A loss that knows its step may have a term that starts late.
        program.locate(program.late_step, range(batch), range(batch), LossKind.MEAN)
        try:
            late = analyze() or replace(analysis, obstacle="the last step's loss cannot be tested")
        finally:
            program.reset()
        change = "" if late.kind is analysis.kind else "the loss changes its form during training"
        samples_min = max(analysis.samples_min, late.samples_min)
        obstacle = late.obstacle or change
        uncertainty = analysis.uncertainty or late.uncertainty
        analysis = replace(
            analysis, obstacle=obstacle, uncertainty=uncertainty, samples_min=samples_min
        )

    def plain_obstacle() -> str:
        content = _read_batch(program, backend, seed, last.positions)
        paths = plain_values.sample_fields(content)
        is_used = plain_values.uses_fields(observer, content, len(last.positions), paths)
        return "the loss uses a field of the batch that is not a tensor" if is_used else ""

    # With an uncertain result, batches stay whole anyway, and its reason is the true one.
    if is_traceable and analysis is not None and not analysis.uncertainty:
        obstacle = structure.obstacle(analysis.kind) or analysis.obstacle
        analysis = replace(analysis, obstacle=obstacle or plain_obstacle(), last_group=last)
    is_weighted = program.declares_weight and backend.declared_kind is LossKind.WEIGHTED
    if is_weighted and analysis is not None and analysis.kind is not LossKind.WEIGHTED:
        obstacle = analysis.obstacle or "the loss is not a sum that its weight divides"
        analysis = replace(analysis, kind=LossKind.WEIGHTED, obstacle=obstacle)
    uncertainty = "loss() failed or was not finite on the samples that were tried"
    return analysis or SplitAnalysis(backend.declared_kind, uncertainty=uncertainty)


def _allows_any_size(splitting: SplitAnalysis, backend: ModelBackend) -> bool:
    """Return whether the micro-batch size affects only random draws and batch normalization."""
    return _is_exact(splitting) and backend.allows_any_size


def _bfloat16_gradients(layout: FlatLayout, backend: ModelBackend) -> Bfloat16Gradients | None:
    if not any(array.is_bfloat16 for array in backend.trained):
        return None
    # Imported lazily: it loads numba, which commands that only use a trained model do not need.
    from greedw_p2p.compute.programs.bfloat16_layout import find_bfloat16_gradients  # noqa: PLC0415

    return find_bfloat16_gradients(layout, backend.trained)


def _metric_names(program: Program, backend: ModelBackend, recipe: ModelRecipe) -> tuple[str, ...]:
    if program.metrics is None or not len(program.held_out):
        return ()
    count = min(max(DRY_RUN_SAMPLES, recipe.first_batch_size), len(program.held_out))
    samples = program.samples(program.held_out, range(count), recipe.seed, 0, "held-out")
    with program.wrap_errors("collate()"):
        batch = (program.collate or backend.collate)(samples)
    with backend.observing():  # restores the initial state
        return tuple(backend.score(batch, count, recipe.seed).named)


def _check_options(program: Program, options: ProgramOptions) -> None:
    if options.precision is not Precision.FLOAT32 and program.gradient is not None:
        raise ProgramError(
            f"--precision is PyTorch's autocast, and {program.name} computes its own gradient",
            hint="omit --precision",
        )
    if "target-accuracy" in options.option_names and not (
        program.correct and len(program.held_out)
    ):
        raise ProgramError(
            f"--target-accuracy can never be reached: {program.name} has no accuracy",
            hint="define correct(model, batch), and hold samples out in data()",
        )


def _check_variables(program: Program, backend: ModelBackend, recipe: ModelRecipe) -> None:
    samples = recipe.first_batch_size or min(DRY_RUN_SAMPLES, program.epoch_samples)
    content = _read_batch(program, backend, recipe.seed, range(samples))
    if name := backend.influential_variable(content, samples):
        raise ProgramError(
            f"loss() in {program.name} changes the variable {name}, on which the training depends. "
            "Each machine would have its own, and checkpoints would lack it",
            hint="use register_buffer() for it, and --micro-batch N, which may change the result",
        )


def _launch_notes(program: Program) -> Iterator[str]:
    if missing := program.files.describe_unsent():
        yield missing
    if inherited := program.inherited_variables:
        yield (
            f"{program.name} reads {format_names(inherited)} from each daemon's own environment;"
            f" --env {inherited[0]} gives all machines the value of your shell"
        )
