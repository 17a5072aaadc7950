"""The part of ``greedw run`` inside each Python process of the command.

Any process may turn out to be the one that trains. Each therefore records its invocation and the
files that it uses, and has a known seed. Until its training call, it imports only the standard
library. If greedw cannot distribute the training, the process stops all of this, and the command
continues as it would without greedw.
"""

import contextlib
import os
import sys
import time
import warnings
from collections.abc import Callable, Generator
from dataclasses import replace
from functools import partial, reduce, wraps
from importlib import import_module
from pathlib import Path
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from greedw_cli.scripts.execution import SCRIPT_HOOK, CommandExecution, stdin_identity
from greedw_cli.scripts.script_input import use_attached_input
from greedw_cli.scripts.script_process.device_sharing import DeviceSharing
from greedw_daemon.runs.hook_variables import pass_to_children, take_execution
from greedw_daemon.system.patch_table import publish_patches
from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import, before_import, remove_hooks_of
from greedw_p2p.compute.program_errors import NeedsRanksError, ProgramError
from greedw_p2p.compute.programs.seeding import use_real_entropy
from greedw_p2p.compute.shipping.file_access import FileRecorder, start_recording
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.shipping.start_variables import own_start_variables
from greedw_p2p.errors import GreedwError
from greedw_p2p.scripts import running
from greedw_p2p.scripts.libraries.library_imports import ImportWatcher
from greedw_p2p.scripts.libraries.pytorch_variables import (
    PYTORCH_SWITCHES,
    assigned_pytorch_variables,
)
from greedw_p2p.scripts.machine.device_use import FirstDeviceUse, claim_before_first_model
from greedw_p2p.scripts.refusals.rank_support import is_missing_launcher
from greedw_p2p.scripts.script_code.invocation import EntryPointKind, Invocation, is_installed
from greedw_p2p.scripts.script_process.local_training import LocalTrainingDetector
from greedw_p2p.scripts.session import ResumePoint, ScriptSession

if TYPE_CHECKING:
    from greedw_cli.scripts.script_process.training_process import TrainingProcess
    from greedw_cli.scripts.submitted_files import SubmittedFiles
    from greedw_p2p.scripts.recipes.recipe import Recipe
    from greedw_p2p.scripts.script_process.remote_training import RemoteTraining

_START_EVENTS: Final = {
    "cpython.run_file": EntryPointKind.FILE,
    "cpython.run_module": EntryPointKind.MODULE,
    "cpython.run_command": EntryPointKind.CODE,
    "cpython.run_stdin": EntryPointKind.CODE,
}
"""The audit events that precede the main module, when ``sys.path`` and ``sys.argv`` are final."""

_OWN_COMMANDS: Final = frozenset({"greedw", "greedwd", "greedw_cli", "greedw_daemon"})
_RANK_LAUNCHERS: Final = frozenset(
    {"torchrun", "torch.distributed.run", "torch.distributed.launch", "deepspeed"}
)
_MPI_SIZE_VARIABLES: Final = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")


def install() -> None:
    """Prepare this process when its main module is about to run."""
    pending = [take_execution()]

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if pending and event in _START_EVENTS and (path := pending.pop()):
            try:
                execution = CommandExecution(path)
                invocation = _invocation(execution, _START_EVENTS[event], *arguments)
            except OSError:  # the run or the working directory has been deleted
                return
            if invocation.name not in _OWN_COMMANDS and not execution.is_marked("undistributed"):
                _CommandProcess(execution, invocation).start()

    sys.addaudithook(on_event)


def _invocation(execution: CommandExecution, kind: EntryPointKind, target: str = "") -> Invocation:
    python_path = os.environ.get("PYTHONPATH", "")
    entries = [] if sys.flags.safe_path else sys.path[:1]
    entries += python_path.split(os.pathsep) if python_path else []
    paths = (Path(os.path.abspath(entry)) for entry in entries)
    return Invocation(
        kind,
        os.path.abspath(target) if kind is EntryPointKind.FILE else target,
        tuple(sys.argv[1:]),
        Path.cwd(),
        tuple(path for path in paths if not is_installed(path)),
        python_path,
        {
            name: value
            for name, value in os.environ.items()
            if name in PYTORCH_SWITCHES or not execution.settings.is_inherited(name)
        },
        own_start_variables(),
    )


class _CommandProcess:
    """A launcher, an unrelated program, or the training process."""

    def __init__(self, execution: CommandExecution, invocation: Invocation) -> None:
        self._execution, self._invocation, self._id = execution, invocation, os.getpid()
        settings = self._settings = execution.settings
        self._is_first = os.getppid() == settings.supervisor
        self._is_expected = not execution.is_claimed() and (
            invocation.name == settings.entry if settings.entry else self._is_first
        )
        """Whether this process probably trains. Others must not repeat its random numbers."""

        self._seed = settings.seed if self._is_expected else int.from_bytes(os.urandom(4)) >> 1
        self._is_spawned = invocation.target.startswith("from multiprocessing.")
        self._session = ScriptSession(
            False,
            self._begin,
            on_claim=self._claim,
            on_release=self._release,
            on_obstacle=self._continue_alone,
            is_check=settings.is_check,
        )
        self._start_cpu_s = time.thread_time()
        """Mostly the import of this module, as the interpreter itself starts within 20 ms."""

        self._recorder: FileRecorder | None = None
        self._submitted: SubmittedFiles | None = None
        self._training: TrainingProcess | None = None
        self._first_use: FirstDeviceUse | None = None
        self._device = DeviceSharing(execution, self._unrecorded)
        self._imports = ImportWatcher(execution.record_imports)
        name = "a process of multiprocessing" if self._is_spawned else invocation.name
        self._detector = LocalTrainingDetector(
            name, execution.is_claimed, self._warn, self._decline
        )

    def start(self) -> None:
        """Install all hooks."""
        settings, invocation = self._settings, self._invocation
        publish_patches()
        pass_to_children(self._execution.path, SCRIPT_HOOK)
        if self._is_first:
            self._attach_input()
        if self._is_first and settings.is_check:
            self._keep_files_unchanged()
        warnings.filterwarnings("ignore", "The `srun` command is available")  # from Lightning
        point = ResumePoint(settings.resume_step, settings.resume_path)
        if self._may_become_job() and any(point):
            self._session.resume_point = point
        running.install_adapters(self._session)
        self._report_errors()
        if settings.resume_step:
            _submitted_files().keep_earlier_files(self._execution.path)
        source = self._use_submitted_files() if settings.submitted else None
        if self._may_become_job() and (obstacle := self._launcher_obstacle()):
            self._decline(obstacle)
        if self._may_become_job():
            # All forks, such as a loader's workers, would otherwise create the same generators.
            os.register_at_fork(after_in_child=use_real_entropy)
            before_import("torch", partial(self._note_pytorch_variables, os.environ.copy()))
            self._first_use = claim_before_first_model(self._device.begin_set_up)
            running.seed_script(self._seed)
            if not settings.is_restart:
                self._imports.start()
            self._recorder = start_recording()
        if source is not None:  # the interpreter would read the edited file
            sys.call_tracing(running.run_source, (source, invocation.target))
            raise SystemExit

    def _keep_files_unchanged(self) -> None:
        from greedw_cli.scripts.script_process.check_process import keep_files_unchanged  # noqa: PLC0415

        started_s = time.thread_time()
        try:
            keep_files_unchanged(self._execution, self._invocation.target)
        except GreedwError as error:
            self._refuse(error)
        self._start_cpu_s += time.thread_time() - started_s

    def _may_become_job(self) -> bool:
        return not (self._is_spawned or self._execution.is_claimed())

    def _note_pytorch_variables(self, at_start: dict[str, str]) -> None:
        variables = {**self._invocation.variables, **assigned_pytorch_variables(at_start)}
        self._invocation = replace(self._invocation, variables=variables)

    def _attach_input(self) -> None:
        if self._settings.stdin == stdin_identity() and sys.stdin is sys.__stdin__:
            use_attached_input(self._execution.path.parent)

    def _use_submitted_files(self) -> bytes | None:
        """Redirect the changed files. Return the main file's source if it is one of them."""
        from greedw_cli.scripts.submitted_files import SubmittedFiles  # noqa: PLC0415

        submitted = self._submitted = SubmittedFiles(self._execution.submitted_files())
        submitted.install()
        is_file = self._invocation.kind is EntryPointKind.FILE
        source = submitted.content_of(self._invocation.target) if is_file else None
        if not self._is_expected:  # it may read files that the training process has written
            submitted.end_setup()
        return source

    def _launcher_obstacle(self) -> ProgramError | None:
        name, variables = self._invocation.name, self._invocation.variables
        text = f"{name} starts a process for each device, which needs --ranks"
        if name in _RANK_LAUNCHERS:
            return _launcher_error(text)
        if any(variables.get(size, "1") != "1" for size in _MPI_SIZE_VARIABLES):
            hint = "replace the MPI launcher with: greedw run --ranks all"
            return ProgramError(f"the launcher of {text}", hint=hint)
        if (ranks := variables.get("WORLD_SIZE", "1")) != "1":
            return NeedsRanksError(f"the launcher of {text}", ranks=ranks)
        return None

    def _claim(self, call: str) -> bool:
        """Become the training process, unless another one has; raises ProgramError."""
        if self._execution.is_marked("undistributed"):
            self._remove_hooks()
            return False
        claimed_cpu_s = time.thread_time()
        from greedw_cli.scripts.script_process.training_process import TrainingProcess  # noqa: PLC0415

        if self._training is not None and os.getpid() == self._id:
            return True
        if self._execution.is_claimed():
            self._warn_of_second_process(call)
            return False
        if self._is_spawned or os.getpid() != self._id:
            raise ProgramError(
                f"{call} is called in a process of multiprocessing or os.fork, which the other "
                "machines cannot repeat",
                hint="train in the main process, or start a Python file with subprocess",
            )
        if self._invocation.target in {"", "__main__"}:
            raise ProgramError(
                "the other machines cannot run a script from standard input, a directory or an "
                "archive",
                hint="run a Python file, or a module with -m",
            )
        if self._execution.has_ended():
            raise ProgramError(
                f"the command has ended before {self._invocation.name} called {call}",
                hint="let it wait for the training. greedw run continues in the background anyway",
            )
        self._detector.check_earlier_steps(call)
        if self._recorder is None or not self._device.claim_training():
            self._warn_of_second_process(call)
            return False
        self._detector.stop()
        self._attach_input()
        if self._settings.resume_step and self._session.restart_checkpoint is None:
            # The framework loads one of these files.
            _submitted_files().release_earlier_files(self._execution.path)
        self._training = TrainingProcess(
            self._execution, self._invocation, self._seed, self._recorder, self._session
        )
        self._training.exclude_set_up(self._start_cpu_s + time.thread_time() - claimed_cpu_s)
        return True

    def _unrecorded(self) -> contextlib.AbstractContextManager[None]:
        recorder = self._recorder
        return contextlib.nullcontext() if recorder is None else recorder.ignoring_thread()

    def _warn_of_second_process(self, call: str) -> None:
        from greedw_cli.console import print_stderr  # noqa: PLC0415

        with self._run_stderr():
            print_stderr(
                f"warning: {call} in {self._invocation.name} runs on {script_machine()} only, "
                "because another process of the command has trained. Give each process its own "
                "greedw run"
            )

    def _release(self) -> None:
        if self._training is not None:
            self._training.note_end()

    def _begin(self, recipe: "Recipe") -> "RemoteTraining":
        assert self._training is not None, "an adapter claims the session first"
        self._imports.stop()
        if self._settings.resume_step and not self._training.has_begun:
            _submitted_files().release_earlier_files(self._execution.path)
        remote_training = self._training.begin(recipe)
        if self._submitted is not None:
            self._submitted.end_setup()
        return remote_training

    def _decline(self, obstacle: Exception) -> None:
        if not self._continue_alone(obstacle):
            self._refuse(obstacle)

    def _continue_alone(self, obstacle: Exception) -> bool:
        """Leave the training to the script, and return whether the run allows that."""
        settings = self._settings
        # A restarted script would train from its beginning, and overwrite its results.
        is_restarting = (settings.is_restart or settings.resume_step) and not self._has_begun()
        if settings.needs_job or is_restarting:
            return False
        self._remove_hooks()
        if self._training is not None or self._device.claim_undistributed():
            self._execution.mark("undistributed")
            from greedw_cli.scripts.script_process.undistributed import report_undistributed  # noqa: PLC0415

            with self._run_stderr():
                report_undistributed(self._execution, obstacle)
                self._device.keep_device()
        return True

    def _remove_hooks(self) -> None:
        self._detector.stop()
        self._imports.stop()
        if self._recorder is not None:
            self._recorder.stop()
        if self._first_use is not None:
            self._first_use.remove_unless_needed()
        use_real_entropy()
        remove_hooks_of({__name__, pass_to_children.__module__})
        running.remove_adapters()
        running.undo_import_draw()

    def _report_errors(self) -> None:
        """Show greedw's errors with their hints and without tracebacks, also under a framework."""
        patches.replace(sys, "excepthook", partial(self._on_uncaught, sys.excepthook))
        for module, name in running.TRAINING_CALLS.items():
            after_import(module, partial(self._wrap_training_call, name))
        after_import("hydra.core.utils", self._wrap_hydra)

    def _wrap_training_call(self, name: str, module: object) -> None:
        *owners, attribute = name.split(".")
        owner = reduce(getattr, owners, module)
        train = getattr(owner, attribute)

        @wraps(train)
        def train_or_exit(*args: object, **kwargs: object) -> object:
            had_begun = self._has_begun()
            try:
                return train(*args, **kwargs)
            except GreedwError as error:
                if self._has_begun() and not had_begun:  # a script may handle its job's failure
                    raise
                self._refuse(error)

        patches.replace(owner, attribute, train_or_exit)

    def _has_begun(self) -> bool:
        return self._training is not None and self._training.has_begun

    def _wrap_hydra(self, module: Any) -> None:  # noqa: ANN401
        """Intercept the exception of a Hydra task, which Hydra would print itself."""
        result: Any = getattr(getattr(module, "JobReturn", None), "return_value", None)

        def value_or_exit(job: object) -> object:
            try:
                return result.fget(job)
            except Exception as error:
                if refusal := self._as_refusal(error):
                    self._refuse(refusal)
                raise

        if hasattr(result, "getter"):
            patches.replace(module.JobReturn, "return_value", result.getter(value_or_exit))

    def _on_uncaught(
        self,
        show: Callable[..., object],
        kind: type[BaseException],
        error: BaseException,
        frames: TracebackType | None,
    ) -> None:
        if refusal := self._as_refusal(error):
            self._report(refusal)
            return
        while frames and frames.tb_frame.f_code.co_filename in {__file__, running.__file__}:
            frames = frames.tb_next
        show(kind, error.with_traceback(frames), frames)

    def _as_refusal(self, error: BaseException) -> GreedwError | None:
        if self._training is None and not self._is_spawned and is_missing_launcher(error):
            name = self._invocation.name
            return NeedsRanksError(f"{name} needs the variables of torchrun, such as RANK")
        return error if isinstance(error, GreedwError) else None

    def _refuse(self, error: Exception) -> NoReturn:
        """End the process in a way that ``except Exception`` does not catch."""
        self._report(error)
        raise SystemExit(1) from None

    def _report(self, error: Exception) -> None:
        from greedw_cli.console import report_error  # noqa: PLC0415

        if self._execution.mark("failed") or self._training is not None:  # once for all ranks
            with self._run_stderr():
                report_error(str(error), self._hint_for(error))

    def _hint_for(self, error: Exception) -> str:
        """Return an error's hint, with the command for a script that needs ranks."""
        from greedw_cli.jobs.run_advice import refusal_hint  # noqa: PLC0415
        from greedw_daemon.runs.directory import RunDirectory  # noqa: PLC0415

        try:
            return refusal_hint(error, RunDirectory(self._execution.path.parent).read())
        except GreedwError:  # the record is unreadable, which may be the error itself
            return str(getattr(error, "hint", ""))

    def _warn(self, text: str) -> None:
        from greedw_cli.console import print_stderr  # noqa: PLC0415

        if self._execution.mark("warned"):
            with self._run_stderr():
                print_stderr(f"warning: {text}")

    @contextlib.contextmanager
    def _run_stderr(self) -> Generator[None]:
        """Write to the run's output, because a launcher may discard that of its subprocess."""
        with (
            contextlib.suppress(OSError),
            open(self._settings.stderr, "a", errors="backslashreplace") as file,
            contextlib.redirect_stderr(file),
        ):
            yield


def _launcher_error(text: str) -> ProgramError:
    """Return the refusal of this process, a launcher. Ranks must match its number of processes."""
    from greedw_cli.scripts.rank_start import launch_commands  # noqa: PLC0415

    try:
        launch = launch_commands.parse_launcher([launch_commands.PYTHON, *sys.orig_argv[1:]])
    except ValueError as error:  # ranks would be refused too
        return ProgramError(str(error))
    return NeedsRanksError(text, ranks=str(launch.ranks) if launch and launch.ranks else "all")


def _submitted_files() -> ModuleType:
    """Import a module that only restarts need."""
    return import_module("greedw_cli.scripts.submitted_files")
