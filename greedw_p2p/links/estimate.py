"""Link cost estimation: turns measurement samples into published link cells.

Estimates are floats that stay local. They are published as integer codes with a dead band
(hysteresis), so that noise does not change the view.

A sample is *trusted* if its transfer took at least ``TRUSTED_US``. A shorter transfer may be a
burst that a traffic shaper passed at full speed, so its sample is provisional and is replaced by
samples from larger probes. Of the first ``PROBES_OF_LAST_SIZE`` samples of one size the fastest is
used, because a stall can make any single one too slow.

Round traffic only raises an estimate, because a flow may wait for the computation or share its
link. So do the scheduled probes during training, once a link's first probes have finished. Only a
link check (``node.peers.link_checks``) then lowers an estimate.

A node publishes its total upload and download capacity in a cell about itself.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.links.capacity import REFUTATION_CODES, Capacity, code_to_publish
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.fractional_codes import (
    NOISE_CODES,
    codes_between,
    latency_codes,
    rate_codes,
)
from greedw_p2p.links.probe import PROBE_BYTES_MAX, PROBES_OF_LAST_SIZE, TRUSTED_US
from greedw_p2p.links.table import LinkTable

RTT_WINDOW_US: Final = 30_000_000
"""Window of the minimum round-trip time filter.

The minimum covers the current and the previous window, which is at least 120 heartbeats.
"""

RTT_SAMPLES_MIN: Final = 3
"""Samples needed before publishing a latency; the first may include the peer's startup time."""

WAKE_UP_US: Final = 3_000
"""Maximum excess of the heartbeats' minimum round-trip time over the kernel's.

Within this margin, both values measure the path to the same process. Once they have agreed that
closely, the kernel's value stays trusted, however busy the machines become.
"""

SMOOTHING: Final = 0.2
"""EWMA weight of a new sample; it keeps noise of 8 % in either direction within the dead band."""

DECAY: Final = 0.05
"""EWMA weight of a slower untrusted sample; small, so the estimate stays near the fastest one."""

OUTLIER_CODES: Final = codes_between(1.5)
"""Two consecutive samples that are off by over 1.5 times in one direction reset the estimate."""

CLEARLY_FASTER_CODES: Final = codes_between(1.2)
"""A sample that is this much faster (20 %) is not noise and replaces the estimate."""

DEAD_BAND_CODES: Final = 2.75
"""A published cost changes only when the estimate differs from it by at least this much (6 %)."""

LATENCY_DEAD_BAND_CODES: Final = 4.0
"""The dead band for latencies (1.4 times).

Even the minimum round-trip time varies with machine load, which does not justify rebuilding a tree.
"""


@dataclass(slots=True)
class _RoundTripMinimum:
    """The minimum round-trip time over the current and the previous window."""

    window_start_us: int
    minimum_us: int
    previous_us: int | None = None
    samples: int = 1
    kernel_us: int | None = None
    trusts_kernel: bool = False

    def add(self, rtt_us: int, now_us: int) -> None:
        self.samples += 1
        if now_us - self.window_start_us >= RTT_WINDOW_US:
            self.previous_us, self.minimum_us = self.minimum_us, rtt_us
            self.window_start_us = now_us
        else:
            self.minimum_us = min(self.minimum_us, rtt_us)

    def codes(self) -> float | None:
        if self.samples < RTT_SAMPLES_MIN:
            return None
        best = min(
            self.minimum_us, self.minimum_us if self.previous_us is None else self.previous_us
        )
        if self.kernel_us is not None:
            self.trusts_kernel |= best - self.kernel_us <= WAKE_UP_US
            best = min(best, self.kernel_us) if self.trusts_kernel else best
        return latency_codes(best / 2)


@dataclass(slots=True)
class _BandwidthEstimate:
    """A link's estimated cost code (lower is faster), from ``samples`` samples of ``nbytes``."""

    codes: float
    nbytes: int
    trusted: bool
    samples: int = 1
    outlier_side: int = 0
    source: Source = Source.PROBE
    is_checked: bool = False

    @property
    def is_settled(self) -> bool:
        """Whether the link's first probes have finished, or a link check has measured it."""
        is_long = self.trusted or self.nbytes >= PROBE_BYTES_MAX // 2
        return self.is_checked or (is_long and self.samples >= PROBES_OF_LAST_SIZE)

    def add(self, codes: float, nbytes: int, *, trusted: bool) -> None:
        if self.source is Source.TRAFFIC and not trusted and nbytes < PROBE_BYTES_MAX // 2:
            return  # a burst does not override a link check
        self.source = Source.PROBE
        if nbytes > self.nbytes and not self.trusted:
            self.codes, self.nbytes, self.trusted, self.samples = codes, nbytes, trusted, 1
        elif nbytes == self.nbytes and self.samples < PROBES_OF_LAST_SIZE:
            self.samples += 1
            if codes < self.codes:
                self.codes, self.trusted = codes, trusted
        elif trusted:
            self._smooth(codes, SMOOTHING)
        elif nbytes >= self.nbytes and (codes < self.codes or not self.trusted):
            self._smooth(codes, SMOOTHING if codes < self.codes else DECAY)

    def record_lower_bound(self, codes: float) -> None:
        """Record a lower bound of the link's bandwidth. A limit is adjusted unless refuted."""
        if codes >= self.codes - NOISE_CODES:
            return
        if self.source is not Source.TRAFFIC or codes <= self.codes - REFUTATION_CODES:
            self.source = Source.AT_LEAST
        self.codes, self.outlier_side = codes, 0

    def _smooth(self, codes: float, weight: float) -> None:
        deviation = codes - self.codes
        side = 0 if abs(deviation) <= OUTLIER_CODES else 1 if deviation > 0 else -1
        if side and side == self.outlier_side:
            self.codes, self.outlier_side = codes, 0
            return
        if not side:
            # Machine load can only slow a transfer down, so a clearly faster sample shows that the
            # earlier ones were delayed.
            self.codes += deviation if deviation < -CLEARLY_FASTER_CODES else weight * deviation
        self.outlier_side = side


@dataclass(slots=True)
class _LinkState:
    round_trip: _RoundTripMinimum | None = None
    bandwidth: _BandwidthEstimate | None = None
    published: LinkCell | None = None


class LinkEstimator:
    """Estimates this node's incoming links and its own capacity, and publishes its cells."""

    def __init__(self, me: NodeId, incarnation: Incarnation) -> None:
        self.up: Final = Capacity()
        self.down: Final = Capacity()
        self._me = me
        self._incarnation = incarnation
        self._links: dict[NodeId, _LinkState] = {}
        self._node_cell: LinkCell | None = None
        self._version = 0

    def add_rtt(self, peer: NodeId, rtt_us: int, now_us: int) -> None:
        """Record a round-trip time to ``peer``; the latency is half the windowed minimum."""
        link = self._links.get(peer)
        if link is None:
            link = self._links[peer] = _LinkState()
        if link.round_trip is None:
            link.round_trip = _RoundTripMinimum(now_us, rtt_us)
        else:
            link.round_trip.add(rtt_us, now_us)

    def record_kernel_rtt(self, peer: NodeId, rtt_us: int) -> None:
        """Record the kernel's minimum round-trip time to ``peer``.

        It is more accurate than a heartbeat's round-trip time, which includes a process wake-up at
        each end. A much shorter kernel value is ignored, because it indicates that a proxy
        terminates the connection.
        """
        link = self._links.get(peer)
        if link is not None and link.round_trip is not None:
            link.round_trip.kernel_us = rtt_us

    def add_transfer(self, peer: NodeId, nbytes: int, elapsed_us: int) -> None:
        """Record a transfer from ``peer`` to this node whose only bottleneck was the link."""
        link = self._links.setdefault(peer, _LinkState())
        codes = rate_codes(nbytes, elapsed_us)
        trusted = elapsed_us >= TRUSTED_US
        if link.bandwidth is None:
            link.bandwidth = _BandwidthEstimate(codes, nbytes, trusted)
        else:
            link.bandwidth.add(codes, nbytes, trusted=trusted)

    def record_preliminary(self, peer: NodeId, codes: float) -> None:
        """Record a preliminary measurement of the link from ``peer``; it may be far too fast."""
        link = self._links.setdefault(peer, _LinkState())
        if self.is_settled(peer):
            return
        if link.bandwidth is None or (
            link.bandwidth.source is Source.AT_LEAST and not link.bandwidth.nbytes
        ):
            self._links[peer].bandwidth = _BandwidthEstimate(
                codes, 0, trusted=False, source=Source.AT_LEAST
            )

    def record_lower_bound(self, peer: NodeId, codes: float) -> None:
        """Record a bandwidth observed from ``peer`` as a lower bound for the link."""
        link = self._links.setdefault(peer, _LinkState())
        if link.bandwidth is None:
            # Zero the sample size, so that any probe replaces this estimate.
            link.bandwidth = _BandwidthEstimate(codes, 0, trusted=False, source=Source.AT_LEAST)
        else:
            link.bandwidth.record_lower_bound(codes)

    def record_limit(self, peer: NodeId, codes: float) -> None:
        """Record the bandwidth at which probes have found the link to be the bottleneck."""
        # Zero the sample size, so that a probe on an idle network replaces this estimate.
        limit = _BandwidthEstimate(codes, 0, trusted=False, source=Source.TRAFFIC, is_checked=True)
        self._links.setdefault(peer, _LinkState()).bandwidth = limit

    def is_settled(self, peer: NodeId) -> bool:
        """Return whether the first probes of the link from ``peer`` have finished."""
        link = self._links.get(peer)
        return link is not None and link.bandwidth is not None and link.bandwidth.is_settled

    def pair_codes(self, peer: NodeId) -> float | None:
        """Return the estimated cost code of the link from ``peer``, or None if unknown."""
        link = self._links.get(peer)
        return None if link is None or link.bandwidth is None else link.bandwidth.codes

    def cells(
        self, table: LinkTable, unreachable: Collection[NodeId] = (), *, dials_only: bool = False
    ) -> tuple[LinkCell, ...]:
        """Return this node's cells, sorted by peer; only changed cells get a new version.

        Args:
            table: the link table, with the peers' measurements of this node's outgoing links.
            unreachable: the peers with which no connection can be established.
            dials_only: whether this node can dial out but cannot be dialed.
        """
        for peer in unreachable:
            self._links.setdefault(peer, _LinkState())
        self._update_best_links(table)
        cells = [
            self._publish(peer, self._links[peer], is_unreachable=peer in unreachable)
            for peer in sorted(self._links)
        ]
        found = [
            cell
            for cell in (*cells, self._publish_node_cell(dials_only=dials_only))
            if cell is not None
        ]
        return tuple(sorted(found, key=lambda cell: cell.peer))

    def discard(self, peer: NodeId) -> None:
        """Discard the estimates for a node that has left the cluster."""
        self._links.pop(peer, None)

    def _update_best_links(self, table: LinkTable) -> None:
        """Update the fastest link of the download and of the upload capacity."""
        rates = [link.bandwidth for link in self._links.values() if link.bandwidth is not None]
        outgoing = (table.get(writer=peer, peer=self._me) for peer in sorted(self._links))
        cells = [cell for cell in outgoing if cell is not None and cell.cost != CODE_UNKNOWN]
        self.down.best_link_codes = _fastest_link([(rate.codes, rate.source) for rate in rates])
        self.up.best_link_codes = _fastest_link([(float(cell.cost), cell.source) for cell in cells])

    def _publish(self, peer: NodeId, link: _LinkState, *, is_unreachable: bool) -> LinkCell | None:
        before = link.published
        latency = code_to_publish(
            CODE_UNKNOWN if before is None else before.latency,
            None if link.round_trip is None else link.round_trip.codes(),
            LATENCY_DEAD_BAND_CODES,
        )
        cost = code_to_publish(
            CODE_UNKNOWN if before is None else before.cost,
            None if link.bandwidth is None else link.bandwidth.codes,
            DEAD_BAND_CODES,
        )
        if before is None and latency == cost == CODE_UNKNOWN and not is_unreachable:
            return None
        published = None if before is None else (before.latency, before.cost, before.is_unreachable)
        if (latency, cost, is_unreachable) != published:
            source = Source.NONE if link.bandwidth is None else link.bandwidth.source
            link.published = LinkCell(
                self._me,
                peer,
                self._incarnation,
                self._next_version(),
                latency,
                cost,
                source=source,
                is_unreachable=is_unreachable,
            )
        return link.published

    def _publish_node_cell(self, *, dials_only: bool) -> LinkCell | None:
        before = self._node_cell
        known = (CODE_UNKNOWN, CODE_UNKNOWN) if before is None else (before.cost, before.sent_cost)
        cost = code_to_publish(known[0], self.down.codes, DEAD_BAND_CODES)
        sent_cost = code_to_publish(known[1], self.up.codes, DEAD_BAND_CODES)
        was_dials_only = False if before is None else before.is_unreachable
        if (cost, sent_cost, dials_only) != (*known, was_dials_only):
            self._node_cell = LinkCell(
                self._me,
                self._me,
                self._incarnation,
                self._next_version(),
                CODE_UNKNOWN,
                cost,
                sent_cost,
                self.down.source,
                self.up.source,
                is_unreachable=dials_only,
            )
        return self._node_cell

    def _next_version(self) -> int:
        """Return the next version from a counter shared by all cells.

        With one counter, a link that was discarded and added again supersedes the old cells that
        other nodes still hold.
        """
        self._version += 1
        return self._version


def _fastest_link(pairs: Sequence[tuple[float, Source]]) -> float | None:
    """Return the cost code of the fastest link, using lower bounds only as a fallback.

    A preliminary measurement may be far too fast, and lower bounds from traffic enter the node's
    capacity estimate separately.
    """
    measured = [codes for codes, source in pairs if source is not Source.AT_LEAST]
    return min(measured or [codes for codes, _ in pairs], default=None)
