"""The weights of scripts that have computed their last steps themselves, for export and predict.

Such weights belong to no log entry, so they are not a checkpoint, and only the script's machine has
them. Like a checkpoint, they stay until ``greedw clean`` removes them::

    weights/<run>/state          a snapshot (``greedw_p2p.compute.pytorch.export.live_weights``)
                  description    an ``OwnWeights``, which is written last

The state is not synced, because the script would wait for that. Its checksum shows any damage.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_p2p.compute.snapshot import SnapshotContent, write_snapshot
from greedw_p2p.description.progress import JobState
from greedw_p2p.disk_limit import require_room
from greedw_p2p.errors import DaemonError, MalformedMessageError
from greedw_p2p.ids import NO_STATE
from greedw_p2p.record import Record, pack, unpack

DIRECTORY: Final = "weights"
_ROOM_FACTOR: Final = 2
"""A script usually saves its own files next, and the state must not take their space."""


class OwnWeights(Record, frozen=True):
    """A script's training, as a job with the id of its run and one step per round.

    Attributes:
        earlier_jobs: the jobs that this machine knew at that time. Times alone cannot order them,
            because a node may write the checkpoint of an ended job again.
        error: why there is no state; empty if there is one.
        interpreter: the path of the script's Python, which may be that of a job environment.
        is_aborted: whether the run's jobs have computed wrong weights, for the reason ``error``.
    """

    job: JobState
    written_s: float
    earlier_jobs: tuple[str, ...]
    error: str = ""
    interpreter: bytes = b""
    is_aborted: bool = False

    @property
    def program(self) -> bytes:
        """The digest of the script's files; empty if they were not stored."""
        settings = self.job.spec.program
        return b"" if settings is None else settings.digest


class OwnWeightFiles:
    """The files of one run."""

    def __init__(self, state_dir: Path, run: str) -> None:
        self._state_dir = state_dir
        self.path: Final = state_dir / DIRECTORY / run
        self.state: Final = self.path / "state"
        self._description = self.path / "description"

    def read(self) -> OwnWeights | None:
        """Return the description; None if it is missing or damaged."""
        try:
            return unpack(self._description.read_bytes(), OwnWeights)
        except (OSError, MalformedMessageError):
            return None

    @property
    def is_aborted(self) -> bool:
        """Whether the run has been aborted."""
        return (weights := self.read()) is not None and weights.is_aborted

    def require_usable_states(self) -> None:
        """Raise DaemonError if the run has been aborted."""
        if (weights := self.read()) is not None and weights.is_aborted:
            raise DaemonError(
                f"the states of {self.path.name} cannot be used: {weights.error}",
                hint="remove that cause, and start a new run",
            )

    def write_state(self, content: SnapshotContent) -> None:
        """Write the state, or leave none; raises OSError."""
        require_room(self._state_dir, _ROOM_FACTOR * content.nbytes)
        try:
            with open(self._create(self.state), "wb") as file:
                write_snapshot(file.fileno(), content, NO_STATE)
        except BaseException:
            self.remove()
            raise

    def write(self, description: OwnWeights) -> None:
        """Write the description; raises OSError."""
        with open(self._create(self._description), "wb") as file:
            file.write(pack(description))

    def remove(self) -> None:
        """Delete both files."""
        shutil.rmtree(self.path, ignore_errors=True)

    def _create(self, path: Path) -> int:
        for directory in (self.path.parent, self.path):
            directory.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with suppress(OSError):  # the script may run as root, and the daemon as a system service
            for created in (path, self.path, self.path.parent):
                os.lchown(created, self._state_dir.stat().st_uid, -1)
        return descriptor


def list_own_weights(state_dir: Path) -> dict[str, OwnWeights]:
    """Return the readable descriptions by run."""
    runs = (path.name for path in (state_dir / DIRECTORY).glob("*"))
    return {run: found for run in runs if (found := OwnWeightFiles(state_dir, run).read())}
