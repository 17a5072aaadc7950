"""The states of a script's job on this machine's disk. Reading them needs no daemon."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.runs.recovery_states import RecoveryStates
from greedw_daemon.runs.script_files import ScriptFiles, open_state
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import JobId


class LocalStates:
    """A job's kept states, recovery states and checkpoints."""

    def __init__(self, state_dir: Path, files: ScriptFiles, job: str) -> None:
        self._files: Final = files
        self._recovery: Final = RecoveryStates(files)
        self._store: Final = CheckpointStore(state_dir)
        self._job: Final = JobId(job)

    def steps(self) -> list[int]:
        """Return the steps that have a state, in order."""
        checkpoints = (step for step, _ in self._checkpoints())
        return sorted({*self._files.steps(), *self._recovery.steps(), *checkpoints})

    def open(self, step: int) -> Snapshot:
        """Return the verified state after a step; raises CheckpointError."""
        for path in (self._files.state_path(step), self._recovery.path(step)):
            with suppress(OSError, CheckpointError):
                return open_state(path)
        for stored_step, stored in self._checkpoints():
            if stored_step == step:
                return self._store.open(stored)
        raise CheckpointError(f"{script_machine()} has no intact state of step {step:,}")

    def _checkpoints(self) -> Iterator[tuple[int, StoredCheckpoint]]:
        for stored in self._store.list_checkpoints(self._job, lambda _path, _error: None):
            if (job := stored.checkpoint.entry.job) is not None:
                yield job.spec.steps_before(job.next_round), stored
