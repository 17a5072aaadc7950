"""Stores the weights of a script that has computed its last steps itself."""

import os
import sys
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from greedw_cli.console import print_stderr
from greedw_cli.scripts.script_process.submission import batch_of
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles, OwnWeights
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.history.job_history import stored_status_entries
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.export.live_weights import arrays_of_model
from greedw_p2p.compute.pytorch.state.program_optimizer import OPTIMIZER
from greedw_p2p.compute.pytorch.state.state_tree import encode_tree
from greedw_p2p.compute.pytorch.tensor_io import array_of
from greedw_p2p.compute.snapshot import SnapshotContent
from greedw_p2p.description.kinds import MICRO_BATCH, PROGRAM
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import EPOCHS_MAX, JobSpec
from greedw_p2p.description.tasks import OwnUpdates, ProgramTask
from greedw_p2p.ids import NO_CONTENT, NO_STATE, ContentDigest, JobId
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.start_state import optimizer_state_of


def describe_training(recipe: Recipe, run: JobId, program: str, step: int) -> JobState:
    """Describe a training as an ended job. No worker has computed a digest of its data."""
    settings = recipe.settings
    digest = ContentDigest(bytes.fromhex(program))
    program_settings = ProgramSettings(digest, findings=ProgramFindings(has_optimizer=True))
    spec = JobSpec(
        id=run,
        kind=PROGRAM,
        data_dir="",
        data_digest=NO_CONTENT,
        samples=recipe.orders.samples,
        held_out=0,
        epochs=min(-(-settings.steps // settings.steps_per_epoch), EPOCHS_MAX),
        batch=batch_of(recipe),
        task=ProgramTask(recipe.orders.seed, OwnUpdates(), program_settings),
        mode=ExecutionMode(micro_batch_size=min(recipe.orders.batch_size, MICRO_BATCH)),
        steps=settings.steps,
    )
    phase = JobPhase.FINISHED if step >= settings.steps else JobPhase.STOPPED
    return replace(JobState.started(spec, NO_STATE), phase=phase, next_round=step)


def store_weights(state_dir: Path, job: JobState, recipe: Recipe, trained: Container[int]) -> None:
    """Replace a run's weights. A failure is only a warning, and ``greedw export`` repeats it."""
    files = OwnWeightFiles(state_dir, job.spec.id)
    files.remove()
    python = os.fsencode(sys.executable)
    description = OwnWeights(job, time.time(), _known_jobs(state_dir), interpreter=python)
    try:
        _write_state(files, recipe, trained, job.next_round)
        files.write(description)
    except Exception as error:  # noqa: BLE001 - PyTorch and the model decide what is raised
        is_unsupported = isinstance(error, ProgramError)  # an earlier warning has that reason
        reason = str(error) if is_unsupported else getattr(error, "strerror", "") or repr(error)
        files.remove()
        with suppress(OSError):  # the run's record also shows that no job has these weights
            files.write(replace(description, error=reason))
        level = "note" if is_unsupported else "warning"
        print_stderr(f"{level}: the weights are not stored for greedw export: {reason}")


def store_abortion(state_dir: Path, job: JobState, reason: str) -> None:
    """Record that none of a run's states may be used; raises OSError."""
    files = OwnWeightFiles(state_dir, job.spec.id)
    files.remove()
    files.write(OwnWeights(job, time.time(), _known_jobs(state_dir), reason, is_aborted=True))


def _known_jobs(state_dir: Path) -> tuple[str, ...]:
    entries = (one.id for one in stored_status_entries(state_dir))
    return tuple(sorted({*entries, *CheckpointStore(state_dir).jobs()}))


def _write_state(files: OwnWeightFiles, recipe: Recipe, trained: Container[int], step: int) -> None:
    weights = arrays_of_model(recipe.module, trained, dict(recipe.state_tensors()))
    # The optimizer's state may not fit, or not be plain data. Export reports its absence.
    with suppress(Exception):
        text, tensors = encode_tree(_optimizer_tree(recipe, step), OPTIMIZER)
        moments = [array_of(name, tensor) for name, tensor in tensors.items()]
        files.write_state(SnapshotContent([*weights, *moments], {OPTIMIZER: text}))
        return
    files.write_state(SnapshotContent(weights))


def _optimizer_tree(recipe: Recipe, step: int) -> dict[str | int, object]:
    """Return the state under the keys that it has in a job, whose part 0 is the clipping."""
    state = optimizer_state_of(recipe.optimization)
    return {
        "steps": step,
        "total_steps": recipe.settings.steps,
        1: state["optimizer"],
        2: {"steps_done": step, "schedulers": state["schedulers"]},
    }
