"""The checkpoint store on this node's disk.

Each checkpoint is a directory::

    checkpoints/<job>/<entry>-<state digest>-<entry id>/state.safetensors
                                                        manifest.json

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

from greedw_daemon.checkpoints.arrays import (
    fits_header,
    from_safetensors,
    read_metadata,
    to_safetensors,
)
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
from greedw_p2p.errors import CheckpointError, JobError
from greedw_p2p.ids import JobId, LineageId, StateDigest
from greedw_p2p.jobs.job import StateArray
from greedw_p2p.jobs.model_labels import (
    MajorityBaseline,
    ModelLabels,
    baseline_from_json,
    decode_labels,
)
from greedw_p2p.jobs.registry import state_arrays
from greedw_p2p.jobs.spec import JobPhase, JobSpec
from greedw_p2p.limits import CHECKPOINTS_KEPT, MIB
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.reduction.content import state_digest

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
_MANIFEST_BYTES_MAX: Final = 32 * MIB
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


class CheckpointStore:
    """The checkpoints of one node. Writers are serialized by a lock; readers take none."""

    def __init__(
        self,
        state_dir: Path,
        *,
        arrays_of: Callable[[JobSpec], tuple[StateArray, ...]] = state_arrays,
        on_step: OnStep = no_hook,
        write_bytes: int = WRITE_BYTES,
    ) -> None:
        """Open the store in ``state_dir``. The keyword arguments are hooks for tests."""
        self.root = state_dir / DIRECTORY
        self._arrays_of = arrays_of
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
        self,
        checkpoint: Checkpoint,
        state: bytes | memoryview,
        keep: int = CHECKPOINTS_KEPT,
        model_labels: str = "",
    ) -> Path:
        """Write a checkpoint durably, then remove all but the job's newest ``keep``.

        An intact existing copy is not rewritten. ``model_labels`` is the job's serialized labels
        and vocabulary (``greedw_p2p.jobs.model_labels``); if empty, it is copied from the job's
        previous checkpoint.

        Raises:
            CheckpointError: the write failed; earlier checkpoints are unaffected.
        """
        directory = self.root / _job_of(checkpoint)
        with self._write_lock:
            target = self._add(directory, checkpoint, memoryview(state), model_labels)
            with self._wrap_removal_errors():
                self._prune(directory, max(keep, 1), target, checkpoint)
        return target

    def write_provisional(
        self, checkpoint: Checkpoint, state: memoryview, model_labels: str = ""
    ) -> None:
        """Write a provisional result without pruning, unless the job's final state is stored.

        Raises:
            CheckpointError: the write failed.
        """
        assert checkpoint.lineage == NO_LINEAGE, "a cluster could resume from a provisional result"
        directory = self.root / _job_of(checkpoint)
        with self._write_lock:
            if not any(_is_final(stored.checkpoint) for stored in _readable(directory)):
                self._add(directory, checkpoint, state, model_labels)

    def drop_provisional(self, job: JobId) -> None:
        """Remove the provisional result of a job.

        Raises:
            CheckpointError: the removal failed.
        """
        with self._write_lock, self._wrap_removal_errors():
            for stored in _readable(self.root / job):
                if stored.is_provisional:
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

    def find(self, state: StateDigest) -> StoredCheckpoint | None:
        """Return a verified checkpoint whose state has this digest, or None."""
        candidates = (
            stored for stored in self.list_checkpoints() if stored.checkpoint.state == state
        )
        return next((stored for stored in candidates if self._verifies(stored)), None)

    def state_of(self, state: StateDigest) -> bytearray | None:
        """Return the bytes of the state with this digest, or None if no checkpoint has it."""
        for stored in self.list_checkpoints():
            if stored.checkpoint.state == state:
                try:
                    return self.load(stored)
                except CheckpointError as error:
                    if not stored.is_removed:
                        _log_skipped(stored.path, error)
        return None

    def load(self, stored: StoredCheckpoint) -> bytearray:
        """Return a checkpoint's state, byte for byte as it was written.

        Raises:
            CheckpointError: the checkpoint is damaged.
        """
        path, hashes = stored.path / STATE, stored.manifest.state
        try:
            data = path.read_bytes()
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
        if (len(data), hashlib.sha256(data).hexdigest()) != (hashes.bytes, hashes.sha256):
            raise CheckpointError(f"{path} is damaged: its SHA-256 does not match the manifest")
        job = stored.checkpoint.entry.job
        try:
            arrays = () if job is None else self._arrays_of(job.spec)
        except JobError as error:
            raise CheckpointError(f"{path} cannot be used on this node: {error}") from error
        state = from_safetensors(data, arrays if hashes.state_bytes else (), hashes.state_bytes)
        if state_digest(state) != stored.checkpoint.state:
            raise CheckpointError(
                f"{path} is damaged: its state digest does not match the manifest"
            )
        return state

    def read_labels(self, stored: StoredCheckpoint) -> ModelLabels | None:
        """Return the labels and vocabulary of a checkpoint that has been loaded.

        Return None if an older version wrote the checkpoint or the job's data set has none.
        """
        text = read_metadata(stored.path / STATE).get(_LABELS_KEY)
        return None if text is None else decode_labels(text)

    def baselines(self) -> dict[JobId, MajorityBaseline]:
        """Return the known majority-class baselines of the jobs with checkpoints on this node."""
        found: dict[JobId, MajorityBaseline] = {}
        for job in self.jobs():
            text = self._previous_labels(self.root / job)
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
        self.load(stored)
        return stored

    # -- internals ------------------------------------------------------------------------------

    def _previous_labels(self, directory: Path) -> str:
        """Return the serialized labels and vocabulary of a job's newest checkpoint, or "".

        A machine that fetches a job's final state may not have the job's data set anymore.
        """
        for stored in _readable(directory)[:1]:
            with contextlib.suppress(
                CheckpointError
            ):  # if damaged, write the next checkpoint without labels
                return read_metadata(stored.path / STATE).get(_LABELS_KEY, "")
        return ""

    def _add(
        self, directory: Path, checkpoint: Checkpoint, state: memoryview, model_labels: str
    ) -> Path:
        target = directory / _name_of(checkpoint)
        try:
            if not self._is_intact(target):
                make_parents(directory)
                model_labels = model_labels or self._previous_labels(directory)
                self._write(directory, target, checkpoint, state, model_labels)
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
        self,
        directory: Path,
        target: Path,
        checkpoint: Checkpoint,
        state: memoryview,
        model_labels: str,
    ) -> None:
        if state_digest(state) != checkpoint.state:
            raise CheckpointError("the state to be written does not match the checkpoint's digest")
        job = checkpoint.entry.job
        arrays = () if job is None or not state else self._arrays_of(job.spec)
        metadata = {"job": job.spec.id, "round": str(job.next_round)} if job is not None else {}
        # Two million words fit in the header, unless the text contains embedded files.
        metadata |= (
            {_LABELS_KEY: model_labels} if model_labels and fits_header(model_labels) else {}
        )
        pieces = to_safetensors(state, arrays, {"format": "greedw"} | metadata)
        sha256 = hashlib.sha256()
        for piece in pieces:
            sha256.update(piece)
        hashes = FileHashes(
            name=STATE,
            bytes=sum(map(len, pieces)),
            sha256=sha256.hexdigest(),
            state_bytes=len(state),
            state_xxh3_128=checkpoint.state.hex(),
        )
        written_s = int(time.time())
        manifest = describe(checkpoint, hashes, number=self._next_number(), written_s=written_s)
        if target.exists():  # damaged, or it would not be rewritten
            self._remove(target)
        publish_directory(
            target,
            {STATE: pieces, MANIFEST: [memoryview(as_json(manifest))]},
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
            self.load(stored)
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
        with file.open("rb") as opened:
            data = opened.read(_MANIFEST_BYTES_MAX + 1)
    except FileNotFoundError:
        raise CheckpointError(f"{path} contains no checkpoint: there is no {MANIFEST}") from None
    except OSError as error:
        raise CheckpointError(f"{file} cannot be read: {error.strerror}") from error
    if len(data) > _MANIFEST_BYTES_MAX:
        raise CheckpointError(f"{file} is far too large")
    try:
        manifest, checkpoint = parse(data)
    except CheckpointError as error:
        raise CheckpointError(f"{file}: {error}") from error
    return StoredCheckpoint(path, checkpoint, manifest)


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
