"""The process in which the user's script runs, and the submission of its job."""

import os
import signal
import sys
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from greedw_cli.console import print_stderr, report_error
from greedw_cli.scripts.preemption import PLAIN_SUFFIX, PreemptibleJob
from greedw_cli.scripts.remote_job import RemoteJob
from greedw_cli.scripts.script_input import use_attached_input
from greedw_cli.scripts.submission import ScriptSubmission
from greedw_cli.scripts.submitted_files import SubmittedFiles, changed_files
from greedw_daemon.runs.directory import CHECKPOINT_PREFIX, RunDirectory
from greedw_daemon.store.entries import PACKED
from greedw_daemon.system.parent_death import die_with_parent
from greedw_p2p.errors import GreedwError, MalformedMessageError
from greedw_p2p.programs.bundle import unpack as unpack_bundle
from greedw_p2p.programs.errors import ProgramError, format_names
from greedw_p2p.programs.scripts.following import Following
from greedw_p2p.programs.scripts.outline import Outline, load_start, with_kept_steps
from greedw_p2p.programs.scripts.recipe import Recipe
from greedw_p2p.programs.scripts.running import run_script
from greedw_p2p.programs.scripts.session import ResumePoint, ScriptSession
from greedw_p2p.record import pack, unpack


class _UserRun:
    """One execution of the script: the first, or a restart for a job that exists."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory, self._record = directory, directory.read()
        self._script = Path(os.path.abspath(os.fsdecode(self._record.command[0])))
        self._job: RemoteJob | ScriptSubmission
        self._is_restart, self._has_begun, self._is_terminated = (
            bool(self._record.job),
            False,
            False,
        )
        self._submitted = SubmittedFiles(self._changed_files() if self._is_restart else {})
        if self._is_restart:
            self._follow(self._record.job, unpack(self._record.outline, Outline)).keeps_job = True
        else:
            self._job = ScriptSubmission(directory, self._script)

    def run(self) -> int:
        """Run the script, and return its exit code. If that ends the run, record it."""
        record = self._record
        if record.shared:
            die_with_parent(os.getppid())
            warnings.filterwarnings("ignore", "The `srun` command is available")  # from Lightning
        else:
            use_attached_input(self._directory)
            signal.signal(signal.SIGTERM, self._terminate)
            os.register_at_fork(
                after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            )
        point = ResumePoint(record.resume_step, os.fsdecode(record.resume_path))
        session = ScriptSession(False, self._begin, resume_point=point if any(point) else None)
        sys.argv = list(map(os.fsdecode, record.command))
        self._submitted.install()
        source, process = self._submitted.content_of(self._script), os.getpid()
        code = _exit_code_of(
            partial(run_script, session, self._script, record.seed, source), self._script
        )
        if os.getpid() == process and not self._is_interrupted(code):
            self._end_run(code)
        return code

    def _is_interrupted(self, code: int) -> bool:
        """Return whether the run and its job stay as they are, although the script has ended."""
        job = self._job
        if self._is_terminated or self._directory.is_stopped:
            return True
        if not isinstance(job, RemoteJob):
            return False
        is_complete = self._has_begun and not self._is_failure(code)
        return job.is_abandoned or (self._is_restart and not is_complete and not job.has_failed)

    def _is_failure(self, code: int) -> bool:
        """Return whether an exit code leaves the run open for a retry.

        Many scripts turn an exception into code 1. Another code after the training is a result.
        """
        is_trained = isinstance(self._job, RemoteJob) and self._job.is_trained
        return code == 1 or (code != 0 and not is_trained)

    def _end_run(self, code: int) -> None:
        has_failed = self._is_failure(code)
        if isinstance(self._job, RemoteJob):
            self._job.close()
        elif code == 0 and not self._record.resume_step:
            print_stderr(f"warning: {self._script.name} has ended without starting a job")
        self._directory.update(exit_code=code, has_failed=has_failed)
        if not has_failed:
            self._directory.remove_restart_files()

    def _terminate(self, number: int, _frame: object) -> None:
        """Exit without ending the job: the machine may be shutting down."""
        self._is_terminated = True
        if isinstance(self._job, RemoteJob):
            self._job.keeps_job = True
        raise SystemExit(128 + number)

    def _changed_files(self) -> dict[str, bytes]:
        program, working = (
            self._directory.program_directory(),
            Path(os.fsdecode(self._record.directory)),
        )
        try:
            bundle = unpack_bundle(b"" if program is None else (program / PACKED).read_bytes())
        except (OSError, MalformedMessageError):
            print_stderr("warning: the submitted source is not stored, so the current files run")
            return {}
        if changed := changed_files(bundle, self._script, working):
            names = format_names(sorted(map(os.path.relpath, changed)))
            print_stderr(f"note: the script uses the submitted version of {names}")
        return changed

    def _check_restart(self, outline: Outline, recipe: Recipe) -> None:
        try:
            outline.check_structure(recipe)
            outline.check_samples(recipe)
        except ProgramError as error:
            raise ProgramError(
                str(error), hint="restore the data and the packages that it was submitted with"
            ) from error

    def _begin(self, recipe: Recipe) -> Following:
        if isinstance(self._job, RemoteJob):
            self._check_restart(self._job.outline, recipe)
            self._submitted.end_setup()
            self._has_begun = True
            return Following(recipe, self._job)
        if self._record.resume_step:  # a new job continues a run of an earlier Slurm job
            self._load_checkpoint(recipe)
        recipe.check_batched_reading()
        outline = Outline.of(recipe)
        settings = with_kept_steps(outline.settings, self._record.keep_every)
        outline = msgspec.structs.replace(outline, settings=settings)
        is_trained = 0 < self._record.resume_step == settings.steps
        job = "" if is_trained else self._job.submit(recipe, outline)
        self._directory.update(job=job, outline=pack(outline))
        return Following(recipe, self._follow(job, outline, recipe))

    def _load_checkpoint(self, recipe: Recipe) -> None:
        """Check that the run is unchanged. Load a plain loop's state; a framework loads its own."""
        earlier = unpack(self._record.outline, Outline)
        path = Path(os.fsdecode(self._record.resume_path))
        try:
            earlier.check_structure(recipe)
            earlier.check_samples(recipe)
        except ProgramError as error:
            raise ProgramError(
                f"the saved run cannot be continued, because {error}",
                hint=f"undo the change, or delete {os.fsdecode(self._record.shared)}",
            ) from error
        if path.name.startswith(CHECKPOINT_PREFIX) and path.suffix == PLAIN_SUFFIX:
            load_start(recipe, path, with_model=True)

    def _follow(self, job: str, outline: Outline, recipe: Recipe | None = None) -> RemoteJob:
        # The script may now outlive the command, so only ``sys.stdin`` may read the terminal.
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        if self._record.shared and recipe is not None:
            self._job = PreemptibleJob(self._directory, job, outline, recipe)
        else:
            self._job = RemoteJob(self._directory, job, outline)
        return self._job


def _exit_code_of(run: Callable[[], None], script: Path) -> int:
    """Run a script, and report its end as ``python`` would."""
    try:
        run()
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return error.code or 0
        print_stderr(str(error.code))
    except GreedwError as error:
        report_error(str(error), getattr(error, "hint", ""))
    except BaseException as error:  # noqa: BLE001 - reported like an uncaught exception
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_code.co_filename != str(script):
            frames = frames.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
    else:
        return 0
    return 1


def _keep_lock_private(lock: int) -> None:
    """Keep the script's child processes from holding the run's lock after the script has ended."""
    os.set_inheritable(lock, False)
    held = [lock]
    os.register_at_fork(after_in_child=lambda: os.close(held.pop()) if held else None)


if __name__ == "__main__":
    _keep_lock_private(int(sys.argv[2]))
    sys.exit(_UserRun(RunDirectory(Path(sys.argv[1]))).run())
