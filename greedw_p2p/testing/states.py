"""The model states on a simulated host: in job memory, in checkpoints, or fetched."""

from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.testing.disk import Disk
from greedw_p2p.testing.worker import SimWorker


class SimStates:
    """Tracks which states a host has, and which of them other hosts can fetch."""

    def __init__(self, name: str, workers: dict[JobId, SimWorker], disk: Disk) -> None:
        self._name = name
        self._workers = workers
        self._disk = disk
        self._without_worker: set[StateDigest] = set()
        """States in memory that belong to no worker, such as the final states of finished jobs."""

    def reset(self) -> None:
        """Discard the states in memory, because the process has exited."""
        self._without_worker.clear()

    def add_final_state(self, state: StateDigest) -> None:
        """Store the fetched final state of a job that has no worker on this host."""
        self._without_worker.add(state)

    def keep(self, state: StateDigest) -> None:
        """Copy a state so that other hosts can fetch it."""
        holders = [worker for worker in self._workers.values() if worker.digest == state]
        for worker in holders:
            worker.keep_state(state)
        if not holders and state:
            assert self._disk.has_state(state), (
                f"{self._name} is asked to keep a state that it does not have"
            )
            self._without_worker.add(state)

    def read(self, state: StateDigest) -> bool:
        """Copy a state for a checkpoint; return False if it is not in memory."""
        holders = [worker for worker in self._workers.values() if worker.digest == state]
        for worker in holders:
            worker.read_state()
        return bool(holders) or state in self._without_worker

    def serves(self, job: JobId, state: StateDigest) -> bool:
        """Return whether other hosts can fetch a state from this host."""
        worker = self._workers.get(job)
        return state in self._without_worker or (worker is not None and worker.has_state(state))

    def has(self, job: JobId, state: StateDigest) -> bool:
        """Return whether this host has a state, in memory or in a checkpoint."""
        return self.serves(job, state) or self._disk.has_state(state)
