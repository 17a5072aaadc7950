"""The committed state of a worker's job, which is in the replica, in a snapshot, or in both.

Rules:

1. A snapshot from the daemon (``Adopt``) is loaded only when a request needs the state. A machine
   that only replicates the segments of a solo trainer therefore never loads one.
2. Solo training overwrites the replica's state, so the committed state must have a snapshot before
   it starts. Loading that snapshot is the rollback.
3. The replica's digest counts as unknown while its state changes, so that a partial state after an
   exception is never mistaken for the committed one.
4. Only a request that uses the replica waits for the turn on the device (``device_turn.py``).
"""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from greedw_daemon.worker.duty_cycle import KEEPALIVE_US
from greedw_daemon.worker.messages import Report, Stage, StageReached
from greedw_daemon.worker.process.job_loading import OpenedJob
from greedw_daemon.worker.snapshot_files import store_snapshot
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.snapshot import OnPiece, Snapshot
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX, STATE_HEADER_BYTES_MAX

_LABELS_BYTES_MAX: Final = STATE_HEADER_BYTES_MAX * 9 // 10
"""Maximum size of the encoded labels and vocabulary in a snapshot's header. Two million words fit,
unless the texts contain very long tokens, such as embedded files."""


class LiveState:
    """Tracks the state that a replica holds, and writes and loads its snapshots."""

    def __init__(
        self,
        opened: OpenedJob,
        digest: StateDigest,
        directory: Path | None,
        report: Callable[[Report], None],
    ) -> None:
        """Start with the replica's state as the committed one; ``digest`` is empty if it has none.

        Large snapshots are written to ``directory``.
        """
        self.digest = digest
        """The digest of the committed state."""

        self._replica: Final = opened.replica
        self._directory = directory
        self._report = report
        self._snapshot: Snapshot | None = None
        """The snapshot of the committed state, if there is one."""

        self._replica_digest: StateDigest | None = digest
        self._last_keepalive_ns = 0
        self._metadata = {"format": "greedw", "job": opened.spec.id}
        labels = opened.model_labels
        if labels and len(msgspec.json.encode(labels)) <= _LABELS_BYTES_MAX:
            self._metadata["legend"] = labels

    @property
    def snapshot(self) -> Snapshot | None:
        """The snapshot of the committed state, if there is one."""
        return self._snapshot

    def take_parameters(self, snapshot: Snapshot) -> None:
        """Replace the initial parameters by those of an initial state in another mode."""
        self._load(snapshot, parameters_only=True)
        self.commit_change()

    def adopt(self, snapshot: Snapshot) -> None:
        """Make a snapshot the committed state, without loading it."""
        self.digest, self._snapshot = snapshot.state, snapshot

    def restore(self) -> None:
        """Load the committed state, unless the replica holds it; raises CheckpointError."""
        DEVICE_TURN.take()
        if self._replica_digest != self.digest:
            assert self._snapshot is not None, "a state outside the replica has a snapshot"
            self._load(self._snapshot, parameters_only=False)

    def begin_change(self) -> None:
        """Record that the replica's state is about to change."""
        self._replica_digest = None

    def commit_change(self) -> None:
        """Make the replica's changed state the committed one."""
        self.digest = self._replica_digest = self._replica.digest()
        self._snapshot = None

    def commit_unrepaired(self, entry_id: EntryId) -> None:
        """Commit the state after a round, under a digest that ignores the device's rounding."""
        self.digest = StateDigest(xxhash.xxh3_128_digest(self.digest + entry_id))
        self._replica_digest, self._snapshot = self.digest, None

    def repair(self, parameters: Snapshot) -> None:
        """Take another member's parameters if they differ from the committed ones."""
        if parameters.state != self.digest:
            self._load(parameters, parameters_only=True)
            self.digest = parameters.state

    def publish(self) -> Snapshot | None:
        """Return a snapshot of the committed parameters, or None if there is no memory for it."""
        content = self._replica.snapshot(parameters_only=True)
        with suppress(CheckpointError):  # a member that diverges then fetches the whole state
            return store_snapshot(None, content, self.digest, self._start_transfer(content.nbytes))
        return None

    def save(self, rounds_done: int) -> Snapshot:
        """Return the committed state's snapshot, writing it if needed; raises CheckpointError."""
        if self._snapshot is None:
            if not self.digest or self._replica_digest != self.digest:
                raise CheckpointError("the worker does not hold the committed state")
            self._snapshot = self.save_replica(rounds_done)
        return self._snapshot

    def save_replica(self, rounds_done: int) -> Snapshot:
        """Write a snapshot of the replica's state, committed or not; raises CheckpointError."""
        DEVICE_TURN.take()
        if self._replica_digest is None:
            self._replica_digest = self._replica.digest()
        metadata = self._metadata | {"round": str(rounds_done)}
        content = self._replica.snapshot().with_metadata(metadata)
        on_piece = self._start_transfer(content.nbytes)
        return store_snapshot(self._directory, content, self._replica_digest, on_piece)

    def _load(self, snapshot: Snapshot, *, parameters_only: bool) -> None:
        self._replica_digest = None
        self._replica.load(
            snapshot, self._start_transfer(snapshot.nbytes), parameters_only=parameters_only
        )
        self._replica_digest = snapshot.state

    def _start_transfer(self, nbytes: int) -> OnPiece:
        """Return the keepalive callback for reading or writing a snapshot.

        For a large snapshot, a report is sent first, because even the first disk access may stall.
        """
        self._last_keepalive_ns = time.perf_counter_ns()
        if nbytes > SNAPSHOT_IN_MEMORY_BYTES_MAX:
            self._report(StageReached(Stage.LOADING))
        return self._keep_alive

    def _keep_alive(self) -> None:
        now_ns = time.perf_counter_ns()
        if now_ns - self._last_keepalive_ns >= 500 * KEEPALIVE_US:
            self._last_keepalive_ns = now_ns
            self._report(StageReached(Stage.LOADING))
