"""Fetching the bytes of a result that no attempt of this node will bring."""

from greedw_p2p.ids import NodeId
from greedw_p2p.jobs.spec import JobPhase
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import CancelAttempt, FetchResult, Severity
from greedw_p2p.node.events import ResultNotFetched
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.peers.reach import nearest_first

FETCH_AGAIN_TICKS = 1
"""Pause when nobody in reach has had the bytes."""

IN_VAIN_MAX = 2
"""So often everybody is asked before a result counts as lost: it may be on its way to them."""

BYTES_LATE_TICKS = 20
"""How long nothing may move while a result that is accepted is still to come down the tree, before
it is fetched. It was whole at the root by then: a node on the way has lost it, and need not have
told. Over a slow link it may take long, but does not stand still."""

MISSED_TICKS = 4
"""The same once the result is chosen: the others go on, and wait for this node soon."""

ROUND_PARTS = 4
"""But in a long round the transfer may pause for that part of its time: to fetch it all again would
take longer still."""


def fetch_unless_coming(context: Context, entry: OpenEntry, value: Entry) -> None:
    """Fetch bytes that no attempt of this node will bring, of one holder after the other."""
    attempt, now_us = entry.attempt, context.now_us
    if entry.fetching == value.result:
        _leave_silent(context, entry, value)
        return
    if now_us < entry.fetch_again_us:
        return
    if attempt is not None and not attempt.finished and not attempt.broken:
        if entry.missed_us is None or context.progress > entry.missed_progress:
            entry.missed_us, entry.missed_progress = now_us, context.progress
        if now_us - entry.missed_us < _late_us(entry, now_us):
            return
        attempt.broken = "the result has not come down the tree"
        context.out.emit(CancelAttempt(entry.index, attempt.ballot))
    holders = _holders(context, entry, value)
    untried = [holder for holder in holders if holder not in entry.asked_in_vain]
    if not untried:
        entry.times_in_vain += bool(holders)
        entry.is_result_lost = entry.times_in_vain >= IN_VAIN_MAX
        entry.asked_in_vain.clear()
        entry.fetch_again_us = now_us + FETCH_AGAIN_TICKS * TICK_US
        return
    _fetch(context, entry, value, untried[0])


def _fetch(context: Context, entry: OpenEntry, value: Entry, holder: NodeId) -> None:
    entry.fetching, entry.fetching_from, entry.fetching_us = value.result, holder, context.now_us
    is_state = value.kind is EntryKind.STRETCH
    context.out.emit(FetchResult(entry.index, value.result, holder, is_state=is_state))


def _leave_silent(context: Context, entry: OpenEntry, value: Entry) -> None:
    """Ask another holder where this one says nothing: all may wait for this node by then.

    It takes much longer until it counts as lost, above all where this node is slow itself.
    """
    now = entry.fetching_from
    peer = None if now is None else context.peers.find(now)
    # One that is heard but does not hear this node has not been asked, whatever else it says.
    heard_us = 0 if peer is None or not peer.reachable else peer.heard_us or 0
    if now is None or context.now_us - max(heard_us, entry.fetching_us) < MISSED_TICKS * TICK_US:
        return
    others = (
        h for h in _holders(context, entry, value) if h != now and h not in entry.asked_in_vain
    )
    other = next(others, None)
    if other is not None:
        entry.asked_in_vain.add(now)
        _fetch(context, entry, value, other)


def _late_us(entry: OpenEntry, now_us: int) -> int:
    """Return how long nothing may move while the result is on its way."""
    longest_us = BYTES_LATE_TICKS * TICK_US
    if entry.waiting_commit is None or entry.started_us is None:
        return longest_us
    took_us = now_us - entry.started_us
    return min(longest_us, max(MISSED_TICKS * TICK_US, took_us // ROUND_PARTS))


def note_failed_fetch(context: Context, entry: OpenEntry, event: ResultNotFetched) -> None:
    """Note that bytes did not come; they are asked for again, of another member."""
    entry.fetching = None
    entry.asked_in_vain.add(event.holder)
    committed = entry.waiting_commit
    context.out.note(
        Severity.DEBUG
        if committed is not None and has_gone(entry, committed)
        else Severity.WARNING,
        "result not fetched",
        entry=entry.index,
        peer=context.name_of(event.holder),
        reason=event.reason,
    )


def has_gone(entry: OpenEntry, committed: Entry) -> bool:
    """Tell whether a result is not to be had any more, and a later state will do.

    That is so of a job's last one, and of a stretch: the next one has all that it has.
    """
    ends = committed.job is None or committed.job.phase is not JobPhase.RUNNING
    is_replaceable = ends or committed.kind is EntryKind.STRETCH
    attempt = entry.attempt
    is_coming = entry.fetching is not None or (attempt is not None and not attempt.broken)
    return is_replaceable and not is_coming and bool(entry.asked_in_vain)


def is_behind(context: Context, entry: OpenEntry) -> bool:
    """Tell whether a peer is beyond the open entry, and so has more than its result."""
    peers = context.peers
    return any(
        peer.committed >= entry.index and peers.is_reachable(peer.member.id) for peer in peers.all()
    )


def _holders(context: Context, entry: OpenEntry, value: Entry) -> list[NodeId]:
    """Return whom to ask for bytes: whoever was named, then those in reach that have the state.

    Who has trained alone is named by what came of it.

    Who is further on may have been admitted since, and be the only one left that has them. Whether
    they hear this node shows when they answer: what they last said of it may be old.
    """
    ledger = context.ledger
    assert ledger is not None, "bytes belong to an entry after a known one"
    peers = [peer for peer in context.peers.all() if peer.connected and not peer.silent]
    members = [p for p in peers if p.member.id in ledger.config or p.committed >= entry.index]
    holder = entry.holder
    if holder is None and value.kind is EntryKind.STRETCH:
        holder = value.contributions[0].member.node
    named = [peer.member.id for peer in members if peer.member.node == holder]
    capable = [p.member.id for p in members if p.heartbeat is not None and p.heartbeat.capable]
    links, me = context.links, context.me.node
    others = nearest_first(links, me, (m for m in capable if m not in named))
    rest = (p.member.id for p in members if p.member.id not in (*named, *others))
    return [member.node for member in (*named, *others, *nearest_first(links, me, rest))]
