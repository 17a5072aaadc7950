"""The process in which the user's script runs, and the submission of its job."""

import os
import sys
import warnings
from collections.abc import Callable
from pathlib import Path

import msgspec

from greedw_cli.console import print_stderr, report_error
from greedw_cli.scripts.preemption import PLAIN_SUFFIX, PreemptibleJob
from greedw_cli.scripts.remote_job import RemoteJob
from greedw_cli.scripts.submission import ScriptSubmission
from greedw_daemon.runs.directory import CHECKPOINT_PREFIX, RunDirectory
from greedw_daemon.system.parent_death import die_with_parent
from greedw_p2p.errors import GreedwError
from greedw_p2p.programs.errors import ProgramError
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
        if self._record.job:
            self._follow(self._record.job, unpack(self._record.outline, Outline))
        else:
            self._job = ScriptSubmission(directory, self._script)

    def run(self) -> int:
        """Run the script, end its job, and record and return its exit code."""
        record = self._record
        if record.shared:
            die_with_parent(os.getppid())
            warnings.filterwarnings("ignore", "The `srun` command is available")  # from Lightning
        point = ResumePoint(record.resume_step, os.fsdecode(record.resume_path))
        session = ScriptSession(False, self._begin, resume_point=point if point.step else None)
        sys.argv = list(map(os.fsdecode, record.command))
        code = _exit_code_of(lambda: run_script(session, self._script, record.seed), self._script)
        if isinstance(self._job, RemoteJob) and self._job.is_abandoned:
            return code
        if isinstance(self._job, RemoteJob):
            self._job.close()
        elif not code and not record.resume_step:
            print_stderr(f"warning: {self._script.name} has ended without starting a job")
        self._directory.update(exit_code=code)
        return code

    def _begin(self, recipe: Recipe) -> Following:
        if isinstance(self._job, RemoteJob):
            self._job.outline.check_structure(recipe)
            self._job.outline.check_samples(recipe)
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
        # The script may now outlive the command, and must not read the shell's input.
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


if __name__ == "__main__":
    sys.exit(_UserRun(RunDirectory(Path(sys.argv[1]))).run())
