"""Mutants of the Paxos acceptor: promises, acknowledgments, quorums and commits."""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import Ballot, MemberId
from greedw_p2p.log.acceptor import Acceptor
from greedw_p2p.log.entry import Entry
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.agreement.gate import Gate
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.peers.departure import Departure
from greedw_p2p.testing.mutants.mutant import Mutant, replaced
from greedw_p2p.wire.messages import Accept, CatchUp, Entries, Prepare, Promise

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _refuses_nothing(_self: Acceptor, _ballot: Ballot) -> bool:
    return False


_on_prepare: Final = Voting.on_prepare


def _tells_nothing_accepted(self: Voting, sender: MemberId, message: Prepare) -> None:
    """Send a promise that omits the accepted entry."""
    entry = self._opened()
    if not self._may_own(sender, message.ballot) or not entry.acceptor.promise(message.ballot):
        _on_prepare(self, sender, message)
        return
    answer = Promise(entry.index, entry.previous, message.ballot, None, None)
    self._context.out.send(sender, answer)


def _promises_and_forgets(self: Voting, sender: MemberId, message: Prepare) -> None:
    """Send a promise to another node without recording it."""
    acceptor = self._opened().acceptor
    before = acceptor.promised
    _on_prepare(self, sender, message)
    if sender != self._context.id:
        acceptor.promised = before


_accept: Final = Voting._accept


def _commits_what_it_accepts(
    self: Voting, entry: OpenEntry, sender: MemberId, message: Accept
) -> None:
    _accept(self, entry, sender, message)
    if self.open is entry and entry.acceptor.accepted == message.entry:
        self.on_commit(message.entry)


def _half_is_enough(self: Config, voters: Iterable[MemberId]) -> bool:
    given = set(voters)
    return 2 * sum(1 for member in self.ids if member in given) >= len(self.members)


_after: Final = OpenEntry.after


def _keeps_the_acceptor(ledger: Ledger, member: MemberId) -> OpenEntry:
    """Carry the acceptor state over to the next entry's Paxos instance."""
    opened = _after(ledger, member)
    kept = vars(ledger).setdefault("acceptor_of_the_lineage", opened.acceptor)
    opened.acceptor = kept
    return opened


_serve: Final = Gate.serve


def _serves_what_it_accepted(self: Gate, sender: MemberId, message: CatchUp) -> None:
    _serve(self, sender, message)
    opened, ledger = self._voting.open, self._context.ledger
    accepted = None if opened is None else opened.acceptor.accepted
    if accepted is not None and ledger is not None and message.committed >= ledger.index - 1:
        self._context.out.send(sender, Entries((accepted,), None))


def _does_not_persist(_self: Voting, _entry: OpenEntry, _message: Accept) -> None:
    pass


def _has_all_bytes(_self: OpenEntry, _entry: Entry) -> bool:
    return True


_may_stop: Final = Departure._may_stop


def _stops_at_the_commit(self: Departure) -> bool:
    return self._removed_at is not None or _may_stop(self)


VOTING: Final = (
    Mutant(
        "commit-on-accept",
        "an acceptor commits an entry as soon as it accepts it",
        replaced(Voting, "_accept", _commits_what_it_accepts),
    ),
    Mutant(
        "half-without-tie-break",
        "any half of the members is a quorum, even without the oldest member",
        replaced(Config, "is_quorum", _half_is_enough),
        profiles=("two", "mixed", "leave"),
    ),
    Mutant(
        "acceptor-kept",
        "an acceptor carries its promise and accepted value over to the next entry",
        replaced(OpenEntry, "after", staticmethod(_keeps_the_acceptor)),
    ),
    Mutant(
        "accepted-not-told",
        "a promise omits the accepted entry",
        replaced(Voting, "on_prepare", _tells_nothing_accepted),
    ),
    Mutant(
        "promise-forgotten",
        "an acceptor sends a promise but does not record it",
        replaced(Voting, "on_prepare", _promises_and_forgets),
    ),
    Mutant(
        "lower-ballot-not-refused",
        "an acceptor takes part in ballots below its promise",
        replaced(Acceptor, "refuses", _refuses_nothing),
    ),
    Mutant(
        "accepted-served-as-committed",
        "a catch-up reply includes an accepted but uncommitted entry",
        replaced(Gate, "serve", _serves_what_it_accepted),
    ),
    Mutant(
        "config-not-persisted",
        "a membership change is acknowledged before it is written to disk",
        replaced(Voting, "_persist_before_ack", _does_not_persist),
        profiles=("power",),
    ),
    Mutant(
        "ack-without-bytes",
        "a round is acknowledged before its result has been received",
        replaced(OpenEntry, "holds", _has_all_bytes),
    ),
    Mutant(
        "leaver-exits-at-commit",
        "a leaving member stops as soon as it learns that its removal is committed",
        replaced(Departure, "_may_stop", _stops_at_the_commit),
        profiles=("leave",),
    ),
)
