"""The files of whole runs in a state directory. All functions and methods block.

::

    sent/<run>/record                 the origin's ``SentRun``
               <attempt>/stdout, stderr
                         results      the host's list
                         files/       the fetched results, until they are delivered
                         unfetched    those of the listed results that stay on the host
                         output-gap   marks streams that lack a part
                         verdict      the outcome of ``order_check``
                         receipt      the outcome of the delivery, as text
                         activity     the progress of the delivery
                         undelivered/ the results that the project's file system cannot hold
                         view/        the target of ``greedw-runs/RUN`` (``run_view``)
                         incoming/    the files on their way into the view
                         link, log-position, newest, copied, restart    the view's records
                         loss         the receipt of an attempt whose results are lost

    hosted/queue                      the host's ``HostQueue``
           <run>.<origin>/files/      the results of the run's newest attempt
                          results     their list, which may leave some of them on the host
                          project     the key of the project's directory
                          released    marks results that the origin has, and that serve a resume
                          finished    marks released results that serve only the project's next runs
                          <attempt>/  the output, and the supervisor's records
           projects/<key>/            the directory in which the commands run (``project_copies``)
           spare/<key>.<random>/      files for later runs (``spare_files``)
"""

import fcntl
import hashlib
import os
import stat
import tempfile
from pathlib import Path
from typing import Final, Self

from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.store.entries import project_copy_entry
from greedw_daemon.store.project_copies import ProjectCopy, scan
from greedw_daemon.whole_runs.activity import ActivityFile
from greedw_daemon.whole_runs.path_lists import (
    COMMAND_FILE,
    LISTINGS_FILE,
    PATHS_FILE,
    PathKind,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_p2p.cluster.whole_runs.host import HostQueue
from greedw_p2p.cluster.whole_runs.records import AttemptId, AttemptOutcome, StoredBytes, Submission
from greedw_p2p.cluster.whole_runs.sent_run import SentRun
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.errors import MalformedMessageError, StateDirError
from greedw_p2p.ids import short
from greedw_p2p.record import RecordT, unpack

SENT: Final = "sent"
HOSTED: Final = "hosted"
QUEUE_FILE: Final = f"{HOSTED}/queue"
RELEASED_FILE: Final = "released"
FINISHED_FILE: Final = "finished"
UNDELIVERED: Final = "undelivered"
VIEW: Final = "view"

RUN_MARK: Final = "_GREEDW_WHOLE_RUN"
"""The variable with a run's directory, which identifies its processes in any session."""

_KEY_BYTES: Final = 6


class SentFiles:
    """The origin's files of one attempt."""

    def __init__(self, state_dir: Path, run: str, number: int) -> None:
        self.state_dir: Final = state_dir
        self.run: Final = run
        self.number: Final = number
        self.path: Final = state_dir / SENT / run / str(number)
        self.outputs: Final = self.path / "stdout", self.path / "stderr"
        self.results: Final = self.path / "results"
        self.files: Final = self.path / "files"
        self.output_gap: Final = self.path / "output-gap"
        self.verdict: Final = self.path / "verdict"
        self.receipt: Final = self.path / "receipt"
        self.undelivered: Final = self.path / UNDELIVERED
        self.activity: Final = ActivityFile(self.path / "activity")
        self.view: Final = self.path / VIEW
        self.command: Final = self.view / "command"
        self.log: Final = self.view / "output.log"
        self.copy: Final = self.view / "files"
        self.outside_copy: Final = self.view / "outside"
        self.incoming: Final = self.path / "incoming"
        self.log_position: Final = self.path / "log-position"
        self.newest: Final = self.path / "newest"
        self.restart: Final = self.path / "restart"
        self.copied: Final = self.path / "copied"
        self.loss: Final = self.path / "loss"
        self.link: Final = self.path / "link"
        """The path of the project's link to the view; empty if it cannot have one."""

    @classmethod
    def of(cls, state_dir: Path, run: SentRun) -> Self:
        """Return the files of a run's current attempt."""
        return cls(state_dir, run.id, run.order.attempt.number)

    def earlier(self) -> list["SentFiles"]:
        """Return the files of the run's earlier attempts."""
        return [SentFiles(self.state_dir, self.run, number) for number in range(self.number)]

    def name_in_project(self) -> str:
        """Return the attempt's name in ``greedw-runs``."""
        count = 1 + sum(one.receipt.exists() or one.view.exists() for one in self.earlier())
        return f"{self.run}.{count}" if count > 1 else self.run

    def read_link(self) -> str:
        """Return the path of the link to the view; empty if there is none."""
        return os.fsdecode(read_file(self.link) or b"")

    def read_receipt(self) -> str:
        """Return the outcome of the delivery, or of the host's loss; empty before it."""
        receipt = read_file(self.receipt) or read_file(self.loss) or b""
        return receipt.decode(errors="backslashreplace")


class RunResults:
    """A directory on the host with results and their list."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.files: Final = path / "files"
        self.list: Final = path / "results"
        self.released: Final = path / RELEASED_FILE
        self.finished: Final = path / FINISHED_FILE
        self._key: Final = path / "project"

    def read_list(self) -> PathList:
        """Return the list; raises OSError and MalformedMessageError."""
        return unpack(self.list.read_bytes(), PathList)

    def present_states(self) -> dict[bytes, PathState]:
        """Return the listed results, if any, without those that the owner has deleted."""
        root = bytes(self.files)
        return {
            state.path: state
            for state in (self.read_list().states if self.list.exists() else ())
            if state.kind is PathKind.ABSENT or os.path.lexists(root + state.path)
        }

    def left_states(self) -> dict[bytes, PathState]:
        """Return the unlisted files, without contents, if the list has left some here."""
        if not self.list.exists() or not (results := self.read_list()).left:
            return {}
        listed = results.by_path()
        found = (one for one in scan(bytes(self.files)) if not stat.S_ISDIR(one[1].st_mode))
        return {
            name: PathState(name, PathKind.FILE if stat.S_ISREG(status.st_mode) else PathKind.OTHER)
            for name, status in found
            if name not in listed
        }

    def withdraw_release(self) -> None:
        """Mark the files as results that exist only here; raises OSError."""
        self.finished.unlink(missing_ok=True)
        self.released.unlink(missing_ok=True)

    def read_key(self) -> str:
        """Return the key of the project; empty for a run of 0.7.0. Raises StateDirError."""
        return (read_file(self._key) or b"").decode()

    def write_key(self, key: str) -> None:
        """Record the project; raises StateDirError."""
        write_file(self._key, key.encode())


class HostedFiles:
    """The host's files of one attempt. Its supervisor holds a lock on ``path``."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.run: Final = path.parent
        self.state_dir: Final = self.run.parent.parent
        self.run_results: Final = RunResults(self.run)
        self.outputs: Final = path / "stdout", path / "stderr"
        self.outcome: Final = path / "outcome"
        self.baseline: Final = path / "baseline"
        self.inherited: Final = path / "inherited"
        self.use_log: Final = path / "uses"
        self.parallel_writes: Final = path / "parallel"
        """Gets the written paths of each other attempt that ends while the command runs."""

        self.log: Final = path / "log"
        self.stop_request: Final = path / "stop"
        self.only_results: Final = path / "only-results"
        """Marks an attempt that has no command."""

        self.unfinished: Final = path / "unfinished"
        self.collecting: Final = path / "collecting"
        """Marks an attempt whose command has ended. A full disk may lack it."""

        self.collected: Final = path / "collected"
        self.script_record: Final = path / "script"
        """The ``RunRecord`` with which a shared training's script would start."""

        self.activity: Final = ActivityFile(path / "activity")
        """The supervisor's current work; empty while the command runs."""

    @classmethod
    def of(cls, state_dir: Path, attempt: AttemptId) -> Self:
        """Return an attempt's files."""
        run = f"{attempt.run}.{short(attempt.origin)}"
        return cls(state_dir.resolve() / HOSTED / run / str(attempt.number))

    @property
    def run_id(self) -> str:
        """The id of the attempt's run."""
        return self.run.stem

    def project_copy(self, project: bytes) -> ProjectCopy:
        """Return the directory for a project of this attempt's origin."""
        identity = os.fsencode(self.run.suffix) + project
        key = f"copy-{hashlib.blake2b(identity, digest_size=_KEY_BYTES).hexdigest()}"
        return ProjectCopy((self.state_dir / project_copy_entry(key)).parent)

    def temporary_directory(self) -> Path:
        """Return the ``TMPDIR`` of this device's runs. A socket's path in it must be short."""
        key = hashlib.blake2b(bytes(self.state_dir), digest_size=_KEY_BYTES).hexdigest()
        return Path(tempfile.gettempdir(), f"greedw-{key}")

    def interrupt_request(self, number: int) -> Path:
        """Return the file that asks for one SIGINT. An empty file needs no free block."""
        return self.path / f"interrupt-{number}"

    def lock(self) -> int | None:
        """Return a descriptor that holds the lock; None if a supervisor has it. Raises OSError."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return None
        return descriptor

    def read_outcome(self) -> AttemptOutcome | None:
        """Return the supervisor's outcome, if it has recorded one; raises StateDirError."""
        return _read_record(self.outcome, AttemptOutcome)

    def output_bytes(self) -> tuple[int, int]:
        """Return the sizes of the two streams."""
        return size_of(self.outputs[0]), size_of(self.outputs[1])


def sent_record_path(state_dir: Path, run: str) -> Path:
    """Return the file with a run's ``SentRun``."""
    return state_dir / SENT / run / "record"


def sent_pin_owner(run: str) -> str:
    """Return the name under which a run pins its two programs on the origin."""
    return f"sent {run}"


def sent_run_ids(state_dir: Path) -> list[str]:
    """Return the runs that this node has submitted."""
    return sorted(path.parent.name for path in (state_dir / SENT).glob("*/record"))


def read_sent_run(state_dir: Path, run: str) -> SentRun | None:
    """Return a run's record, or None if it has been removed; raises StateDirError."""
    return _read_record(sent_record_path(state_dir, run), SentRun)


def read_host_queue(state_dir: Path) -> HostQueue:
    """Return this node's queue; raises StateDirError."""
    return _read_record(state_dir / QUEUE_FILE, HostQueue) or HostQueue()


def program_files(state_dir: Path, program: StoredBytes) -> Path:
    """Return the directory into which the store has extracted a program."""
    return state_dir / "programs" / program.digest.hex() / "files"


def read_submission(state_dir: Path, submission: Submission) -> tuple[WholeCommand, PathList]:
    """Return a run's command and project; raises OSError and MalformedMessageError."""
    return read_command(state_dir, submission), read_project(state_dir, submission)


def read_project(state_dir: Path, submission: Submission) -> PathList:
    """Return a run's snapshot; raises OSError and MalformedMessageError."""
    return PathList.decode(_packed_file(state_dir, submission.project, PATHS_FILE))


def read_listings(state_dir: Path, submission: Submission) -> bytes:
    """Return the order of a snapshot's directories; raises OSError and MalformedMessageError."""
    return _packed_file(state_dir, submission.project, LISTINGS_FILE)


def read_command(state_dir: Path, submission: Submission) -> WholeCommand:
    """Return a run's command; raises OSError and MalformedMessageError."""
    return unpack(_packed_file(state_dir, submission.command, COMMAND_FILE), WholeCommand)


def size_of(path: Path | str) -> int:
    """Return a file's size; 0 if it is missing."""
    try:
        return os.path.getsize(path)
    except FileNotFoundError:
        return 0


def _packed_file(state_dir: Path, program: StoredBytes, name: str) -> bytes:
    # The extracted files are not synced, and may be incomplete after a power failure.
    packed = program_files(state_dir, program).with_name("packed").read_bytes()
    return bundle.unpack(packed).files.get(name, b"")


def _read_record(path: Path, kind: type[RecordT]) -> RecordT | None:
    try:
        return None if (packed := read_file(path)) is None else unpack(packed, kind)
    except MalformedMessageError as error:
        raise StateDirError(
            f"{path} is damaged: {error}",
            hint=f"copy any results out of {path.parent}, delete it, and restart greedwd",
        ) from error
