"""Conversions between a job's flat state and its snapshot."""

from functools import partial
from pathlib import Path

from greedw_daemon.checkpoints.arrays import read_flat_state
from greedw_daemon.checkpoints.store import CheckpointStore, flat_state_bytes
from greedw_daemon.worker.snapshot_files import store_snapshot
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.compute.snapshot import Snapshot, SnapshotArray, SnapshotContent, pieces_of
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.registry import state_arrays
from greedw_p2p.reduction.content import state_digest

Buffer = bytes | bytearray | memoryview


def snapshot_of(spec: JobSpec, state: Buffer, labels: str = "") -> Snapshot:
    """Return the snapshot of a flat state, in memory."""
    view = memoryview(state).cast("B")
    arrays = [
        SnapshotArray(a.name, a.dtype, a.shape, partial(pieces_of, view[a.offset :][: a.nbytes]))
        for a in state_arrays(spec)
    ]
    content = SnapshotContent(arrays, {"legend": labels} if labels else {})
    return store_snapshot(None, content, state_digest(view))


def flat_state(spec: JobSpec, snapshot: object) -> bytes:
    """Return the flat state in a snapshot."""
    assert isinstance(snapshot, Snapshot)
    snapshot.verify()
    return bytes(read_flat_state(snapshot, state_arrays(spec), flat_state_bytes(spec)))


def file_bytes(snapshot: Snapshot) -> bytes:
    return bytes(snapshot.read(0, snapshot.nbytes))


def filled_state(spec: JobSpec, byte: int) -> bytes:
    """Return a flat state whose arrays consist of one byte value."""
    state = bytearray(flat_state_bytes(spec))
    for array in state_arrays(spec):
        state[array.offset : array.offset + array.nbytes] = bytes([byte]) * array.nbytes
    return bytes(state)


def write_state(
    store: CheckpointStore, checkpoint: Checkpoint, state: Buffer, labels: str = ""
) -> Path:
    """Write a checkpoint of a flat state."""
    assert checkpoint.entry.job is not None
    return store.write(checkpoint, snapshot_of(checkpoint.entry.job.spec, state, labels))
