"""The machines that have failed on their samples, in a round and in a job.

A machine may lack the memory for a sample, or a program may raise an exception only there.
The record outlasts an entry, because config entries may precede the repetition of the round.
"""

from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import JobId, NodeId


class FailedShares:
    """The failed shares of the newest job that has had any."""

    def __init__(self) -> None:
        self.newest_us = 0
        """The time at which the newest node was added to the round's record."""

        self._job: JobId | None = None
        self._round_number = 0
        self._nodes: frozenset[NodeId] = frozenset()
        self._reported_faults: dict[str, str] = {}

    def record(self, job: JobId, round_number: int, nodes: frozenset[NodeId], now_us: int) -> None:
        """Add nodes that have failed on their samples of a round."""
        if job != self._job:
            self._reported_faults = {}
        if (job, round_number) != (self._job, self._round_number):
            self._job = job
            self._round_number = round_number
            self._nodes = frozenset()
        if not nodes <= self._nodes:
            self._nodes |= nodes
            self.newest_us = now_us

    def nodes_in(self, job: JobState | None) -> frozenset[NodeId]:
        """Return the nodes that get no samples in a job's next attempt."""
        if job is None or job.spec.id != self._job or job.evaluation_due:
            return frozenset()
        return self._nodes if job.next_round == self._round_number else frozenset()

    def add_warning(self, name: str, fault: str) -> bool:
        """Add a warning about a machine, and return whether it is the job's first about it.

        ``fault`` is empty for a lack of memory.
        """
        is_new = name not in self._reported_faults
        self._reported_faults.setdefault(name, fault)
        return is_new

    def warnings_of(self, job: JobId) -> tuple[str, ...]:
        """Return one warning for each machine whose share was reassigned."""
        reported = self._reported_faults.items() if job == self._job else ()
        return tuple(_warning(name, fault) for name, fault in reported)


def _warning(name: str, fault: str) -> str:
    if fault:
        return f"{name} has failed on some samples, which are passed to other machines: {fault}"
    return (
        f"{name} lacks the memory for some samples. Other machines compute its share of those "
        "steps, which take longer"
    )
