"""Bottleneck attribution for network-limited flows.

A network-limited flow runs at the minimum of the sender's upload capacity, the receiver's download
capacity and the bandwidth of the path between them. Neither end can identify the bottleneck alone.
After each attempt, the sender therefore reports every network-limited flow to its receiver, which
compares the report with its own measurement windows and responds with a verdict.

1. Existing estimates take precedence: a node or path that runs at its estimated capacity is the
   bottleneck. That estimate is refined, and no other is lowered.
2. Estimates may be wrong. A sender of several limited flows with a steady total considers itself
   the bottleneck, unless the receivers claim to be. So does a receiver of several flows that their
   senders do not explain.
3. A single flow is attributed to the end that has no other neighbor, or to the path if that holds
   for neither end or for both. If the path was known to be faster, both ends also cross-check their
   own capacity over another path (``links.doubt``).

Rule 3 can misattribute, and so can rule 2 if several flows share a path. Such errors are
self-correcting: a limit is withdrawn as soon as more bandwidth is observed, and a probe over
another path tests for it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.links.capacity import Capacity
from greedw_p2p.links.doubt import Doubt
from greedw_p2p.links.episode import Episode, HeldFlow, Level
from greedw_p2p.links.positions import NEAR_CODES, rate_codes

PATIENCE_US: Final = 50_000
"""Time that a receiver waits after the first report for other reports and its own windows."""

STALE_US: Final = 5_000_000
"""Timeout for a report that awaits local windows, and for a sender that awaits verdicts."""


class Blame(IntEnum):
    """The bottleneck of a network-limited flow: the sender, the receiver or the path."""

    SENDER = 0
    RECEIVER = 1
    PAIR = 2


@dataclass(frozen=True, slots=True)
class Held:
    """A sender's report of a network-limited flow, described by a typical window.

    ``own`` is whether the sender considers its own upload capacity the bottleneck. ``alone`` is
    whether the receiver was its only neighbor in the attempt.
    """

    number: int
    nbytes: int
    elapsed_us: int
    windows: int
    own: bool
    alone: bool

    @property
    def level(self) -> Level:
        """The flow's bandwidth and the number of windows that support it."""
        return Level(rate_codes(self.nbytes, self.elapsed_us), self.windows)


@dataclass(frozen=True, slots=True)
class Judged:
    """A receiver's verdict on the sender's report with the same ``number``."""

    number: int
    blame: Blame


@dataclass(slots=True)
class _Asked:
    """A sender's report that still awaits verdicts from some receivers.

    ``is_news`` is whether the report is about a single flow that was slower than its path's
    estimate.
    """

    level: Level
    receivers: tuple[NodeId, ...]
    since_us: int
    is_news: bool
    answers: dict[NodeId, Blame] = field(default_factory=dict[NodeId, Blame])


@dataclass(frozen=True, slots=True)
class _Complaint:
    sender: NodeId
    held: Held
    since_us: int


PairCodes = Callable[[NodeId], float | None]
"""Returns the estimated cost code of one direction of the link with a peer, or None."""


class Blamer:
    """Both sides of the protocol: reports limited outgoing flows and attributes incoming ones."""

    def __init__(self, up: Capacity, down: Capacity) -> None:
        self.up_doubt: Final = Doubt(up)
        self.down_doubt: Final = Doubt(down)
        self._up = up
        self._down = down
        self._number = 0
        self._asked: dict[int, _Asked] = {}
        self._complaints: dict[NodeId, _Complaint] = {}
        self._episode: Episode | None = None
        self._episode_us = 0

    # -- sender side ----------------------------------------------------------------------------

    def reached(self, episode: Episode, now_us: int) -> None:
        """Record the peak upload and download bandwidth as lower bounds of this node's capacity."""
        if episode.sent_peak is not None:
            self._up.reached(episode.sent_peak, now_us)
        if episode.received_peak is not None:
            self._down.reached(episode.received_peak, now_us)

    def observe(
        self, episode: Episode, pair_out: PairCodes, now_us: int
    ) -> tuple[tuple[NodeId, Held], ...]:
        """Record this node's traffic; return the reports for the receivers of limited flows."""
        self._episode, self._episode_us = episode, now_us
        self.reached(episode, now_us)
        found: list[tuple[NodeId, Held]] = []
        for flows, own in self._groups(episode, pair_out):
            self._number += 1
            if own or len(flows) == 1:
                most = max(flows, key=lambda flow: (flow.windows, flow.peer))
                is_news = not own and not _fills(most.codes, pair_out(most.peer))
                self._ask(most.sent, [flow.peer for flow in flows], now_us, is_news=is_news)
            for flow in flows:
                size = flow.nbytes, flow.elapsed_us, flow.windows
                found.append((flow.peer, Held(self._number, *size, own, episode.is_alone)))
        return tuple(found)

    def _groups(self, episode: Episode, pair_out: PairCodes) -> list[tuple[list[HeldFlow], bool]]:
        """Group the limited flows by likely cause; the flag is whether this node is the cause.

        Flows are classified in this order: those that saturate this node's estimated upload
        capacity, those that saturate their path (one group each), those that appear to limit each
        other, and the rest (one group each).
        """
        used_up = [f for f in episode.held if self._up.is_used_up_by(f.sent.codes)]
        rest = [f for f in episode.held if f not in used_up]
        filling = [f for f in rest if _fills(f.codes, pair_out(f.peer))]
        rest = [f for f in rest if f not in filling]
        several = [f for f in rest if f.still and 2 * f.together >= f.windows]
        if len(several) < 2:
            several = []
        groups = [(used_up, True), (several, True)]
        groups += [([f], False) for f in (*filling, *rest) if f not in several]
        return [(flows, own) for flows, own in groups if flows]

    def _ask(
        self, level: Level, receivers: Iterable[NodeId], now_us: int, *, is_news: bool
    ) -> None:
        """Await verdicts for a report, merged with any pending report to the same receivers."""
        asked = _Asked(level, tuple(receivers), now_us, is_news)
        for number in [n for n, old in self._asked.items() if old.receivers == asked.receivers]:
            old = self._asked.pop(number)
            asked.since_us = old.since_us
            asked.level = Level(level.codes, level.windows + old.level.windows)
            asked.is_news |= old.is_news
        self._asked[self._number] = asked

    def answered(self, receiver: NodeId, judged: Judged, now_us: int) -> None:
        """Record a receiver's verdict; apply the result once all receivers have responded."""
        asked = self._asked.get(judged.number)
        if asked is None or receiver not in asked.receivers:
            return
        asked.answers[receiver] = judged.blame
        if len(asked.answers) == len(asked.receivers):
            self._settle(judged.number, now_us)

    def _settle(self, number: int, now_us: int) -> None:
        asked = self._asked.pop(number)
        mine = sum(blame is Blame.SENDER for blame in asked.answers.values())
        if mine >= min(len(asked.receivers), 2):
            self._up.limited(asked.level, now_us)
        elif self._up.is_used_up_by(asked.level.codes):
            self._up.limited(asked.level, now_us, perhaps=True)
        elif asked.is_news and Blame.PAIR in asked.answers.values():
            self.up_doubt.arise(asked.receivers[0], asked.level, now_us)

    # -- receiver side --------------------------------------------------------------------------

    def complained(self, sender: NodeId, held: Held, now_us: int) -> None:
        """Queue a sender's report; it replaces an older one and inherits its time and windows."""
        old = self._complaints.get(sender)
        if old is not None:
            windows = held.windows + old.held.windows
            held, now_us = replace(held, windows=windows), old.since_us
        self._complaints[sender] = _Complaint(sender, held, now_us)

    def judge(
        self,
        pair_in: PairCodes,
        pair_limited: Callable[[NodeId, Level], None],
        now_us: int,
    ) -> tuple[tuple[NodeId, Judged], ...]:
        """Attribute the queued reports once the wait is over, and return the verdicts to send.

        Args:
            pair_in: returns the estimate for the path from a peer to this node.
            pair_limited: called for each path that was a bottleneck.
            now_us: the current time.
        """
        self._give_up_waiting(now_us)
        episode = self._episode
        complaints = [self._complaints[sender] for sender in sorted(self._complaints)]
        if episode is None or not any(now_us - c.since_us >= PATIENCE_US for c in complaints):
            return ()
        self._complaints = {}
        blames = self._blames(complaints, episode, pair_in, now_us)
        for complaint in complaints:
            if blames[complaint.sender] is Blame.PAIR:
                pair_limited(complaint.sender, complaint.held.level)
        return tuple((c.sender, Judged(c.held.number, blames[c.sender])) for c in complaints)

    def forget(self, peer: NodeId) -> None:
        """Discard the queued report of a lost peer."""
        self._complaints.pop(peer, None)

    def _give_up_waiting(self, now_us: int) -> None:
        """Resolve timed-out outgoing reports; discard stale incoming reports and local windows."""
        for number in [n for n, a in self._asked.items() if now_us - a.since_us >= STALE_US]:
            self._settle(number, now_us)
        if now_us - self._episode_us >= STALE_US:
            self._episode = None
        for sender in [s for s, c in self._complaints.items() if now_us - c.since_us >= STALE_US]:
            del self._complaints[sender]

    def _blames(
        self,
        complaints: Sequence[_Complaint],
        episode: Episode,
        pair_in: PairCodes,
        now_us: int,
    ) -> dict[NodeId, Blame]:
        rates = {c.sender: c.held.level.codes for c in complaints}
        levels = [episode.received_while(rates, at_least) for at_least in (1, len(rates))]
        level = min((one for one in levels if one), key=lambda one: one.codes, default=None)
        if level is not None and self._down.is_used_up_by(level.codes):
            perhaps = all(c.held.own for c in complaints)
            self._down.limited(level, now_us, perhaps=perhaps)
            return {c.sender: Blame.RECEIVER for c in complaints}
        blames = {c.sender: Blame.SENDER if c.held.own else Blame.PAIR for c in complaints}
        open_ones = [
            c
            for c in complaints
            if not c.held.own and not _fills(c.held.level.codes, pair_in(c.sender))
        ]
        at_once = episode.received_while({c.sender: rates[c.sender] for c in open_ones}, 2)
        if at_once is not None:
            if self._down.limited(at_once, now_us):
                blames |= {c.sender: Blame.RECEIVER for c in open_ones}
        elif len(open_ones) == 1:
            (one,) = open_ones
            blames[one.sender] = self._blame_for_one(one, episode, now_us)
        return blames

    def _blame_for_one(self, one: _Complaint, episode: Episode, now_us: int) -> Blame:
        if one.held.alone and not episode.is_alone:
            return Blame.SENDER
        if episode.is_alone and not one.held.alone:
            return Blame.RECEIVER if self._down.limited(one.held.level, now_us) else Blame.PAIR
        self.down_doubt.arise(one.sender, one.held.level, now_us)
        return Blame.PAIR


def _fills(codes: float, pair: float | None) -> bool:
    """Return whether a flow reaches the estimated bandwidth of its path."""
    return pair is not None and codes <= pair + NEAR_CODES
