"""Loads a process's program and model once, for its analysis and for each opening of its job."""

import gc
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.analysis.inspection import (
    check_splitting,
    find_working_recipe,
    inspect_program,
    splits_alike,
)
from greedw_p2p.compute.analysis.job_checks import check_data, check_model, program_info
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.program_errors import (
    ProgramError,
    explain_device_assertion,
    format_names,
)
from greedw_p2p.compute.programs.admitted_program import AdmittedProgram, leaving_member_out
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_backend import ModelBackend
from greedw_p2p.compute.programs.model_recipe import ModelRecipe, dry_run_samples
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.stored_model import save_model_file
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.description.program_settings import (
    ProgramFindings,
    ProgramOptions,
    ProgramSettings,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.main_file import load


class ProgramLoader:
    """Keeps one program and its model, because both load slowly and a script can run only once.

    The methods raise ProgramError if the program has an error, or if something that it needs is
    missing on this machine. All except ``load`` invalidate the replica of an earlier ``open``.
    """

    def __init__(
        self, host: ProgramHost | None = None, open_program: Callable[[str], Program] = load
    ) -> None:
        """``open_program`` returns the program at a path with its data, and keeps the last one."""
        self._open_program: Final = open_program
        self.host: Final = host or ProgramHost()
        self._recipe: ModelRecipe | None = None
        self._built: tuple[Program, ModelBackend] | None = None
        self._is_inspected = False
        """Whether the job's fingerprints come from the program in ``_built``."""

        self._own_findings: ProgramFindings | None = None
        """The analysis for this worker's platform, once it has made or adopted one."""

    @property
    def backend(self) -> ModelBackend | None:
        """The model, once it has been built."""
        return None if self._built is None else self._built[1]

    def load(self, path: str) -> Program:
        """Import a program and read its data, or run a script up to its first step."""
        if self._built and self._recipe and self._recipe.path == path:
            return self._built[0]
        with explain_device_assertion():
            return self._open_program(path)

    def prepare(self, path: str, options: ProgramOptions) -> None:
        """Build the model that a job will probably have, while another machine inspects it."""
        with explain_device_assertion():
            self._reset()
            program = self.load(path)
            if isinstance(program, AdmittedProgram):
                if program.awaits_reference and not options.reference:
                    program.prepare_admission(self.host)
                    if options.is_analyst:
                        program.begin_analysis()
                    return
                program.admit(options.reference, self.host)
                # An analysis lets the framework take a step, which needs the untouched model. Any
                # worker of a pending job may have to make it.
                is_pending = not (options.is_submitter and options.is_timed)
                if is_pending or not program.resembles_submitter:
                    return
            find_working_recipe(program, path, options, self.build)

    def inspect(self, path: str, options: ProgramOptions | None) -> DataSetInfo:
        """Analyze a program for a new job. Without options, only build its model, as 0.2.0 did."""
        with explain_device_assertion():
            self._reset()
            if options is None:
                info = program_info(*self.build(ModelRecipe(path, is_from_0_2=True)))
            else:
                adopted = self._adopt(path, options)
                info = adopted or inspect_program(path, options, self.load, self.build)
        self._own_findings = info.findings
        self._is_inspected = True
        return info

    def _adopt(self, path: str, options: ProgramOptions) -> DataSetInfo | None:
        """Admit a script's worker, and return another worker's analysis if that holds here."""
        program, findings = self.load(path), options.analysis
        if not isinstance(program, AdmittedProgram):
            return None
        program.admit(options.reference, self.host)
        if findings is None or findings.is_partial or findings.platform != program.platform:
            return None
        recipe = ModelRecipe(path, options.seed, options.precision, findings.first_batch_size)
        info = program_info(*self.build(recipe))
        return replace(info, findings=findings, warnings=tuple(program.warnings))

    def _admit(self, spec: JobSpec, findings: ProgramFindings) -> None:
        """Admit a script's worker, and analyze the script if the job has another platform."""
        program = self.load(spec.data_dir)
        if not isinstance(program, AdmittedProgram):
            return
        program.admit(findings.reference, self.host)
        if findings.platform not in {0, program.platform}:
            with leaving_member_out():
                self._check_platform(spec, findings, program)
        for warning in () if self._is_inspected else program.warnings:
            self.host.warn(f"has failed a check: {warning}")

    def _check_platform(
        self, spec: JobSpec, findings: ProgramFindings, program: AdmittedProgram
    ) -> None:
        """Repeat the analysis with the job's way of splitting, unless it was found here."""
        if self._own_findings is not None and splits_alike(self._own_findings, findings):
            return
        if program.fits_whole_batches():
            program.verify()
        _, backend = self.build(ModelRecipe.from_spec(spec))
        check_splitting(program, backend, spec.seed, findings)
        self._own_findings = findings
        self._reset()

    def open(self, spec: JobSpec) -> tuple[Program, ModelBackend]:
        """Return a job's program, and its model in the initial state.

        Raises:
            DataSetError: the data or the model differs from that of the submitting machine.
        """
        findings = (spec.program or ProgramSettings()).findings
        with explain_device_assertion():
            self._reset()
            if findings is not None and findings.script is not None:
                self._admit(spec, findings)
            program, backend = self.build(ModelRecipe.from_spec(spec))
            if spec.script is not None:
                program.first_step = spec.script.first_step
            check_data(spec, program, reads_samples=not self._is_inspected)
            check_model(spec, program, backend)
        backend.set_loss_kind(backend.declared_kind if findings is None else findings.loss)
        if not spec.metric_names:
            program.metrics = None
        if not self._is_inspected and (inherited := program.inherited_variables):
            self.host.warn(
                f"has its own value of {format_names(inherited)}, which {program.name} reads"
            )
        save_model_file(spec, program, backend)
        return program, backend

    @contextmanager
    def starting_from(self, path: Path) -> Generator[None]:
        """Return a context in which the open job's initial state is a script's own state."""
        assert self._built is not None, "the job is open"
        program = self._built[0]
        program.state_file = path
        try:
            yield
        finally:
            program.state_file = None

    def build(self, recipe: ModelRecipe) -> tuple[Program, ModelBackend]:
        """Return the model of a recipe, which has passed a dry run."""
        if self._built is not None and recipe == self._recipe:
            return self._built
        self._built, self._is_inspected = None, False
        if self._recipe is not None:
            gc.collect()  # a module and its hooks form a cycle, and two models may not fit
        self._recipe = recipe
        program = self._open_program(recipe.path)
        program.reset()
        model = program.model(recipe.seed)
        with program.watch_files():
            backend = _create_backend(program, model, recipe, self.host)
        if backend.has_global_state and program.creates_models:
            load.cache_clear()
        self._built = program, backend
        return self._built

    def _reset(self) -> None:
        self.host.close_job()
        for part in self._built or ():
            part.reset()


def _create_backend(
    program: Program,
    model: Any,  # noqa: ANN401
    recipe: ModelRecipe,
    host: ProgramHost,
) -> ModelBackend:
    # Imported lazily: the framework is a dependency of the program, not of greedw.
    if is_mapping(model):
        from greedw_p2p.compute.programs.numpy_backend import NumpyBackend  # noqa: PLC0415

        return NumpyBackend(program, model, dry_run_samples(program, recipe), recipe.seed, host)
    if any(kind.__module__.startswith("torch.nn.") for kind in type(model).__mro__):  # pyright: ignore[reportUnknownArgumentType]
        from greedw_p2p.compute.pytorch.torch_backend import TorchBackend  # noqa: PLC0415

        samples = dry_run_samples(program, recipe)
        return TorchBackend(
            program,
            model,
            samples,
            recipe.seed,
            host,
            precision=recipe.precision,
            is_from_0_2=recipe.is_from_0_2,
        )
    raise ProgramError(
        f"model() in {program.name} returned {type(model).__name__}",  # pyright: ignore[reportUnknownArgumentType]
        hint="return a torch.nn.Module, or a dict of numpy arrays",
    )
