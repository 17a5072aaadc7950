"""The failure detector: classifies silent peers as late and then as suspected.

The rules follow SWIM (Das et al., DSN 2002) and Lifeguard (Dadgar et al., DSN-W 2018):

1. Any bytes from a peer count as activity, even part of a message. The detector bounds silence, not
   the duration of a transfer.
2. A peer is *late* if its heartbeat is overdue by one tick (``TICK_US``) plus its link's round-trip
   limit. It is then pinged directly and through other nodes.
3. A late peer is *suspected* once it was pinged, the response is overdue, and the silence exceeds
   the suspicion timeout. The timeout is longest without confirmations, shrinks with each other node
   that confirms the silence, and is scaled by this node's local health multiplier.
4. A peer that responds to other nodes but not to this one is alive behind a failed link. Such a
   peer gets the shortest timeout and is reported separately.
5. Time during which this node was stalled does not count as silence of its peers.
6. After a long suspend, earlier information is invalid and incoming messages may be old. A peer
   counts as reachable again only once it responds to a message sent after the wake-up.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.membership.heartbeat import spacing_ticks
from greedw_p2p.ids import MemberId
from greedw_p2p.limits import SUSPECT_AFTER_TICKS, TICK_US

MULTIPLIER_MAX: Final = 8
"""Maximum local health multiplier; it bounds the suspicion timeout however slow this node is."""


# Source: V. Jacobson, "Congestion Avoidance and Control", SIGCOMM 1988, in integer microseconds.
# Link latency is estimated separately, as the minimum of many round trips.
@dataclass(slots=True)
class SmoothedRoundTrip:
    """EWMA of the mean and mean deviation of one peer's round-trip times; initially 0."""

    mean_us: int = 0
    deviation_us: int = 0
    samples: int = 0

    def add(self, rtt_us: int) -> None:
        """Record a non-negative round-trip time."""
        assert rtt_us >= 0, "a round-trip time cannot be negative"
        if self.samples == 0:
            self.mean_us, self.deviation_us = rtt_us, rtt_us // 2
        else:
            error_us = rtt_us - self.mean_us
            self.deviation_us += (abs(error_us) - self.deviation_us) // 4
            self.mean_us += error_us // 8
        self.samples += 1

    @property
    def limit_us(self) -> int:
        """The expected upper bound of a round trip: the mean plus four deviations."""
        return self.mean_us + 4 * self.deviation_us


LATE_TICKS: Final = 1
"""Ticks by which a heartbeat may be overdue, since a single one can be late for many reasons.

With one heartbeat per tick, the peer is late once two in a row are missing.
"""

SUSPECT_US_MIN: Final = SUSPECT_AFTER_TICKS * TICK_US // 2
"""The suspicion timeout on a fast link with enough confirmations."""

SUSPECT_US_MAX: Final = 20_000_000
"""The maximum suspicion timeout of a healthy node, whatever the link's latency and jitter."""

CONFIRMATIONS: Final = 3
"""Number of other nodes that must confirm the silence for the shortest timeout to apply."""

_SHORTENED_PERCENT: Final = (0, 50, 79, 100)
"""100 x log(n + 1) / log(``CONFIRMATIONS`` + 1): the first confirmation has the most weight."""

INDIRECT_US: Final = SUSPECT_AFTER_TICKS * TICK_US
"""Validity period of another node's report that it can reach a peer."""

SILENCE_US_MAX: Final = SUSPECT_US_MAX * MULTIPLIER_MAX
"""Upper bound, plus a few ticks, on the silence before a peer is suspected."""

assert len(_SHORTENED_PERCENT) == CONFIRMATIONS + 1
assert (1 + LATE_TICKS) * TICK_US < SUSPECT_US_MIN


@dataclass(slots=True)
class PeerWatch:
    """The detector's state for one incarnation of a peer: last activity, pings and suspicion."""

    last_activity_us: int
    round_trip: SmoothedRoundTrip = field(default_factory=SmoothedRoundTrip)
    pinged_us: int | None = None
    """The time of the first ping in the current period of silence."""

    is_suspected: bool = False
    unverified_since_us: int | None = None
    """If set, only a response to a message sent at or after this time counts as activity."""

    is_replaced: bool = False
    """Whether some node has seen a later incarnation of the peer."""

    recovered_us: int = 0
    """The time at which the peer responded again after it was suspected or unverified."""

    def late_us(self, spacing: int) -> int:
        """Return the silence until the peer is late, if heartbeats are ``spacing`` ticks apart."""
        ticks = spacing + LATE_TICKS
        return ticks * TICK_US + min(self.round_trip.limit_us, SUSPECT_US_MIN)

    def ping_timeout_us(self) -> int:
        """Return the ping timeout: the round-trip limit plus one tick for the peer's loop."""
        return min(self.round_trip.limit_us, SUSPECT_US_MAX // 4) + TICK_US

    def min_suspicion_us(self, spacing: int) -> int:
        """Return the shortest suspicion timeout, which applies with enough confirmations."""
        ping_deadline_us = self.late_us(spacing) + self.ping_timeout_us()
        return min(max(SUSPECT_US_MIN, ping_deadline_us), SUSPECT_US_MAX // 2)


@dataclass(frozen=True, slots=True)
class DetectionResult:
    """The result of one detector pass: the late peers to ping, and the newly suspected peers."""

    late: tuple[MemberId, ...]
    suspected: tuple[MemberId, ...]


class FailureDetector:
    """The failure detector for this node's connected peers. It is deterministic."""

    def __init__(self) -> None:
        self.health = LocalHealth()
        self._watches: dict[MemberId, PeerWatch] = {}
        self._indirect_acks: dict[MemberId, dict[MemberId, int]] = {}

    def watch(self, peer: MemberId, now_us: int) -> None:
        """Start or restart monitoring a peer after a connection to it was opened."""
        known = self._watches.get(peer)
        self._watches[peer] = PeerWatch(now_us)
        if known is not None:
            self._watches[peer].round_trip = known.round_trip

    def unwatch(self, peer: MemberId) -> None:
        """Stop monitoring a peer and discard its state."""
        self._watches.pop(peer, None)
        self._indirect_acks.pop(peer, None)

    def record_rtt(self, peer: MemberId, rtt_us: int, sent_us: int) -> None:
        """Record the time of a round trip to a peer that started at ``sent_us``.

        A round trip that spans a link outage is ignored, because it measures the outage rather than
        the response time. Counting it would delay the next failure detection by seconds.
        """
        watch = self._watches.get(peer)
        if watch is not None and sent_us >= watch.recovered_us:
            watch.round_trip.add(rtt_us)

    def record_activity(
        self, peer: MemberId, now_us: int, request_sent_us: int | None = None
    ) -> bool:
        """Record activity from a peer; return whether it was suspected or unverified until now.

        ``request_sent_us`` is the send time of the message that the peer responds to, if known.
        """
        watch = self._watches.get(peer)
        if watch is None:
            return False
        if watch.unverified_since_us is not None and (
            request_sent_us is None or request_sent_us < watch.unverified_since_us
        ):
            return False
        was_unconfirmed = watch.is_suspected or watch.unverified_since_us is not None
        overdue = watch.pinged_us is not None and now_us - watch.pinged_us > watch.ping_timeout_us()
        if overdue and not was_unconfirmed:
            # The peer is alive but its response was missed, so this node may be the slow one. A
            # silence long enough for suspicion points to another cause, such as the link.
            self.health.penalize(now_us)
        if was_unconfirmed:
            watch.recovered_us = now_us
        watch.last_activity_us = now_us
        watch.pinged_us = watch.unverified_since_us = None
        watch.is_suspected = watch.is_replaced = False
        self._indirect_acks.pop(peer, None)
        return was_unconfirmed

    def record_indirect_ack(self, peer: MemberId, other: MemberId, now_us: int) -> None:
        """Record that ``other`` can reach ``peer``, to which this node need not be connected."""
        self._indirect_acks.setdefault(peer, {})[other] = now_us

    def record_ping(self, peer: MemberId, now_us: int) -> None:
        """Record that a peer was pinged."""
        watch = self._watches.get(peer)
        if watch is not None and watch.pinged_us is None:
            watch.pinged_us = now_us

    def record_stall(self, now_us: int, lag_us: int) -> None:
        """Record a stall of this node and subtract it from every peer's silence."""
        self.health.record_stall(now_us, lag_us)
        if lag_us < TICK_US:
            return
        for watch in self._watches.values():
            watch.last_activity_us = min(now_us, watch.last_activity_us + lag_us)
            if watch.pinged_us is not None:
                watch.pinged_us = min(now_us, watch.pinged_us + lag_us)

    def mark_all_unverified(self, now_us: int) -> None:
        """Mark all peers as unverified until they respond to a message sent from now on."""
        for watch in self._watches.values():
            watch.unverified_since_us = watch.last_activity_us = now_us

    def mark_replaced(self, peer: MemberId, now_us: int) -> None:
        """Suspect a peer unless it responds now: a later incarnation of its node was seen."""
        watch = self._watches.get(peer)
        if watch is not None and not watch.is_replaced:
            watch.unverified_since_us = now_us
            watch.is_replaced = True

    def detect(self, now_us: int, confirmations: Mapping[MemberId, int]) -> DetectionResult:
        """Return the late peers and the newly suspected peers.

        ``confirmations`` is the number of other nodes that cannot reach each peer either.
        """
        self.health.decay(now_us)
        self._expire_indirect_acks(now_us)
        spacing = spacing_ticks(len(self._watches))
        late: list[MemberId] = []
        suspected: list[MemberId] = []
        for peer in sorted(self._watches):
            watch = self._watches[peer]
            silence_us = now_us - watch.last_activity_us
            if silence_us <= watch.late_us(spacing) and watch.unverified_since_us is None:
                continue
            late.append(peer)
            if watch.is_suspected or not self._is_overdue(watch, now_us):
                continue
            if silence_us >= self.suspicion_us(peer, now_us, confirmations.get(peer, 0)):
                watch.is_suspected = True
                suspected.append(peer)
        return DetectionResult(tuple(late), tuple(suspected))

    def suspicion_us(self, peer: MemberId, now_us: int, confirmations: int) -> int:
        """Return the suspicion timeout: the silence after which a peer is suspected."""
        watch = self._watches[peer]
        if watch.is_replaced:
            return 0
        min_suspicion_us = watch.min_suspicion_us(spacing_ticks(len(self._watches)))
        shortened = _SHORTENED_PERCENT[min(confirmations, CONFIRMATIONS)]
        if self.reachable_via(peer, now_us):
            shortened = 100
        return (2 * min_suspicion_us - min_suspicion_us * shortened // 100) * self.health.multiplier

    def is_suspected(self, peer: MemberId) -> bool:
        """Return whether a peer's silence has exceeded the suspicion timeout."""
        watch = self._watches.get(peer)
        return watch is not None and watch.is_suspected

    def is_unverified(self, peer: MemberId) -> bool:
        """Return whether a peer has yet to respond since it was marked as unverified."""
        watch = self._watches.get(peer)
        return watch is not None and watch.unverified_since_us is not None

    def is_replaced(self, peer: MemberId) -> bool:
        """Return whether a peer is unverified because a later incarnation of it was seen."""
        watch = self._watches.get(peer)
        return watch is not None and watch.is_replaced

    def reachable_via(self, peer: MemberId, now_us: int) -> tuple[MemberId, ...]:
        """Return the nodes that recently reported that they can reach ``peer``, sorted."""
        acks = self._indirect_acks.get(peer, {})
        return tuple(sorted(other for other in acks if now_us - acks[other] <= INDIRECT_US))

    def _expire_indirect_acks(self, now_us: int) -> None:
        for peer in sorted(self._indirect_acks):
            if not self.reachable_via(peer, now_us):
                del self._indirect_acks[peer]

    def _is_overdue(self, watch: PeerWatch, now_us: int) -> bool:
        return watch.pinged_us is not None and now_us - watch.pinged_us >= watch.ping_timeout_us()


# Source: A. Dadgar, J. Phillips, J. Currey, "Lifeguard: Local Health Awareness for More Accurate
# Failure Detection", DSN-W 2018. A slow node processes its peers' messages late, so the worse its
# health, the longer it waits before it suspects a peer.
HEALTH_DECAY_US: Final = 8 * TICK_US
"""Time without a sign of slowness after which the health score decreases by one."""

LAG_STEPS_MAX: Final = 2
"""Maximum score increase per stall; after a suspend, a node must still detect failures promptly."""


class LocalHealth:
    """Lifeguard's local health score: recent signs that this node is slow; 0 is healthy."""

    def __init__(self) -> None:
        self._score = 0
        self._changed_us = 0

    @property
    def multiplier(self) -> int:
        """The factor applied to suspicion timeouts: 1 to ``MULTIPLIER_MAX``."""
        return 1 + self._score

    def penalize(self, now_us: int, steps: int = 1) -> None:
        """Record a sign that this node is slow: a loop stall or a missed message."""
        self._score = min(MULTIPLIER_MAX - 1, self._score + steps)
        self._changed_us = now_us

    def record_stall(self, now_us: int, lag_us: int) -> None:
        """Record a stall of this node's loop: one step per whole tick, up to ``LAG_STEPS_MAX``."""
        if lag_us >= TICK_US:
            self.penalize(now_us, min(lag_us // TICK_US, LAG_STEPS_MAX))

    def decay(self, now_us: int) -> None:
        """Decrease the score by one for each ``HEALTH_DECAY_US`` since its last change."""
        while self._score and now_us - self._changed_us >= HEALTH_DECAY_US:
            self._score -= 1
            self._changed_us += HEALTH_DECAY_US
