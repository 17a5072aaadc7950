"""The ``lab`` commands: a local cluster with emulated speeds, bandwidths and crashes."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import shlex
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.table import Table

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, member_status
from greedw_cli.experiments.lab_host import (
    Lab,
    LabSpec,
    NodeAction,
    default_lab_directory,
    start_lab,
)
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control.client import ControlClient
from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.lab import common_slowdown
from greedw_daemon.harness.lab_profile import PROFILES, load_profile, validate_conditions
from greedw_p2p.cluster.node.status import MemberStatus
from greedw_p2p.errors import DaemonError
from greedw_p2p.limits import MEMBERS_MAX

SCHEMA: Final = 1
_STATUS_TIMEOUT_S: Final = 2.0

Directory = Annotated[
    Path | None,
    typer.Option(
        "--directory",
        metavar="DIR",
        envvar="GREEDW_LAB_DIR",
        show_default=False,
        description="Directory for the lab's files. Default: a per-user directory.",
    ),
]

NodeName = Annotated[
    str,
    typer.Argument(
        metavar="NODE", description="The machine's name or number, as shown by greedw lab status."
    ),
]


def up(
    *,
    nodes: Annotated[
        int,
        typer.Option(
            "--nodes", "-n", ge=1, le=MEMBERS_MAX, description="Number of emulated machines."
        ),
    ] = 4,
    profile: Annotated[
        str,
        typer.Option(
            metavar="FILE|NAME",
            description=f"Machine speeds and link bandwidths: {', '.join(PROFILES)}, or a profile "
            "file.",
        ),
    ] = "heterogeneous-machines",
    slow_all: Annotated[
        float | None,
        typer.Option(
            metavar="FACTOR",
            ge=1,
            show_default=False,
            description=(
                "Slow down all machines by this factor, because they share this computer's cores. "
                "Default: a factor that leaves three quarters of the cores free."
            ),
        ),
    ] = None,
    netns: Annotated[
        bool,
        typer.Option(
            "--netns",
            description=(
                "Enforce bandwidth and CPU limits in the kernel, with network namespaces and "
                "cgroups. Requires root."
            ),
        ),
    ] = False,
    directory: Directory = None,
) -> None:
    """Start a local cluster of daemons on emulated machines and links."""
    names = [f"lab-{number}" for number in range(nodes)]
    lab_profile = load_profile(profile)
    if netns and lab_profile.needs_own_throttling:
        raise typer.BadParameter(
            f"the kernel cannot emulate the sites or stragglers of {profile}; omit this option",
            param_hint="--netns",
        )
    if slow_all is None:
        slow_all = common_slowdown(lab_profile.conditions(names))
    spec = LabSpec(names=tuple(names), profile=lab_profile, slow_all=slow_all, netns=netns)
    with reporting_wait(
        lambda: "the lab's daemons are starting; the first start also compiles kernels"
    ):
        lab = start_lab(spec, _lab_directory(directory))
    first = lab.directory / names[0]
    machines = "machine" if nodes == 1 else "machines"
    print_line(f"The lab is up: {nodes} {machines}, {lab_profile.about or profile}.")
    if slow_all > 1:
        print_line(
            f"All machines are slowed down by a factor of {slow_all:g} because they share this "
            "computer's cores."
        )
    print_line(f"Next: export GREEDW_STATE_DIR={first}")
    print_line("      greedw train; greedw lab set 1 --rate 20; greedw lab kill 1; greedw lab down")


def change(
    node: NodeName,
    *,
    rate: Annotated[
        float | None,
        typer.Option(
            metavar="MBIT",
            show_default=False,
            description="Bandwidth limit in both directions, in Mbit/s; 0 means no limit.",
        ),
    ] = None,
    up_rate: Annotated[
        float | None,
        typer.Option(
            "--up",
            metavar="MBIT",
            show_default=False,
            description="Upload bandwidth limit, in Mbit/s.",
        ),
    ] = None,
    down_rate: Annotated[
        float | None,
        typer.Option(
            "--down",
            metavar="MBIT",
            show_default=False,
            description="Download bandwidth limit, in Mbit/s.",
        ),
    ] = None,
    slow: Annotated[
        float | None,
        typer.Option(
            metavar="FACTOR",
            show_default=False,
            description="Compute slowdown; 2 means half the speed.",
        ),
    ] = None,
    directory: Directory = None,
) -> None:
    """Change the bandwidth or speed of a running machine.

    A profile with changing links overwrites the bandwidth at its next change.
    """
    lab = Lab(_lab_directory(directory))
    name = _name_of(node, lab)
    before = lab.node(name)
    default_up_mbit, default_down_mbit = (
        (before.up_mbit, before.down_mbit) if rate is None else (rate, rate)
    )
    try:
        after = validate_conditions(
            replace(
                before,
                up_mbit=default_up_mbit if up_rate is None else up_rate,
                down_mbit=default_down_mbit if down_rate is None else down_rate,
                slowdown=before.slowdown if slow is None else slow,
            )
        )
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error
    lab.set_node(name, after)
    print_line(f"{name}: {_format_conditions(after)}")


def kill(node: NodeName, *, directory: Directory = None) -> None:
    """Kill a machine's daemon without warning, as a crash would. Its files stay."""
    lab = Lab(_lab_directory(directory))
    name = _name_of(node, lab)
    lab.request(NodeAction.KILL, name)
    restart_command = ["greedw", "lab", "restart", name]
    if directory is not None:
        restart_command += ["--directory", str(lab.directory)]
    print_line(f"{name} is down. To start it again: {shlex.join(restart_command)}")


def restart(node: NodeName, *, directory: Directory = None) -> None:
    """Start a machine's daemon again from its files. A running daemon is killed first."""
    lab = Lab(_lab_directory(directory))
    name = _name_of(node, lab)
    with reporting_wait(lambda: f"the daemon of {name} is starting"):
        lab.request(NodeAction.RESTART, name)
    print_line(f"{name} is running again.")


def status(*, as_json: AsJson = False, directory: Directory = None) -> None:
    """Show each machine's current limits and whether its daemon is reachable."""
    lab = Lab(_lab_directory(directory))
    members = _members(lab)
    if as_json:
        nodes = [
            {
                "name": name,
                "state_dir": str(lab.directory / name),
                "state": _state(members.get(name)),
                "slow": lab.node(name).slowdown,
                "up_mbit": lab.node(name).up_mbit,
                "down_mbit": lab.node(name).down_mbit,
            }
            for name in lab.spec.names
        ]
        print_json({"schema": SCHEMA, "slow_all": lab.spec.slow_all, "nodes": nodes})
        return
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for title in ("node", "state"):
        table.add_column(title)
    for title in ("slow", "up", "down", "share", "compute"):
        table.add_column(title, justify="right")
    for name in lab.spec.names:
        node, member = lab.node(name), members.get(name)
        work = (
            ("", "")
            if member is None
            else (str(member.share), formatting.millis(member.compute_ms))
        )
        bandwidths = _format_bandwidth(node.up_mbit), _format_bandwidth(node.down_mbit)
        table.add_row(name, _state(member), f"{round(node.slowdown, 2):g} x", *bandwidths, *work)
    make_console().print(table)
    if lab.spec.slow_all > 1:
        print_line(
            f"All machines are also slowed down by a factor of {lab.spec.slow_all:g} because "
            "they share this computer's cores."
        )


def down(*, directory: Directory = None) -> None:
    """Stop the lab's daemons and remove its files."""
    Lab(_lab_directory(directory)).stop()
    print_stderr("The lab is down. Its processes and files were removed.")


def _lab_directory(given: Path | None) -> Path:
    return default_lab_directory() if given is None else given.expanduser().absolute()


def _name_of(node: str, lab: Lab) -> str:
    name = node if node in lab.spec.names else f"lab-{node}"
    if name not in lab.spec.names:
        raise typer.BadParameter(f"{node!r} is not one of {', '.join(lab.spec.names)}")
    return name


def _members(lab: Lab) -> dict[str, MemberStatus]:
    """Return the members as reported by the first daemon that responds."""
    for name in lab.spec.names:
        client = ControlClient(lab.directory / name, _STATUS_TIMEOUT_S, starting_s=0)
        try:
            node = member_status(client)
        except DaemonError:
            continue
        return {member.name: member for member in node.members}
    return {}


def _state(member: MemberStatus | None) -> str:
    return "not heard" if member is None else str(member.state)


def _format_bandwidth(mbit: float) -> str:
    return formatting.bandwidth(mbit) if mbit else "no limit"


def _format_conditions(node: NodeConditions) -> str:
    bandwidths = (
        f"upload {_format_bandwidth(node.up_mbit)}, download {_format_bandwidth(node.down_mbit)}"
    )
    return f"{bandwidths}, compute slowdown {node.slowdown:g}x"
