"""The reason that a node's log is stalled, and how to resolve it. Diagnostic only."""

from collections.abc import Iterable
from dataclasses import dataclass

from greedw_p2p.cluster.log.succession import Incarnations, dead_members
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import MemberId


@dataclass(frozen=True, slots=True)
class StallReason:
    """The reason that the log is stalled, and the condition for it to resume.

    ``missing`` lists the voters with no reachable incarnation. The log resumes automatically when
    ``needed`` of them return, restarted or not. If ``needed`` is 0, the reachable nodes suffice and
    are waiting out a grace period for the others. ``tie_breaker`` is the first member if it is
    missing and its return alone would complete a quorum, although ``needed`` is above 1.
    ``is_recovering`` means that the reachable nodes are running recovery or are about to.
    ``round_number`` is the round of this node's own state, or None if it has no state.
    """

    missing: tuple[Member, ...]
    needed: int
    tie_breaker: Member | None
    is_recovering: bool
    round_number: int | None


@dataclass(frozen=True, slots=True)
class OtherVersion:
    """A node with a different protocol version, and the time it was last seen."""

    name: str
    is_older: bool
    seen_us: int


def diagnose_stall(
    configs: tuple[Config, ...],
    *,
    reachable: Iterable[MemberId],
    incarnations: Incarnations,
    is_recovering: bool,
    round_number: int | None,
) -> StallReason:
    """Return the stall reason. Resuming needs a quorum that is alive or has restarted.

    Args:
        configs: the required configs, latest committed config first.
        reachable: the members that are reachable and have not restarted.
        incarnations: the latest incarnation of each connected node, including this one.
        is_recovering: whether recovery is choosing a successor.
        round_number: the round from which this node could resume.
    """
    config = configs[0]
    alive = [m for m in config.ids if m in set(reachable)]
    dead = dead_members(config, incarnations)
    missing = tuple(m for m in config.voters if m.id not in alive and m.id not in dead)
    present = [*alive, *dead]
    needed = _count_needed(config, present, missing)
    sufficient = (m for m in missing if needed > 1 and config.is_quorum((*present, m.id)))
    return StallReason(
        missing=missing,
        needed=needed,
        tie_breaker=next(sufficient, None),
        is_recovering=is_recovering,
        round_number=round_number,
    )


def stall_advice(stall: StallReason, names: tuple[str, ...]) -> str:
    """Return advice for the user; ``names`` describes the missing members."""
    if stall.is_recovering:
        return "the reachable nodes are agreeing on how to resume, which takes a few seconds"
    if names and not stall.needed:
        listing = ", ".join(names)
        return (
            f"the reachable nodes wait up to two minutes for {listing}, then resume automatically"
        )
    needed = stall.needed or len(names)
    listing = ", ".join(names)
    if len(names) > 1 and needed < len(names):
        listing = f"at least {needed} of {listing}"
    if stall.tie_breaker is not None:
        listing = f"{stall.tie_breaker.name} alone, or {listing},"
    verb = "is" if needed == 1 else "are"
    automatic = f"the cluster resumes automatically when {listing} {verb} back, restarted or not"
    if not names:
        automatic = "the cluster resumes automatically when more nodes respond"
    round_number = stall.round_number
    resume_point = (
        "" if round_number is None else f", which resumes from round {round_number:,} or later"
    )
    return f"{automatic}. If that is not possible: greedw recover --force{resume_point}"


def _count_needed(config: Config, present: list[MemberId], missing: tuple[Member, ...]) -> int:
    """Return how many missing members are needed to form a quorum with ``present``.

    The count holds for any choice of members, so it does not rely on the first member, which
    breaks ties.
    """
    for count in range(len(missing) + 1):
        youngest = [member.id for member in missing[len(missing) - count :]]
        if config.is_quorum((*present, *youngest)):
            return count
    return len(missing)
