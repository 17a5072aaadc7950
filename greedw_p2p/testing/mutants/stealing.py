"""Mutants of work stealing, in which units are computed twice or not at all."""

from typing import Final

from greedw_p2p.cluster.node.scheduling.stealing import AbortStealingAttempt, Action, WorkStealing
from greedw_p2p.ids import MemberId
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute
from greedw_p2p.testing.share import SimShare

# pyright: reportPrivateUsage=false


_original_remove_tail: Final = SimShare.remove_tail


def _grants_and_keeps(self: SimShare, units: int) -> UnitRun | None:
    runs, left = list(self.runs), list(self._remaining)
    granted = _original_remove_tail(self, units)
    self.runs[:], self._remaining = runs, left
    return granted


def _drops_granted_units(self: WorkStealing, sender: MemberId, run: UnitRun) -> list[Action]:
    del sender, run
    self._pending_request = None
    self._share.release()
    return []


_original_poll: Final = WorkStealing.poll


def _ignores_missing_reply(self: WorkStealing, now_us: int) -> list[Action]:
    actions = _original_poll(self, now_us)
    if not any(isinstance(action, AbortStealingAttempt) for action in actions):
        return actions
    self.end()
    return []


STEALING: Final = (
    Mutant(
        "ceded-units-kept",
        "a node still computes the units that it has transferred to another node",
        patch_attribute(SimShare, "remove_tail", _grants_and_keeps),
        profiles=("stealing",),
    ),
    Mutant(
        "ceded-units-not-taken",
        "a node does not compute the units that it has received from another node",
        patch_attribute(WorkStealing, "_take", _drops_granted_units),
        profiles=("stealing",),
    ),
    Mutant(
        "lost-answer-ignored",
        "a node whose steal request is not answered continues as if it had received no units",
        patch_attribute(WorkStealing, "poll", _ignores_missing_reply),
        profiles=("stealing",),
    ),
)
