"""Mutants of recovery: the conditions for choosing a successor, and durable votes."""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.cluster.log import succession
from greedw_p2p.cluster.log.durable import DurableState, Succession
from greedw_p2p.cluster.log.succession import Incarnations, SuccessionBallot
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.recovery import proposer, recovery, reincarnation
from greedw_p2p.cluster.node.recovery.proposer import RecoveryProposer
from greedw_p2p.cluster.node.recovery.reincarnation import Reincarnation
from greedw_p2p.cluster.node.stats import stall_reason
from greedw_p2p.config import Config
from greedw_p2p.ids import MemberId
from greedw_p2p.testing.mutants.mutant import Mutant, Patch, combine_patches, patch_attribute

# pyright: reportPrivateUsage=false
_original_write: Final = Context.write


def _ignores_accepted_configs(records: Iterable[DurableState]) -> tuple[Config, ...]:
    committed = [(r.index, r.config) for r in records if r.config is not None]
    return (max(committed, key=lambda item: item[0])[1],) if committed else ()


def _uses_newest_written_config(records: Iterable[DurableState]) -> tuple[Config, ...]:
    """Treat the newest config on any disk as the only relevant one, even if not chosen."""
    known = tuple(records)
    found = [(r.index, r.config) for r in known if r.config is not None]
    changes = [(r.accepted.index, r.accepted.config) for r in known if r.accepted is not None]
    return (max([*found, *changes], key=lambda item: item[0])[1],) if found else ()


def _counts_silent_members_as_dead(
    config: Config, incarnations: Incarnations
) -> tuple[MemberId, ...]:
    return tuple(
        m for m in config.ids if incarnations.get(m.node, m.incarnation + 1) > m.incarnation
    )


def _counts_responding_members_as_dead(
    config: Config, incarnations: Incarnations
) -> tuple[MemberId, ...]:
    return tuple(m for m in config.ids if m.node in incarnations)


def _keeps_votes_in_memory(self: Context, durable: DurableState) -> None:
    votes = (durable.promised, durable.succession)
    if votes == (self.durable.promised, self.durable.succession):
        _original_write(self, durable)
        return
    self.durable = durable


def _ignores_accepted_successor(self: SuccessionBallot) -> Succession:
    self.value = self._new_value()
    self.is_new = True
    return self.value


def _chooses_without_votes(self: RecoveryProposer, run: object) -> None:
    """Treat the successor as chosen before any node has accepted it."""
    started = self._run
    assert started is run, "the argument is the ballot in progress"
    assert started is not None, "a ballot is in progress"
    value = started.succession.choose()
    self._run = None
    self._on_chosen(value, started.succession.forced)


def _chooses_no_tie_breaker(_self: SuccessionBallot) -> None:
    return None


def _never_reincarnates(_self: Reincarnation) -> None:
    pass


def _patch_all_imports(name: str, replacement: object) -> Patch:
    """Patch a function of ``succession`` in every module that imports it by name."""
    modules = (succession, proposer, recovery, reincarnation, stall_reason)
    patches = [patch_attribute(m, name, replacement) for m in modules if name in vars(m)]
    assert patches, f"at least one module defines or imports {name}"
    return combine_patches(*patches)


def _requires_no_proof(configs: tuple[Config, ...], _incarnations: Incarnations) -> bool:
    return bool(configs)


RECOVERY: Final = (
    Mutant(
        "accepted-configs-not-needed",
        "recovery considers only committed configs, not accepted ones that may have been chosen",
        _patch_all_imports("required_configs", _ignores_accepted_configs),
        profiles=("plots",),
    ),
    Mutant(
        "newest-written-config-counts",
        "recovery treats the newest config on any disk as the newest chosen config",
        _patch_all_imports("required_configs", _uses_newest_written_config),
        profiles=("plots",),
    ),
    Mutant(
        "silence-taken-for-death",
        "a member that does not respond during recovery counts as proven dead",
        _patch_all_imports("dead_members", _counts_silent_members_as_dead),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "presence-taken-for-death",
        "a member that responds during recovery counts as proven dead, whatever its incarnation",
        _patch_all_imports("dead_members", _counts_responding_members_as_dead),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "recovery-votes-volatile",
        "votes on a successor are sent without being written to disk",
        patch_attribute(Context, "write", _keeps_votes_in_memory),
        profiles=("power",),
    ),
    Mutant(
        "recovery-vote-ignored",
        "a recovery proposer proposes its own successor although another one was accepted",
        patch_attribute(SuccessionBallot, "choose", _ignores_accepted_successor),
        profiles=("power",),
    ),
    Mutant(
        "successor-declared",
        "a successor is adopted before any node has accepted it",
        patch_attribute(RecoveryProposer, "_choose", _chooses_without_votes),
        profiles=("power",),
    ),
    Mutant(
        "successor-by-any-answer",
        "any responding nodes may choose a successor, without proof that a quorum is dead",
        _patch_all_imports("qualifies", _requires_no_proof),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "tie-breaker-lost",
        "a recovery discards the user's choice of the tie-breaker",
        patch_attribute(SuccessionBallot, "_chosen_tie_breaker", _chooses_no_tie_breaker),
        profiles=("tie-breaker",),
    ),
    Mutant(
        "no-rebirth",
        "a running member never starts a new incarnation, even if recovery requires it",
        patch_attribute(Reincarnation, "end", _never_reincarnates),
        profiles=("plots",),
    ),
)
