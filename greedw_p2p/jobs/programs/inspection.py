"""Building a program's model, inspecting it at job start, and checking it on each machine."""

import gc
import inspect
import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import msgspec

from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.jobs.job import DataSetInfo
from greedw_p2p.jobs.kinds import MICRO_BATCH, PROGRAM_DEFAULTS
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.programs import fingerprint
from greedw_p2p.programs.errors import LossError, ProgramError, format_names, is_out_of_memory
from greedw_p2p.programs.flat_layout import FlatLayout
from greedw_p2p.programs.loading import load
from greedw_p2p.programs.machine import PROGRAM_HOST
from greedw_p2p.programs.model_backend import FROZEN_TOLERANCE, ModelBackend
from greedw_p2p.programs.program import SECOND_PARAMETERS, Batch, Program
from greedw_p2p.programs.settings import (
    DIGEST_LAYOUT,
    LossKind,
    Precision,
    ProgramFindings,
    ProgramOptions,
    ProgramSettings,
    ScriptSettings,
)
from greedw_p2p.programs.splitting import LossCall, Observation, SplitAnalysis, analyze_splitting
from greedw_p2p.programs.type_guards import is_mapping
from greedw_p2p.reduction.layout import ELEMENT_BYTES

TRIAL_SAMPLES: Final = 2
"""Samples in a model's trial run. This is the minimum for batch normalization; large models need a
lot of memory per sample."""

_HELD_OUT_NOTE_THRESHOLD: Final = 10_000_000
"""Held-out sample count that is probably unintended, such as all windows of a token file."""


@dataclass(frozen=True, slots=True)
class ModelRecipe:
    """The inputs that determine a program's model.

    ``ProgramFindings`` explains ``first_batch_size``.
    """

    path: str
    seed: int = PROGRAM_DEFAULTS.seed
    precision: Precision = Precision.FLOAT32
    first_batch_size: int = 0
    is_from_0_2: bool = False

    @classmethod
    def from_spec(cls, spec: JobSpec) -> "ModelRecipe":
        """Return a job's recipe. The spec's ``data_dir`` is the path of the program file."""
        settings = spec.program or ProgramSettings()
        findings = settings.findings or ProgramFindings()
        is_old = settings.findings is None
        return cls(spec.data_dir, spec.seed, settings.precision, findings.first_batch_size, is_old)


_cached_models: Final[dict[ModelRecipe, tuple[Program, ModelBackend]]] = {}
"""The inspected model, cached for the job in the same process. Large models load slowly."""


def build_model(recipe: ModelRecipe) -> tuple[Program, ModelBackend]:
    """Return a program and a new model that has passed a trial run.

    Raises:
        ProgramError: the program has an error, or something it needs is missing on this machine.
    """
    if recipe in _cached_models:
        return _cached_models.pop(recipe)
    _cached_models.clear()
    gc.collect()  # a module and its hooks form a cycle, and two models may not fit in memory
    program = load(recipe.path)
    model = program.model(recipe.seed)
    with program.watch_files():
        backend = _create_backend(program, model, recipe)
    if backend.has_global_state and program.script is None:  # a script cannot be run again
        load.cache_clear()
    return program, backend


def trial_samples(program: Program, recipe: ModelRecipe) -> list[Any]:
    """Return the samples of the model's trial run."""
    numbers: Sequence[int] = range(min(TRIAL_SAMPLES, len(program.train)))
    if recipe.first_batch_size:
        numbers = program.orders(recipe.seed).at(0, range(recipe.first_batch_size))
    return program.samples(program.train, numbers, recipe.seed, 0, "training")


def _create_backend(program: Program, model: Any, recipe: ModelRecipe) -> ModelBackend:  # noqa: ANN401
    # Imported lazily: the framework is a dependency of the program, not of greedw.
    if is_mapping(model):
        from greedw_p2p.programs.numpy_backend import NumpyBackend  # noqa: PLC0415

        return NumpyBackend(program, model, trial_samples(program, recipe), recipe.seed)
    if any(kind.__module__.startswith("torch.nn.") for kind in type(model).__mro__):  # pyright: ignore[reportUnknownArgumentType]
        from greedw_p2p.programs.pytorch.torch_backend import TorchBackend  # noqa: PLC0415

        samples = trial_samples(program, recipe)
        return TorchBackend(
            program,
            model,
            samples,
            recipe.seed,
            precision=recipe.precision,
            is_from_0_2=recipe.is_from_0_2,
        )
    raise ProgramError(
        f"model() in {program.name} returned {type(model).__name__}",  # pyright: ignore[reportUnknownArgumentType]
        hint="return a torch.nn.Module, or a dict of numpy arrays",
    )


# -- on the machine that starts the job ----------------------------------------------------------


def inspect_program(path: str, options: ProgramOptions | None) -> DataSetInfo:
    """Inspect a program for a new job.

    If ``options`` is None, only build the model, as version 0.2.0 did. The lines of the result's
    ``description`` are notes for the user.

    Raises:
        ProgramError: the program cannot be trained with these options.
    """
    if options is None:
        recipe = ModelRecipe(path, is_from_0_2=True)
        _cached_models[recipe] = build_model(recipe)
        return program_info(*_cached_models[recipe])
    load(path).verify()
    if (script := load(path).script) is not None:  # only the samples of one batch can interact
        options = msgspec.structs.replace(options, batch=script.batch_size)
    recipe, notes = (
        _find_working_recipe(ModelRecipe(path, options.seed, options.precision), options),
        list[str](),
    )
    program, backend = build_model(recipe)
    batch = min(options.batch, program.epoch_samples)
    if backend.initialises and script is None:
        trial_batch = _read_batch(
            program,
            backend,
            options.seed,
            range(recipe.first_batch_size or min(TRIAL_SAMPLES, batch)),
        )
        samples_that_fit = PROGRAM_HOST.measure_headroom(
            partial(backend.dry_run, trial_batch, options.seed)
        )
        recipe = replace(
            recipe,
            first_batch_size=int(
                min(batch, max(samples_that_fit, TRIAL_SAMPLES, recipe.first_batch_size))
            ),
        )
        if recipe.first_batch_size < batch:
            notes.append(
                f"the model initializes itself from its first {recipe.first_batch_size} samples: a "
                f"batch of {batch} may not fit in memory"
            )
        del backend
        program, backend = build_model(recipe)
    _check_options(program, options)
    with program.watch_files():
        splitting = _detect_splitting(program, backend, options.seed, batch)
        train, held_out = (fingerprint.fingerprint_of(*one) for one in _readers(program))
        steps = options.steps or options.epochs * -(-program.epoch_samples // batch)
        state_bytes, obstacle = (
            (0, "") if program.optimizer is None else backend.inspect_optimizer(steps, recipe.seed)
        )
        findings = ProgramFindings(
            splitting.kind,
            not splitting.obstacle,
            recipe.first_batch_size,
            train,
            held_out,
            has_optimizer=program.optimizer is not None,
            optimizer_state_bytes=state_bytes,
            is_size_free=options.micro_batch is None and _is_size_free(splitting, backend),
            metric_names=_metric_names(program, backend, recipe),
            script=script,
            # A script's own process checks its optimizer, before the adapter wraps it.
            averaging_obstacle=obstacle if script is None else "",
        )
    notes += backend.notes
    if script is None:
        notes += (*_batch_notes(splitting, options, batch), *_function_notes(program))
        notes += _option_notes(program, backend, options)
    elif not findings.is_size_free:
        notes += _script_notes(splitting, options, script)
    notes += _launch_notes(program)
    if not (train.sketch and held_out.sketch):
        notes.append(
            "a sample differs each time that it is read, so the machines' data cannot be compared"
            " in full, and loaders may repeat each other's draws. Draw from random, numpy.random"
            " or torch, or keep your generator in the data set"
        )
    _cached_models[recipe] = program, backend
    description = tuple(f"note: {note}" for note in notes)
    return replace(program_info(program, backend), findings=findings, description=description)


def _find_working_recipe(recipe: ModelRecipe, options: ProgramOptions) -> ModelRecipe:
    """Run a trial on two samples. If the loss fails, retry on a whole micro-batch.

    Raises:
        ProgramError: both trials fail.
    """
    try:
        _cached_models[recipe] = build_model(recipe)
    except LossError as error:
        samples = min(
            options.batch, options.micro_batch or MICRO_BATCH, load(recipe.path).epoch_samples
        )
        if samples <= TRIAL_SAMPLES:
            raise
        first_error = LossError(
            str(error), hint=error.hint
        )  # drops the traceback, which holds the model
    else:
        return recipe
    recipe = replace(recipe, first_batch_size=samples)
    try:
        _cached_models[recipe] = build_model(recipe)
    except LossError as error:
        raise first_error if is_out_of_memory(error) else error from None
    return recipe


def program_info(program: Program, backend: ModelBackend) -> DataSetInfo:
    """Return the digest and the sizes that must match on all machines."""
    flat = FlatLayout.from_arrays(backend.buffers, backend.trained)
    return DataSetInfo(
        ContentDigest(
            DIGEST_LAYOUT.pack(flat.checksum, program.checksum, backend.frozen_projection)
        ),
        program.epoch_samples,
        len(program.held_out),
        ELEMENT_BYTES * flat.elements,
        parameters=flat.parameter_count,
    )


def _read_batch(program: Program, backend: ModelBackend, seed: int, positions: range) -> Batch:
    numbers = program.orders(seed).at(0, positions)
    samples = program.samples(program.train, numbers, seed, 0, "training")
    with program.wrap_errors("collate()"):
        return (program.collate or backend.collate)(samples)


def _detect_splitting(
    program: Program, backend: ModelBackend, seed: int, batch: int
) -> SplitAnalysis:
    with backend.observing() as observer:

        def observe(positions: range, call: LossCall) -> Observation:
            return observer(_read_batch(program, backend, seed, positions), len(positions), call)

        analyze = partial(analyze_splitting, observe, program.epoch_samples, batch, program.name)
        analysis, script = analyze(), program.script
        if program.obstacle and analysis is not None:
            analysis = replace(analysis, obstacle=program.obstacle)
        if script is not None and analysis is not None and not analysis.obstacle:
            # A script's loss knows its step, and may have a term that starts late.
            program.locate(script.steps - 1, range(batch), range(batch), LossKind.MEAN)
            late = analyze() or analysis
            program.locate(0, range(batch), range(batch), LossKind.MEAN)
            change = (
                "" if late.kind is analysis.kind else "the loss changes its form during training"
            )
            analysis = replace(analysis, obstacle=late.obstacle or change)
    is_weighted = program.script is not None and backend.declared_kind is LossKind.WEIGHTED
    if is_weighted and analysis is not None and analysis.kind is not LossKind.WEIGHTED:
        obstacle = analysis.obstacle or "the loss is not a sum that its weight divides"
        analysis = replace(analysis, kind=LossKind.WEIGHTED, obstacle=obstacle)
    uncertainty = "loss() failed or was not finite on the samples that were tried"
    return analysis or SplitAnalysis(backend.declared_kind, uncertainty=uncertainty)


def _is_size_free(splitting: SplitAnalysis, backend: ModelBackend) -> bool:
    """Return whether micro-batches of any size give the same result, except for random draws."""
    has_doubts = splitting.obstacle or splitting.uncertainty or splitting.has_batch_norm
    return not has_doubts and backend.allows_any_size


def _metric_names(program: Program, backend: ModelBackend, recipe: ModelRecipe) -> tuple[str, ...]:
    if program.metrics is None or not len(program.held_out):
        return ()
    count = min(max(TRIAL_SAMPLES, recipe.first_batch_size), len(program.held_out))
    samples = program.samples(program.held_out, range(count), recipe.seed, 0, "held-out")
    with program.wrap_errors("collate()"):
        batch = (program.collate or backend.collate)(samples)
    with backend.observing():  # restores the initial state
        return tuple(backend.score(batch, count, recipe.seed).named)


def _function_notes(program: Program) -> Iterator[str]:
    """Yield notes on ``optimizer()`` and ``metrics()`` if they have no effect."""
    for name, used in (("optimizer", program.optimizer), ("metrics", program.metrics)):
        if used is None and inspect.isfunction(program.function(name)):
            yield (
                f"{name}() is not called: greedw calls it only if it is defined as "
                f"{name}(model, {SECOND_PARAMETERS[name]})"
            )
    if program.metrics is not None and not len(program.held_out):
        yield "metrics() is not called: data() holds no samples out"
    if program.optimizer is not None and program.param_groups is not None:
        yield "the settings in param_groups() apply only if optimizer() passes them on"


def _readers(program: Program) -> Iterator[tuple[fingerprint.ReadSamples, int]]:
    for data, split in ((program.train, "training"), (program.held_out, "held-out")):
        yield partial(program.samples, data, seed=0, epoch=0, split=split), len(data)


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


def _batch_notes(splitting: SplitAnalysis, options: ProgramOptions, batch: int) -> Iterator[str]:
    """Yield notes on how micro-batches differ from the batch of a plain training loop."""
    if splitting.has_ignored_values:
        yield (
            "loss() returns more than the loss, and not (sum, weight): only its first value is"
            " used. For an accuracy, define correct(model, batch)"
        )
    if splitting.is_weighted_by_model:
        yield (
            "loss() returns a pair that is treated as (sum, weight), although its second value "
            "depends on the model. If that is a metric, return the loss alone"
        )
    if splitting.kind is LossKind.SUM:
        yield (
            "loss() is a sum over the batch: micro-batches add up to the gradient of a plain"
            " loop, and the losses shown are per sample"
        )
    micro_batch = options.micro_batch or (batch if splitting.obstacle else MICRO_BATCH)
    whole_batch_advice = (
        f"--micro-batch {batch} gives a plain loop's result, but one machine computes each step"
    )
    if splitting.obstacle and micro_batch < batch:
        yield (
            f"{splitting.obstacle}, so micro-batches of {micro_batch} train differently from "
            f"batches of {batch}. Omit --micro-batch to keep batches whole"
        )
    elif splitting.obstacle and "local-steps" not in options.option_names:
        yield (
            f"{splitting.obstacle}, so each batch of {batch} is one micro-batch. That takes more"
            " memory, and only one machine computes each round. To use all machines, give"
            " --local-steps, or return (sum, weight) if the loss is a weighted mean"
        )
    elif splitting.obstacle:
        yield f"{splitting.obstacle}, so each step of {batch} samples is one micro-batch"
    elif splitting.uncertainty and micro_batch < batch:
        yield (
            f"{splitting.uncertainty}, so it is not certain that micro-batches of {micro_batch} "
            "give the"
            f" gradient of the whole batch. --micro-batch {batch} keeps batches whole"
        )
    if splitting.has_batch_norm and micro_batch < batch:
        yield (
            f"batch normalization sees {micro_batch} samples at a time (--micro-batch), not "
            f"{batch}. {whole_batch_advice}"
        )


def _script_notes(
    splitting: SplitAnalysis, options: ProgramOptions, script: ScriptSettings
) -> Iterator[str]:
    """Yield a note on a script whose result depends on the size of its forward passes."""
    cause = splitting.obstacle or splitting.uncertainty
    cause = cause or ("the model has batch normalization" if splitting.has_batch_norm else "")
    if options.micro_batch is None:
        yield (
            f"{cause or 'the loss changes buffers or variables'}, so batches stay whole, and at "
            f"most {script.accumulate} of the machines can compute a step. --micro-batch N splits "
            "them anyway, which changes the result"
        )
    elif cause and options.micro_batch < script.batch_size:
        yield (
            f"{cause}, so parts of {options.micro_batch} samples train differently from the "
            f"script's batches of {script.batch_size}"
        )


def _option_notes(
    program: Program, backend: ModelBackend, options: ProgramOptions
) -> Iterator[str]:
    """Yield notes on options that have no effect, or an unexpected one, on this program."""
    settings = [array.settings for array in backend.trained]
    for option, group_values in (
        ("lr", [one.learning_rate for one in settings]),
        ("weight-decay", [one.weight_decay for one in settings]),
    ):
        if option in options.option_names and None not in group_values:
            yield f"--{option} has no effect: param_groups() sets it for every parameter"
    for option in ("evaluate-every", "evaluate-rounds"):
        if option in options.option_names and not len(program.held_out):
            yield f"--{option} has no effect: data() holds no samples out"
    if len(program.held_out) > _HELD_OUT_NOTE_THRESHOLD:
        yield f"every evaluation scores all {len(program.held_out):,} held-out samples"
    if "local-steps" in options.option_names and backend.buffers:
        yield "with local steps, what loss() writes to buffers is averaged over the machines"
    if program.launch.arguments and not program.argv.is_read:
        yield (
            f"{program.name} has not read the arguments after --. It is imported, so code below"
            ' if __name__ == "__main__" does not run'
        )


def _launch_notes(program: Program) -> Iterator[str]:
    if missing := program.files.describe_unsent():
        yield missing
    if inherited := program.launch.inherited_variables(os.environ):
        yield (
            f"{program.name} reads {format_names(inherited)} from each daemon's own environment;"
            f" --env {inherited[0]} gives all machines the value of this shell"
        )


# -- on every machine -----------------------------------------------------------------------------


def open_checked(spec: JobSpec) -> tuple[Program, ModelBackend]:
    """Return a job's program and model, checked against the machine that started the job.

    Minor differences are reported through ``PROGRAM_HOST.warn``.

    Raises:
        ProgramError: the program has an error, or something it needs is missing on this machine.
        DataSetError: the data or the model differs, so this machine would compute other results.
    """
    recipe = ModelRecipe.from_spec(spec)
    was_cached = recipe in _cached_models
    program, backend = build_model(recipe)
    findings = (spec.program or ProgramSettings()).findings
    backend.set_loss_kind(backend.declared_kind if findings is None else findings.loss)
    if not spec.metric_names:
        program.metrics = None
    check_data(spec, program, reads_samples=not was_cached)
    local_info = program_info(program, backend)
    arrays, _, frozen = DIGEST_LAYOUT.unpack(local_info.digest)
    expected_arrays, _, expected_frozen = DIGEST_LAYOUT.unpack(spec.data_digest)
    if (arrays, local_info.payload_bytes) != (expected_arrays, spec.payload_bytes):
        raise DataSetError(
            f"model() in {program.name} has different arrays on this machine than on the one that "
            "started the job",
            hint="install the same versions of the packages that it uses",
        )
    if not math.isclose(frozen, expected_frozen, abs_tol=FROZEN_TOLERANCE, rel_tol=0):
        raise DataSetError(
            f"the frozen parameters of {program.name} on this machine differ from those on the "
            "one that started the job",
            hint="load them, and constant buffers, from the same file or revision on every machine",
        )
    if not was_cached and (inherited := program.launch.inherited_variables(os.environ)):
        PROGRAM_HOST.warn(
            f"has its own value of {format_names(inherited)}, which {program.name} reads"
        )
    return program, backend


def check_data(spec: JobSpec, program: Program, *, reads_samples: bool = True) -> None:
    """Check that a program's data matches the job's.

    Raises:
        DataSetError: the data differs.
    """
    local_sizes, job_sizes = (
        (program.epoch_samples, len(program.held_out)),
        (spec.samples, spec.held_out),
    )
    if local_sizes != job_sizes:
        raise DataSetError(
            f"data() in {program.name} has {local_sizes[0]:,} training and {local_sizes[1]:,} "
            "held-out samples "
            f"on this machine, but {job_sizes[0]:,} and {job_sizes[1]:,} on the one that started "
            "the job",
            hint=program.files.describe_missing_directories()
            or "put the same data on every machine, at the same path",
        )
    findings = (spec.program or ProgramSettings()).findings
    difference = 0.0 if program.checksum == DIGEST_LAYOUT.unpack(spec.data_digest)[1] else math.inf
    if findings is not None and reads_samples and not difference:
        pairs = zip((findings.train, findings.held_out), _readers(program), strict=True)
        difference = max(fingerprint.difference(expected, *reader) for expected, reader in pairs)
    if difference > fingerprint.DECODING_TOLERANCE:
        raise DataSetError(
            f"data() in {program.name} has different samples, or a different order, on this "
            "machine than on the one that started the job",
            hint=(
                "use the same files, seed random splits, and sort unordered collections such as "
                "the files of a directory or a set of words"
            ),
        )
    if difference > fingerprint.ROUNDING_TOLERANCE:
        PROGRAM_HOST.warn(
            "has slightly different samples in data() than the job started with: their floats "
            f"differ by {100 * difference:.2g} %, as with another decoder or a few changed samples"
        )
