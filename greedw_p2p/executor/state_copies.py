"""Double buffering of a job's state: one committed copy and one spare copy.

Rules:

1. The committed copy is read-only. The spare copy has one use at a time: a result is applied to it,
   or a transferred state is written to it. While it is unused, a speculative round may run on it.
2. After a commit, the spare copy becomes the committed one as soon as it is complete, with or
   without a worker. No result is applied to an incomplete state.
3. A copy is never written while it has readers. The write request waits, and so do all later
   requests.
4. Pending work survives a worker restart: the next worker applies the accepted result.
"""

from dataclasses import dataclass

from greedw_p2p.executor.events import Installed, WriteCopy
from greedw_p2p.executor.request_queue import WorkerQueue
from greedw_p2p.executor.requests import Adopt, Apply, DigestState, Flip
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.node.effects import ApplyResult


@dataclass(slots=True)
class PendingApply:
    """An accepted result that is being applied to the spare copy."""

    effect: ApplyResult
    region: int
    flip: Flip | Adopt
    """The request that makes the spare copy the worker's current one."""

    state: StateDigest | None = None
    """The digest of the resulting state, once the spare copy is complete."""

    is_committed: bool = False


@dataclass(slots=True)
class IncomingState:
    """A transferred state that is waiting to be written to the spare copy."""

    state: StateDigest
    is_worker_drained: bool = False
    """Whether the worker has finished every request that might write the spare copy."""


class StateCopies:
    """The two copies of one job's state, numbered 0 and 1."""

    def __init__(self, queue: WorkerQueue) -> None:
        self.committed = 0
        self.state: StateDigest | None = None
        """The digest of the committed copy; None until the job's first state is available."""

        self.version = 0
        """A counter that identifies the committed state, even while it is still being computed."""

        self._queue = queue
        self._pending: PendingApply | IncomingState | None = None
        self._readers = [0, 0]

    @property
    def is_spare_free(self) -> bool:
        """Whether the spare copy is unused: it has no pending write and no readers."""
        return self._pending is None and not self._readers[1 - self.committed]

    @property
    def is_state_pending(self) -> bool:
        """Whether the committed state has yet to be computed."""
        return isinstance(self._pending, PendingApply) and self._pending.is_committed

    @property
    def applied_region(self) -> int | None:
        """The region of the result that has yet to be applied; it must not be overwritten."""
        pending = self._pending
        return (
            pending.region if isinstance(pending, PendingApply) and pending.state is None else None
        )

    # -- results --------------------------------------------------------------------------------

    def apply(self, effect: ApplyResult, region: int, ticket: int, units: int) -> None:
        """Ask the worker to apply a result to the spare copy.

        Args:
            effect: the result and its entry.
            region: the region that holds the result.
            ticket: the ticket of the speculative round started on exactly this result; 0 if none.
            units: the speculative round's sample count. The watchdog needs it because a speculating
                worker replies only between two layers of the model.
        """
        assert not self.is_state_pending, "a result may only be applied to a complete state"
        pending = self._pending = PendingApply(effect, region, Flip(effect.entry_id))
        if self._queue.has_worker:
            self._request_apply(pending, ticket, units)

    def on_applied(self, pending: object, state: StateDigest) -> bool:
        """Record that a result was applied; return False if it has since been superseded."""
        assert isinstance(pending, PendingApply), "the reply must belong to an Apply request"
        pending.state = state
        # Swap even if a transferred state superseded the result, because the worker has switched
        # copies.
        is_current = pending is self._pending
        self._swap_if_ready(pending)
        return is_current

    def flip(self, entry_id: EntryId) -> bool:
        """Commit the state after an entry; return False unless that entry's commit is pending."""
        pending = self._pending
        if (
            not isinstance(pending, PendingApply)
            or pending.effect.entry_id != entry_id
            or pending.is_committed
        ):
            return False
        pending.is_committed = True
        self.version += 1
        if self._queue.has_worker:
            self._queue.submit(pending.flip)
        self._swap_if_ready(pending)
        return True

    def _request_apply(self, pending: PendingApply, ticket: int, units: int) -> None:
        effect = pending.effect
        request = Apply(
            effect.entry_id, effect.round_number, pending.region, ticket, effect.is_state
        )
        has_readers = self._readers[1 - self.committed] > 0
        self._queue.submit(request, pending, units, waits_for_copy=has_readers)

    def _swap_if_ready(self, pending: PendingApply) -> None:
        """Make the spare copy the committed one if it is complete and its entry is committed."""
        if pending.is_committed and pending.state is not None:
            self._swap(pending, pending.state)

    def _swap(self, pending: PendingApply | IncomingState, state: StateDigest) -> None:
        self.committed = 1 - self.committed
        self.state = state
        if self._pending is pending:
            self._pending = None

    # -- transferred states ---------------------------------------------------------------------

    def install(self, state: StateDigest) -> None:
        """Install a transferred state, once the worker has stopped writing the spare copy."""
        self._pending = IncomingState(state)
        self._drain_worker(self._pending)

    def on_drained(self, pending: object) -> None:
        """Record that the worker finished all requests that preceded the transferred state."""
        if pending is self._pending and isinstance(pending, IncomingState):
            pending.is_worker_drained = True
            self._write()

    def on_written(self, state: StateDigest) -> None:
        """Make the transferred state the committed one, unless it must be written again."""
        pending = self._pending
        if (
            isinstance(pending, IncomingState)
            and pending.state == state
            and pending.is_worker_drained
        ):
            self._queue.submit(Adopt())
            self.version += 1
            self._swap(pending, state)
            self._queue.out.append(Installed(state))

    def _drain_worker(self, pending: IncomingState) -> None:
        if self._queue.has_worker:
            self._queue.submit(DigestState(), pending, 0)

    def _write(self) -> None:
        pending, spare = self._pending, 1 - self.committed
        if (
            isinstance(pending, IncomingState)
            and pending.is_worker_drained
            and not self._readers[spare]
        ):
            self._queue.out.append(WriteCopy(spare, pending.state))

    # -- readers and worker restarts ------------------------------------------------------------

    def pin(self, copy: int) -> None:
        """Protect a copy from writes until ``unpin`` is called."""
        self._readers[copy] += 1

    def unpin(self, copy: int) -> None:
        """Release a reader's hold on a copy, and resume any writes that waited for it."""
        self._readers[copy] -= 1
        if not self._readers[1 - self.committed]:
            self._queue.release()
            self._write()

    def on_worker_lost(self) -> None:
        """Record that the worker exited; a transferred state must wait for the next worker."""
        if isinstance(self._pending, IncomingState):
            self._pending.is_worker_drained = False

    def on_worker_ready(self, committed: int) -> None:
        """Reissue the pending work to a new worker, which started on copy ``committed``."""
        if committed != self.committed:
            self._queue.submit(Adopt())  # a commit arrived while the worker was loading the job
        pending = self._pending
        if isinstance(pending, IncomingState):
            self._drain_worker(pending)
        elif pending is not None and pending.state is not None:
            pending.flip = Adopt()  # the new worker does not know this entry
        elif pending is not None:
            self._request_apply(pending, 0, 0)
            if pending.is_committed:
                self._queue.submit(pending.flip)
