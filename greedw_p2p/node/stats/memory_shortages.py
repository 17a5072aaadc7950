"""The machines that have lacked the memory for their samples, in a round and in a job.

The record outlasts an entry, because config entries may precede the repetition of the round.
"""

from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import JobId, NodeId


class MemoryShortages:
    """The shortages of the newest job that has had any."""

    def __init__(self) -> None:
        self.newest_us = 0
        """The time at which the newest node was added to the round's record."""

        self._job: JobId | None = None
        self._round_number = 0
        self._nodes: frozenset[NodeId] = frozenset()
        self._reported_names: list[str] = []

    def record(self, job: JobId, round_number: int, nodes: frozenset[NodeId], now_us: int) -> None:
        """Add nodes that lack the memory for a round."""
        if job != self._job:
            self._reported_names = []
        if (job, round_number) != (self._job, self._round_number):
            self._job = job
            self._round_number = round_number
            self._nodes = frozenset()
        if not nodes <= self._nodes:
            self._nodes |= nodes
            self.newest_us = now_us

    def nodes_in(self, job: JobState | None) -> frozenset[NodeId]:
        """Return the nodes that lack the memory for a job's next attempt."""
        if job is None or job.spec.id != self._job or job.evaluation_due:
            return frozenset()
        return self._nodes if job.next_round == self._round_number else frozenset()

    def add_warning(self, name: str) -> bool:
        """Add a warning about a machine, and return whether it is the job's first about it."""
        is_new = name not in self._reported_names
        if is_new:
            self._reported_names.append(name)
        return is_new

    def warnings_of(self, job: JobId) -> tuple[str, ...]:
        """Return one warning for each machine whose share was reassigned."""
        return tuple(
            f"{name} lacks the memory for some samples. Other machines compute its share of those "
            "steps, which take longer"
            for name in self._reported_names
            if job == self._job
        )
