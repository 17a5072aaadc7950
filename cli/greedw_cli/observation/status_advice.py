"""The ``next`` line of ``greedw status``: advice on what to do."""

from collections.abc import Sequence
from typing import Final

from greedw_cli import figures
from greedw_cli.seen import NodeSeen, newest_job, unwell
from greedw_p2p.limits import EVICT_AFTER_US
from greedw_p2p.node.status import Concern, MemberStatus

NAMED_MAX: Final = 8
"""Maximum number of members listed by name. The rest are counted."""

_END_APART: Final = (
    "choose which history to keep, and run greedw invite on a machine that has it; on each "
    "machine with the other history, run greedw leave, then greedw join TOKEN"
)


def advice(node: NodeSeen, verdict: str) -> str:
    """Return the advice for a node that is a member."""
    if verdict in {"frozen", "waiting", "degraded"}:
        return _advice_on_trouble(node, verdict)
    job = newest_job(node)
    if job is not None and job.state in {"running", "preparing"}:
        return f"greedw jobs {job.id} or greedw web shows progress, greedw stop stops the job"
    if job is not None and job.state == "paused":
        return f"see above for how to resume {job.id}; greedw train starts another job"
    if job is not None and job.state in {"stopped", "failed", "interrupted"}:
        another = "greedw train starts a new job"
        # A job that completed no round has nothing to resume from.
        return f"greedw resume {job.id} continues the job, {another}" if job.round else another
    if len(node.members) == 1:
        return "greedw invite adds a machine, greedw train mnist-2nn trains on this one"
    return "greedw train mnist-2nn"


def remedies(concerns: Sequence[Concern]) -> list[str]:
    """Return each health warning's advice, prefixed by its subject if there are several."""
    if len(concerns) == 1:
        return [concerns[0].advice]
    return [f"{concern.subject}: {concern.advice}" for concern in concerns]


def _advice_on_trouble(node: NodeSeen, verdict: str) -> str:
    missing = unwell(node.members)[:NAMED_MAX]
    unreached = [member for member in missing if member.state == "indirect"]
    # After a dropped connection or a suspend, a member returns as the same incarnation.
    away = [member for member in missing if member.state in {"suspected", "failed", "left"}]
    lines = [_END_APART] if node.apart else []
    if away:
        verb = "is up and can reach" if len(away) == 1 else "are up and can reach"
        lines.append(f"check that {_named(away)} {verb} {node.address}")
    if unreached:
        lines.append(f"repair the network between this machine and {_named(unreached)}")
    if away and verdict != "frozen":
        lines.append(_removal(away, verdict))
    restarted = [member for member in missing if member.state == "restarted"]
    if restarted and verdict != "frozen":
        lines.append(f"{_named(restarted)} will rejoin automatically after catching up")
    if node.advice and node.advice not in lines:
        lines.append(node.advice)
    lines += remedies(node.concerns)
    if not lines:
        lines.append("see the reason above; greedw events and the daemon logs have details")
    return "\n".join(dict.fromkeys(lines))


def _removal(away: Sequence[MemberStatus], verdict: str) -> str:
    """Explain when unreachable members are evicted, and how to evict them immediately."""
    evict = ", ".join(f"greedw evict {member.name}" for member in away)
    if verdict == "waiting":
        return f"If {'it' if len(away) == 1 else 'they'} cannot return: {evict}"
    whom = "it" if len(away) == 1 else "them"
    minutes = EVICT_AFTER_US // 60_000_000
    return (
        f"The cluster continues without {whom}. A member that is offline for {minutes} min is "
        f"evicted,\nand rejoins when it returns (to evict {whom} now: {evict})"
    )


def _named(members: Sequence[MemberStatus]) -> str:
    return figures.listing([member.name for member in members])
