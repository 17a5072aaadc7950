"""The exception hierarchy of greedw, grouped by the source of the fault.

::

    GreedwError
    ├── ConfigError              the operator must change a setting or a file
    │   ├── StateDirError        the state directory is unusable
    │   │   └── StateDirInUseError   another process holds its lock
    │   ├── TokenError           an invitation is mistyped, truncated or refused
    │   │   └── TokenVersionError    another version of greedw created it
    │   ├── DataSetError         a data set is missing, truncated or differs from the job's
    │   │   └── ProgramError     a user's program is at fault (program_errors.py)
    │   └── CheckpointError      a checkpoint cannot be written or is corrupt
    ├── PeerError                a peer or its link is at fault: disconnect and keep running
    │   ├── FrameTooLargeError
    │   ├── MalformedFrameError
    │   ├── MalformedMessageError
    │   ├── HandshakeError
    │   ├── ViewMismatchError    a peer planned from a different view
    │   └── ContributionError    a partial sum does not match the plan
    ├── JobError                 a job cannot start or continue; the cluster keeps running
    │   └── WorkerError          the worker process failed
    └── DaemonError              a command failed; carries the exit code

Internal invariants are checked with ``assert``, so that ``except GreedwError`` never hides a bug.
"""

from enum import IntEnum
from typing import Final


class Exit(IntEnum):
    """Exit codes of greedw commands."""

    DONE = 0
    FAILED = 1
    WRONG_USAGE = 2
    NOT_RUNNING = 3
    """The daemon is not running."""

    UNREACHABLE = 4
    """A peer or the daemon did not respond in time."""

    REFUSED = 5
    INCOMPATIBLE = 6
    """A version, a configuration or the data is incompatible."""

    DEGRADED = 7
    """Working but degraded; used by ``greedw status --check`` and ``greedw doctor``."""

    INTERRUPTED = 130


NO_ROOM: Final = "has no room for the job's data"
"""Part of every refusal for lack of disk space. The leader starts a job without such a member."""

NO_ROOM_HINT: Final = "free some space there with greedw clean, or lower greedwd --free-disk SIZE"

UNSUITABLE_DEVICE: Final = "the device cannot run the script"
"""Part of every refusal because of a member's device. The job leaves such a member out."""


class GreedwError(Exception):
    """Base class of every error that greedw raises deliberately."""


class ConfigError(GreedwError):
    """A setting, file or argument is invalid; ``hint`` suggests a fix."""

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class StateDirError(ConfigError):
    """The state directory cannot be created, locked, read or written."""


class StateDirInUseError(StateDirError):
    """Another process holds the state directory's lock."""


class TokenError(ConfigError):
    """An invitation token is invalid or was refused."""


class TokenVersionError(TokenError):
    """An invitation token was created by another version of greedw."""


class DataSetError(ConfigError):
    """A data set cannot be read, or differs from the one in the job spec."""


class CheckpointError(ConfigError):
    """A checkpoint cannot be written, or a stored checkpoint cannot be resumed from."""


class PeerError(GreedwError):
    """A peer violated the protocol, or its connection failed."""


class FrameTooLargeError(PeerError):
    """A peer announced a frame above the size limit; nothing was allocated."""


class MalformedFrameError(PeerError):
    """The bytes received on a connection are not a greedw frame."""


class MalformedMessageError(PeerError):
    """A frame's header is not a message of the announced type."""


class HandshakeError(PeerError):
    """The peer belongs to another cluster, runs another version, or has the wrong identity."""


class ViewMismatchError(PeerError):
    """A peer planned the same attempt from a different view."""


class ContributionError(PeerError):
    """A partial sum omits or repeats a participant or a work unit.

    ``child`` is the index of the child that delivered the sum, or None if the error cannot be
    attributed to one child.
    """

    def __init__(self, message: str, child: int | None) -> None:
        super().__init__(message)
        self.child = child


class JobError(GreedwError):
    """A job cannot be started or cannot continue."""


class WorkerError(JobError):
    """The worker process died or reported an error; ``detail`` holds its last output lines."""

    def __init__(self, message: str, *, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class DaemonError(GreedwError):
    """A command failed; carries a message, a suggested fix and the command's exit code."""

    def __init__(self, message: str, *, hint: str = "", exit_code: int = Exit.FAILED) -> None:
        super().__init__(message)
        self.hint = hint
        self.exit_code = exit_code
