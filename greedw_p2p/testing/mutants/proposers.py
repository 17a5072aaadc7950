"""Mutants of the Paxos proposer: ballots, value selection and vote counting."""

from typing import Final

import msgspec

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.proposer import BallotPhase, Proposer, ReceivedPromise
from greedw_p2p.ids import Ballot, MemberId, NodeId
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

_original_on_ack: Final = Proposer.on_ack
_original_on_promise: Final = Proposer.on_promise
_original_highest_accepted: Final = Proposer._highest_accepted
_original_start_higher: Final = Proposer.start_higher


def _needs_only_one_promise(
    self: Proposer, sender: MemberId, ballot: Ballot, promised: ReceivedPromise
) -> bool:
    complete = _original_on_promise(self, sender, ballot, promised)
    if complete or self.phase is not BallotPhase.PREPARING or ballot != self.ballot:
        return complete
    self.phase = BallotPhase.OPEN
    self.value = promised.entry
    return True


def _ignores_accepted_value(self: Proposer) -> tuple[Entry | None, NodeId]:
    return None, self._me


def _adopts_lowest_ballot(self: Proposer) -> tuple[Entry | None, NodeId]:
    best: tuple[Ballot, Entry, NodeId] | None = None
    for member in self._config.ids:
        promise = self._promises.get(member)
        if promise is None or promise.ballot is None or promise.entry is None:
            continue
        if best is None or promise.ballot < best[0]:
            best = (promise.ballot, promise.entry, member.node)
    return (None, self._me) if best is None else best[1:]


def _names_itself_leader(self: Proposer) -> tuple[Entry | None, NodeId]:
    entry, holder = _original_highest_accepted(self)
    if entry is None or entry.config.find(self._me) is None:
        return entry, holder
    return msgspec.structs.replace(entry, leader=self._me), holder


def _needs_no_promises(self: Proposer, promised: Ballot | None) -> Ballot:
    ballot = _original_start_higher(self, promised)
    self.phase = BallotPhase.OPEN
    return ballot


def _reuses_ballot(self: Proposer, _promised: Ballot | None) -> Ballot:
    """Start the ballot after the highest one seen from others, even if it was used before."""
    number = 0 if self._highest_refusal is None else self._highest_refusal.number
    ballot = Ballot(max(number + 1, 1), self._me)
    self.ballot, self.phase, self.value, self.holder = ballot, BallotPhase.PREPARING, None, self._me
    self._promises, self._acks = {}, set()
    return ballot


def _counts_the_next_config(self: Proposer, sender: MemberId, ballot: Ballot) -> bool:
    if self.phase is not BallotPhase.ACCEPTING or ballot != self.ballot or self.value is None:
        return False
    self._acks.add(sender)
    return self.value.config.is_quorum(self._acks)


def _counts_participants(self: Proposer, sender: MemberId, ballot: Ballot) -> bool:
    if self.phase is not BallotPhase.ACCEPTING or ballot != self.ballot or self.value is None:
        return False
    self._acks.add(sender)
    parts = {part.member for part in self.value.contributions}
    if not parts:
        return self._config.is_quorum(self._acks)
    return 2 * len(self._acks & parts) > len(parts)


def _needs_only_one_ack(self: Proposer, sender: MemberId, ballot: Ballot) -> bool:
    return self.phase is BallotPhase.ACCEPTING and ballot == self.ballot and sender in self._config


def _counts_secondary_acks(self: Proposer, sender: MemberId, ballot: Ballot) -> bool:
    is_chosen = _original_on_ack(self, sender, ballot)
    return is_chosen or 2 * len(self._acks) > len(self._config.members)


PROPOSERS: Final = (
    Mutant(
        "secondary-ack-counted",
        "the acknowledgment of a secondary node counts as a vote",
        patch_attribute(Proposer, "on_ack", _counts_secondary_acks),
        profiles=("gpus",),
    ),
    Mutant(
        "one-promise-is-enough",
        "a proposer ends phase 1 after the first promise",
        patch_attribute(Proposer, "on_promise", _needs_only_one_promise),
    ),
    Mutant(
        "found-value-ignored",
        "a proposer proposes its own value although a promise reports an accepted one",
        patch_attribute(Proposer, "_highest_accepted", _ignores_accepted_value),
    ),
    Mutant(
        "lowest-value-taken",
        "a proposer adopts the accepted value with the lowest ballot instead of the highest",
        patch_attribute(Proposer, "_highest_accepted", _adopts_lowest_ballot),
        profiles=("plots",),
    ),
    Mutant(
        "found-value-changed",
        "a proposer that adopts an accepted entry changes it to name itself as the next leader",
        patch_attribute(Proposer, "_highest_accepted", _names_itself_leader),
    ),
    Mutant(
        "no-promises-needed",
        "a ballot above 0 skips phase 1",
        patch_attribute(Proposer, "start_higher", _needs_no_promises),
    ),
    Mutant(
        "ballot-used-twice",
        "a proposer reuses one of its ballots",
        patch_attribute(Proposer, "start_higher", _reuses_ballot),
    ),
    Mutant(
        "quorum-of-next-config",
        "an entry is chosen by a quorum of the config after it instead of the config before it",
        patch_attribute(Proposer, "on_ack", _counts_the_next_config),
    ),
    Mutant(
        "quorum-of-participants",
        "a round is chosen by a majority of its participants",
        patch_attribute(Proposer, "on_ack", _counts_participants),
    ),
    Mutant(
        "one-vote-is-enough",
        "an entry is chosen by the first acknowledgment",
        patch_attribute(Proposer, "on_ack", _needs_only_one_ack),
    ),
)
