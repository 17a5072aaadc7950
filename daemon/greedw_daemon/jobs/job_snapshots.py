"""The snapshots of one active job: its states, and the parameters that members exchange.

A program's optimizer may round differently on each device. One member then publishes its parameters
after each round, and the members whose rounding differs fetch them
(``greedw_p2p.cluster.node.consensus.parameter_repair``).
"""

import asyncio
from collections import deque
from collections.abc import Collection
from typing import Final

from greedw_daemon.jobs.snapshots import SnapshotCache, SnapshotFuture, completed
from greedw_daemon.network.content import Pending
from greedw_p2p.cluster.executor.reports import Applied, Report
from greedw_p2p.cluster.executor.requests import Adopt, Apply, Request
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.plan.costs.snapshots import disk_allowance_us

SAVE_SILENCE_S: Final = 30.0
"""Time without a worker report after which a stopping job fails its snapshot requests. A worker
sends two reports per second while it writes a snapshot."""

SAVE_TIMEOUT_S: Final = 600.0
"""Total time that a stopping job waits for its requested snapshots. The time to write a large state
is added."""


class JobSnapshots:
    """Holds the snapshots that a job's executor uses, and awaits those that the worker writes."""

    def __init__(self) -> None:
        self._held: dict[StateDigest, Snapshot] = {}
        self._requested: dict[StateDigest, SnapshotFuture] = {}
        self._reports = 0
        self._unpublished: deque[EntryId] = deque(maxlen=2)
        """The entries whose parameters this node will publish: a committed and an accepted one."""

        self._published: tuple[EntryId, Snapshot] | None = None
        self._fetched_parameters: tuple[EntryId, Snapshot] | None = None

    def __bool__(self) -> bool:
        return bool(self._held)

    # -- states ---------------------------------------------------------------------------------

    def hold(self, snapshot: Snapshot) -> None:
        """Hold a snapshot, unless one with its digest is held, which peers may be reading."""
        self._held.setdefault(snapshot.state, snapshot)

    def retain(self, in_use: Collection[StateDigest]) -> None:
        """Drop the snapshots of the states that are not in ``in_use``."""
        for state in [state for state in self._held if state not in in_use]:
            del self._held[state]

    def future_of(self, state: StateDigest) -> SnapshotFuture | None:
        """Return the future of a held or requested snapshot, or None."""
        held = self._held.get(state)
        return self._requested.get(state) if held is None else completed(held)

    def request(self, state: StateDigest) -> SnapshotFuture:
        """Return the future of a snapshot that the caller is about to request."""
        future = self._requested[state] = asyncio.get_running_loop().create_future()
        return future

    def settle(self, state: StateDigest, error: str) -> None:
        """Complete a request with the snapshot, or with the reason why there is none."""
        future = self._requested.pop(state, None)
        if future is not None:
            future.set_result(self._held.get(state) or error or "the snapshot was discarded")

    async def finish_requests(self, state_bytes: int) -> None:
        """Wait for requested snapshots while the worker makes progress, then fail the rest."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + SAVE_TIMEOUT_S + disk_allowance_us(state_bytes) / 1e6
        while self._requested and loop.time() < deadline_s:
            reports = self._reports
            await asyncio.wait(tuple(self._requested.values()), timeout=SAVE_SILENCE_S)
            if self._reports == reports:
                break
        self._fail_requests("the worker did not save the state in time")

    def cache_published(self, cache: SnapshotCache) -> None:
        """Keep the newest published parameters for peers that apply a job's last round later."""
        if self._published is not None:
            future: SnapshotFuture = asyncio.get_running_loop().create_future()
            future.set_result(self._published[1])
            cache.add(StateDigest(self._published[0]), future)

    def clear(self) -> None:
        """Drop all snapshots, because the job has stopped."""
        self._fail_requests("the job was stopped before its state was saved")
        self._held.clear()
        self._unpublished.clear()
        self._published = self._fetched_parameters = None

    def _fail_requests(self, reason: str) -> None:
        for state in tuple(self._requested):
            self.settle(state, reason)

    # -- the worker's messages ------------------------------------------------------------------

    def take(self, report: Report, snapshot: Snapshot) -> None:
        """Store the snapshot that accompanies a report."""
        if isinstance(report, Applied):
            self._published = report.entry_id, snapshot
        else:
            self.hold(snapshot)

    def on_report(self, report: Report) -> None:
        """Record the worker's progress, and release the parameters of an applied entry."""
        self._reports += 1
        if isinstance(report, Applied):
            if report.entry_id in self._unpublished:
                self._unpublished.remove(report.entry_id)
            if self._fetched_parameters and self._fetched_parameters[0] == report.entry_id:
                self._fetched_parameters = None

    def attachment_of(self, request: Request) -> Snapshot | None:
        """Return the snapshot that must accompany a request."""
        if isinstance(request, Adopt):
            return self._held[request.state]
        fetched = self._fetched_parameters
        if isinstance(request, Apply) and fetched and fetched[0] == request.entry_id:
            return fetched[1]
        return None

    # -- parameters -----------------------------------------------------------------------------

    def expect_publication(self, entry_id: EntryId) -> None:
        """Record that the worker will publish its parameters if this entry is committed."""
        if entry_id not in self._unpublished:
            self._unpublished.append(entry_id)

    def cancel_publications(self) -> None:
        """Stop reporting parameters as pending to peers; the worker may never compute them."""
        self._unpublished.clear()

    def set_fetched_parameters(self, entry_id: EntryId, snapshot: Snapshot) -> None:
        """Store another member's parameters for this entry's ``Apply``."""
        self._fetched_parameters = entry_id, snapshot

    def find(self, name: bytes) -> Snapshot | Pending | None:
        """Return the snapshot of a state, or the parameters published under an entry id."""
        if self._published is not None and self._published[0] == name:
            return self._published[1]
        if EntryId(name) in self._unpublished:
            return Pending()
        return self._held.get(StateDigest(name))
