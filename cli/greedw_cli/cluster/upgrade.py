"""``upgrade``: all machines go over to the greedw that is installed on them, together."""

import time
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

from greedw_cli import figures
from greedw_cli.console import explain, print_json, print_line
from greedw_cli.daemon import (
    QUICK_S,
    AsJson,
    StateDir,
    ask_status,
    chosen_state_dir,
    convert,
)
from greedw_cli.seen import NodeSeen, newest_job
from greedw_cli.waiting import PatientClient
from greedw_daemon.control.client import ControlClient
from greedw_daemon.upgrading.command import MemberBuild, Prospect, Readiness, check_trials
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.node.status import NodeState

SCHEMA: Final = 1
TRY_S: Final = 300.0
"""Limit of the trials: all kernels are compiled anew, with little of each machine's time."""

BACK_S: Final = 90.0
"""How long the restart may take until this machine is a member again, and the job goes on."""

ROUND_S: Final = 600.0
"""How long the round in progress may take before it: so long daemons wait for its end."""

_LOOK_S: Final = 0.3
_WORDS: Final = {
    Readiness.READY: "ready",
    Readiness.OTHER: "other version installed",
    Readiness.BROKEN: "does not start",
    Readiness.SILENT: "does not answer",
}


class _Answer(msgspec.Struct, frozen=True):
    """The daemon's answer to the call ``upgrade``; ``after`` is None where nothing restarts."""

    target: str
    machines: tuple[MemberBuild, ...]
    after: int | None


def upgrade(
    context: typer.Context,
    *,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="Only look which machines are ready; restart nothing. Exits with code 6 if the "
            "installed version does not start on a machine.",
        ),
    ] = False,
    leave_out: Annotated[
        bool,
        typer.Option(
            "--leave-out",
            help="Go on without machines that have another version installed. They wait, and come "
            "back by themselves once it is installed there.",
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Let all machines restart together, with the greedw that is installed on them now.

    Install the new version on each machine first; the daemons run on meanwhile. Each machine then
    starts it once beside the running daemon, and compiles its kernels. If that works everywhere,
    all daemons restart after the same round, and the job goes on with the next one.
    """
    directory = chosen_state_dir(context, state_dir)
    client = PatientClient(directory, TRY_S)
    before = client.call("status")
    if "build" not in before:
        raise DaemonError(
            f"the daemon here runs greedw {before['version']}, which cannot restart together with "
            "others",
            hint="restart greedwd on one machine after the other: each waits for the rest, and the "
            "job goes on when the last one is back",
            exit_code=Exit.INCOMPATIBLE,
        )
    answer = convert(client.call("upgrade", check=check, leave_out=leave_out), _Answer)
    if not as_json:
        for line in lines_of(answer.machines):
            print_line(line)
    if answer.after is None:
        if as_json:
            print_json(_as_json(answer, None))
        prospect = Prospect(answer.target, answer.machines)
        if check:
            check_trials(prospect, leave_out=leave_out)
        if not as_json:
            print_line(summary_of(prospect, leave_out=leave_out))
        return
    if not as_json:
        explain(f"All restart after entry {answer.after:,} ...")
    began_s = time.monotonic()
    ready = {m.node for m in answer.machines if m.readiness is Readiness.READY}
    node = _wait_back(directory, int(before["incarnation"]), ready)
    took_s = time.monotonic() - began_s
    if as_json:
        print_json(_as_json(answer, took_s))
        return
    job = newest_job(node)
    goes_on = "" if job is None or job.state != "running" else f"; {job.id} goes on"
    print_line(
        f"greedw {answer.target} runs on {figures.plural(len(node.members), 'machine')} after "
        f"{took_s:.1f} s{goes_on}."
    )


def summary_of(prospect: Prospect, *, leave_out: bool) -> str:
    """Return the last line of a run that restarts nothing."""
    others = [machine.name for machine in prospect.of(Readiness.OTHER)]
    if others and not (leave_out and prospect.is_news):
        verb = "has" if len(others) == 1 else "have"
        return (
            f"Nothing was restarted. {figures.listing(others)} {verb} another version installed "
            "than this machine: install the same one everywhere."
        )
    if prospect.is_news:
        option = " --leave-out" if others else ""
        return f"Nothing was restarted; greedw upgrade{option} does it."
    who = "All machines that answer" if prospect.of(Readiness.SILENT) else "All machines"
    return f"{who} run greedw {prospect.target} already, which is what is installed."


def lines_of(machines: Sequence[MemberBuild]) -> list[str]:
    """Return a line for each machine."""
    width = max(len(machine.name) for machine in machines)
    return [f"  {machine.name:<{width}}  {_state_of(machine)}" for machine in machines]


def _state_of(machine: MemberBuild) -> str:
    if machine.readiness is Readiness.SILENT:
        return _WORDS[machine.readiness]
    if machine.running == machine.installed:
        return f"runs {machine.running}"
    text = f"runs {machine.running}, has {machine.installed}"
    # The command's error has the failures of broken machines, each distinct one once.
    if machine.failure and machine.readiness is not Readiness.BROKEN:
        return f"{text}: {_WORDS[Readiness.BROKEN]}: {machine.failure}"
    return f"{text}: {_WORDS[machine.readiness]}"


def _as_json(answer: _Answer, took_s: float | None) -> dict[str, Any]:
    return {"schema": SCHEMA, **msgspec.to_builtins(answer), "seconds": took_s}


def _wait_back(directory: Path, life: int, ready: AbstractSet[NodeId]) -> NodeSeen:
    """Wait until this machine's next life is a member, with those who restarted, and works.

    ``life`` is the number of the one before.

    Raises:
        DaemonError: it takes too long.
    """
    client = ControlClient(directory, QUICK_S)
    deadline_s = time.monotonic() + BACK_S
    latest_s = deadline_s + ROUND_S
    while time.monotonic() < deadline_s:
        time.sleep(_LOOK_S)
        try:
            answer = ask_status(client)
        except DaemonError:  # it is between two lives
            continue
        if not answer.get("prepared"):
            continue
        if answer["incarnation"] <= life:  # the round in progress comes first
            deadline_s = min(time.monotonic() + BACK_S, latest_s)
            continue
        node = convert(answer, NodeSeen)
        job = newest_job(node)
        works = job is None or job.state != "waiting"
        is_in = node.state is NodeState.MEMBER and node.hears_quorum and not node.catching_up
        if is_in and works and ready <= {member.id for member in node.members}:
            return node
    raise DaemonError(
        f"the machines have restarted, but this one is no member again after {BACK_S:.0f} s",
        hint="greedw status says what it waits for; nothing is lost",
        exit_code=Exit.UNREACHABLE,
    )
