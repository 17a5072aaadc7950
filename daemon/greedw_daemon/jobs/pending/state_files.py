"""A script's own states in the store of its run. The functions block."""

from collections.abc import Container
from pathlib import Path

import xxhash

from greedw_daemon.runs.directory import DIRECTORY
from greedw_daemon.runs.script_files import OWN_STATE_PREFIX
from greedw_daemon.store.entries import script_entry
from greedw_daemon.store.local import LocalStore
from greedw_p2p.compute.snapshot import PIECE_BYTES
from greedw_p2p.errors import DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.wire.pending_messages import ScriptState


def state_name(job: JobId, step: int) -> str:
    """Return the name of a pending job's state in its run's entry."""
    return f"{OWN_STATE_PREFIX}{job}-{step}"


def store_state(store: LocalStore, run: JobId, job: JobId, step: int, source: Path) -> ScriptState:
    """Link a script's file into the store; raises OSError and DataSetError."""
    if not source.resolve().is_relative_to((store.state_dir / DIRECTORY).resolve()):
        raise DataSetError(f"{source} is not a file of a run")
    path = store.put(script_entry(run), state_name(job, step), source)
    return ScriptState(step, _checksum_of(path))


def verify_state(state: ScriptState, path: Path) -> None:
    """Raise PeerError unless a fetched file is the announced one."""
    if _checksum_of(path) != state.checksum:
        raise PeerError("the received state does not match its checksum")


def delete_states(store: LocalStore, run: JobId, job: JobId, keep: Container[int] = ()) -> None:
    """Delete a pending job's states, except those of some steps."""
    entry = script_entry(run)
    for path in store.path(entry).glob(f"{OWN_STATE_PREFIX}{job}-*"):
        if int(path.name.rpartition("-")[2]) not in keep:
            store.delete(entry, path.name)


def _checksum_of(path: Path) -> ContentDigest:
    checksum = xxhash.xxh3_128()
    with path.open("rb", buffering=0) as file:
        while piece := file.read(PIECE_BYTES):
            checksum.update(piece)
    return ContentDigest(checksum.digest())
