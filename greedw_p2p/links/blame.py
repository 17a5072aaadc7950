"""Blame: whose limit it was that held back a flow.

A flow that the network holds back shows the least of three: what its sender can send, what its
receiver can receive, and what the way between them carries. One end alone cannot tell. So after
each attempt the sender tells the receiver of every flow that was held, the receiver decides with
its own windows at hand, and answers.

1. What is known comes first: a node that moves as much as it is known to can is the limit, and so
   is a pair. That refines its figure, and nothing else is lowered.
2. What is known may be wrong. The sender of several held flows, whose sum stands still, holds
   itself to be the limit, unless the receivers say that they were; so does the receiver of several
   flows that their senders do not explain.
3. A single flow is put down to the end that has no other neighbour, and to the pair where there is
   none, or two. But where that is news, both ends doubt themselves, and try another way
   (``links.doubt``).

Rule 3, and the second one where several flows share a way, may blame the wrong one. That mends
itself: a limit is withdrawn as soon as more is seen, and a probe by another way looks for that.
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
"""A receiver waits so long after the first word for the other senders' and its own windows."""

STALE_US: Final = 5_000_000
"""What waits for so long, for windows here or for an answer, is given up."""


class Blame(IntEnum):
    """Which of three held a flow back."""

    SENDER = 0
    RECEIVER = 1
    PAIR = 2


@dataclass(frozen=True, slots=True)
class Held:
    """A sender's word: its flow to the receiver was held back; a typical window of it.

    ``own``: the sender holds what it can send to be the limit. ``alone``: it had no other
    neighbour in the attempt.
    """

    number: int
    nbytes: int
    elapsed_us: int
    windows: int
    own: bool
    alone: bool

    @property
    def level(self) -> Level:
        """The flow's rate."""
        return Level(rate_codes(self.nbytes, self.elapsed_us), self.windows)


@dataclass(frozen=True, slots=True)
class Judged:
    """A receiver's answer to a sender's word of the same number."""

    number: int
    blame: Blame


@dataclass(slots=True)
class _Asked:
    """A sender's episode while receivers have not all answered.

    ``is_news``: a single flow that was slower than its way was known to be.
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
"""What the pair with a peer is known to carry, in one direction."""


class Blamer:
    """Both ends' part: tells receivers of held flows, and judges those held on their way here."""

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

    # -- the sender's part ----------------------------------------------------------------------

    def reached(self, episode: Episode, now_us: int) -> None:
        """Take in what this node has sent and received, whatever held it back."""
        if episode.sent_peak is not None:
            self._up.reached(episode.sent_peak, now_us)
        if episode.received_peak is not None:
            self._down.reached(episode.received_peak, now_us)

    def observe(
        self, episode: Episode, pair_out: PairCodes, now_us: int
    ) -> tuple[tuple[NodeId, Held], ...]:
        """Take in what this node saw; return what to tell the receivers of held flows."""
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
        """Return the held flows by what explains them, and whether that is this node itself.

        First those that it is known to be the limit of, then those of pairs that are, then the
        ones that hold each other back as it seems, and each of the rest alone.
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
        """Wait for the receivers' answers. What a newer episode says of the same counts for it."""
        asked = _Asked(level, tuple(receivers), now_us, is_news)
        for number in [n for n, old in self._asked.items() if old.receivers == asked.receivers]:
            old = self._asked.pop(number)
            asked.since_us = old.since_us
            asked.level = Level(level.codes, level.windows + old.level.windows)
            asked.is_news |= old.is_news
        self._asked[self._number] = asked

    def answered(self, receiver: NodeId, judged: Judged, now_us: int) -> None:
        """Take in a receiver's answer; the last one settles the matter."""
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

    # -- the receiver's part --------------------------------------------------------------------

    def complained(self, sender: NodeId, held: Held, now_us: int) -> None:
        """Keep a sender's word until it can be judged; a newer one takes its place in the queue."""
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
        """Return the answers that are due.

        Args:
            pair_in: what is known of the way from a peer to here.
            pair_limited: takes in that this way was the limit.
            now_us: the time.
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
        """Drop what a peer said that is gone."""
        self._complaints.pop(peer, None)

    def _give_up_waiting(self, now_us: int) -> None:
        """Settle, or forget, what has waited for too long."""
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
    """Tell whether a flow is as fast as its pair is known to be."""
    return pair is not None and codes <= pair + NEAR_CODES
