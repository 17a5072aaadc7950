"""The programs of a secondary node, which runs exactly those that its primary node may run."""

from collections.abc import Callable
from pathlib import Path

from greedw_daemon.cluster.state_dir import machine_directory
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.ids import ContentDigest


class SecondaryProgramFiles(ProgramFiles):
    """Stored programs, among which those submitted on the primary node count as local."""

    def __init__(self, state_dir: Path, primary: str, allows_members: Callable[[], bool]) -> None:
        """``primary`` is the name of the primary node, on which the owner grants permissions."""
        super().__init__(state_dir, primary, allows_members)
        self._primary = ProgramFiles(machine_directory(state_dir), primary, allows_members)

    def check_digest(self, digest: ContentDigest) -> None:
        """Check that the primary node may run a program; raises DataSetError."""
        self._primary.check_digest(digest)

    def interpreter_of(self, digest: ContentDigest) -> str:
        """Return the interpreter with which a program was submitted on the primary node."""
        return self._primary.interpreter_of(digest)
