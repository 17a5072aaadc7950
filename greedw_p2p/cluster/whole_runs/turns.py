"""The order of a host's queue. The first prepared attempt starts, so this order is the schedule.

Rules:

1. Origins take turns: when a command ends, the other attempts of its origin go to the back. A new
   attempt never passes another origin's attempt that its own origin has not passed already.
2. An attempt that a terminal waits for passes the detached attempts of its own origin.
3. Each detached attempt yields its place ``YIELDS_MAX`` times, so that several loops of attached
   runs cannot starve a sweep.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs.records import HostedAttempt, HostPhase
from greedw_p2p.ids import NodeId

YIELDS_MAX: Final = 3


def with_arrival(attempts: Sequence[HostedAttempt], new: HostedAttempt) -> list[HostedAttempt]:
    """Return a queue with a new attempt in its place."""
    for index, other in enumerate(attempts):
        if _passes(new, other):
            passed = replace(other, yields=other.yields + 1)
            return [*attempts[:index], new, passed, *attempts[index + 1 :]]
    return [*attempts, new]


def after_turn(attempts: Sequence[HostedAttempt], origin: NodeId) -> list[HostedAttempt]:
    """Return a queue after the end of an origin's command."""
    return sorted(attempts, key=lambda one: one.id.origin == origin)


def _passes(new: HostedAttempt, other: HostedAttempt) -> bool:
    is_own = other.id.origin == new.id.origin
    may_yield = other.phase <= HostPhase.QUEUED and other.yields < YIELDS_MAX
    is_detached = not other.order.submission.is_attended
    return new.order.submission.is_attended and is_own and is_detached and may_yield
