"""Message filter: delivers messages about the open entry, and catches up on missing entries.

The open entry is the one after the newest committed entry.

Rules for a message about entry i at a node that has committed entry c; the first match applies:

1. i <= c: the entry is committed. A sender that requests votes on it gets the entries that it
   lacks. Other messages are dropped.
2. i = c + 1 with the same predecessor: the message is delivered.
3. i = c + 2 with the locally accepted entry as its predecessor: that entry is committed first,
   because no node sends a message about i before i - 1 is chosen.
4. Any other i > c + 1: the message is buffered, and its sender is asked for the missing entries.
5. i = c + 1 with a different predecessor: the log has forked, which the protocol rules out. This
   node stops.
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity, Stopped
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import EntryId, EntryIndex, MemberId
from greedw_p2p.limits import ENTRIES_PER_MESSAGE, HELD_MESSAGES_MAX, MEMBERS_MAX
from greedw_p2p.plan.view import View
from greedw_p2p.wire import messages as m

InstanceMessage = (
    m.Prepare | m.Promise | m.Start | m.Accept | m.Ack | m.Nack | m.AttemptFailureReport | m.Commit
)

CATCH_UP_RETRIES_MAX = 3
"""Times that a slightly lagging node asks again for the missing entries before it skips them and
discards its job state."""

assert HELD_MESSAGES_MAX * MEMBERS_MAX < 10_000, "the total number of buffered messages is bounded"


class MessageFilter:
    """Filters consensus messages by entry index, and commits entries received from peers."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        deliver: Callable[[MemberId, InstanceMessage], None],
    ) -> None:
        self._context = context
        self._voting = voting
        self._deliver = deliver
        self._buffered: dict[MemberId, list[InstanceMessage]] = {}
        self._declined_skips = (-1, 0)
        """The newest local entry's index, and the number of refusals to skip ahead from it."""

        self._last_received: tuple[MemberId, EntryIndex] | None = None
        """The sender and the last index of the newest full ``Entries``, which more may follow."""

    def on_message(
        self, sender: MemberId, message: InstanceMessage, *, request_missing: bool = True
    ) -> None:
        """Deliver, answer or buffer a message; ``request_missing`` requests missing entries."""
        context, ledger = self._context, self._context.ledger
        if ledger is None:
            return
        index, previous = _instance_of(message)
        known = index if isinstance(message, m.Commit) else index - 1
        context.known_commit_index = max(context.known_commit_index, known)
        if index <= ledger.index:
            if isinstance(message, m.Prepare | m.Start | m.Accept):
                self.on_catch_up(sender, m.CatchUp(EntryIndex(index - 1), newest_only=False))
        elif index == ledger.index + 1:
            if previous == ledger.entry_id:
                self._deliver(sender, message)
            else:
                self._stop_on_fork(sender, index)
        elif index == ledger.index + 2 and self._voting.implied_commit(previous):
            self.on_message(sender, message)
        else:
            self._buffer(sender, message)
            if request_missing:
                context.out.send(sender, m.CatchUp(ledger.index, newest_only=False))

    def replay(self) -> None:
        """Process the buffered messages again after a commit."""
        buffered, self._buffered = self._buffered, {}
        for sender in sorted(buffered):
            for message in buffered[sender]:
                self.on_message(sender, message, request_missing=False)
        ledger, received = self._context.ledger, self._last_received
        if ledger is not None and received is not None and ledger.index >= received[1]:
            self._last_received = None
            self._context.out.send(received[0], m.CatchUp(ledger.index, newest_only=False))

    def discard_buffered(self, sender: MemberId | None = None) -> None:
        """Discard a disconnected peer's buffered messages, or all of them on a lineage change."""
        if sender is None:
            self._buffered.clear()
            self._context.known_commit_index = 0
        else:
            self._buffered.pop(sender, None)

    def on_catch_up(self, sender: MemberId, message: m.CatchUp) -> None:
        """Send the entries that a peer lacks, or the newest one and its view."""
        ledger = self._context.ledger
        if ledger is None:
            return
        entries = () if message.newest_only else ledger.after(message.committed)
        if entries:
            self._context.out.send(sender, m.Entries(entries, None))
        elif message.newest_only or message.committed < ledger.index:
            self._context.out.send(sender, m.Entries((ledger.entry,), ledger.view))

    def on_entries(self, sender: MemberId, message: m.Entries) -> None:
        """Catch up entry by entry if possible, otherwise from the newest entry and its view."""
        if message.from_view is not None and len(message.entries) == 1:
            self._skip_ahead(message.entries[0], message.from_view)
            return
        if message.entries and self._awaits_obsolete_state(message.entries[-1]):
            self._voting.drop_state()
        if len(message.entries) == ENTRIES_PER_MESSAGE:
            self._last_received = sender, message.entries[-1].index
        for entry in message.entries:
            ledger = self._context.ledger
            if ledger is None or entry.index <= ledger.index:
                continue
            if ledger.is_next(entry.index, entry.previous):
                self._voting.on_commit(entry)
            else:
                self._buffer(sender, m.Commit(entry))

    def _buffer(self, sender: MemberId, message: InstanceMessage) -> None:
        """Buffer a message about a later entry until this node has caught up.

        A full buffer drops the message about the latest entry, which is needed last.
        """
        buffered = self._buffered.setdefault(sender, [])
        if message in buffered:
            return
        buffered.append(message)
        if len(buffered) > HELD_MESSAGES_MAX:
            buffered.remove(max(buffered, key=lambda one: _instance_of(one)[0]))

    def _skip_ahead(self, entry: Entry, view: View) -> None:
        """Skip ahead to a later entry, because the entries in between are unavailable.

        Skipping discards the running job's state. The node therefore does not skip if another peer
        may still have the missing entries, or while it awaits a state to continue from.
        """
        context, ledger = self._context, self._context.ledger
        if entry.lineage != context.lineage or not view.is_after(entry.index, entry.config.nodes):
            return
        if ledger is not None:
            if entry.index <= ledger.index:
                return
            if ledger.is_next(entry.index, entry.previous):
                self._voting.on_commit(entry)
                return
            if context.awaits_state and not self._awaits_obsolete_state(entry):
                return
            has_state = ledger.running_job is not None and not context.is_log_only
            if (
                has_state
                and entry.index <= ledger.index + ledger.reachable_lag
                and self._may_decline_skip()
            ):
                return
        self._voting.adopt(entry, view)

    def _awaits_obsolete_state(self, newest: Entry) -> bool:
        """Return whether this node awaits the state of a job that has since ended."""
        context, job = self._context, newest.job
        running = None if context.ledger is None else context.ledger.running_job
        if running is None or not context.awaits_state:
            return False
        is_same_job = job is not None and job.spec.id == running.spec.id
        return not is_same_job or (job is not None and job.phase is not JobPhase.RUNNING)

    def _may_decline_skip(self) -> bool:
        """Count a refusal to skip, and return whether to ask the most advanced peer again."""
        index = -1 if self._context.ledger is None else self._context.ledger.index
        before = self._declined_skips[1] if self._declined_skips[0] == index else 0
        self._declined_skips = (index, before + 1)
        return before < CATCH_UP_RETRIES_MAX

    def _stop_on_fork(self, sender: MemberId, index: EntryIndex) -> None:
        name = self._context.name_of(sender.node)
        reason = (
            f"the log has forked: {name} has a different history before entry {index}, so this "
            "node stops"
        )
        self._context.out.log(Severity.ERROR, "history differs", peer=name, entry=index)
        self._context.out.emit(Stopped(reason, failed=True))


def _instance_of(message: InstanceMessage) -> tuple[EntryIndex, EntryId]:
    match message:
        case m.Accept(_, entry) | m.Commit(entry):
            return entry.index, entry.previous
        case _:
            return message.index, message.previous
