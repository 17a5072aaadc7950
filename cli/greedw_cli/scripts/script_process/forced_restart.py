"""The script's side of a restart that needs neither a job nor the daemon.

A script that cannot bring its weights up to date has no state to continue from. It must not run its
exception handlers either, because they might save those weights. The supervisor therefore kills the
command, and restarts it from its resume point. The new process offers no job.
"""

import contextlib
import sys
import time
from collections.abc import Generator
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.scripts.execution import CommandExecution
from greedw_cli.scripts.followed_job import RemoteJob
from greedw_cli.scripts.script_process.training_call import changes_path
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.own_states import restore_unused_parts
from greedw_p2p.scripts.restart.script_changes import apply_changes
from greedw_p2p.scripts.restart.start_state import place_moments
from greedw_p2p.scripts.script_process.failures import describe
from greedw_p2p.scripts.script_process.kept_states import KeptState
from greedw_p2p.scripts.script_process.outdated_weights import OutdatedWeights
from greedw_p2p.scripts.script_process.script_errors import belongs_to_script

RESTARTED: Final = (
    "greedw had to restart it after a failure. To use the other machines again: greedw stop, and "
    "then greedw resume"
)

_KILL_WAIT_S: Final = 60.0


def force_restart(execution: CommandExecution, error: Exception) -> None:
    """Have the command restarted. This returns only if the supervisor does not react."""
    print_stderr(f"warning: the script's weights cannot be restored, because {describe(error)}")
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):  # the script may have closed or replaced it
            stream.flush()
    execution.mark("restart-requested")
    time.sleep(_KILL_WAIT_S)


@contextlib.contextmanager
def loading_resume_point(execution: CommandExecution) -> Generator[None]:
    """Return a context whose failure makes a forced restart begin the training again."""
    try:
        yield
    except Exception as error:
        has_fallback = execution.is_marked("forced") and execution.settings.resume_step > 0
        if has_fallback and not belongs_to_script(error):
            force_restart(execution, error)
        raise


def load_job_state(
    directory: RunDirectory, recipe: Recipe, checkpoint: RestartCheckpoint | None
) -> None:
    """Load the resume point's state from this machine's copy of a job's results, if needed."""
    job = RemoteJob.of_restart(directory)
    step = recipe.settings.first_step
    if not directory.read().resume_step or step == job.settings.first_step:
        return
    offset = job.settings.result_offset
    if offset and (changes := changes_path(directory, offset).read_bytes()):
        apply_changes(recipe, changes)
    recipe.average_rules[:] = job.recipe_summary.average_rules
    state = KeptState(recipe, job, step, waits=False)
    OutdatedWeights(recipe, step).load(state, is_restart=True)
    place_moments(recipe.optimizer)
    restore_unused_parts(recipe, checkpoint)
