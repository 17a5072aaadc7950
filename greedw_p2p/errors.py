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

Messages are for users. Code that handles a particular failure tests the error's ``cause``.

Internal invariants are checked with ``assert``, so that ``except GreedwError`` never hides a bug.
"""

import errno
from enum import IntEnum, StrEnum
from typing import ClassVar, Final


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


class Cause(StrEnum):
    """The failures that code distinguishes. The values are stored, and appear in JSON.

    If the members of a job fail with different causes, the job gets the one that is listed first.
    """

    NOT_FINITE = "not-finite"
    USED_GRADIENTS = "used-gradients"
    """A script's step has read or changed gradients, which members do not have."""

    READ_VARIABLE = "read-variable"
    """A step has read variables that its script does not compare. The subject has their names."""

    WROTE_VARIABLE = "wrote-variable"
    WROTE_TENSOR = "wrote-tensor"
    UNFROZE_PARAMETER = "unfroze-parameter"
    """The subject of these three is the name of the variable, tensor or parameter."""

    WROTE_FILE = "wrote-file"
    """A script's loss was about to write a file, whose name is the subject."""

    OUT_OF_MEMORY = "out-of-memory"
    """The smallest pass of some samples exceeds a machine's memory. Another may compute them."""

    DEVICE_LOST = "device-lost"
    """Some samples have made a device unusable, as with a label that fails a kernel's assertion."""

    NOT_ADMITTED = "not-admitted"
    """A worker's samples, weights, loss or gradient differ from the script's."""

    UNSUITABLE_DEVICE = "unsuitable-device"
    NO_ROOM = "no-room"
    MISSING_PACKAGES = "missing-packages"
    """A machine lacks packages that the job lists, so greedw could install them."""

    MISSING_MODULE = "missing-module"
    MISSING_CREDENTIALS = "missing-credentials"
    """The subject is the program's digest and the names of the variables, separated by spaces."""

    PROGRAMS_FORBIDDEN = "programs-forbidden"
    """A machine's owner has not permitted the programs of other machines."""

    STATE_LOST = "state-lost"
    """No machine has the job's state, and it cannot roll back to a checkpoint."""

    NEEDS_RESTART = "needs-restart"
    """greedw has been replaced since the machine's daemon started, as during an upgrade."""

    BUSY = "busy"
    """A whole run has the machine's device."""

    NO_CHECKPOINT = "no-checkpoint"
    QUEUE_FULL = "queue-full"
    UNSPECIFIED = ""

    @classmethod
    def named(cls, value: object) -> "Cause":
        """Return the cause with a JSON value, or UNSPECIFIED for one of a later release."""
        return next((cause for cause in cls if cause == value), cls.UNSPECIFIED)

    @property
    def is_unsuitable(self) -> bool:
        """Whether the machine can never compute the job, although other machines may."""
        return self in {Cause.NOT_ADMITTED, Cause.UNSUITABLE_DEVICE}

    @property
    def is_temporary(self) -> bool:
        """Whether a script offers its job again after a refusal with this cause."""
        return self in {Cause.NO_ROOM, Cause.NEEDS_RESTART, Cause.BUSY}

    @property
    def leaves_member_out(self) -> bool:
        """Whether a job starts without a member that refuses it with this cause."""
        return self.is_unsuitable or self is Cause.NO_ROOM


NO_ROOM: Final = "has no room for the job's data"
"""Part of every refusal for lack of disk space."""

NO_ROOM_HINT: Final = "free some space there with greedw clean, or lower greedwd --free-disk SIZE"

UNSUITABLE_DEVICE: Final = "the device cannot run the script"
"""Part of every refusal because of a member's device."""


class GreedwError(Exception):
    """Base class of every error that greedw raises deliberately.

    An error without a cause of its own has that of the error which it was raised ``from``.
    """

    DEFAULT_CAUSE: ClassVar[Cause] = Cause.UNSPECIFIED

    def __init__(
        self, message: str = "", *, cause: Cause = Cause.UNSPECIFIED, subject: str = ""
    ) -> None:
        super().__init__(message)
        self.own_cause: Final = cause or self.DEFAULT_CAUSE
        self.own_subject: Final = subject

    @property
    def cause(self) -> Cause:
        """The kind of the failure."""
        return cause_and_subject(self)[0]

    @property
    def subject(self) -> str:
        """The name of the object that the cause refers to; empty for most causes."""
        return cause_and_subject(self)[1]


def cause_and_subject(error: BaseException | None) -> tuple[Cause, str]:
    """Return the first cause in an exception's chain, with its subject."""
    seen: list[BaseException] = []
    while error is not None and error not in seen:
        if isinstance(error, GreedwError) and error.own_cause:
            return error.own_cause, error.own_subject
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            return Cause.NO_ROOM, ""
        seen.append(error)
        error = error.__cause__
    return Cause.UNSPECIFIED, ""


def with_hint(problem: object, hint: str) -> str:
    """Join a problem and its hint. The hint keeps its case, as it may begin with a command."""
    if not hint:
        return str(problem)
    return f"{problem}{'.' if hint[0].isupper() else ';'} {hint}"


class ConfigError(GreedwError):
    """A setting, file or argument is invalid; ``hint`` suggests a fix."""

    def __init__(
        self, message: str, *, hint: str = "", cause: Cause = Cause.UNSPECIFIED, subject: str = ""
    ) -> None:
        super().__init__(message, cause=cause, subject=subject)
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

    def __init__(
        self, message: str, *, detail: str = "", cause: Cause = Cause.UNSPECIFIED, subject: str = ""
    ) -> None:
        super().__init__(message, cause=cause, subject=subject)
        self.detail = detail


class DaemonError(GreedwError):
    """A command failed; carries a message, a suggested fix and the command's exit code."""

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        exit_code: int = Exit.FAILED,
        cause: Cause = Cause.UNSPECIFIED,
        subject: str = "",
    ) -> None:
        super().__init__(message, cause=cause, subject=subject)
        self.hint = hint
        self.exit_code = exit_code


class JobRefusedError(DaemonError):
    """The workers have refused a script's job."""
