"""Runs a sample script in a fork, and restarts it from a saved state. It needs PyTorch."""

from functools import partial

import pytest

from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.scripts.loaders.order_files import read_order
from greedw_p2p.scripts.restart.start_state import load_start
from greedw_p2p.scripts.script_process.order_guard import SCRIPT_ORDER
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ResumePoint, ScriptSession
from tests.scripts import forked_jobs
from tests.scripts.forked_jobs import ForkedJob, ForkedRun, in_fork, run_in_fork, train

PACKAGES = {
    "loop": "torch._dynamo",
    "lightning": "lightning.pytorch",
    "trainer": "transformers.trainer",
}
NEVER = 1000


def totals_of(batches, accumulate=1):
    """Return the weights that ``sampled.py`` has after these batches."""
    totals = [0.0] * 30
    for number, batch in enumerate(batches):
        for sample in batch:
            totals[sample] += (number // accumulate + 1) / accumulate
    return totals


def run_and_restart(package, arguments, *, job, own_steps, **options):
    """Run a script with a hand-over, and then restart it from the state of that hand-over."""
    checkpoint = arguments[0].with_name("restart")
    state = checkpoint / OWN_STATE

    def continue_job(recipe):
        recipe.orders.adopt(b"" if job == "of version 0.5" else read_order(state))
        return train(recipe)

    def find_job(run, recipe):
        load_start(recipe, state)
        if job is None:
            return None
        run.jobs.append(ForkedJob(recipe.settings, in_fork(partial(continue_job, recipe))))
        return run.jobs[-1]

    def restart(run, recipe):
        training = RemoteTraining(recipe, run)
        training.restart(partial(find_job, run, recipe))
        return training

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ForkedRun, "own_restart_path", lambda *_: str(checkpoint))
        if job != "handed over":  # the script has died before its loader's next draws
            patch.setattr(
                "greedw_p2p.scripts.script_process.order_guard.append_order", lambda *_: None
            )
        run_in_fork(package, arguments, own_steps=own_steps, **options)
        if job == "of version 0.5":
            (checkpoint / SCRIPT_ORDER).unlink()
        point = ResumePoint(own_steps, str(checkpoint))
        patch.setattr(forked_jobs, "ScriptSession", partial(ScriptSession, resume_point=point))
        patch.setattr(ForkedRun, "begin", restart)
        return run_in_fork(package, arguments, own_steps=NEVER, **options)
