"""Mutants of work stealing, in which units are computed twice or not at all."""

from typing import Final

from greedw_p2p.ids import MemberId
from greedw_p2p.node.jobs.stealing import Action, BreakOff, Stealing
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.mutants.mutant import Mutant, replaced
from greedw_p2p.testing.share import SimShare

# pyright: reportPrivateUsage=false


_cede: Final = SimShare.cede


def _cedes_and_keeps(self: SimShare, units: int) -> UnitRun | None:
    runs, left = list(self.runs), list(self._left)
    ceded = _cede(self, units)
    self.runs[:], self._left = runs, left
    return ceded


def _takes_nothing(self: Stealing, sender: MemberId, run: UnitRun) -> list[Action]:
    del sender, run
    self._asked = None
    self._share.release()
    return []


_look: Final = Stealing.look


def _goes_on_without_an_answer(self: Stealing, now_us: int) -> list[Action]:
    actions = _look(self, now_us)
    if not any(isinstance(action, BreakOff) for action in actions):
        return actions
    self.end()
    return []


STEALING: Final = (
    Mutant(
        "ceded-units-kept",
        "a node still computes the units that it has transferred to another node",
        replaced(SimShare, "cede", _cedes_and_keeps),
        profiles=("stealing",),
    ),
    Mutant(
        "ceded-units-not-taken",
        "a node does not compute the units that it has received from another node",
        replaced(Stealing, "_take", _takes_nothing),
        profiles=("stealing",),
    ),
    Mutant(
        "lost-answer-ignored",
        "a node whose steal request is not answered continues as if it had received no units",
        replaced(Stealing, "look", _goes_on_without_an_answer),
        profiles=("stealing",),
    ),
)
