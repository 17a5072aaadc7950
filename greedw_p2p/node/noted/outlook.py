"""The reason that a node's log is stalled, and how to resolve it. Diagnostic only."""

from collections.abc import Iterable
from dataclasses import dataclass

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import MemberId
from greedw_p2p.log.succession import Lives, dead_members


@dataclass(frozen=True, slots=True)
class Outlook:
    """The reason that the log is stalled, and the condition for it to resume.

    ``missing`` lists the members with no reachable incarnation. The log resumes automatically when
    ``needed`` of them return, restarted or not. If ``needed`` is 0, the reachable nodes suffice and
    are waiting out a grace period for the others. ``enough`` is a missing member that would
    complete a quorum alone although the others would not: the oldest member, which breaks ties.
    ``is_choosing`` means that the reachable nodes are running recovery or are about to.
    ``round_number`` is the round of this node's own state, or None if it has no state.
    """

    missing: tuple[Member, ...]
    needed: int
    enough: Member | None
    is_choosing: bool
    round_number: int | None


@dataclass(frozen=True, slots=True)
class OtherVersion:
    """A node with a different protocol version, and the time it was last seen."""

    name: str
    is_older: bool
    seen_us: int


def look_ahead(
    configs: tuple[Config, ...],
    *,
    reachable: Iterable[MemberId],
    lives: Lives,
    is_choosing: bool,
    round_number: int | None,
) -> Outlook:
    """Return the stall reason, given configs that need a quorum alive or proven dead.

    Args:
        configs: the required configs, latest committed config first.
        reachable: the members that are reachable and have not restarted.
        lives: the latest incarnation of each connected node, including this one.
        is_choosing: whether recovery is choosing a successor.
        round_number: the round from which this node could resume.
    """
    config = configs[0]
    alive = [m for m in config.ids if m in set(reachable)]
    dead = dead_members(config, lives)
    missing = tuple(m for m in config.members if m.id not in alive and m.id not in dead)
    have = [*alive, *dead]
    needed = _needed_of(config, have, missing)
    alone = (m for m in missing if needed > 1 and config.is_quorum((*have, m.id)))
    return Outlook(
        missing=missing,
        needed=needed,
        enough=next(alone, None),
        is_choosing=is_choosing,
        round_number=round_number,
    )


def advice_of(outlook: Outlook, names: tuple[str, ...]) -> str:
    """Return advice for the user; ``names`` describes the missing members."""
    if outlook.is_choosing:
        return "the reachable nodes are agreeing on how to resume, which takes a few seconds"
    if names and not outlook.needed:
        told = ", ".join(names)
        return f"the reachable nodes wait up to two minutes for {told}, then resume automatically"
    least = outlook.needed or len(names)
    told = ", ".join(names)
    if len(names) > 1 and least < len(names):
        told = f"at least {least} of {told}"
    if outlook.enough is not None:
        told = f"{outlook.enough.name} alone, or {told},"
    verb = "is" if least == 1 else "are"
    by_itself = f"the cluster resumes automatically when {told} {verb} back, restarted or not"
    if not names:
        by_itself = "the cluster resumes automatically when more nodes respond"
    step = outlook.round_number
    point = "" if step is None else f", which resumes from round {step:,} or later"
    return f"{by_itself}. If that is not possible: greedw recover --force{point}"


def _needed_of(config: Config, have: list[MemberId], missing: tuple[Member, ...]) -> int:
    """Return how many missing members are needed to form a quorum with ``have``.

    The count holds for any choice of members, so it does not rely on the oldest member, which
    breaks ties.
    """
    for count in range(len(missing) + 1):
        least = [member.id for member in missing[len(missing) - count :]]
        if config.is_quorum((*have, *least)):
            return count
    return len(missing)
