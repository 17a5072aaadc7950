"""The ideal round of a fleet, from its true speeds and links and none of the planner's decisions.

It is the shortest round of one machine alone or of any quorum: the compute time with perfect
shares, plus the lower bound of a dense all-reduce. Overlap and sparse chunks can undercut it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from greedw_daemon.emulation.conditions import MBIT, NodeConditions
from greedw_p2p.testing.fleet.best_step import quorums

MACHINES_MAX: Final = 12
"""The largest fleet whose quorums are all tried."""


@dataclass(frozen=True, slots=True)
class RoundWork:
    """A round on a machine of speed 1: all samples, the rest of a pass, and the optimizer step."""

    samples_s: float
    pass_s: float
    apply_s: float
    gradient_bytes: int


def ideal_round_s(machines: Sequence[NodeConditions], work: RoundWork) -> float:
    """Return the ideal round of at most ``MACHINES_MAX`` machines."""
    alone = ([machine] for machine in machines)
    together = ([machines[at] for at in quorum] for quorum in quorums(len(machines)))
    return min(
        _computing_s(members, work) + _exchange_s(members, work.gradient_bytes)
        for members in (*alone, *together)
    )


def _computing_s(members: Sequence[NodeConditions], work: RoundWork) -> float:
    """Return the time until all are done, if the fastest members share the samples."""
    slowdowns = sorted(member.slowdown for member in members)
    fixed_s, speed, best_s = work.pass_s + work.apply_s, 0.0, inf
    for count, slowdown in enumerate(slowdowns, 1):
        speed += 1 / slowdown
        shared_s = (work.samples_s + count * fixed_s) / speed
        best_s = min(best_s, max(shared_s, slowdown * fixed_s))
    return max(best_s, slowdowns[-1] * work.apply_s)


def _exchange_s(members: Sequence[NodeConditions], nbytes: int) -> float:
    """Return the lower bound of ``docs/planner.md``."""
    if len(members) < 2:
        return 0.0
    uploads = [member.up_mbit or inf for member in members]
    downloads = [member.down_mbit or inf for member in members]
    transfers = 2 * (len(members) - 1)
    limits = [*uploads, *downloads, sum(uploads) / transfers, sum(downloads) / transfers]
    if len({member.site for member in members}) > 1:
        limits += [member.site_mbit or inf for member in members]
    return nbytes / (MBIT * min(limits))
