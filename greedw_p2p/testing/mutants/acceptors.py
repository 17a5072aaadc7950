"""Mutants of the Paxos acceptor: promises, acknowledgments, quorums and commits."""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.cluster.log.acceptor import Acceptor
from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.message_filter import MessageFilter
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.peers.departure import Departure
from greedw_p2p.config import Config
from greedw_p2p.ids import Ballot, MemberId
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute
from greedw_p2p.wire.messages import Accept, CatchUp, Entries, Prepare, Promise

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _refuses_no_ballot(_self: Acceptor, _ballot: Ballot) -> bool:
    return False


_original_on_prepare: Final = Voting.on_prepare


def _omits_accepted_entry(self: Voting, sender: MemberId, message: Prepare) -> None:
    """Send a promise that omits the accepted entry."""
    entry = self._open_entry()
    if not self._owns_ballot(sender, message.ballot) or not entry.acceptor.promise(message.ballot):
        _original_on_prepare(self, sender, message)
        return
    answer = Promise(entry.index, entry.previous, message.ballot, None, None)
    self._context.out.send(sender, answer)


def _does_not_record_promise(self: Voting, sender: MemberId, message: Prepare) -> None:
    """Send a promise to another node without recording it."""
    acceptor = self._open_entry().acceptor
    before = acceptor.promised
    _original_on_prepare(self, sender, message)
    if sender != self._context.id:
        acceptor.promised = before


_original_accept: Final = Voting._accept


def _commits_on_accept(self: Voting, entry: OpenEntry, sender: MemberId, message: Accept) -> None:
    _original_accept(self, entry, sender, message)
    if self.open is entry and entry.acceptor.accepted == message.entry:
        self.on_commit(message.entry)


def _half_is_enough(self: Config, voters: Iterable[MemberId]) -> bool:
    given = set(voters)
    return 2 * sum(1 for member in self.ids if member in given) >= len(self.members)


_original_after: Final = OpenEntry.after


def _keeps_the_acceptor(ledger: Ledger, member: MemberId) -> OpenEntry:
    """Carry the acceptor state over to the next entry's Paxos instance."""
    opened = _original_after(ledger, member)
    kept = vars(ledger).setdefault("acceptor_of_the_lineage", opened.acceptor)
    opened.acceptor = kept
    return opened


_original_on_catch_up: Final = MessageFilter.on_catch_up


def _serves_accepted_entry(self: MessageFilter, sender: MemberId, message: CatchUp) -> None:
    _original_on_catch_up(self, sender, message)
    opened, ledger = self._voting.open, self._context.ledger
    accepted = None if opened is None else opened.acceptor.accepted
    if accepted is not None and ledger is not None and message.committed >= ledger.index - 1:
        self._context.out.send(sender, Entries((accepted,), None))


def _does_not_persist(_self: Voting, _entry: OpenEntry, _message: Accept) -> None:
    pass


def _claims_any_result(_self: OpenEntry, _entry: Entry) -> bool:
    return True


_original_may_stop: Final = Departure._may_stop


def _stops_at_the_commit(self: Departure) -> bool:
    return self._removal_index is not None or _original_may_stop(self)


ACCEPTORS: Final = (
    Mutant(
        "commit-on-accept",
        "an acceptor commits an entry as soon as it accepts it",
        patch_attribute(Voting, "_accept", _commits_on_accept),
    ),
    Mutant(
        "half-without-tie-break",
        "any half of the members is a quorum, even without the tie-breaker",
        patch_attribute(Config, "is_quorum", _half_is_enough),
        profiles=("two", "mixed", "leave"),
    ),
    Mutant(
        "acceptor-kept",
        "an acceptor carries its promise and accepted value over to the next entry",
        patch_attribute(OpenEntry, "after", staticmethod(_keeps_the_acceptor)),
    ),
    Mutant(
        "accepted-not-told",
        "a promise omits the accepted entry",
        patch_attribute(Voting, "on_prepare", _omits_accepted_entry),
    ),
    Mutant(
        "promise-forgotten",
        "an acceptor sends a promise but does not record it",
        patch_attribute(Voting, "on_prepare", _does_not_record_promise),
    ),
    Mutant(
        "lower-ballot-not-refused",
        "an acceptor takes part in ballots below its promise",
        patch_attribute(Acceptor, "refuses", _refuses_no_ballot),
    ),
    Mutant(
        "accepted-served-as-committed",
        "a catch-up reply includes an accepted but uncommitted entry",
        patch_attribute(MessageFilter, "on_catch_up", _serves_accepted_entry),
    ),
    Mutant(
        "config-not-persisted",
        "a membership change is acknowledged before it is written to disk",
        patch_attribute(Voting, "_persist_before_ack", _does_not_persist),
        profiles=("power",),
    ),
    Mutant(
        "ack-without-bytes",
        "a round is acknowledged before its result has been received",
        patch_attribute(OpenEntry, "holds", _claims_any_result),
    ),
    Mutant(
        "leaver-exits-at-commit",
        "a leaving member stops as soon as it learns that its removal is committed",
        patch_attribute(Departure, "_may_stop", _stops_at_the_commit),
        profiles=("leave",),
    ),
)
