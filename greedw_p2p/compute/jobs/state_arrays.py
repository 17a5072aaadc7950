"""Snapshots of a state that is one flat buffer on the host."""

from collections.abc import Sequence
from functools import partial

from greedw_p2p.compute.jobs.job import StateArray, StateBytes
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotArray, SnapshotContent, pieces_of


def describe_arrays(state: StateBytes, arrays: Sequence[StateArray]) -> SnapshotContent:
    """Describe a state for ``write_snapshot``."""
    stops = [0, *(array.offset + array.nbytes for array in arrays)]
    gaps = zip(stops, [*(array.offset for array in arrays), len(state)], strict=True)
    assert not any(state[a:b].any() for a, b in gaps), "the arrays describe the whole state"
    return SnapshotContent(
        [
            SnapshotArray(a.name, a.dtype, a.shape, partial(pieces_of, _bytes_of(state, a)))
            for a in arrays
        ]
    )


def load_arrays(
    state: StateBytes, arrays: Sequence[StateArray], snapshot: Snapshot, on_piece: OnPiece
) -> None:
    """Read arrays from a snapshot into a state; raises CheckpointError."""
    for array in arrays:
        snapshot.require_array(array.name, array.dtype, array.shape)
        offset = 0
        for piece in pieces_of(_bytes_of(state, array)):
            snapshot.read_array(array.name, piece, offset)
            offset += len(piece)
            on_piece()


def _bytes_of(state: StateBytes, array: StateArray) -> memoryview:
    return state[array.offset : array.offset + array.nbytes].data
