"""A process that is killed while it writes a checkpoint; run by test_checkpoints.

The process reads ``DIRECTORY STEP`` lines and forks a child for each. The child writes checkpoint 2
into the state directory and sends itself SIGKILL before disk step number STEP. The child prints one
line: the step at which it died, or "done".
"""

import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from greedw_daemon.checkpoints.files import DiskStep
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.worker.snapshot_files import store_snapshot
from greedw_p2p.cluster.log.audit import AuditTrail
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.ledger import genesis
from greedw_p2p.compute.jobs.job import StateArray
from greedw_p2p.compute.snapshot import Snapshot, SnapshotArray, SnapshotContent, pieces_of
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import (
    ContentDigest,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    NodeId,
    StateDigest,
)
from greedw_p2p.plan.fold import genesis_view
from tests.support.specs import make_spec

JOB = JobId("job-1")
LINEAGE = LineageId("a" * 32)
ARRAYS = (StateArray("weights", (30, 8), 64), StateArray("velocity.weights", (30, 8), 1088))
STATE_BYTES = 2112
"""Size of two arrays of 960 bytes each, plus the 64-byte gaps around them."""

WRITE_BYTES = 600
LAYOUT_HOOKS: dict[str, Any] = {"arrays_of": lambda _: ARRAYS, "bytes_of": lambda _: STATE_BYTES}
"""The arguments of a ``CheckpointStore`` for these states."""


def state_bytes(index: int) -> bytes:
    """Return a state that is unique to the index and is zero outside the arrays."""
    state = bytearray(STATE_BYTES)
    for array in ARRAYS:
        for offset in range(array.offset, array.offset + array.nbytes, 4):
            state[offset : offset + 4] = (index * 7919 + offset).to_bytes(4, "little")
    return bytes(state)


def snapshot_at(index: int, labels: str = "") -> Snapshot:
    """Return the snapshot of ``state_bytes(index)``."""
    state = memoryview(state_bytes(index))
    arrays = [
        SnapshotArray(a.name, a.dtype, a.shape, partial(pieces_of, state[a.offset :][: a.nbytes]))
        for a in ARRAYS
    ]
    content = SnapshotContent(arrays, {"legend": labels} if labels else {})
    return store_snapshot(None, content, checkpoint_at(index).state)


def checkpoint_at(
    index: int, *, job: JobId | None = JOB, lineage: LineageId = LINEAGE
) -> Checkpoint:
    """Return the checkpoint for an entry index; its state is ``state_bytes(index)``."""
    config = Config((Member(NodeId("1" * 32), Incarnation(3), "a", Address("127.0.0.1", 7946)),))
    state = StateDigest(xxhash.xxh3_128(state_bytes(index)).digest() if job else b"")
    entry = msgspec.structs.replace(
        genesis(lineage, config), index=EntryIndex(index), job=_job(job, index)
    )
    trail = None if job is None else AuditTrail(job)
    return Checkpoint(entry, genesis_view(config), state, trail)


def _job(job: JobId | None, index: int) -> JobState | None:
    if job is None:
        return None
    spec = make_spec(
        id=job,
        kind="mnist-2nn",
        data_dir="",
        data_digest=ContentDigest(b"data"),
        samples=100,
        held_out=10,
        epochs=10,
        batch=10,
        learning_rate=0.1,
        momentum=0.9,
        seed=1,
    )
    started = JobState.started(spec, StateDigest(b"first"))
    return msgspec.structs.replace(started, next_round=index, loss=0.5)


def _write_until_killed(state_dir: Path, at: int, report_fd: int) -> None:
    steps = 0

    def on_step(step: DiskStep, _path: Path) -> None:
        nonlocal steps
        if steps == at:
            os.write(report_fd, f"{step.value}\n".encode())
            os.kill(os.getpid(), signal.SIGKILL)
        steps += 1

    store = CheckpointStore(state_dir, **LAYOUT_HOOKS, on_step=on_step, write_bytes=WRITE_BYTES)
    store.write(checkpoint_at(2), snapshot_at(2), keep=1)
    os.write(report_fd, b"done\n")


def main() -> None:
    """Handle requests until the end of standard input."""
    for line in sys.stdin:
        directory, step = line.split()
        child = os.fork()
        if child == 0:
            _write_until_killed(Path(directory), int(step), sys.stdout.fileno())
            os._exit(0)
        os.waitpid(child, 0)


if __name__ == "__main__":
    main()
