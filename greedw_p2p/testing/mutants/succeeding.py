"""Mutants of recovery: the conditions for choosing a successor, and durable votes."""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import MemberId
from greedw_p2p.log import succession
from greedw_p2p.log.durable import Durable, Succession
from greedw_p2p.log.succession import Lives, SuccessionBallot
from greedw_p2p.node.context import Context
from greedw_p2p.node.noted import outlook
from greedw_p2p.node.recovery import choosing, rebirth, recovery
from greedw_p2p.node.recovery.choosing import Choosing
from greedw_p2p.node.recovery.rebirth import Rebirth
from greedw_p2p.testing.mutants.mutant import Mutant, Patch, replaced, together

# pyright: reportPrivateUsage=false
_write: Final = Context.write


def _knows_no_accepted(records: Iterable[Durable]) -> tuple[Config, ...]:
    committed = [(r.index, r.config) for r in records if r.config is not None]
    return (max(committed, key=lambda item: item[0])[1],) if committed else ()


def _takes_the_newest_written(records: Iterable[Durable]) -> tuple[Config, ...]:
    """Treat the newest config on any disk as the only relevant one, even if not chosen."""
    known = tuple(records)
    found = [(r.index, r.config) for r in known if r.config is not None]
    changes = [(r.accepted.index, r.accepted.config) for r in known if r.accepted is not None]
    return (max([*found, *changes], key=lambda item: item[0])[1],) if found else ()


def _takes_silence_for_death(config: Config, lives: Lives) -> tuple[MemberId, ...]:
    return tuple(m for m in config.ids if lives.get(m.node, m.incarnation + 1) > m.incarnation)


def _takes_presence_for_death(config: Config, lives: Lives) -> tuple[MemberId, ...]:
    return tuple(m for m in config.ids if m.node in lives)


def _keeps_votes_in_memory(self: Context, durable: Durable) -> None:
    votes = (durable.promised, durable.succession)
    if votes == (self.durable.promised, self.durable.succession):
        _write(self, durable)
        return
    self.durable = durable


def _finds_no_vote(self: SuccessionBallot) -> Succession:
    self.value = self._new_value()
    self.is_new = True
    return self.value


def _declares(self: Choosing, run: object) -> None:
    """Treat the successor as chosen before any node has accepted it."""
    started = self._run
    assert started is run, "the argument is the ballot in progress"
    assert started is not None, "a ballot is in progress"
    value = started.campaign.choose()
    self._run = None
    self._on_chosen(value, started.campaign.forced)


def _never(_self: Rebirth) -> None:
    pass


def _everywhere(name: str, by: object) -> Patch:
    """Patch a function of ``succession`` in every module that imports it by name."""
    places = (succession, choosing, recovery, rebirth, outlook)
    return together(*(replaced(place, name, by) for place in places if name in vars(place)))


def _asks_no_proof(configs: tuple[Config, ...], _lives: Lives) -> bool:
    return bool(configs)


SUCCEEDING: Final = (
    Mutant(
        "accepted-configs-not-needed",
        "recovery considers only committed configs, not accepted ones that may have been chosen",
        _everywhere("needed_configs", _knows_no_accepted),
        profiles=("plots",),
    ),
    Mutant(
        "newest-written-config-counts",
        "recovery treats the newest config on any disk as the newest chosen config",
        _everywhere("needed_configs", _takes_the_newest_written),
        profiles=("plots",),
    ),
    Mutant(
        "silence-taken-for-death",
        "a member that does not respond during recovery counts as proven dead",
        _everywhere("dead_members", _takes_silence_for_death),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "presence-taken-for-death",
        "a member that responds during recovery counts as proven dead, whatever its incarnation",
        _everywhere("dead_members", _takes_presence_for_death),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "recovery-votes-volatile",
        "votes on a successor are sent without being written to disk",
        replaced(Context, "write", _keeps_votes_in_memory),
        profiles=("power",),
    ),
    Mutant(
        "recovery-vote-ignored",
        "a recovery proposer proposes its own successor although another one was accepted",
        replaced(SuccessionBallot, "choose", _finds_no_vote),
        profiles=("power",),
    ),
    Mutant(
        "successor-declared",
        "a successor is adopted before any node has accepted it",
        replaced(Choosing, "_choose", _declares),
        profiles=("power",),
    ),
    Mutant(
        "successor-by-any-answer",
        "any responding nodes may choose a successor, without proof that a quorum is dead",
        _everywhere("qualifies", _asks_no_proof),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "no-rebirth",
        "a running member never starts a new incarnation, even if recovery requires it",
        replaced(Rebirth, "end", _never),
        profiles=("plots",),
    ),
)
