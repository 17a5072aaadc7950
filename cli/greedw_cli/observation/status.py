"""``greedw status``: the state of the cluster as this machine sees it."""

import sys
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line
from greedw_cli.daemon import (
    AsJson,
    StateDir,
    chosen_state_dir,
    connect,
    read_status,
)
from greedw_cli.dashboard_address import display_url
from greedw_cli.jobs.job_history import seconds_left
from greedw_cli.jobs.job_text import (
    device_texts,
    loss_text,
    metric_texts,
    quorum_advice,
    score_text,
    terms_of,
    warnings_of,
    work_text,
)
from greedw_cli.jobs.rank_text import device_lines
from greedw_cli.jobs.run_rows import count_text, print_table, run_rows
from greedw_cli.jobs.run_text import current_ranks, notable_runs, without_earlier_jobs
from greedw_cli.observation import event_text
from greedw_cli.observation.gpu_text import gpu_lines
from greedw_cli.observation.node_table import node_table
from greedw_cli.observation.plan_text import other_stripes_text
from greedw_cli.observation.status_advice import NAMED_MAX, advice, remedies
from greedw_cli.observation.topology import is_idle, prediction_text
from greedw_cli.observation.tree_text import children_of, one_line
from greedw_cli.status_details import (
    PARTICIPATING_STATES,
    JobDetails,
    NodeDetails,
    newest_job,
    unavailable_members,
)
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.diagnostic_calls import BottleneckReply, FindBottleneck
from greedw_daemon.network.reachability import LISTEN_HINT, LOOPBACK_ONLY
from greedw_p2p.cluster.node.status import (
    HealthWarning,
    JobStage,
    MemberStatus,
    NewcomerStatus,
    NodeState,
    NodeStatus,
    TopologyStatus,
)
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import Reduction
from greedw_p2p.errors import Exit
from greedw_p2p.plan.explain.responses import BottleneckStatus

HEALTHY: Final = "healthy"
NEEDS_ATTENTION: Final = frozenset({JobStage.FAILED, JobStage.PAUSED})
"""Job states that need the user's attention even if the cluster is healthy."""

_TREE_NODES_MAX: Final = 16
_TEXT_COLUMNS: Final = 88
"""Wrap width for text from other components, which may be long."""

_EVENT_LINES_MAX: Final = 8
_RUNS_SHOWN: Final = 6
_REDUCTION_SUFFIX: Final = {
    Reduction.FLOAT32: "",
    Reduction.EXACT: ", exact all-reduce",
    Reduction.INT8: ", int8 all-reduce",
}
_NOT_A_MEMBER: Final = frozenset({"joining", "leaving", "left"})

Line = tuple[str, str]

_INSECURE: Final = """\
this node uses plain TCP (--insecure): anyone who can reach its port can read and alter its traffic
and impersonate a member. Without --insecure, all connections between machines are encrypted."""

_CUT_OFF: Final = f"""\
other members cannot connect to this node: {LOOPBACK_ONLY}.
It will be cut off from the cluster if the peers that it connected to go away.
{LISTEN_HINT}"""


def status(
    context: typer.Context,
    *,
    as_json: AsJson = False,
    check: Annotated[
        bool,
        typer.Option("--check", description="Exit with code 7 unless the cluster is healthy."),
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", description="Add a table of the members.")
    ] = False,
    state_dir: StateDir = None,
) -> None:
    """Show the state of the cluster as this machine sees it."""
    client = connect(context, state_dir)
    node = read_status(client, shows_gpus=True)
    bottleneck = client.send(FindBottleneck()).bottleneck if node.has_cluster else None
    directory = chosen_state_dir(context, state_dir)
    health = _print_status(directory, node, bottleneck, as_json=as_json, verbose=verbose)
    if check and health != HEALTHY:
        raise typer.Exit(Exit.DEGRADED)


def _print_status(
    state_dir: Path,
    node: NodeDetails,
    bottleneck: BottleneckStatus | None,
    *,
    as_json: bool,
    verbose: bool,
) -> str:
    if node.insecure and not as_json:
        print_line(labelled("INSECURE", _INSECURE))
    if node.is_loopback_only and not as_json:
        print_line(labelled("UNREACHABLE", _CUT_OFF))
    if not node.has_cluster:
        if as_json:
            print_json(reply_json(node))
        else:
            print_line(
                labelled(
                    "unprepared", "the daemon is running, but this node is not in a cluster yet"
                )
            )
            warnings = node.health_warnings
            for label, text in _warning_lines(warnings):
                print_line(labelled(label, text))
            next_steps = [
                *remedies(warnings),
                "greedw up creates a cluster, greedw up TOKEN joins one",
            ]
            print_line(labelled("next", "\n".join(next_steps)))
        return "unprepared"
    health = health_of(without_earlier_jobs(node))
    if as_json:
        print_json(reply_json(node) | reply_json(BottleneckReply(bottleneck)))
    else:
        node = without_earlier_jobs(node)
        for label, text in status_lines(
            node, seconds_left(state_dir, newest_job(node)), bottleneck
        ):
            print_line(labelled(label, text))
        if dashboard_url := display_url(state_dir, is_private=sys.stdout.isatty()):
            print_line(labelled("dashboard", dashboard_url))
        if runs := notable_runs(node, _RUNS_SHOWN):
            print_line("")
            print_table(run_rows(node, runs))
            if more := len(node.runs) - len(runs):
                print_line(f"greedw jobs lists {more:,} more")
        if verbose and node.members:
            print_line("")
            make_console().print(node_table(node.members))
    return health


def labelled(label: str, text: str) -> str:
    """Prefix a text with a label column, and indent its continuation lines to match."""
    first, *rest = text.splitlines() or [""]
    return "\n".join([f"{label:<11} {first}", *(f"{'':<11} {line}" for line in rest)])


def health_of(node: NodeStatus) -> str:
    """Return the one-word summary of the cluster's health."""
    if node.state is not NodeState.MEMBER and node.state is not NodeState.FROZEN:
        return node.state.value
    if node.state is NodeState.FROZEN or not node.hears_quorum:
        return "frozen"
    state = node.jobs[-1].state if node.jobs else None
    if node.pause or state is JobStage.WAITING:
        return "waiting"
    is_checkpoint_failing = node.checkpoint is not None and bool(node.checkpoint.error)
    is_healthy = not (
        unavailable_members(node.members)
        or node.apart
        or node.catching_up
        or node.identity_conflict
        or node.health_warnings
        or is_checkpoint_failing
    )
    if not is_healthy:
        return "degraded"
    return state if state and state in NEEDS_ATTENTION else HEALTHY


def status_lines(
    node: NodeDetails, remaining_s: float | None, bottleneck: BottleneckStatus | None = None
) -> list[Line]:
    """Return the labeled status lines: health, members, job, balance, tree and advice.

    ``remaining_s`` is the job's estimated remaining time, or None if it is unknown.
    """
    health = health_of(node)
    lines = [(health, _headline(node, health, remaining_s))]
    if node.identity_conflict:
        lines.append(("refused", node.identity_conflict))
    if node.apart:
        lines.append(("diverged", _diverged_text(node)))
    lines += _warning_lines(node.health_warnings)
    lines += _member_lines(node.members)
    lines += _outbound_only_lines(node.members)
    lines += _missing_lines(_missing_members(node))
    lines += _excluded_lines(node)
    lines += _lagging_lines(node)
    lines += _newcomer_lines(node.newcomers)
    if node.gpus:
        lines.append(("GPUs", "\n".join(gpu_lines(node.gpus))))
    job = newest_job(node)
    if job is not None:
        lines.append(("job", _job_text(job)))
        lines += [("warning", "\n".join(_wrapped(text))) for text in warnings_of(job)]
        if job.state is not JobStage.PREPARING and (devices := device_texts(node.members)):
            lines.append(("devices", "\n".join(_wrapped("\n".join(devices)))))
        if job.state is JobStage.RUNNING:
            if job.mode is not None:
                lines.append(("work", work_text(job.mode, node.members)))
            lines += _no_share_lines(node, job)
            if job.mode is None or not job.mode.solo_trainer:
                lines += _balance_lines(node, job)
                if not unavailable_members(
                    node.members
                ):  # the prediction assumes that all members take part
                    lines += _bottleneck_lines(bottleneck)
    lines += _queue_lines(node.jobs)
    lines += _run_lines(node)
    lines += _tree_lines(node.topology, node.jobs)
    lines += _checkpoint_lines(node)
    if node.last_event is not None:
        event = node.last_event
        summary = event_text.brief_text(event.event, event.fields).partition("\n")[0]
        text = f"{formatting.ago(event.age_ms)}: {summary}"
        lines.append(("last event", "\n".join(_wrapped(text)[:_EVENT_LINES_MAX])))
    if node.identity_conflict:
        lines.append(
            ("next", "follow the advice above; the cluster continues without this process")
        )
    elif health not in _NOT_A_MEMBER:
        lines.append(("next", advice(node, health)))
    elif next_steps := list(
        dict.fromkeys([*filter(None, [node.advice]), *remedies(node.health_warnings)])
    ):
        lines.append(
            ("next", "\n".join(next_steps))
        )  # otherwise the headline gives the reason to wait
    return lines


def _headline(node: NodeDetails, health: str, remaining_s: float | None) -> str:
    total = len(node.members)
    if health == "frozen":
        return _frozen_headline(node)
    alive = total - len(unavailable_members(node.members))
    if health == "joining":
        return f'not yet a member of "{node.cluster}"\n{node.pause or "waiting to be admitted"}'
    if health in {"leaving", "left"}:
        return "this node is leaving the cluster; the other members continue"
    if total == 1:
        text = "1 member, this machine"
    else:
        text = f"{alive} of {total} members, quorum {node.quorum}"
    voters, noun = _current_voters(node)
    if len(voters) < total:
        text += f" of {formatting.plural(len(voters), noun)}"
    if 2 * node.quorum == len(voters):  # exactly half is a quorum only with the tie-breaker
        text += f" including {voters[0].name}"
    job = newest_job(node)
    if job is not None and job.state.is_in_progress:
        text += f", round {job.newest_round:,} of {job.rounds:,}"
        has_fixed_length = not terms_of(job.kind).ends_on_convergence
        if has_fixed_length:
            text += f" ({formatting.percent(job.newest_round / job.rounds, 0)})"
        if (
            has_fixed_length
            and remaining_s is not None
            and job.state is JobStage.RUNNING
            and not job.saving
        ):
            text += f", {formatting.duration(remaining_s)} left"
    reason = node.pause or (job.reason if job is not None and job.state is JobStage.WAITING else "")
    return f"{text}\n{reason}" if reason else text


def _current_voters(node: NodeDetails) -> tuple[list[MemberStatus], str]:
    """Return the members that count for the quorum now, and the noun for one of them."""
    voters = [member for member in node.voters if not member.is_vote_suspended]
    if len(voters) < len(node.voters):
        return voters, "voter"
    return voters, "member" if len(voters) == len(node.members) else "machine"


def _frozen_headline(node: NodeDetails) -> str:
    voters, noun = _current_voters(node)
    reachable = len(voters) - sum(member in voters for member in _missing_members(node))
    text = f"{reachable} of {len(voters)} {noun}s reachable, {node.quorum} needed. No work is lost"
    if node.advice:  # the node's advice has a more precise condition for resuming
        return f"{text}."
    return f"{text}; the cluster resumes {_quorum_condition(voters, node.quorum - reachable)}."


def _missing_members(node: NodeDetails) -> list[MemberStatus]:
    """Return the missing members.

    If this node has itself restarted and is not a member yet, other restarted members count as
    present, because they can take part in recovery.
    """
    is_member = any(member.is_self for member in node.members)
    return [m for m in unavailable_members(node.members) if is_member or m.state != "restarted"]


def _quorum_condition(members: Sequence[MemberStatus], needed: int) -> str:
    """Describe which members must return to restore a quorum.

    Any ``needed`` of the missing members suffice. Fewer may suffice if they include the oldest
    member, because exactly half of the members are a quorum with it.
    """
    missing = unavailable_members(members)
    oldest = members[0] if members else None
    needed_with_oldest = (len(members) + 1) // 2 - (len(members) - len(missing))
    if oldest is None or oldest not in missing or needed_with_oldest >= max(needed, 1):
        return "when enough members return" if needed > 1 else "when one more member returns"
    others = (
        ""
        if needed_with_oldest <= 1
        else f" and {formatting.plural(needed_with_oldest - 1, 'other')}"
    )
    if len(missing) == 1:
        return f"when {oldest.name} returns"
    verb = "returns" if not others else "return"
    return f"when {oldest.name}{others} {verb}, or any {needed}"


def _diverged_text(node: NodeDetails) -> str:
    named = list(node.apart[:NAMED_MAX])
    if len(node.apart) > NAMED_MAX:
        named.append(f"{len(node.apart) - NAMED_MAX} more")
    verb = "has" if len(node.apart) == 1 else "have"
    return f"{', '.join(named)} {verb} a different history ({node.why_apart})"


def _member_lines(members: Sequence[MemberStatus]) -> list[Line]:
    """List the members, oldest first, and mark the leader."""
    if not members:
        return []
    named = [m.name + (" (leader)" if m.is_leader else "") for m in members[:NAMED_MAX]]
    if len(members) > NAMED_MAX:
        named.append(f"and {len(members) - NAMED_MAX} more")
    return [("members", ", ".join(named))]


def _outbound_only_lines(members: Sequence[MemberStatus]) -> list[Line]:
    """List the members that accept no inbound connections."""
    names = [member.name for member in members if member.dials_only]
    if not names:
        return []
    named = formatting.listing(names[:NAMED_MAX])
    if len(names) > NAMED_MAX:
        named += f" and {len(names) - NAMED_MAX} more"
    verb = "accepts" if len(names) == 1 else "accept"
    return [("outbound", f"{named} {verb} no inbound connections (NAT or firewall)")]


def _missing_lines(absent: Sequence[MemberStatus]) -> list[Line]:
    if not absent:
        return []
    named = [
        f"{member.name} at {member.address} ({unavailable_text(member)})"
        for member in absent[:NAMED_MAX]
    ]
    if len(absent) > NAMED_MAX:
        named.append(f"and {len(absent) - NAMED_MAX} more")
    return [("missing", "\n".join(named))]


def unavailable_text(member: MemberStatus) -> str:
    """Describe the state of an unavailable member."""
    if member.state == "indirect":
        return (
            f"up and reachable through {formatting.listing(member.through)}; the direct link is "
            "down"
        )
    if member.state == "unknown":
        return "not seen since this machine woke up"
    if member.state == "other version":
        return "up, but runs a different version of greedw"
    if member.state == "apart":
        return "up, but has a different history"
    if member.state == "restarted":
        return "restarted; rejoining"
    return f"{member.state}, {_last_seen_text(member)}"


def _lagging_lines(node: NodeDetails) -> list[Line]:
    """List the members that must catch up before they participate, this machine first."""
    lines = [f"this machine: {node.catching_up}"] if node.catching_up else []
    lines += [
        f"{member.name} is not participating yet, "
        + (
            f"{formatting.plural(member.behind, 'entry')} behind"
            if member.behind
            else "waiting for the job's state"
        )
        for member in node.members[:NAMED_MAX]
        if member.state == "alive"
        and not (member.can_compute or member.left_out)
        and not member.is_self
    ]
    return [("behind", "\n".join(lines))] if lines else []


def _excluded_lines(node: NodeDetails) -> list[Line]:
    """List the members that ``--without`` excludes from the job, this machine first."""
    excluded = sorted((m for m in node.members if m.left_out), key=lambda m: not m.is_self)
    if not excluded:
        return []
    named = ["this machine" if member.is_self else member.name for member in excluded[:NAMED_MAX]]
    if len(excluded) > NAMED_MAX:
        named.append(f"{len(excluded) - NAMED_MAX} more")
    verb, them = ("is", "it") if len(excluded) == 1 else ("are", "them")
    why = f"the job was started without {them} (--without, an unsuitable device or other results)"
    return [("excluded", f"{formatting.listing(named)} {verb} not participating: {why}")]


def _newcomer_lines(newcomers: Sequence[NewcomerStatus]) -> list[Line]:
    if not newcomers:
        return []
    named = [
        (
            f"{newcomer.name} at {newcomer.address}, "
            f"{formatting.plural(newcomer.behind, 'entry')} behind"
        )
        for newcomer in newcomers[:NAMED_MAX]
    ]
    if len(newcomers) > NAMED_MAX:
        named.append(f"and {len(newcomers) - NAMED_MAX} more")
    return [("newcomers", "\n".join(named))]


def _checkpoint_lines(node: NodeDetails) -> list[Line]:
    checkpoint = node.checkpoint
    if checkpoint is None:
        return []
    text = ""
    if checkpoint.job is not None:
        text = (
            f"round {checkpoint.round:,} of {checkpoint.job}, {formatting.ago(checkpoint.age_ms)}"
        )
    if checkpoint.error:
        text = f"{text}\nlatest write failed: {checkpoint.error}".strip()
    return [("checkpoint", text)] if text else []


def _last_seen_text(member: MemberStatus) -> str:
    return (
        "never seen" if member.heard_ms is None else f"last seen {formatting.ago(member.heard_ms)}"
    )


def _run_lines(node: NodeDetails) -> list[Line]:
    lines = [("runs", count_text(node.runs))] if node.runs else []
    if (run := current_ranks(node)) and run.ranks and (table := device_lines(run.ranks)):
        lines.append(("ranks", "\n".join(table)))
    return lines


def _queue_lines(jobs: Sequence[JobDetails]) -> list[Line]:
    queued = [f"{job.position}. {job.id}" for job in jobs if job.state is JobStage.QUEUED]
    return [("queue", "\n".join(queued))] if queued else []


def _job_text(job: JobDetails) -> str:
    # A program job's id is its file name plus a random suffix.
    name = job.id.rpartition("-")[0] if job.kind == PROGRAM else job.kind
    text = f"{name} ({job.id}) {job.state}{_REDUCTION_SUFFIX[job.reduction]}, {loss_text(job)}"
    if job.accuracy is not None:
        text += f", {score_text(job)} (round {job.accuracy_round:,})"
    if metrics := metric_texts(job):
        text += f"\n{', '.join(metrics)}"
    return f"{text}\n{job.reason}" if job.reason and job.state is not JobStage.WAITING else text


def _no_share_lines(node: NodeDetails, job: JobDetails) -> list[Line]:
    """Say why members compute nothing, and how to avoid the cost of the quorum."""
    idle = [m for m in node.members if m.no_share and m.state in PARTICIPATING_STATES]
    reasons = [f"{member.name}: {member.no_share}" for member in idle[:NAMED_MAX]]
    if len(idle) > NAMED_MAX:
        reasons.append(f"and {len(idle) - NAMED_MAX} more")
    text, _, command = quorum_advice(job).partition(": ")
    lines = [("no share", "\n".join(reasons))] if reasons else []
    if command and (run := node.run_named(job.id)) and not run.is_local:
        command = f"greedw status on {run.machine} gives the command"
    if command:
        lines.append(("quorum", "\n".join([*_wrapped(f"{text}:"), command])))
    return lines


def _balance_lines(node: NodeDetails, job: JobDetails) -> list[Line]:
    """Show how the members spend their time, and which one has the longest compute time."""
    present = [member for member in node.members if member.state in PARTICIPATING_STATES]
    measured = [member for member in present if member.compute_ms > 0 and not member.no_share]
    if len(measured) < 2:
        return []
    lines: list[str] = []
    if (work := node.totals.work) is not None:
        parts = ", ".join(
            f"{formatting.percent(part, 0)} {what}"
            for part, what in (
                (work.computing, "computing"),
                (work.transferring, "communicating"),
                (work.waiting, "waiting for stragglers"),
            )
        )
        lines.append(parts)
    slowest = max(measured, key=lambda member: (member.compute_ms, member.name))
    lines.append(
        f"longest compute time: {slowest.name} ({formatting.millis(slowest.compute_ms)}, share "
        f"{slowest.share} of {job.batch})"
    )
    return [("balance", "\n".join(lines))]


def _bottleneck_lines(bottleneck: BottleneckStatus | None) -> list[Line]:
    if bottleneck is None:
        return []
    gain = formatting.percent(1 - bottleneck.without_ms / bottleneck.round_ms, 0)
    text = (
        f"{bottleneck.node} slows the cluster: rounds are predicted to be {gain} faster without it"
    )
    return [("bottleneck", f"{text}\n(greedw plan --without {bottleneck.node})")]


def _tree_lines(topology: TopologyStatus, jobs: Sequence[JobDetails]) -> list[Line]:
    if topology.root is None:
        return []
    parents = {edge.node: edge.parent for edge in topology.edges}
    tree = one_line(topology.root, children_of(parents), _TREE_NODES_MAX)
    text = ", ".join(filter(None, (tree, other_stripes_text(topology.form, topology.stripes))))
    return [("tree", f"{text}\n{prediction_text(topology, is_idle=is_idle(jobs))}".strip())]


def _warning_lines(warnings: Iterable[HealthWarning]) -> list[Line]:
    """Format health warnings. Their advice goes in the final ``next`` line."""
    return [(warning.subject, "\n".join(_wrapped(warning.text))) for warning in warnings]


def _wrapped(text: str) -> list[str]:
    """Wrap long lines at spaces only, so that file names and host names stay intact."""
    return [
        part
        for line in text.splitlines()
        for part in textwrap.wrap(
            line, _TEXT_COLUMNS, break_long_words=False, break_on_hyphens=False
        )
    ]
