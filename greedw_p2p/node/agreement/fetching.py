"""Fetching a result from a peer when no attempt of this node will deliver it."""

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
"""Delay before retrying after all reachable holders have failed."""

IN_VAIN_MAX = 2
"""Failed passes over all holders before a result counts as lost. One is not enough, because the
holders may still be receiving it."""

BYTES_LATE_TICKS = 20
"""Time without progress before an accepted result is fetched instead of awaited from the broadcast
tree. The root had the complete result by then, so a node on the path has lost it, possibly without
reporting that. A slow link can take longer, but keeps making progress."""

MISSED_TICKS = 4
"""The same timeout for a chosen result: the others continue and will soon wait for this node."""

ROUND_PARTS = 4
"""In a long round, the transfer may pause for a quarter of the round's duration, because fetching
the whole result again would take even longer."""


def fetch_unless_coming(context: Context, entry: OpenEntry, value: Entry) -> None:
    """Fetch a result from one holder after another, unless the attempt is delivering it."""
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
        attempt.broken = "the result did not arrive through the broadcast tree"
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
    """Switch to another holder if the current one is silent; all may be waiting for this node.

    The failure detector takes much longer to give up on the holder, especially if this node is slow
    itself.
    """
    now = entry.fetching_from
    peer = None if now is None else context.peers.find(now)
    # A holder that does not receive this node's messages has not got the request, so its other
    # traffic does not count.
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
    """Return the timeout without progress for a result that is being broadcast."""
    longest_us = BYTES_LATE_TICKS * TICK_US
    if entry.waiting_commit is None or entry.started_us is None:
        return longest_us
    took_us = now_us - entry.started_us
    return min(longest_us, max(MISSED_TICKS * TICK_US, took_us // ROUND_PARTS))


def note_failed_fetch(context: Context, entry: OpenEntry, event: ResultNotFetched) -> None:
    """Record a failed fetch, so that the result is requested from another holder."""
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
    """Return whether a result is unavailable and a later state can replace it.

    A later state can replace a job's last result, and also a solo segment's, because the next
    segment's state includes its work.
    """
    ends = committed.job is None or committed.job.phase is not JobPhase.RUNNING
    is_replaceable = ends or committed.kind is EntryKind.STRETCH
    attempt = entry.attempt
    is_coming = entry.fetching is not None or (attempt is not None and not attempt.broken)
    return is_replaceable and not is_coming and bool(entry.asked_in_vain)


def is_behind(context: Context, entry: OpenEntry) -> bool:
    """Return whether a reachable peer has committed the open entry or a later one."""
    peers = context.peers
    return any(
        peer.committed >= entry.index and peers.is_reachable(peer.member.id) for peer in peers.all()
    )


def _holders(context: Context, entry: OpenEntry, value: Entry) -> list[NodeId]:
    """Return the nodes to fetch from: the named holder, then capable peers, then the others.

    If no holder was named, the holder of a solo segment is the trainer in its contributions.

    A non-member that is ahead in the log is included: it may have been admitted since, and be the
    only remaining holder. Peers are included even if they last reported this node as unreachable,
    because that report may be stale; their reply shows whether it is.
    """
    ledger = context.ledger
    assert ledger is not None, "a result belongs to the entry after a known one"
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
