"""Active bandwidth probes: scheduling and sizing at the sender, timing at the receiver.

The sender schedules probes because only it can put bytes on the link; the receiver measures and
publishes. A traffic shaper or switch passes a burst at full speed, so only the second half of a
probe is timed. A link's probes double in size until that half takes long enough to be trusted
(measured: five times the burst size, about 5 ms at the path's bandwidth, gives an error within
15 %).

A receiver that was descheduled reads the queued data all at once, so its timing can be many times
too short or too long (measured with a quarter of a CPU). The TCP delivery rate from the sender's
kernel (the *kernel rate*), if available, is nearly always within 2 %. The kernel rate is sometimes
far off too, but rarely in the same way as the receiver's timing, so both measurements are combined.
A long probe needs no such correction.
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
"""Size of a probe piece; a heartbeat queued behind one waits 5 ms at 50 Mbit/s."""

PROBE_BYTES_FIRST: Final = 128 * KIB
PROBE_BYTES_MAX: Final = 1 * MIB

TRUSTED_US: Final = 5_000
"""Minimum duration of a probe's second half for it not to count as a burst."""

PROBE_INTERVAL_US: Final = 200_000
"""Minimum time between a node's probes; it is below one tick, to allow one probe per tick."""

PAIR_INTERVAL_US: Final = 1_000_000
"""Minimum time between probes of one link, so that the result can return by gossip."""

STALE_AFTER_US: Final = 600_000_000
"""Maximum time between probes of a link while no rounds run, if the budget allows: 10 minutes."""

BUDGET_BYTES_PER_S: Final = 5_000
BUDGET_BYTES_MAX: Final = 20 * MIB
"""Rate and size of the token bucket for a node's repeat probes while no rounds run.

Their traffic would otherwise grow with the cluster. The size covers the early repeats in a small
cluster. A link's first probes of each size and capacity checks are exempt.
"""

BAD_RESERVE_BYTES: Final = 4 * MIB
"""The part of that budget that only the probes of bad links may use."""

REPROBE_AFTER_US: Final = 10_000_000
"""Delay before a link's first repeat probe; it doubles with each repeat.

A link's initial probes are close together, often right after the daemons start, so one disturbance
may have slowed all of them.
"""

BAD_REPROBE_AFTER_US: Final = 5_000_000
"""The initial repeat delay for a *bad* link: one that is clearly slower than both its ends.

Plans avoid such a link, so only a probe can correct a wrong estimate, and it should do so soon.
Exponential backoff keeps probes of a truly slow link rare. The backoff restarts when the link
becomes bad, because other traffic may have used it at that time.
"""

CONTRADICTION_CODES: Final = 24
"""Two estimates that differ by this much (1.7 times) contradict each other."""

CHECK_AFTER_US: Final = 30_000_000
"""Time between two verification probes of the same capacity limit."""

INCONCLUSIVE_US_MAX: Final = 100_000
"""A probe without a kernel rate is doubled only if its second half took less than this time.

Beyond it, a larger probe would get no kernel rate either.
"""

INCONCLUSIVE_PROBES_MAX: Final = 6
"""Maximum number of retries of probes that got no kernel rate; the receiver's timing is then used.
"""

KERNEL_FASTER_PERCENT: Final = 15
"""A kernel rate more than this percentage above the receiver's rate is ignored as a burst."""

LONG_US: Final = 30_000
"""Duration of a second half from which the receiver's timing is used alone.

Scheduling delays are then small, but the probe overflows the queue of so slow a link. Measured at
8.2 Mbit/s on a loaded host, the timings gave 8.0 to 8.7, and the kernel 1.8 to 8.1.
"""

THROTTLED_INTERVAL_US: Final = 2_000_000
BAD_INTERVAL_US: Final = 10_000_000
"""Minimum time since a node's last probe before it probes a bad link while rounds run.

``THROTTLED_INTERVAL_US`` applies to other links. Capacity checks are rare and exempt from both.
"""

THROTTLED_IDLE_FACTOR: Final = 20
"""While rounds run, probes from all peers occupy at most 1/20 of a slow node's time.

The node may be catching up over the same link.
"""

UNKNOWN, CHECK, BAD, UNTRUSTED, STALE = range(5)
"""The reasons for a probe, most urgent first."""

CHECK_SLOT_US: Final = 1_000_000
"""Length of the time slot in which one node may check another node's download capacity."""

PROBES_OF_LAST_SIZE: Final = 3
"""Number of probes at the final size, of which the fastest is used.

One in four single probes stalls and is off by a third or more; the best of three rarely is.
"""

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
    """Whether the probe also tests if the sender's upload capacity exceeds its estimated limit."""


@dataclass(frozen=True, slots=True)
class CapacityChecks:
    """The capacity checks that a node requests from the probe schedule.

    ``sender`` requests a check of this node's upload capacity. ``avoid`` lists the receivers of
    its round traffic, whose links that traffic tests already. ``is_throttled`` is whether rounds
    are running, in which case other probes are throttled.
    """

    sender: bool = False
    avoid: tuple[NodeId, ...] = ()
    is_throttled: bool = False


NO_CHECKS: Final = CapacityChecks()


class ProbePiece(Protocol):
    """One received piece of a probe; implemented by the wire message ``ProbeChunk``."""

    @property
    def probe(self) -> int:
        """The sender's sequence number of the probe."""
        ...

    @property
    def number(self) -> int:
        """The zero-based index of the piece."""
        ...

    @property
    def count(self) -> int:
        """The number of pieces in the probe."""
        ...

    @property
    def size(self) -> int:
        """The size of each piece in bytes."""
        ...


@dataclass(frozen=True, slots=True)
class Sample:
    """A timed transfer: ``nbytes`` arrived in ``elapsed_us``."""

    nbytes: int
    elapsed_us: int


ELAPSED_US_MAX: Final = 2**32 - 1
"""Maximum elapsed time in a message; more than an hour is not a valid measurement."""


class ProbeConfidence(IntEnum):
    """The confidence level of a probe sample, which determines how it is used."""

    PRELIMINARY = 0
    """Receiver timing only, although a kernel rate was expected. Used if nothing else is known."""
    UNCHECKED = 1
    """Receiver timing only, because kernel statistics are unavailable. Used for the link."""
    CHECKED = 2
    """Confirmed by the sender's kernel. Can also refute a node's capacity limit."""


def is_trusted(sample: Sample) -> bool:
    """Return whether a sample is too long to be a burst, or has the maximum probe size."""
    return sample.elapsed_us >= TRUSTED_US or sample.nbytes >= PROBE_BYTES_MAX // 2


def combine_with_kernel_rate(sample: Sample, kernel_bytes_per_s: int) -> Sample:
    """Combine the receiver's sample with the sender's kernel rate; roughly, take the slower.

    Each is rarely too fast, and in measurements they were never both too fast. A result that is too
    slow is harmless, because the best of several probes is used.
    """
    if sample.elapsed_us >= LONG_US:
        return sample
    kernel_us = min(max(sample.nbytes * 1_000_000 // kernel_bytes_per_s, 1), ELAPSED_US_MAX)
    if (100 + KERNEL_FASTER_PERCENT) * kernel_us < 100 * sample.elapsed_us:
        return sample
    return Sample(sample.nbytes, kernel_us)


@dataclass(frozen=True, slots=True)
class _ProbeHistory:
    """The probe history of one peer: time and size of the last probe, and counters.

    ``probes_at_size`` counts the probes at this size, and ``inconclusive`` those without a kernel
    rate. ``reprobes`` counts the repeat probes since the link last changed between bad and not bad.
    ``is_short`` is whether the last probe was too short to be trusted. ``is_reprobe`` is whether
    the initial probes had finished before it.
    """

    at_us: int
    nbytes: int
    probes_at_size: int
    inconclusive: int
    reprobes: int = 0
    was_bad: bool = False
    is_reprobe: bool = False
    is_short: bool = False

    def reprobes_in_state(self, *, is_bad: bool) -> int:
        """Return the number of repeat probes since the link entered the state ``is_bad``."""
        return self.reprobes if is_bad == self.was_bad else 0


class ProbeSchedule:
    """Decides which peer this node probes next. Deterministic: ties are broken round-robin."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._histories: dict[NodeId, _ProbeHistory] = {}
        self._download_checks: dict[NodeId, tuple[int, int]] = {}
        self._last_peer: NodeId = me
        self._last_us: int | None = None
        self._probe_count = 0
        self._budget_full_us = 0
        """The time at which the budget of repeat probes is full again."""

    def next_probe(
        self,
        peers: Collection[NodeId],
        table: LinkTable,
        now_us: int,
        checks: CapacityChecks = NO_CHECKS,
    ) -> Probe | None:
        """Return the probe to send now, if any, and record it as sent.

        Args:
            peers: nodes with an open control connection.
            table: the link table; a peer's cell for the link from this node has its measurement.
            now_us: the current time.
            checks: the capacity checks that this node needs.
        """
        if self._probed_within(PROBE_INTERVAL_US, now_us):
            return None
        eligible = [
            peer for peer in peers if peer != self._me and self._is_interval_over(peer, now_us)
        ]
        check_targets = _upload_check_targets(eligible, checks)
        ring = sorted({*peers, self._me})
        candidates: list[tuple[int, bool, NodeId]] = []
        only_checks = checks.is_throttled and self._probed_within(THROTTLED_INTERVAL_US, now_us)
        for peer in eligible:
            is_check = peer in check_targets or self._should_check_download(
                peer, ring, table, now_us
            )
            if only_checks and not is_check:
                continue
            urgency = self._urgency(peer, table, now_us, is_check=is_check)
            if checks.is_throttled and not is_check:
                duration_us = len(peers) * self._last_probe_duration_us(peer, table)
                if not self._is_allowed_during_rounds(peer, urgency, now_us, duration_us):
                    continue
            if urgency is None:
                continue
            if checks.is_throttled or self._fits_budget(peer, urgency, now_us):
                candidates.append((urgency, peer <= self._last_peer, peer))
        if not candidates:
            return None
        # Take the peer after the last probed one in id order, so that nodes that start together
        # begin with different receivers.
        urgency, _, peer = min(candidates)
        if not checks.is_throttled:
            refill_us = 1_000_000 * self._repeat_bytes(peer, urgency) // BUDGET_BYTES_PER_S
            self._budget_full_us = max(self._budget_full_us, now_us) + refill_us
        node_cell = table.get(writer=peer, peer=peer)
        if node_cell is not None:
            self._download_checks[peer] = node_cell.version, now_us
        return self._send(peer, table, now_us, is_check_of_sender=peer in check_targets)

    def probe_now(self, peer: NodeId) -> Probe:
        """Return a probe of the usual size for a link check. It does not affect the schedule."""
        history = self._histories.get(peer)
        nbytes = PROBE_BYTES_FIRST if history is None else history.nbytes
        self._probe_count += 1
        return Probe(peer, self._probe_count, nbytes // PIECE_BYTES, PIECE_BYTES)

    def is_provisional(self, peer: NodeId, table: LinkTable, now_us: int) -> bool:
        """Return whether a peer's initial probes, or their last result, are still pending.

        Until they finish, the link's estimate may be too slow, or many times too fast because of a
        burst.
        """
        history, cell = self._histories.get(peer), table.get(writer=peer, peer=self._me)
        if history is None or cell is None or cell.cost == CODE_UNKNOWN:
            return True
        if history.is_reprobe:
            return False
        return not (_is_trusted(history, cell.cost) and self._is_interval_over(peer, now_us))

    def record_too_short(self, peer: NodeId) -> None:
        """Record that the last probe was too short to be trusted, so that the next is larger.

        The receiver may publish nothing about that probe if a link check has established the limit
        of either end.
        """
        history = self._histories.get(peer)
        if history is not None:
            self._histories[peer] = replace(history, is_short=True)

    def record_inconclusive(self, peer: NodeId) -> None:
        """Discount the last probe, which had no kernel rate, so that the next is larger.

        After ``INCONCLUSIVE_PROBES_MAX`` inconclusive probes, further ones are not discounted.
        """
        history = self._histories.get(peer)
        if history is not None and history.inconclusive < INCONCLUSIVE_PROBES_MAX:
            self._histories[peer] = replace(
                history,
                probes_at_size=history.probes_at_size - 1,
                inconclusive=history.inconclusive + 1,
            )

    def discard(self, peer: NodeId) -> None:
        """Discard a lost peer's history, so that probing starts over when it returns."""
        self._histories.pop(peer, None)
        self._download_checks.pop(peer, None)

    def _repeat_bytes(self, peer: NodeId, urgency: int) -> int:
        """Return the bytes that a probe takes from the budget; 0 if it is exempt."""
        history = self._histories.get(peer)
        if history is None:
            return 0
        is_repeat = urgency in (BAD, STALE) or (urgency == UNTRUSTED and history.reprobes > 0)
        return history.nbytes if is_repeat else 0

    def _fits_budget(self, peer: NodeId, urgency: int, now_us: int) -> bool:
        nbytes = self._repeat_bytes(peer, urgency)
        used_bytes = max(self._budget_full_us - now_us, 0) * BUDGET_BYTES_PER_S // 1_000_000
        reserved_bytes = 0 if urgency == BAD else BAD_RESERVE_BYTES
        return not nbytes or used_bytes + nbytes + reserved_bytes <= BUDGET_BYTES_MAX

    def _probed_within(self, time_us: int, now_us: int) -> bool:
        """Return whether this node has sent any probe within the last ``time_us``."""
        return self._last_us is not None and now_us - self._last_us < time_us

    def _is_interval_over(self, peer: NodeId, now_us: int) -> bool:
        history = self._histories.get(peer)
        return history is None or now_us - history.at_us >= PAIR_INTERVAL_US

    def _last_probe_duration_us(self, peer: NodeId, table: LinkTable) -> int:
        """Return the estimated duration of a peer's last probe; 0 if the link is unmeasured."""
        history, cell = self._histories.get(peer), table.get(writer=peer, peer=self._me)
        if history is None or cell is None or cell.cost == CODE_UNKNOWN:
            return 0
        return 2 * _second_half_us(history, cell.cost)

    def _urgency(
        self, peer: NodeId, table: LinkTable, now_us: int, *, is_check: bool
    ) -> int | None:
        """Return the urgency of a probe (lower is more urgent), or None if none is needed.

        The order is: unknown links, capacity checks, bad links, untrusted estimates, stale
        estimates.
        """
        cell = table.get(writer=peer, peer=self._me)
        history = self._histories.get(peer)
        if cell is None or cell.cost == CODE_UNKNOWN:
            return UNKNOWN
        if is_check:
            return CHECK
        if history is None or not _is_trusted(history, cell.cost):
            is_repeat = history is not None and history.reprobes > 0
            return BAD if is_repeat and self._is_bad(cell, table) else UNTRUSTED
        is_bad = self._is_bad(cell, table)
        doublings = min(history.reprobes_in_state(is_bad=is_bad), 10)
        pause_us = (BAD_REPROBE_AFTER_US if is_bad else REPROBE_AFTER_US) << doublings
        if now_us - history.at_us < min(pause_us, STALE_AFTER_US):
            return None
        return BAD if is_bad else STALE

    def _is_allowed_during_rounds(
        self, peer: NodeId, urgency: int | None, now_us: int, duration_us: int
    ) -> bool:
        """Return whether the probe is allowed while rounds run.

        ``duration_us`` is the total duration if every node sent the peer a probe like the last one.
        """
        if urgency is None or urgency == STALE:
            return False
        history = self._histories.get(peer)
        if history is not None and now_us - history.at_us < THROTTLED_IDLE_FACTOR * duration_us:
            return False
        pause_us = BAD_INTERVAL_US if urgency == BAD else THROTTLED_INTERVAL_US
        return not self._probed_within(pause_us, now_us)

    def _is_bad(self, cell: LinkCell, table: LinkTable) -> bool:
        """Return whether a link is clearly slower than the capacities of both its ends.

        That includes any link that a link check has found slower.
        """
        if cell.source is Source.TRAFFIC:
            return True
        mine = table.get(writer=self._me, peer=self._me)
        theirs = table.get(writer=cell.writer, peer=cell.writer)
        if mine is None or theirs is None or CODE_UNKNOWN in (mine.sent_cost, theirs.cost):
            return False
        return cell.cost >= max(mine.sent_cost, theirs.cost) + CONTRADICTION_CODES

    def _should_check_download(
        self, peer: NodeId, ring: Sequence[NodeId], table: LinkTable, now_us: int
    ) -> bool:
        """Return whether it is this node's turn to verify a peer's published download limit.

        Nodes take turns, as far as their clocks agree. Every node gets a turn because the path from
        some of them may contain the true bottleneck. Turns are separate because two simultaneous
        probes would slow each other down.
        """
        node_cell = table.get(writer=peer, peer=peer)
        cell = table.get(writer=peer, peer=self._me)
        if node_cell is None or cell is None or node_cell.source is not Source.TRAFFIC:
            return False
        if cell.cost == CODE_UNKNOWN or node_cell.cost < cell.cost + CONTRADICTION_CODES:
            return False
        others = [node for node in ring if node != peer]
        if others[(node_cell.version + now_us // CHECK_SLOT_US) % len(others)] != self._me:
            return False
        version, at_us = self._download_checks.get(
            peer, (node_cell.version, now_us - CHECK_AFTER_US)
        )
        return version != node_cell.version or now_us - at_us >= CHECK_AFTER_US

    def _send(
        self, peer: NodeId, table: LinkTable, now_us: int, *, is_check_of_sender: bool
    ) -> Probe:
        history = self._histories.get(peer)
        cell = table.get(writer=peer, peer=self._me)
        nbytes, probes_at_size, is_reprobe = PROBE_BYTES_FIRST, 1, False
        if history is not None:
            was_inconclusive, duration_us = (
                not history.probes_at_size,
                self._last_probe_duration_us(peer, table) // 2,
            )
            known = cell is not None and cell.cost != CODE_UNKNOWN
            has_result = known or was_inconclusive or history.is_short
            grows = has_result and duration_us < (
                INCONCLUSIVE_US_MAX if was_inconclusive else TRUSTED_US
            )
            nbytes = min(history.nbytes * 2, PROBE_BYTES_MAX) if grows else history.nbytes
            is_complete = history.probes_at_size >= PROBES_OF_LAST_SIZE
            is_stale = is_complete and now_us - history.at_us >= STALE_AFTER_US
            is_new_series = is_stale or nbytes != history.nbytes
            probes_at_size = 1 if is_new_series else history.probes_at_size + 1
            is_reprobe = not self.is_provisional(peer, table, now_us)
        is_bad = cell is not None and self._is_bad(cell, table)
        inconclusive, reprobes = 0, 0
        if history is not None:
            inconclusive = history.inconclusive
            # Only a larger size restarts the backoff, not the new series of a stale link.
            is_repeat = history.reprobes > 0 or history.probes_at_size >= PROBES_OF_LAST_SIZE
            if is_repeat and nbytes == history.nbytes:
                reprobes = history.reprobes_in_state(is_bad=is_bad) + 1
        self._histories[peer] = _ProbeHistory(
            now_us, nbytes, probes_at_size, inconclusive, reprobes, is_bad, is_reprobe
        )
        self._last_peer, self._last_us = peer, now_us
        self._probe_count += 1
        pieces = nbytes // PIECE_BYTES
        return Probe(peer, self._probe_count, pieces, PIECE_BYTES, is_check_of_sender)


def _upload_check_targets(peers: Collection[NodeId], checks: CapacityChecks) -> Collection[NodeId]:
    """Return the peers to which a probe would verify this node's upload capacity."""
    if not checks.sender:
        return ()
    return [peer for peer in peers if peer not in checks.avoid] or peers


def _second_half_us(history: _ProbeHistory, cost_code: int) -> int:
    return cost_ns_per_mib(cost_code) * (history.nbytes // 2) // MIB // 1000


def _is_trusted(history: _ProbeHistory, cost_code: int) -> bool:
    long_enough = _second_half_us(history, cost_code) >= TRUSTED_US
    return (
        long_enough or history.nbytes >= PROBE_BYTES_MAX
    ) and history.probes_at_size >= PROBES_OF_LAST_SIZE


@dataclass(slots=True)
class _IncomingProbe:
    probe: int
    count: int
    size: int
    first_us: int
    next_number: int
    half_us: int


class ProbeReceiver:
    """Times the second half of arriving probes; at most one in progress per peer."""

    def __init__(self) -> None:
        self._incoming_probes: dict[NodeId, _IncomingProbe] = {}

    def record_piece(self, peer: NodeId, piece: ProbePiece, now_us: int) -> Sample | None:
        """Record a piece; return the sample if it was the last piece of its probe.

        A piece that is out of order or inconsistent with earlier ones ends the probe without a
        sample.
        """
        if piece.number == 0:
            self._incoming_probes[peer] = _IncomingProbe(
                piece.probe, piece.count, piece.size, now_us, 0, now_us
            )
        current = self._incoming_probes.get(peer)
        if current is None:
            return None
        expected = (current.probe, current.next_number, current.count, current.size)
        if (piece.probe, piece.number, piece.count, piece.size) != expected:
            del self._incoming_probes[peer]
            return None
        current.next_number += 1
        timed = current.count // 2
        if current.next_number == current.count - timed:
            current.half_us = now_us
        if current.next_number < current.count:
            return None
        del self._incoming_probes[peer]
        elapsed_us = now_us - current.half_us
        if current.count > 1:
            # If the second half was faster than the whole probe, this process read it late.
            whole_us = (now_us - current.first_us) * timed // (current.count - 1)
            elapsed_us = max(elapsed_us, whole_us)
        return Sample(timed * current.size, max(elapsed_us, 1))

    def discard(self, peer: NodeId) -> None:
        """Discard the incomplete probe from a lost peer."""
        self._incoming_probes.pop(peer, None)
