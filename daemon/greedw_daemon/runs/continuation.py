"""Selects the state from which a new job continues a run."""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.runs.script_files import open_state
from greedw_daemon.runs.script_results import ScriptResults
from greedw_p2p.cluster.log.history import RunSummary
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.progress import JobState
from greedw_p2p.errors import Cause, CheckpointError, DaemonError, DataSetError, PeerError


class Continuation(NamedTuple):
    """A verified state, the rounds before it, and its file or checkpoint directory."""

    snapshot: Snapshot
    rounds_done: int
    path: Path


async def find_continuation(
    run: RunSummary, jobs: Sequence[JobState], checkpoints: CheckpointStore, results: ScriptResults
) -> Continuation:
    """Return the newest state up to which the script has all its results.

    That is a local checkpoint, or a kept state of any member. ``jobs`` are the run's, oldest first.
    Only those with the offset of the newest one belong to the same training.

    Raises:
        DaemonError: there is no such state, or no room for it.
    """
    for newest in jobs[-1:]:
        spec, last = newest.spec, newest.next_round
        assert spec.script is not None, "a run's job has a script"
        offset = spec.result_offset
        if run.lost_after is not None and run.job == spec.id:
            last = min(last, spec.rounds_for(max(run.lost_after - offset, 0)))
        related = [job for job in jobs if job.spec.result_offset == offset]
        local = await asyncio.to_thread(_newest_checkpoint, checkpoints, related, last)
        released = max(results.released_step(run.id) - offset, 0)
        oldest = spec.rounds_for(min(released, spec.script.steps))
        oldest = min(oldest, last)  # the script may have passed steps that were never committed
        for rounds in range(last, max(oldest - 1, 0 if local is None else local.rounds_done), -1):
            if rounds == last or spec.script.keeps(spec.steps_before(rounds)):
                try:
                    path = await results.fetch_state(run.id, spec.steps_before(rounds), offset)
                    snapshot = await asyncio.to_thread(open_state, path)
                    return Continuation(snapshot, rounds, path)
                except (PeerError, CheckpointError, OSError):
                    continue
                except DataSetError as error:
                    raise DaemonError(str(error), hint=error.hint) from error
        if local is not None:
            return local
    raise DaemonError(
        f"no connected member has a state of the run {run.id}",
        hint=f"to train it from the beginning, use greedw resume or greedw run on {run.machine}",
        cause=Cause.NO_CHECKPOINT,
    )


def _newest_checkpoint(
    checkpoints: CheckpointStore, jobs: Sequence[JobState], rounds_max: int
) -> Continuation | None:
    for stored in (
        one for job in reversed(jobs) for one in checkpoints.list_checkpoints(job.spec.id)
    ):
        if (job := stored.checkpoint.entry.job) is not None and job.next_round <= rounds_max:
            with contextlib.suppress(CheckpointError):
                return Continuation(checkpoints.open(stored), job.next_round, stored.path)
    return None
