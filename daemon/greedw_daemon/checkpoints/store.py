"""The checkpoint store on this node's disk.

Each checkpoint is a directory::

    checkpoints/<job>/<entry>-<state digest>-<entry id>/state.safetensors
                                                        manifest.json

The state file is the job's snapshot (``greedw_p2p.compute.snapshot``), copied or hard-linked.
Writing and verifying stream it; only ``load`` holds a state in memory.

A checkpoint is staged in a sibling directory ``.new-...``. Its files are synced, the directory is
renamed to its final name, and the parent is synced. Only then are older checkpoints removed. After
a failure or crash at any point, training can therefore resume from the newest checkpoint that
verifies. Checkpoints that fail verification are logged and skipped.

A provisional result (``greedw_daemon.jobs.provisional_results``) belongs to no lineage, so no
cluster resumes from it. It is kept in addition to the other checkpoints, and counts as the newest
of its job until the job's final state is stored.

Readers take no lock, so a writer may remove a checkpoint that a reader has listed. Such a
checkpoint is not damaged: the reader lists the directory again and finds its successor.

All methods block, and those that read or write states wait for the disk.
"""

import contextlib
import errno
import hashlib
import os
import shutil
import threading
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.checkpoints.arrays import check_arrays, flat_state_digest, read_flat_state
from greedw_daemon.checkpoints.files import (
    WRITE_BYTES,
    OnStep,
    make_parents,
    no_hook,
    publish_directory,
    remove_directory,
)
from greedw_daemon.checkpoints.manifest import (
    GLOBAL_NUMBER_MIN,
    FileHashes,
    Manifest,
    as_json,
    describe,
    parse,
    read_sequence_number,
)
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.compute.jobs.job import StateArray
from greedw_p2p.compute.jobs.model_labels import (
    ModelLabels,
    baseline_from_json,
    decode_labels,
)
from greedw_p2p.compute.snapshot import Snapshot, encode_header
from greedw_p2p.data.input_files import open_regular, read_regular
from greedw_p2p.description.baseline import MajorityBaseline
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError, JobError
from greedw_p2p.ids import JobId, LineageId, StateDigest
from greedw_p2p.limits import CHECKPOINTS_KEPT, MANIFEST_BYTES_MAX
from greedw_p2p.loading.registry import layout_of, state_arrays

DIRECTORY: Final = "checkpoints"
MANIFEST: Final = "manifest.json"
STATE: Final = "state.safetensors"
NO_JOB: Final = "_"
"""Directory name for checkpoints without a job. Job ids contain no underscore."""

NO_LINEAGE: Final = LineageId("0" * 32)
"""Placeholder lineage of a provisional result."""

READ_ATTEMPTS: Final = 20
"""Maximum number of read attempts while a writer keeps removing the checkpoint being read."""

_LABELS_KEY: Final = "legend"
"""Key of the job's labels and vocabulary in the state file's header."""

_TEMPORARY: Final = ".new-"
_REMOVED: Final = ".old-"
_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

OnDamaged = Callable[[Path, CheckpointError], None]
"""Callback that receives the path of a skipped checkpoint and the error."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class StoredCheckpoint:
    """A checkpoint on disk."""

    path: Path
    checkpoint: Checkpoint
    manifest: Manifest

    @property
    def is_provisional(self) -> bool:
        """Whether this is a provisional result, which the log had not committed when written."""
        return self.checkpoint.lineage == NO_LINEAGE

    @property
    def is_removed(self) -> bool:
        """Whether the checkpoint has been removed from disk since it was listed."""
        return not os.path.lexists(self.path)


def flat_state_bytes(spec: JobSpec) -> int:
    """Return the size of the flat state that ``state_arrays`` describes; raises JobError."""
    if spec.kind == PROGRAM:  # its layout may include the state of its own optimizer
        return sum(array.nbytes for array in state_arrays(spec))
    return layout_of(spec).state_bytes


class CheckpointStore:
    """The checkpoints of one node. Writers are serialized by a lock; readers take none."""

    def __init__(
        self,
        state_dir: Path,
        *,
        arrays_of: Callable[[JobSpec], tuple[StateArray, ...]] = state_arrays,
        bytes_of: Callable[[JobSpec], int] = flat_state_bytes,
        on_step: OnStep = no_hook,
        write_bytes: int = WRITE_BYTES,
    ) -> None:
        """Open the store in ``state_dir``. The keyword arguments are hooks for tests."""
        self.root = state_dir / DIRECTORY
        self._arrays_of = arrays_of
        self._bytes_of = bytes_of
        self._on_step = on_step
        self._write_bytes = write_bytes
        self._write_lock = threading.Lock()

    # -- writing --------------------------------------------------------------------------------

    def clean(self) -> tuple[Path, ...]:
        """Remove the leftovers of interrupted writes and removals, and return their paths."""
        leftovers = [
            path
            for directory in self._directories()
            for path in _children(directory)
            if path.name.startswith((_TEMPORARY, _REMOVED))
        ]
        for path in leftovers:
            log.info("unfinished checkpoint removed", path=str(path))
            shutil.rmtree(path, ignore_errors=True)
        return tuple(leftovers)

    def write(
        self, checkpoint: Checkpoint, snapshot: Snapshot | None, keep: int = CHECKPOINTS_KEPT
    ) -> Path:
        """Write a checkpoint durably, then remove all but the job's newest ``keep``.

        An intact existing copy is not rewritten. ``snapshot`` is None if there is no state.

        Raises:
            CheckpointError: the write failed; earlier checkpoints are unaffected.
        """
        directory = self.root / _job_of(checkpoint)
        with self._write_lock:
            target = self._add(directory, checkpoint, snapshot)
            with self._wrap_removal_errors():
                self._prune(directory, max(keep, 1), target, checkpoint)
        return target

    def write_provisional(self, checkpoint: Checkpoint, snapshot: Snapshot) -> None:
        """Write a provisional result without pruning, unless the job's final state is stored.

        Raises:
            CheckpointError: the write failed.
        """
        assert checkpoint.lineage == NO_LINEAGE, "a cluster could resume from a provisional result"
        directory = self.root / _job_of(checkpoint)
        with self._write_lock:
            if not any(_is_final(stored.checkpoint) for stored in _readable(directory)):
                self._add(directory, checkpoint, snapshot)

    def drop_provisional(self, job: JobId) -> None:
        """Remove the provisional result of a job.

        Raises:
            CheckpointError: the removal failed.
        """
        with self._write_lock, self._wrap_removal_errors():
            for stored in _readable(self.root / job):
                if stored.is_provisional:
                    self._remove(stored.path)

    def remove_older(self, job: JobId) -> None:
        """Remove all but the newest checkpoint of a job; raises CheckpointError."""
        if len(_children(self.root / job)) < 2:
            return
        with self._write_lock, self._wrap_removal_errors():
            for stored in [s for s in _readable(self.root / job) if not s.is_provisional][1:]:
                self._remove(stored.path)

    # -- reading --------------------------------------------------------------------------------

    def newest(
        self,
        *,
        lineage: LineageId | None = None,
        job: JobId | None = None,
        on_damaged: OnDamaged | None = None,
    ) -> StoredCheckpoint | None:
        """Return the newest checkpoint of a lineage or job that verifies, or None.

        Within a lineage, the newest has the highest entry index; within a job, it is the one
        written last. Newer checkpoints that are damaged are passed to ``on_damaged``, or logged by
        default.
        """
        for _ in range(READ_ATTEMPTS):
            found = list(self.list_checkpoints(job, on_damaged))
            if lineage is not None:
                found = [stored for stored in found if stored.checkpoint.lineage == lineage]
                found.sort(key=lambda stored: stored.checkpoint.index, reverse=True)
            for stored in found:
                if self._verifies(stored, on_damaged):
                    return stored
                if stored.is_removed:
                    break
            else:
                break
        return None

    def open_state(self, state: StateDigest) -> Snapshot | None:
        """Return the verified file of the state with this digest; None if no checkpoint has it."""
        for stored in self.list_checkpoints():
            if stored.checkpoint.state == state:
                try:
                    return self.open(stored)
                except CheckpointError as error:
                    if not stored.is_removed:
                        _log_skipped(stored.path, error)
        return None

    def open(self, stored: StoredCheckpoint) -> Snapshot:
        """Verify and return a checkpoint's state file. Older versions' files lack a checksum.

        Raises:
            CheckpointError: the checkpoint is damaged.
        """
        path, hashes = stored.path / STATE, stored.manifest.state
        try:
            with open(path, "rb", buffering=0, opener=open_regular) as opened:
                has_size = os.fstat(opened.fileno()).st_size == hashes.bytes
                sha256 = hashlib.file_digest(opened, "sha256").hexdigest() if has_size else ""
                if sha256 != hashes.sha256:
                    raise CheckpointError(
                        f"{path} is damaged: its SHA-256 does not match the manifest"
                    )
                file = Snapshot(os.dup(opened.fileno()))
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
        arrays = self._arrays_in(stored)
        job, state = stored.checkpoint.entry.job, file.state
        if not file.has_checksum:
            state = flat_state_digest(file, arrays, hashes.state_bytes)
        elif job is None or job.spec.kind != PROGRAM:  # a program's replica checks its own arrays
            check_arrays(file, arrays, hashes.state_bytes)
        if state != stored.checkpoint.state:
            raise CheckpointError(
                f"{path} is damaged: its state digest does not match the manifest"
            )
        return file

    def load(self, stored: StoredCheckpoint) -> bytearray:
        """Return a checkpoint's flat state, as ``state_arrays`` describes it.

        The result excludes the state of a program's own optimizer. Built-in optimizer state that
        the file omits, as it does before the first step, is filled with zeros.

        Raises:
            CheckpointError: the checkpoint is damaged.
        """
        job, state_bytes = stored.checkpoint.entry.job, stored.manifest.state.state_bytes
        optional = () if job is None else job.spec.state_slots
        return read_flat_state(self.open(stored), self._arrays_in(stored), state_bytes, optional)

    def read_labels(self, stored: StoredCheckpoint) -> ModelLabels | None:
        """Return the labels and vocabulary of a checkpoint that has been loaded.

        Return None if an older version wrote the checkpoint or the job's data set has none.
        """
        text = _read_metadata(stored).get(_LABELS_KEY)
        return None if text is None else decode_labels(text)

    def baselines(self) -> dict[JobId, MajorityBaseline]:
        """Return the known majority-class baselines of the jobs with checkpoints on this node."""
        found: dict[JobId, MajorityBaseline] = {}
        for job in self.jobs():
            text = self._newest_labels(self.root / job)
            with contextlib.suppress(msgspec.DecodeError):
                if text and (baseline := baseline_from_json(text)) is not None:
                    found[job] = baseline
        return found

    def list_checkpoints(
        self, job: JobId | None = None, on_damaged: OnDamaged | None = None
    ) -> Iterator[StoredCheckpoint]:
        """Yield the checkpoints with a valid manifest, newest first, and report damaged ones.

        They are grouped by job and ordered by sequence number, so clock changes do not affect the
        order.
        """
        directories = [d for d in self._directories() if job is None or d.name == job]
        readable = (_readable(directory, on_damaged) for directory in directories)
        groups = [group for group in readable if group]
        groups.sort(key=lambda group: _job_sort_key(group[0].manifest), reverse=True)
        for group in groups:
            yield from group

    def jobs(self) -> tuple[JobId, ...]:
        """Return the sorted ids of the jobs that have a checkpoint directory."""
        names = (path.name for path in self._directories() if path.name != NO_JOB)
        return tuple(JobId(name) for name in sorted(names))

    def read(self, path: Path) -> StoredCheckpoint:
        """Read and verify the checkpoint in a directory given by the user.

        Raises:
            CheckpointError: the directory contains no checkpoint, or a damaged one.
        """
        stored = _read(path.expanduser())
        self.open(stored)
        return stored

    # -- internals ------------------------------------------------------------------------------

    def _arrays_in(self, stored: StoredCheckpoint) -> tuple[StateArray, ...]:
        job = stored.checkpoint.entry.job
        try:
            arrays = () if job is None else self._arrays_of(job.spec)
        except JobError as error:
            path = stored.path / STATE
            raise CheckpointError(f"{path} cannot be used on this node: {error}") from error
        return arrays if stored.manifest.state.state_bytes else ()

    def _newest_labels(self, directory: Path) -> str:
        """Return the serialized labels and vocabulary of a job's newest checkpoint, or ""."""
        for stored in _readable(directory)[:1]:
            with contextlib.suppress(CheckpointError):
                return _read_metadata(stored).get(_LABELS_KEY, "")
        return ""

    def _add(self, directory: Path, checkpoint: Checkpoint, snapshot: Snapshot | None) -> Path:
        target = directory / _name_of(checkpoint)
        try:
            if not self._is_intact(target):
                make_parents(directory)
                self._write(directory, target, checkpoint, snapshot)
        except OSError as error:
            raise _write_error(target, error) from error
        except JobError as error:
            raise CheckpointError(f"the checkpoint {target} cannot be written: {error}") from error
        return target

    @contextlib.contextmanager
    def _wrap_removal_errors(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            reason = f"older checkpoints cannot be removed from {self.root}: {error.strerror}"
            raise CheckpointError(reason, hint=_hint(self.root, error)) from error

    def _write(
        self, directory: Path, target: Path, checkpoint: Checkpoint, snapshot: Snapshot | None
    ) -> None:
        if checkpoint.state != (b"" if snapshot is None else snapshot.state):
            raise CheckpointError("the state to be written does not match the checkpoint's digest")
        job = checkpoint.entry.job
        if snapshot is None:
            metadata = {} if job is None else {"job": job.spec.id, "round": str(job.next_round)}
            header = encode_header({"__metadata__": {"format": "greedw"} | metadata})
            content: list[memoryview] | Snapshot = [memoryview(header)]
        else:
            try:
                snapshot.verify()  # a damaged state must not replace a good checkpoint
            except CheckpointError as error:
                message = f"the state to be written is damaged: {error}"
                raise CheckpointError(
                    message, hint="check this machine's disk and memory"
                ) from error
            content = snapshot
        sha256, nbytes = hashlib.sha256(), 0
        for piece in content.pieces() if isinstance(content, Snapshot) else content:
            sha256.update(piece)
            nbytes += len(piece)
        hashes = FileHashes(
            name=STATE,
            bytes=nbytes,
            sha256=sha256.hexdigest(),
            state_bytes=0 if job is None or snapshot is None else self._bytes_of(job.spec),
            state_xxh3_128=checkpoint.state.hex(),
        )
        written_s = int(time.time())
        manifest = describe(checkpoint, hashes, number=self._next_number(), written_s=written_s)
        if target.exists():  # an existing copy is damaged: ``_add`` skips intact ones
            self._remove(target)
        publish_directory(
            target,
            {STATE: content, MANIFEST: [memoryview(as_json(manifest))]},
            temporary=directory / f"{_TEMPORARY}{target.name}",
            on_step=self._on_step,
            write_bytes=self._write_bytes,
        )

    def _next_number(self) -> int:
        """Return a sequence number above all stored ones, including copies from other nodes."""
        manifests = (p / MANIFEST for job in self._directories() for p in _children(job))
        return max(GLOBAL_NUMBER_MIN, 1 + max(map(read_sequence_number, manifests), default=0))

    def _prune(self, directory: Path, keep: int, new_path: Path, checkpoint: Checkpoint) -> None:
        """Remove old and damaged checkpoints. Call only after a new one is durable."""
        found = _readable(directory)
        committed = [stored.path for stored in found if not stored.is_provisional]
        provisional = [
            stored.path for stored in found if stored.is_provisional and not _is_final(checkpoint)
        ]
        kept = {new_path, *committed[:keep], *provisional}
        for path in _children(directory):
            if path not in kept and not path.name.startswith((_TEMPORARY, _REMOVED)):
                self._remove(path)

    def _remove(self, path: Path) -> None:
        temporary = path.with_name(f"{_REMOVED}{path.name}")
        remove_directory(path, temporary=temporary, on_step=self._on_step)

    def _is_intact(self, path: Path) -> bool:
        if not path.is_dir():
            return False
        try:
            self.read(path)
        except CheckpointError as error:
            _log_skipped(path, error)
            return False
        return True

    def _verifies(self, stored: StoredCheckpoint, on_damaged: OnDamaged | None = None) -> bool:
        try:
            self.open(stored)
        except CheckpointError as error:
            if not stored.is_removed:
                (on_damaged or _log_skipped)(stored.path, error)
            return False
        return True

    def _directories(self) -> list[Path]:
        return [path for path in _children(self.root) if path.is_dir()]


def _job_sort_key(newest: Manifest) -> tuple[int, int]:
    """Return the sort key that orders jobs by their newest checkpoints."""
    if newest.number >= GLOBAL_NUMBER_MIN:
        return newest.number, 0
    return 0, newest.written_s


def _readable(directory: Path, on_damaged: OnDamaged | None = None) -> list[StoredCheckpoint]:
    """Return the checkpoints of one job that have valid manifests, newest first."""
    found: list[StoredCheckpoint] = []
    failed: dict[Path, CheckpointError] = {}
    for _ in range(READ_ATTEMPTS):
        found, failed = [], {}
        for path in _children(directory):
            if path.name.startswith((_TEMPORARY, _REMOVED)):
                continue
            try:
                found.append(_read(path))
            except CheckpointError as error:
                failed[path] = error
        if all(map(os.path.lexists, failed)):
            break
    for path, reason in failed.items():
        if os.path.lexists(path):
            (on_damaged or _log_skipped)(path, reason)
    return sorted(
        found, key=lambda stored: (stored.is_provisional, stored.manifest.number), reverse=True
    )


def _read(path: Path) -> StoredCheckpoint:
    """Read the manifest in a checkpoint directory.

    Raises:
        CheckpointError: the manifest is missing or damaged.
    """
    file = path / MANIFEST
    try:
        data = read_regular(file, MANIFEST_BYTES_MAX)
    except FileNotFoundError:
        raise CheckpointError(f"{path} contains no checkpoint: there is no {MANIFEST}") from None
    except OSError as error:
        raise CheckpointError(f"{file} cannot be read: {error.strerror}") from error
    try:
        manifest, checkpoint = parse(data)
    except CheckpointError as error:
        raise CheckpointError(f"{file}: {error}") from error
    return StoredCheckpoint(path, checkpoint, manifest)


def _read_metadata(stored: StoredCheckpoint) -> dict[str, str]:
    """Return the header entries of a checkpoint's state file; raises CheckpointError."""
    path = stored.path / STATE
    try:
        return Snapshot(open_regular(path)).metadata
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    except CheckpointError as error:
        raise CheckpointError(f"{path}: {error}") from error


def _log_skipped(path: Path, error: CheckpointError) -> None:
    log.warning("damaged checkpoint skipped", path=str(path), reason=str(error))


def _children(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        log.warning("checkpoints cannot be listed", path=str(directory), reason=error.strerror)
        return []


def _job_of(checkpoint: Checkpoint) -> str:
    job = checkpoint.entry.job
    return NO_JOB if job is None else job.spec.id


def _is_final(checkpoint: Checkpoint) -> bool:
    job = checkpoint.entry.job
    return job is not None and job.phase is JobPhase.FINISHED


def _name_of(checkpoint: Checkpoint) -> str:
    """Return the directory name. The entry id separates lineages with equal index and state."""
    state = checkpoint.state.hex() or "none"
    return f"{checkpoint.index:010}-{state}-{checkpoint.entry.id().hex()[:8]}"


def _write_error(target: Path, error: OSError) -> CheckpointError:
    # The message omits the checkpoint's name, so that repeated failures are reported only once.
    directory = target.parent.parent
    reason = os.strerror(error.errno) if error.errno else str(error)
    message = f"checkpoints cannot be written to {directory}: {reason}"
    return CheckpointError(message, hint=_hint(directory, error))


def _hint(directory: Path, error: OSError) -> str:
    if error.errno in _DISK_FULL_ERRNOS:
        return f"free up space on the file system of {directory}"
    if error.errno == errno.EROFS:
        return f"the file system of {directory} is read-only: check the kernel log and remount it"
    if error.errno == errno.EIO:
        return f"the disk that contains {directory} is failing: check the kernel log and replace it"
    return f"check the permissions of {directory}"
