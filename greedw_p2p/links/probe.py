"""Active probes: who is probed when and how big, and how the receiver times one.

The sender of a link decides, because only it can put bytes on the link; the receiver measures and
publishes. A shaper or a switch lets a burst pass at full speed, so only the second half of a probe
is timed, and a pair's probes double until that half took long enough to be trusted (measured: five
bursts, some 5 ms of the path's rate, are within 15 %).

A receiver that has no processor for a while reads much at once later. Then the time of the second
half is too short or too long, up to many times (measured, with a quarter of a processor). What the
sender's kernel saw of the bytes' way is nearly always within 2 %, where it says something at all,
and sometimes far off, too; but hardly ever in the same way. So both are needed.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final, Protocol

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import CONTROL_BODY_BYTES_MAX, KIB, MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import cost_ns_per_mib
from greedw_p2p.links.table import LinkTable

PIECE_BYTES: Final = 32 * KIB
"""A heartbeat behind a piece waits 5 ms at 50 Mbit/s."""

PROBE_BYTES_FIRST: Final = 128 * KIB
PROBE_BYTES_MAX: Final = 1 * MIB

TRUSTED_US: Final = 5_000
"""A second half at least this long is not a burst any more."""

PROBE_INTERVAL_US: Final = 200_000
"""At most one probe per node in this time: less than a tick, so every tick may have one."""

PAIR_INTERVAL_US: Final = 1_000_000
"""Pause between two probes of a pair, for the receiver's word to come back by gossip."""

STALE_AFTER_US: Final = 600_000_000
"""No pair goes without a probe for longer than this, while no rounds run: 10 minutes."""

LOOK_AGAIN_AFTER_US: Final = 10_000_000
"""The first probes of a pair follow each other closely, often while the daemons have just started:
what kept one back may have kept all. So there are further ones, each pause twice the one before."""

BAD_LOOK_AGAIN_AFTER_US: Final = 5_000_000
"""The same for a pair that is clearly worse than both its ends, and so is avoided: a wrong figure
is soon mended, and a slow way is left alone. The pauses count from when it became so: something
else may have used the link just then."""

CLEARLY_CODES: Final = 24
"""Two figures 1.7 times apart contradict each other."""

CHECK_AFTER_US: Final = 30_000_000
"""Time between two checks of one limit."""

VOID_US_MAX: Final = 100_000
"""Where a probe's second half took this long, the kernel says nothing of a larger one either."""

VOIDS_MAX: Final = 6
"""Probes of a pair of which the kernel may say nothing before the receiver's time has to do."""

KERNEL_FASTER_PERCENT: Final = 15
"""Where the kernel's rate is faster than the receiver's by more than this, it is of a burst."""

SPARING_INTERVAL_US: Final = 2_000_000
BAD_INTERVAL_US: Final = 10_000_000
"""Time between two probes of a node while rounds run, but for checks, which there are few of."""

SPARING_TIMES: Final = 20
"""While rounds run a slow node is sent probes by all its peers for a 20th of the time at most:
it may be catching up over that very link."""

UNKNOWN, CHECK, BAD, UNTRUSTED, STALE = range(5)
"""What a probe is for, the most urgent first."""

TURN_US: Final = 1_000_000
"""For so long it is one node's turn to check what another one can receive."""

PROBES_OF_LAST_SIZE: Final = 3
"""One in four single probes is off by a third or more (a stall); the best of three seldom is."""

assert PIECE_BYTES <= CONTROL_BODY_BYTES_MAX
assert PROBE_BYTES_FIRST >= 2 * PIECE_BYTES


@dataclass(frozen=True, slots=True)
class Probe:
    """A probe to send to ``peer`` now: ``pieces`` pieces of ``size`` bytes, back to back."""

    peer: NodeId
    number: int
    pieces: int
    size: int
    is_check_of_sender: bool = False
    """Whether it also tries whether the sender can send more than it is held to be able to."""


@dataclass(frozen=True, slots=True)
class Checks:
    """What of a node's own limits is to be checked.

    ``sender``: what this node can send. ``avoid``: peers with which nothing new would be seen,
    because it was the traffic with them that showed the limit. ``sparing``: rounds are run, so
    there is little time for anything else.
    """

    sender: bool = False
    avoid: tuple[NodeId, ...] = ()
    sparing: bool = False


NO_CHECKS: Final = Checks()


class ProbePiece(Protocol):
    """One arriving piece; the wire's ``ProbeChunk`` is one."""

    @property
    def probe(self) -> int:
        """Number of the probe, by its sender."""
        ...

    @property
    def number(self) -> int:
        """Number of the piece, from 0."""
        ...

    @property
    def count(self) -> int:
        """Pieces of the probe."""
        ...

    @property
    def size(self) -> int:
        """Bytes of each piece."""
        ...


@dataclass(frozen=True, slots=True)
class Sample:
    """A timed transfer: this many bytes arrived in this time."""

    nbytes: int
    elapsed_us: int


ELAPSED_US_MAX: Final = 2**32 - 1
"""What a message carries: more than an hour is no measurement."""


class Trust(IntEnum):
    """What a sample may count for."""

    FIRST_LOOK = 0
    """The receiver's time alone, where the kernel might have known better. Counts where nothing
    else is known."""
    UNCHECKED = 1
    """The receiver's time alone, where no kernel tells. Counts for the pair."""
    CHECKED = 2
    """The sender's kernel agrees. Refutes a node's limits, too."""


def is_trusted(sample: Sample) -> bool:
    """Tell whether a probe's second half was no burst, or as large as probes get."""
    return sample.elapsed_us >= TRUSTED_US or sample.nbytes >= PROBE_BYTES_MAX // 2


def rated(sample: Sample, kernel_bytes_per_s: int) -> Sample:
    """Return what a receiver's sample and the sender's kernel together say, nearly the slower.

    Neither is often too fast, and both together never were. What is too slow does no harm, because
    of several probes the best counts.
    """
    kernel_us = min(max(sample.nbytes * 1_000_000 // kernel_bytes_per_s, 1), ELAPSED_US_MAX)
    if (100 + KERNEL_FASTER_PERCENT) * kernel_us < 100 * sample.elapsed_us:
        return sample
    return Sample(sample.nbytes, kernel_us)


@dataclass(frozen=True, slots=True)
class _Probed:
    """What was last done to a peer: when, how big, how often at that size, how often in vain.

    ``looks`` counts the further probes since the pair is bad, or since it is not. ``is_short``: the
    last one took too little time to prove anything. ``is_further``: the first ones were over.
    """

    at_us: int
    nbytes: int
    times: int
    voids: int
    looks: int = 0
    was_bad: bool = False
    is_further: bool = False
    is_short: bool = False

    def looks_at(self, *, is_bad: bool) -> int:
        """Return how many further probes there were of the pair as it is now."""
        return self.looks if is_bad == self.was_bad else 0


class ProbeSchedule:
    """Decides which peer this node probes next. Deterministic: no randomness, ties by rotation."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._probed: dict[NodeId, _Probed] = {}
        self._checked: dict[NodeId, tuple[int, int]] = {}
        self._last: NodeId = me
        self._last_us: int | None = None
        self._sent = 0

    def due(
        self,
        peers: Collection[NodeId],
        table: LinkTable,
        now_us: int,
        checks: Checks = NO_CHECKS,
    ) -> Probe | None:
        """Return the probe to send now, if one is due, and count it as sent.

        Args:
            peers: nodes with an open control connection.
            table: what is known; a peer's cell about the link from here says what it measured.
            now_us: the time.
            checks: which limits of this node are to be checked.
        """
        if self._probed_within(PROBE_INTERVAL_US, now_us):
            return None
        rested = [peer for peer in peers if peer != self._me and self._rested(peer, now_us)]
        checkers = _checkers(rested, checks)
        ring = sorted({*peers, self._me})
        found: list[tuple[int, bool, NodeId]] = []
        only_checks = checks.sparing and self._probed_within(SPARING_INTERVAL_US, now_us)
        for peer in rested:
            is_check = peer in checkers or self._owes_check(peer, ring, table, now_us)
            if only_checks and not is_check:
                continue
            urgency = self._urgency(peer, table, now_us, is_check=is_check)
            if checks.sparing and not is_check:
                took_us = len(peers) * self._took_us(peer, table)
                if not self._spares(peer, urgency, now_us, took_us):
                    continue
            if urgency is not None:
                found.append((urgency, peer <= self._last, peer))
        if not found:
            return None
        # The next after the last one in the ring of ids: nodes that start together then begin
        # with different receivers.
        _, _, peer = min(found)
        about = table.get(writer=peer, peer=peer)
        if about is not None:
            self._checked[peer] = about.version, now_us
        return self._send(peer, table, now_us, is_check_of_sender=peer in checkers)

    def at_once(self, peer: NodeId, table: LinkTable, now_us: int) -> Probe | None:
        """Return a probe of this peer out of turn, unless it was probed a moment ago."""
        if not self._rested(peer, now_us):
            return None
        return self._send(peer, table, now_us, is_check_of_sender=False)

    def is_rough(self, peer: NodeId, table: LinkTable, now_us: int) -> bool:
        """Tell whether the first probes of a peer go on, or the last one's word may be on its way.

        Until then the link's figure may be many times too fast, of a burst, or too slow.
        """
        probed, cell = self._probed.get(peer), table.get(writer=peer, peer=self._me)
        if probed is None or cell is None or cell.cost == CODE_UNKNOWN:
            return True
        if probed.is_further:
            return False
        return not (_is_trusted(probed, cell.cost) and self._rested(peer, now_us))

    def was_short(self, peer: NodeId) -> None:
        """Take in that a probe was too short to prove anything: the next is larger.

        Its receiver may publish nothing of it, where rounds have shown the limit of either end.
        """
        probed = self._probed.get(peer)
        if probed is not None:
            self._probed[peer] = replace(probed, is_short=True)

    def void(self, peer: NodeId) -> None:
        """Take back that a peer was probed, as little can be made of it: the next is larger.

        It has to do where that has been tried often enough.
        """
        probed = self._probed.get(peer)
        if probed is not None and probed.voids < VOIDS_MAX:
            self._probed[peer] = replace(probed, times=probed.times - 1, voids=probed.voids + 1)

    def forget(self, peer: NodeId) -> None:
        """Forget a peer that was lost; when it is back it is probed from the start."""
        self._probed.pop(peer, None)
        self._checked.pop(peer, None)

    def _probed_within(self, time_us: int, now_us: int) -> bool:
        """Tell whether this node has sent a probe, to anybody, in the time before now."""
        return self._last_us is not None and now_us - self._last_us < time_us

    def _rested(self, peer: NodeId, now_us: int) -> bool:
        probed = self._probed.get(peer)
        return probed is None or now_us - probed.at_us >= PAIR_INTERVAL_US

    def _took_us(self, peer: NodeId, table: LinkTable) -> int:
        """Return how long the last probe of a peer took; 0 while nothing is known of the link."""
        probed, cell = self._probed.get(peer), table.get(writer=peer, peer=self._me)
        if probed is None or cell is None or cell.cost == CODE_UNKNOWN:
            return 0
        return 2 * _second_half_us(probed, cell.cost)

    def _urgency(
        self, peer: NodeId, table: LinkTable, now_us: int, *, is_check: bool
    ) -> int | None:
        """Return how urgent a probe is, the least for the most urgent, None if none is due.

        Unknown links come first, then checks, bad ones, untrusted values, and at last stale ones.
        """
        cell = table.get(writer=peer, peer=self._me)
        probed = self._probed.get(peer)
        if cell is None or cell.cost == CODE_UNKNOWN:
            return UNKNOWN
        if is_check:
            return CHECK
        if probed is None or not _is_trusted(probed, cell.cost):
            return UNTRUSTED
        is_bad = self._is_bad(cell, table)
        more = min(probed.looks_at(is_bad=is_bad), 10)
        pause_us = (BAD_LOOK_AGAIN_AFTER_US if is_bad else LOOK_AGAIN_AFTER_US) << more
        if now_us - probed.at_us < min(pause_us, STALE_AFTER_US):
            return None
        return BAD if is_bad else STALE

    def _spares(self, peer: NodeId, urgency: int | None, now_us: int, took_us: int) -> bool:
        """Tell whether there is time for it while rounds run.

        ``took_us``: time that the last probes of the peer took, if all others sent one like it.
        """
        if urgency is None or urgency == STALE:
            return False
        probed = self._probed.get(peer)
        if probed is not None and now_us - probed.at_us < SPARING_TIMES * took_us:
            return False
        pause_us = BAD_INTERVAL_US if urgency == BAD else SPARING_INTERVAL_US
        return not self._probed_within(pause_us, now_us)

    def _is_bad(self, cell: LinkCell, table: LinkTable) -> bool:
        """Tell whether a link is clearly worse than both its ends."""
        mine = table.get(writer=self._me, peer=self._me)
        theirs = table.get(writer=cell.writer, peer=cell.writer)
        if mine is None or theirs is None or CODE_UNKNOWN in (mine.sent_cost, theirs.cost):
            return False
        return cell.cost >= max(mine.sent_cost, theirs.cost) + CLEARLY_CODES

    def _owes_check(
        self, peer: NodeId, ring: Sequence[NodeId], table: LinkTable, now_us: int
    ) -> bool:
        """Tell whether it is this node's turn to try whether a peer can receive more than it says.

        All nodes have their turns, as far as clocks go alike: some may be behind what was the
        limit in truth, and two at a time would hold each other back.
        """
        about = table.get(writer=peer, peer=peer)
        cell = table.get(writer=peer, peer=self._me)
        if about is None or cell is None or about.source is not Source.TRAFFIC:
            return False
        if cell.cost == CODE_UNKNOWN or about.cost < cell.cost + CLEARLY_CODES:
            return False
        others = [node for node in ring if node != peer]
        if others[(about.version + now_us // TURN_US) % len(others)] != self._me:
            return False
        version, at_us = self._checked.get(peer, (about.version, now_us - CHECK_AFTER_US))
        return version != about.version or now_us - at_us >= CHECK_AFTER_US

    def _send(
        self, peer: NodeId, table: LinkTable, now_us: int, *, is_check_of_sender: bool
    ) -> Probe:
        probed = self._probed.get(peer)
        cell = table.get(writer=peer, peer=self._me)
        nbytes, times, is_further = PROBE_BYTES_FIRST, 1, False
        if probed is not None:
            void, took_us = not probed.times, self._took_us(peer, table) // 2
            known = cell is not None and cell.cost != CODE_UNKNOWN
            has_word = known or void or probed.is_short
            grows = has_word and took_us < (VOID_US_MAX if void else TRUSTED_US)
            nbytes = min(probed.nbytes * 2, PROBE_BYTES_MAX) if grows else probed.nbytes
            again = nbytes == probed.nbytes and now_us - probed.at_us < STALE_AFTER_US
            times = probed.times + 1 if again else 1
            is_further = not self.is_rough(peer, table, now_us)
        is_bad = cell is not None and self._is_bad(cell, table)
        voids, looks = 0, 0
        if probed is not None:
            voids = probed.voids
            if times > PROBES_OF_LAST_SIZE:
                looks = probed.looks_at(is_bad=is_bad) + 1
        self._probed[peer] = _Probed(now_us, nbytes, times, voids, looks, is_bad, is_further)
        self._last, self._last_us = peer, now_us
        self._sent += 1
        pieces = nbytes // PIECE_BYTES
        return Probe(peer, self._sent, pieces, PIECE_BYTES, is_check_of_sender)


def _checkers(peers: Collection[NodeId], checks: Checks) -> Collection[NodeId]:
    """Return the peers to which a probe would check what this node can send."""
    if not checks.sender:
        return ()
    return [peer for peer in peers if peer not in checks.avoid] or peers


def _second_half_us(probed: _Probed, cost_code: int) -> int:
    return cost_ns_per_mib(cost_code) * (probed.nbytes // 2) // MIB // 1000


def _is_trusted(probed: _Probed, cost_code: int) -> bool:
    long_enough = _second_half_us(probed, cost_code) >= TRUSTED_US
    return (long_enough or probed.nbytes >= PROBE_BYTES_MAX) and probed.times >= PROBES_OF_LAST_SIZE


@dataclass(slots=True)
class _Arriving:
    probe: int
    count: int
    size: int
    first_us: int
    next_number: int
    half_us: int


class ProbeReceiver:
    """Times the second half of arriving probes; at most one in progress per peer."""

    def __init__(self) -> None:
        self._arriving: dict[NodeId, _Arriving] = {}

    def arrived(self, peer: NodeId, piece: ProbePiece, now_us: int) -> Sample | None:
        """Take in a piece; return the sample when it was the last one of its probe.

        Pieces out of order, or that contradict the ones before, end the probe without a sample.
        """
        if piece.number == 0:
            self._arriving[peer] = _Arriving(
                piece.probe, piece.count, piece.size, now_us, 0, now_us
            )
        current = self._arriving.get(peer)
        if current is None:
            return None
        expected = (current.probe, current.next_number, current.count, current.size)
        if (piece.probe, piece.number, piece.count, piece.size) != expected:
            del self._arriving[peer]
            return None
        current.next_number += 1
        timed = current.count // 2
        if current.next_number == current.count - timed:
            current.half_us = now_us
        if current.next_number < current.count:
            return None
        del self._arriving[peer]
        elapsed_us = now_us - current.half_us
        if current.count > 1:
            # A second half that was faster than the whole is one that this process read late.
            whole_us = (now_us - current.first_us) * timed // (current.count - 1)
            elapsed_us = max(elapsed_us, whole_us)
        return Sample(timed * current.size, max(elapsed_us, 1))

    def forget(self, peer: NodeId) -> None:
        """Drop a probe in progress from a peer that was lost."""
        self._arriving.pop(peer, None)
