"""Fetching an entry's result from a peer that has it (a holder), if no all-reduce delivers it."""

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import CancelAttempt, FetchResult, Severity
from greedw_p2p.cluster.node.events import ResultNotFetched
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import TICK_US

FETCH_RETRY_TICKS = 1
"""Delay before retrying after all reachable holders have failed."""

FAILED_PASSES_MAX = 2
"""Failed passes over all holders before a result counts as lost. One is not enough, because the
holders may still be receiving it."""

ACCEPTED_TIMEOUT_TICKS = 20
"""Time without progress before an accepted result is fetched instead of awaited from the broadcast
tree. The root had the complete result when it proposed the entry, so a node on the path has lost
the result, possibly without reporting the loss. A slow link can take longer, but keeps making
progress."""

CHOSEN_TIMEOUT_TICKS = 4
"""The same timeout for a chosen result; it is shorter because the next round needs this node."""

ROUND_TIME_DIVISOR = 4
"""In a long round, the transfer may pause for a quarter of the round's duration, because fetching
the whole result again would take even longer."""


def fetch_missing_result(context: Context, entry: OpenEntry, value: Entry) -> None:
    """Fetch a result from one holder after another, unless the attempt is delivering it."""
    attempt, now_us = entry.attempt, context.now_us
    if entry.fetching == value.result:
        _replace_silent_holder(context, entry, value)
        return
    if now_us < entry.fetch_retry_us:
        return
    if attempt is not None and not attempt.finished and not attempt.failure:
        if entry.missing_since_us is None or context.progress > entry.progress_when_missing:
            entry.missing_since_us, entry.progress_when_missing = now_us, context.progress
        if now_us - entry.missing_since_us < _stall_timeout_us(entry, now_us):
            return
        attempt.failure = "the result did not arrive through the broadcast tree"
        context.out.emit(CancelAttempt(entry.index, attempt.ballot))
    holders = _holders(context, entry, value)
    untried = [holder for holder in holders if holder not in entry.failed_holders]
    if not untried:
        entry.failed_fetch_passes += bool(holders)
        entry.is_result_lost = entry.failed_fetch_passes >= FAILED_PASSES_MAX
        entry.failed_holders.clear()
        entry.fetch_retry_us = now_us + FETCH_RETRY_TICKS * TICK_US
        return
    _fetch(context, entry, value, untried[0])


def _fetch(context: Context, entry: OpenEntry, value: Entry, holder: NodeId) -> None:
    entry.fetching, entry.fetching_from, entry.fetch_started_us = (
        value.result,
        holder,
        context.now_us,
    )
    is_state = value.kind is EntryKind.SEGMENT
    context.out.emit(FetchResult(entry.index, value.result, holder, is_state=is_state))


def _replace_silent_holder(context: Context, entry: OpenEntry, value: Entry) -> None:
    """Switch to another holder if the current one is silent.

    The whole cluster may be waiting for this node, and the failure detector takes much longer to
    suspect the holder, especially if this node is slow itself.
    """
    current = entry.fetching_from
    peer = None if current is None else context.peers.find(current)
    # A holder that does not receive this node's messages has not got the request, so its other
    # traffic does not count.
    last_activity_us = 0 if peer is None or not peer.reachable else peer.last_activity_us or 0
    if (
        current is None
        or context.now_us - max(last_activity_us, entry.fetch_started_us)
        < CHOSEN_TIMEOUT_TICKS * TICK_US
    ):
        return
    others = [holder for holder in _holders(context, entry, value) if holder != current]
    untried = [holder for holder in others if holder not in entry.failed_holders]
    # A holder may have failed only because it was still receiving the result.
    candidates = untried or [holder for holder in others if _has_applied(context, holder, entry)]
    if candidates:
        entry.failed_holders.add(current)
        _fetch(context, entry, value, candidates[0])


def _has_applied(context: Context, node: NodeId, entry: OpenEntry) -> bool:
    """Return whether a reachable peer has reported that it has the state after the open entry."""
    peer = context.peers.find(node)
    heartbeat = peer.heartbeat if peer is not None and peer.reachable else None
    return heartbeat is not None and heartbeat.capable and heartbeat.committed >= entry.index


def _stall_timeout_us(entry: OpenEntry, now_us: int) -> int:
    """Return the timeout without progress for a result that is being broadcast."""
    longest_us = ACCEPTED_TIMEOUT_TICKS * TICK_US
    if entry.waiting_commit is None or entry.started_us is None:
        return longest_us
    elapsed_us = now_us - entry.started_us
    return min(longest_us, max(CHOSEN_TIMEOUT_TICKS * TICK_US, elapsed_us // ROUND_TIME_DIVISOR))


def record_failed_fetch(context: Context, entry: OpenEntry, event: ResultNotFetched) -> None:
    """Record a failed fetch, so that the result is requested from another holder."""
    entry.fetching = None
    entry.failed_holders.add(event.holder)
    committed = entry.waiting_commit
    context.out.log(
        Severity.DEBUG
        if committed is not None and can_skip_result(entry, committed)
        else Severity.WARNING,
        "result not fetched",
        entry=entry.index,
        peer=context.name_of(event.holder),
        reason=event.reason,
    )


def can_skip_result(entry: OpenEntry, committed: Entry) -> bool:
    """Return whether a result is unavailable and a later state can replace it.

    A later state can replace a job's last result, and also a solo segment's, because the next
    segment's state includes its work.
    """
    ends = committed.job is None or committed.job.phase is not JobPhase.RUNNING
    is_replaceable = ends or committed.kind is EntryKind.SEGMENT
    attempt = entry.attempt
    is_in_transit = entry.fetching is not None or (attempt is not None and not attempt.failure)
    return is_replaceable and not is_in_transit and bool(entry.failed_holders)


def is_behind(context: Context, entry: OpenEntry) -> bool:
    """Return whether a reachable peer has committed the open entry or a later one."""
    peers = context.peers
    return any(
        peer.committed >= entry.index and peers.is_reachable(peer.member.id) for peer in peers.all()
    )


def _holders(context: Context, entry: OpenEntry, value: Entry) -> list[NodeId]:
    """Return the nodes to fetch from: the named holder, peers able to train, then the others.

    If no holder was named, the holder of a solo segment is the trainer in its contributions.

    A non-member that is ahead in the log is included: it may have been admitted since, and be the
    only remaining holder. Peers are included even if they last reported this node as unreachable,
    because that report may be stale.
    """
    ledger = context.ledger
    assert ledger is not None, "a result belongs to the entry after a known one"
    peers = [peer for peer in context.peers.all() if peer.connected and not peer.is_suspected]
    members = [p for p in peers if p.member.id in ledger.config or p.committed >= entry.index]
    holder = entry.holder
    if holder is None and value.kind is EntryKind.SEGMENT:
        holder = value.contributions[0].member.node
    named = [peer.member.id for peer in members if peer.member.node == holder]
    capable = [p.member.id for p in members if p.heartbeat is not None and p.heartbeat.capable]
    links, me = context.links, context.me.node
    others = nearest_first(links, me, (m for m in capable if m not in named))
    rest = (p.member.id for p in members if p.member.id not in (*named, *others))
    return [member.node for member in (*named, *others, *nearest_first(links, me, rest))]
