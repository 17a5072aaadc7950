"""``upgrade``: restart all machines together into the greedw version installed on them."""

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
"""Timeout of the trials, which recompile all kernels with a small CPU share on each machine."""

BACK_S: Final = 90.0
"""Timeout from the restart until this machine is a member again and the job has resumed."""

ROUND_S: Final = 600.0
"""Additional time allowed for the current round, which daemons finish before restarting."""

_LOOK_S: Final = 0.3
_WORDS: Final = {
    Readiness.READY: "ready",
    Readiness.OTHER: "other version installed",
    Readiness.BROKEN: "does not start",
    Readiness.SILENT: "does not answer",
}


class _Answer(msgspec.Struct, frozen=True):
    """The daemon's response to the ``upgrade`` call; ``after`` is None if nothing restarts."""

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
            help=(
                "Only check which machines are ready; restart nothing. Exits with code 6 if the "
                "installed version does not start on a machine."
            ),
        ),
    ] = False,
    leave_out: Annotated[
        bool,
        typer.Option(
            "--leave-out",
            help=(
                "Continue without machines that have a different version installed. They wait, "
                "and rejoin automatically once this version is installed on them."
            ),
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Restart all machines together into the greedw version that is installed on them.

    Install the new version on each machine first; the daemons keep running meanwhile. Each machine
    then test-starts it next to the running daemon and compiles its kernels. If that succeeds
    everywhere, all daemons restart after the same round, and the job resumes with the next one.
    """
    directory = chosen_state_dir(context, state_dir)
    client = PatientClient(directory, TRY_S)
    before = client.call("status")
    if "build" not in before:
        raise DaemonError(
            f"the local daemon runs greedw {before['version']}, which does not support a "
            "coordinated restart",
            hint=(
                "restart greedwd on one machine at a time: each waits for the rest, and the job "
                "resumes when the last one is back"
            ),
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
        explain(f"All machines restart after entry {answer.after:,} ...")
    began_s = time.monotonic()
    ready = {m.node for m in answer.machines if m.readiness is Readiness.READY}
    node = _wait_back(directory, int(before["incarnation"]), ready)
    took_s = time.monotonic() - began_s
    if as_json:
        print_json(_as_json(answer, took_s))
        return
    job = newest_job(node)
    goes_on = "" if job is None or job.state != "running" else f"; {job.id} continues"
    print_line(
        f"greedw {answer.target} runs on {figures.plural(len(node.members), 'machine')} after "
        f"{took_s:.1f} s{goes_on}."
    )


def summary_of(prospect: Prospect, *, leave_out: bool) -> str:
    """Return the summary line of a run that restarts nothing."""
    others = [machine.name for machine in prospect.of(Readiness.OTHER)]
    if others and not (leave_out and prospect.is_news):
        verb = "has" if len(others) == 1 else "have"
        return (
            f"Nothing was restarted. {figures.listing(others)} {verb} a different version "
            "installed than this machine: install the same one everywhere."
        )
    if prospect.is_news:
        option = " --leave-out" if others else ""
        return f"Nothing was restarted; run greedw upgrade{option} to restart."
    who = "All machines that answer" if prospect.of(Readiness.SILENT) else "All machines"
    return f"{who} already run greedw {prospect.target}, which is the installed version."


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
    # The command's error lists the failures of broken machines, each distinct one once.
    if machine.failure and machine.readiness is not Readiness.BROKEN:
        return f"{text}: {_WORDS[Readiness.BROKEN]}: {machine.failure}"
    return f"{text}: {_WORDS[machine.readiness]}"


def _as_json(answer: _Answer, took_s: float | None) -> dict[str, Any]:
    return {"schema": SCHEMA, **msgspec.to_builtins(answer), "seconds": took_s}


def _wait_back(directory: Path, life: int, ready: AbstractSet[NodeId]) -> NodeSeen:
    """Wait until this machine and the other restarted ones are members and work resumes.

    ``life`` is this node's incarnation number before the restart.

    Raises:
        DaemonError: the wait timed out.
    """
    client = ControlClient(directory, QUICK_S)
    deadline_s = time.monotonic() + BACK_S
    latest_s = deadline_s + ROUND_S
    while time.monotonic() < deadline_s:
        time.sleep(_LOOK_S)
        try:
            answer = ask_status(client)
        except DaemonError:  # the daemon is restarting
            continue
        if not answer.get("prepared"):
            continue
        if answer["incarnation"] <= life:  # still finishing the current round
            deadline_s = min(time.monotonic() + BACK_S, latest_s)
            continue
        node = convert(answer, NodeSeen)
        job = newest_job(node)
        works = job is None or job.state != "waiting"
        is_in = node.state is NodeState.MEMBER and node.hears_quorum and not node.catching_up
        if is_in and works and ready <= {member.id for member in node.members}:
            return node
    raise DaemonError(
        f"the machines have restarted, but this one has not rejoined after {BACK_S:.0f} s",
        hint="greedw status shows what it is waiting for; nothing is lost",
        exit_code=Exit.UNREACHABLE,
    )
