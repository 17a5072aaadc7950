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

from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.node.effects import ApplyResult
from greedw_p2p.work.events import Installed, WriteCopy
from greedw_p2p.work.line import WorkerLine
from greedw_p2p.work.requests import Adopt, Apply, DigestState, Flip


@dataclass(slots=True)
class Application:
    """An accepted result that is being applied to the spare copy."""

    order: ApplyResult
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
    is_settled: bool = False
    """Whether the worker has finished every request that might write the spare copy."""


class StateCopies:
    """The two copies of one job's state, numbered 0 and 1."""

    def __init__(self, line: WorkerLine) -> None:
        self.committed = 0
        self.state: StateDigest | None = None
        """The digest of the committed copy; None until the job's first state is available."""

        self.version = 0
        """A counter that identifies the committed state, even while it is still being computed."""

        self._line = line
        self._use: Application | IncomingState | None = None
        self._readers = [0, 0]

    @property
    def is_free(self) -> bool:
        """Whether the spare copy is unused: it has no pending write and no readers."""
        return self._use is None and not self._readers[1 - self.committed]

    @property
    def owes_state(self) -> bool:
        """Whether the committed state has yet to be computed."""
        return isinstance(self._use, Application) and self._use.is_committed

    @property
    def applied_region(self) -> int | None:
        """The region of the result that has yet to be applied; it must not be overwritten."""
        use = self._use
        return use.region if isinstance(use, Application) and use.state is None else None

    # -- results --------------------------------------------------------------------------------

    def apply(self, order: ApplyResult, region: int, ticket: int, units: int) -> None:
        """Ask the worker to apply a result to the spare copy.

        Args:
            order: the result and its entry.
            region: the region that holds the result.
            ticket: the ticket of the speculative round started on exactly this result; 0 if none.
            units: that round's sample count, for the watchdog: the reply comes between two of its
                layers.
        """
        assert not self.owes_state, "a result may only be applied to a complete state"
        use = self._use = Application(order, region, Flip(order.entry_id))
        if self._line.is_there:
            self._ask_to_apply(use, ticket, units)

    def applied(self, use: object, state: StateDigest) -> bool:
        """Record that a result was applied; return False if it has since been superseded."""
        assert isinstance(use, Application), "the reply must belong to an Apply request"
        use.state = state
        # Swap even if a transferred state superseded the result, because the worker has switched
        # copies.
        is_wanted = use is self._use
        self._take_over(use)
        return is_wanted

    def flip(self, entry_id: EntryId) -> bool:
        """Commit the state after an entry; return False unless that entry's commit is pending."""
        use = self._use
        if not isinstance(use, Application) or use.order.entry_id != entry_id or use.is_committed:
            return False
        use.is_committed = True
        self.version += 1
        if self._line.is_there:
            self._line.ask(use.flip)
        self._take_over(use)
        return True

    def _ask_to_apply(self, use: Application, ticket: int, units: int) -> None:
        order = use.order
        request = Apply(order.entry_id, order.round_number, use.region, ticket, order.is_state)
        is_read = self._readers[1 - self.committed] > 0
        self._line.ask(request, use, units, waits_for_copy=is_read)

    def _take_over(self, use: Application) -> None:
        """Make the spare copy the committed one if it is complete and its entry is committed."""
        if use.is_committed and use.state is not None:
            self._swap(use, use.state)

    def _swap(self, use: Application | IncomingState, state: StateDigest) -> None:
        self.committed = 1 - self.committed
        self.state = state
        if self._use is use:
            self._use = None

    # -- transferred states ---------------------------------------------------------------------

    def bring(self, state: StateDigest) -> None:
        """Install a transferred state, once the worker has stopped writing the spare copy."""
        self._use = IncomingState(state)
        self._settle(self._use)

    def settled(self, use: object) -> None:
        """Record that the worker finished all requests that preceded the transferred state."""
        if use is self._use and isinstance(use, IncomingState):
            use.is_settled = True
            self._write()

    def written(self, state: StateDigest) -> None:
        """Make the transferred state the committed one, unless it must be written again."""
        use = self._use
        if isinstance(use, IncomingState) and use.state == state and use.is_settled:
            self._line.ask(Adopt())
            self.version += 1
            self._swap(use, state)
            self._line.out.append(Installed(state))

    def _settle(self, use: IncomingState) -> None:
        if self._line.is_there:
            self._line.ask(DigestState(), use, 0)

    def _write(self) -> None:
        use, other = self._use, 1 - self.committed
        if isinstance(use, IncomingState) and use.is_settled and not self._readers[other]:
            self._line.out.append(WriteCopy(other, use.state))

    # -- readers and worker restarts ------------------------------------------------------------

    def read(self, copy: int) -> None:
        """Protect a copy from writes until ``unread`` is called."""
        self._readers[copy] += 1

    def unread(self, copy: int) -> None:
        """Release a reader's hold on a copy, and resume any writes that waited for it."""
        self._readers[copy] -= 1
        if not self._readers[1 - self.committed]:
            self._line.release()
            self._write()

    def worker_gone(self) -> None:
        """Record that the worker exited; a transferred state must wait for the next worker."""
        if isinstance(self._use, IncomingState):
            self._use.is_settled = False

    def worker_back(self, committed: int) -> None:
        """Reissue the pending work to a new worker, which started on copy ``committed``."""
        if committed != self.committed:
            self._line.ask(Adopt())  # a commit arrived while the worker was loading the job
        use = self._use
        if isinstance(use, IncomingState):
            self._settle(use)
        elif use is not None and use.state is not None:
            use.flip = Adopt()  # the new worker does not know this entry
        elif use is not None:
            self._ask_to_apply(use, 0, 0)
            if use.is_committed:
                self._line.ask(use.flip)
