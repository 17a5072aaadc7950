"""The job states on a simulated host: in workers, in snapshots, or in checkpoints."""

from collections import deque
from collections.abc import Callable
from typing import Final

from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.testing.disk import Disk
from greedw_p2p.testing.worker import SimWorker

STATES_KEPT: Final = 2
"""Number of newest snapshots that a host keeps for its peers."""


class SimStates:
    """Tracks which states a host has, and which of them other hosts can fetch."""

    def __init__(self, name: str, workers: dict[JobId, SimWorker], disk: Disk) -> None:
        self._name = name
        self._workers = workers
        self._disk = disk
        self._without_worker: set[StateDigest] = set()
        """States in memory that belong to no worker, such as the final states of finished jobs."""

        self._kept: deque[StateDigest] = deque(maxlen=STATES_KEPT)
        self._saving: dict[StateDigest, list[Callable[[], None]]] = {}
        """The states that are being saved for peers, and the requests that wait for them."""

    def reset(self) -> None:
        """Discard the states in memory, because the process has exited."""
        self._without_worker.clear()
        self._kept.clear()
        self._saving.clear()

    def add_final_state(self, state: StateDigest) -> None:
        """Store the fetched final state of a job that has no worker on this host."""
        self._without_worker.add(state)

    def keep(self, state: StateDigest) -> None:
        """Get a snapshot of a state so that other hosts can fetch it."""
        holder = self._holder_of(state)
        if holder is None:
            is_lost = any(worker.unreported_losses for worker in self._workers.values())
            is_on_disk = self._disk.has_state(state)
            assert is_on_disk or is_lost or not state, (
                f"{self._name} is asked to keep a state that it does not have"
            )
            if is_on_disk:
                self._without_worker.add(state)
            return

        def on_settled(is_saved: bool) -> None:  # noqa: FBT001 - a callback
            if is_saved and state not in self._kept:
                self._kept.append(state)
            for respond in self._saving.pop(state, ()):
                respond()

        self._saving.setdefault(state, [])
        holder.with_snapshot(state, on_settled)

    def after_saving(self, state: StateDigest, respond: Callable[[], None]) -> None:
        """Run an action once the snapshot of a kept state is written, or has failed."""
        if state in self._saving:
            self._saving[state].append(respond)
        else:
            respond()

    def read(self, state: StateDigest, on_settled: Callable[[bool], None]) -> None:
        """Get a snapshot for a checkpoint, and call back with whether that succeeded."""
        holder = self._holder_of(state)
        if holder is None:
            on_settled(not state or state in self._without_worker)
        else:
            holder.with_snapshot(state, on_settled)

    def serves(self, job: JobId, state: StateDigest) -> bool:
        """Return whether other hosts can fetch a state from this host."""
        worker = self._workers.get(job)
        is_held = worker is not None and state in worker.snapshots
        return is_held or state in self._without_worker or state in self._kept

    def has(self, job: JobId, state: StateDigest) -> bool:
        """Return whether this host has a state, in memory or in a checkpoint."""
        return self.serves(job, state) or self._disk.has_state(state)

    def _holder_of(self, state: StateDigest) -> SimWorker | None:
        holders = (worker for worker in self._workers.values() if worker.digest == state)
        return next(holders, None) if state else None
