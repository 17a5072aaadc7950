"""The files in a state directory, grouped by job, and their removal at a user's request.

All functions and methods block. They need no free disk space.
"""

import os
import stat
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.checkpoints.own_weights import DIRECTORY as WEIGHTS_DIRECTORY
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.cleaning.stored_item import StoredItem
from greedw_daemon.cleaning.whole_run_files import WholeRunFiles
from greedw_daemon.cluster.state_dir import IDENTITY, Identity, StateDir
from greedw_daemon.cluster.state_files import remove_tree, write_file
from greedw_daemon.history.curves import DIRECTORY as METRICS_DIRECTORY
from greedw_daemon.programs.environments.cache import EnvironmentCache
from greedw_daemon.programs.environments.client import DIRECTORY as ENVIRONMENTS_DIRECTORY
from greedw_daemon.programs.files import ENVIRONMENT_LINK
from greedw_daemon.runs.directory import DIRECTORY as RUNS_DIRECTORY
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.store.entries import (
    ALL_STEPS,
    RELEASED,
    Entry,
    Kind,
    job_entries,
    list_entries,
    model_entry,
    program_entry,
    queue_entry,
    script_entry,
    working_copy_entry,
)
from greedw_daemon.store.implied_pins import programs_by_job, unreleased_jobs
from greedw_daemon.store.local import LocalStore
from greedw_daemon.whole_runs.directories import sent_pin_owner
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, Exit, MalformedMessageError, StateDirError
from greedw_p2p.ids import NodeId

CACHES: Final = "caches"
SHARED: Final = "shared"
"""Names of the items that are not jobs: the files that no job needs, and those that some do."""

_CACHE_KINDS: Final = (
    Kind.WORKING_COPY,
    Kind.MODEL,
    Kind.PROGRAM,
    Kind.DATA,
    Kind.PROJECT_COPY,
    Kind.SPARE,
)


class StorageInventory:
    """The contents of a state directory at one time."""

    def __init__(
        self, store: LocalStore, active: Mapping[str, str] | None, peers: Collection[NodeId] = ()
    ) -> None:
        """Read the directory.

        Args:
            store: the directory's file store.
            active: the state of each job or run in progress; None if only the disk can tell.
            peers: the connected nodes.

        Raises:
            StateDirError: the directory's records are unreadable.
        """
        self._store, state_dir = store, store.state_dir
        checkpoints, records = CheckpointStore(state_dir), _records_of(state_dir)
        self._checkpoints_root = checkpoints.root
        self._checkpoints = list(
            checkpoints.list_checkpoints(on_damaged=lambda _path, _error: None)
        )
        self._restart = _restart_checkpoint(records, self._checkpoints)
        self._environments = EnvironmentCache(state_dir / ENVIRONMENTS_DIRECTORY)
        self._programs, self._runs = programs_by_job(state_dir), _runs_by_job(state_dir)
        self._incomplete = unreleased_jobs(state_dir) | {
            record.id
            for run, record in RunDirectory.all(state_dir)
            if record.id and not run.is_closed()
        }
        self._unfinished_entries = set[Entry]()
        if active is None:
            specs = _unfinished_specs(records, self._restart)
            for spec in specs:
                self._unfinished_entries |= job_entries(spec)
            active = {job: "waiting for the cluster" for s in specs for job in (s.id, s.run) if job}
        history = records.history()
        self._refusals: dict[str, str] = {
            run.id: f"its script is running on {run.machine}"
            for run in (() if history is None else history.runs)
            if run.state is RunState.RUNNING and run.origin in peers
        }
        self._refusals |= {
            job: "its script is running"
            for job, runs in self._runs.items()
            if any(run.is_running() for run in runs)
        }
        self._refusals |= {job: f"it is {state}" for job, state in active.items()}
        self._whole = WholeRunFiles(state_dir)
        self._refusals |= self._whole.refusals
        closed = {run.id for run in (() if history is None else history.runs) if run.is_closed}
        self._incomplete |= self._whole.unfinished_trainings - closed
        recorded = (record.state for record in (() if history is None else history.jobs))
        states = filter(None, (*recorded, *(one.checkpoint.entry.job for one in self._checkpoints)))
        self._continued: dict[str, str] = {
            state.spec.id: run for state in states if (run := state.spec.continued_run)
        }
        for job, run_id in self._continued.items():
            if run_id in self._refusals:
                self._refusals.setdefault(job, f"its run {run_id} has not ended")
        self._metrics = defaultdict[str, list[Path]](list)
        for path in (state_dir / METRICS_DIRECTORY).glob("[!.]*"):
            self._metrics[path.name.partition(".")[0]].append(path)
        stored = (Path(entry).name for entry in list_entries(state_dir, Kind.QUEUE, Kind.SCRIPT))
        own = (path.name for path in (state_dir / WEIGHTS_DIRECTORY).glob("*"))
        self._jobs = sorted(
            {*checkpoints.jobs(), *self._runs, *self._metrics, *stored, *own, *self._whole.others}
        )

    def items(self) -> list[StoredItem]:
        """Return the items that have files: the jobs, then ``SHARED`` and ``CACHES``."""
        store, seen = self._store, set[tuple[int, int]]()

        def sizes(**parts: Iterable[Path]) -> dict[str, int]:
            return {part: size for part, paths in parts.items() if (size := _size(paths, seen))}

        items = [self._job_item(job, sizes(**self._paths_of(job))) for job in self._jobs]
        with store.pinning(*self._unfinished_entries):
            pinned = store.pinned()
        data, programs = (list_entries(store.state_dir, kind) for kind in (Kind.DATA, Kind.PROGRAM))
        shared = sizes(
            data=map(store.path, pinned.intersection(data)),
            program=map(store.path, pinned.intersection(programs)),
            environments=self._needed_environments(pinned),
            projects=self._whole.used_copies,
        )
        unused = sizes(
            data=map(store.path, data),
            program=map(store.path, programs),
            environments=[self._environments.directory],
            projects=[
                *self._whole.copies,
                *map(store.path, list_entries(store.state_dir, Kind.SPARE)),
            ],
        )
        items.append(StoredItem(SHARED, shared, "the jobs above", "jobs need these files"))
        items.append(StoredItem(CACHES, unused, "a faster start of later jobs, and resume"))
        return [item for item in items if item.parts]

    def remove(self, names: Collection[str], release: Callable[[str], object]) -> None:
        """Remove items. ``release`` is called for each job whose run is given up.

        Raises:
            DaemonError: an item is unknown or in use, and nothing was removed; or a file cannot be
                deleted.
        """
        jobs = [name for name in names if name != CACHES]
        for job in jobs:
            if job in self._refusals or job not in self._jobs:
                raise refusal_error(job, self._refusals.get(job, "it is not stored"))
        with self._store.pinning(*self._unfinished_entries):
            for job in jobs:
                self._remove_job(job)
                if job in self._incomplete:
                    release(job)
            if CACHES in names:
                self._store.evict(_CACHE_KINDS)
                self._environments.remove_unused(self._needed_environments(self._store.pinned()))

    def _job_item(self, job: str, parts: dict[str, int]) -> StoredItem:
        states = (stored.checkpoint.entry.job for stored in self._checkpoints)
        rounds = [state.next_round for state in states if state and state.spec.id == job]
        is_restart = self._restart is not None and self._restart.path.parent.name == job
        purposes = {
            "completing its script": job in self._incomplete,
            "export and resume": bool(rounds),
            "export": "weights" in parts and not rounds,
            "its project": "results" in parts,
            "a restart of the cluster": is_restart,
        }
        kept_for = "; ".join(text for text, applies in purposes.items() if applies)
        return StoredItem(
            job,
            parts,
            kept_for or ("its training" if job in self._refusals else "its output and charts"),
            self._refusals.get(job, ""),
            job in self._incomplete,
            max(rounds, default=None),
            is_restart,
            run=self._continued.get(job),
        )

    def _paths_of(self, job: str) -> dict[str, list[Path]]:
        store, program = self._store, self._programs.get(job)
        results = {
            path for path in store.path(script_entry(job)).glob("*") if path.name != RELEASED
        }
        states = {path for path in results if path.suffix == ".safetensors"}
        own = OwnWeightFiles(store.state_dir, job)
        return {
            "checkpoints": list((self._checkpoints_root / job).glob("*")),
            "weights": [own.state],
            "kept_states": list(states),
            "initial_state": [store.path(queue_entry(job))],
            "program": [] if program is None else [store.path(program_entry(program))],
            "metrics": [*self._metrics[job], *(results - states)],
            "results": self._whole.results[job],
            "output": [
                own.path,
                *(run.path for run in self._runs.get(job, ())),
                *self._whole.others[job],
            ],
        }

    def _remove_job(self, job: str) -> None:
        store, paths = self._store, self._paths_of(job)
        del paths["program"]  # other jobs may need it
        kept = None if self._restart is None else self._restart.path
        for path in (path for group in paths.values() for path in group if path != kept):
            remove_tree(path)
            if os.path.lexists(path):
                raise DaemonError(f"{path} cannot be deleted", hint="check its permissions")
        with suppress(OSError):
            (self._checkpoints_root / job).rmdir()
        if job in self._incomplete:
            try:
                self._record_release(job)
            except (OSError, StateDirError):
                store.delete(script_entry(job))
        store.release(sent_pin_owner(job))
        if job not in self._continued:  # the pin belongs to the whole run
            store.release_durable(script_entry(job))
        if (program := self._programs.get(job)) is not None:
            own = model_entry(program, job), program_entry(program), working_copy_entry(program)
            store.evict(_CACHE_KINDS, lambda entry: entry in own)

    def _record_release(self, job: str) -> None:
        """Write the release that the daemon repeats to the members that connect later."""
        directory, owner = self._store.path(script_entry(job)), self._store.state_dir.stat()
        for path in (directory.parent, directory):
            with suppress(FileExistsError):
                path.mkdir(mode=0o700)
                os.lchown(path, owner.st_uid, -1)  # the command may run as root
        write_file(directory / RELEASED, str(ALL_STEPS).encode())

    def _needed_environments(self, pinned: Iterable[Entry]) -> set[Path]:
        """Return the environments that a process uses, or that a pinned program links to."""
        needed = self._environments.in_use()
        for entry in pinned:
            with suppress(OSError):
                python = self._store.path(entry, ENVIRONMENT_LINK).readlink()
                needed.add(self._environments.directory / python.parent.parent.name)
        return needed


def refusal_error(name: str, refusal: str) -> DaemonError:
    """Return the error for an item that cannot be removed."""
    hint = "remove these jobs first" if name == SHARED else f"to end it: greedw stop {name}"
    return DaemonError(f"{name} cannot be removed: {refusal}", hint=hint, exit_code=Exit.REFUSED)


def _records_of(state_dir: Path) -> StateDir:
    """Return a view for reading only. ``StateDir.open`` would lock the directory and write."""
    try:
        identity = msgspec.json.decode((state_dir / IDENTITY).read_bytes(), type=Identity)
    except (OSError, msgspec.DecodeError) as error:
        raise StateDirError(f"{state_dir} is not a readable state directory: {error}") from error
    return StateDir(state_dir, -1, identity)


def _restart_checkpoint(
    records: StateDir, checkpoints: Collection[StoredCheckpoint]
) -> StoredCheckpoint | None:
    """Return the checkpoint that the node boots from. An older one could revive an ended job."""
    if (durable := records.consensus_state()) is None:
        return None
    for lineage in (durable.lineage, *(one.lineage for one in reversed(durable.ancestors))):
        if found := [stored for stored in checkpoints if stored.checkpoint.lineage == lineage]:
            return max(found, key=lambda stored: stored.checkpoint.index)
    return None


def _unfinished_specs(records: StateDir, restart: StoredCheckpoint | None) -> list[JobSpec]:
    """Return the jobs that were queued or running when the daemon exited."""
    durable = records.consensus_state()
    specs = [job.spec for job in (() if durable is None else durable.queue)]
    job = None if restart is None else restart.checkpoint.entry.job
    return [*specs, job.spec] if job is not None and job.phase is JobPhase.RUNNING else specs


def _runs_by_job(state_dir: Path) -> dict[str, list[RunDirectory]]:
    """Return the runs. A run without an id is listed under the name of its directory."""
    runs: dict[str, list[RunDirectory]] = {}
    for path in filter(Path.is_dir, (state_dir / RUNS_DIRECTORY).glob("*")):
        run, job = RunDirectory(path), ""
        with suppress(OSError, MalformedMessageError):
            job = run.read().id
        runs.setdefault(job or path.name, []).append(run)
    return runs


def _size(paths: Iterable[Path], seen: set[tuple[int, int]]) -> int:
    """Return the size of the files at and below some paths, except those that were ``seen``."""
    nbytes, pending = 0, list(paths)
    while pending:
        with suppress(OSError):
            status = (path := pending.pop()).lstat()
            if (key := (status.st_dev, status.st_ino)) in seen:
                continue
            seen.add(key)
            if stat.S_ISDIR(status.st_mode):
                pending += path.iterdir()
            else:
                nbytes += status.st_size
    return nbytes
