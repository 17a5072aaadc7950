"""The subcommands of ``greedw`` and their common error handling."""

import sys
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import prepare_streams, print_line, report_error
from greedw_cli.late_commands import Late, late_group
from greedw_cli.state_dir_option import STATE_DIR_HELP, parse_state_dir
from greedw_p2p.errors import ConfigError, DaemonError, DataSetError, Exit, GreedwError

_MEANINGS: Final = (
    (Exit.DONE, "done"),
    (Exit.FAILED, "failed"),
    (Exit.WRONG_USAGE, "wrong usage"),
    (Exit.NOT_RUNNING, "the daemon is not running"),
    (Exit.UNREACHABLE, "a peer is unreachable or timed out"),
    (Exit.REFUSED, "refused (token, permission)"),
    (Exit.INCOMPATIBLE, "incompatible version, configuration or data"),
    (Exit.DEGRADED, "not healthy (status --check, doctor)"),
    (Exit.INTERRUPTED, "interrupted"),
)

EPILOG: Final = (
    "Exit codes: "
    + " · ".join(f"{code} {meaning}" for code, meaning in _MEANINGS)
    + (
        ".\n\nGetting started: greedw demo trains on an emulated cluster on this machine. For a "
        "real cluster, run greedwd --listen ADDRESS:PORT, greedw init and greedw invite on the "
        "first machine; then greedwd --listen ADDRESS:PORT and greedw join TOKEN on each other "
        "one."
    )
)


_CLUSTER: Final = "Cluster"
_JOBS: Final = "Jobs"
_DIAGNOSIS: Final = "Monitoring and troubleshooting"
_MACHINE: Final = "This machine"
_EXPERIMENTS: Final = "Experiments"

# In the order of greedw --help.
_COMMANDS: Final = {
    "init": Late("cluster.members:init", _CLUSTER),
    "invite": Late("cluster.members:invite", _CLUSTER),
    "invites": Late("cluster.members:invites", _CLUSTER),
    "revoke": Late("cluster.members:revoke", _CLUSTER),
    "join": Late("cluster.members:join", _CLUSTER),
    "leave": Late("cluster.members:leave", _CLUSTER),
    "evict": Late("cluster.members:evict", _CLUSTER),
    "recover": Late("cluster.recover:recover", _CLUSTER),
    "upgrade": Late("cluster.upgrade:upgrade", _CLUSTER),
    "train": Late("jobs.train:train", _JOBS),
    "check": Late("files.check:check", _JOBS),
    "pagerank": Late("jobs.pagerank:pagerank", _JOBS),
    "jobs": Late("jobs.jobs:group", _JOBS),
    "stop": Late("jobs.jobs:stop", _JOBS),
    "resume": Late("jobs.jobs:resume", _JOBS),
    "export": Late("models.export:export", _JOBS),
    "predict": Late("models.predict:predict", _JOBS),
    "status": Late("observation.status:status", _DIAGNOSIS),
    "top": Late("observation.top:top", _DIAGNOSIS),
    "web": Late("web.command:web", _DIAGNOSIS),
    "events": Late("observation.events:events", _DIAGNOSIS),
    "logs": Late("diagnosis.logs:logs", _DIAGNOSIS),
    "topology": Late("observation.topology:topology", _DIAGNOSIS),
    "plan": Late("observation.forecast:plan", _DIAGNOSIS),
    "trace": Late("observation.trace:trace", _DIAGNOSIS),
    "doctor": Late("diagnosis.doctor:doctor", _DIAGNOSIS),
    "bugreport": Late("diagnosis.bugreport:bugreport", _DIAGNOSIS),
    "demo": Late("experiments.demo:demo", _MACHINE),
    "config": Late("commands:config", _MACHINE),
    "paths": Late("machine.config:paths", _MACHINE),
    "service": Late("commands:service", _MACHINE),
    "shutdown": Late("machine.shutdown:shutdown", _MACHINE),
    "warm": Late("machine.warm:warm", _MACHINE),
    "lab": Late("commands:lab", _EXPERIMENTS),
    "bench": Late("commands:bench", _EXPERIMENTS),
    "simulate": Late("experiments.simulate:simulate", _EXPERIMENTS),
}

app = typer.Typer(
    cls=late_group(_COMMANDS),
    name="greedw",
    help=(
        "Fault-tolerant, peer-to-peer, data-parallel training on machines of unequal speed and "
        "bandwidth."
    ),
    epilog=EPILOG,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(wanted: bool) -> None:
    if wanted:
        print_line(f"greedw {version('greedw-p2p')}")
        raise typer.Exit


@app.callback()
def _before_the_subcommand(
    context: typer.Context,
    *,
    state_dir: Annotated[
        Path | None,
        typer.Option(
            "--state-dir",
            parser=parse_state_dir,
            metavar="DIR",
            envvar="GREEDW_STATE_DIR",
            show_default=False,
            help=STATE_DIR_HELP + " It may also follow the subcommand.",
        ),
    ] = None,
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ] = False,
) -> None:
    context.obj = state_dir


def run() -> None:
    """Run one command and exit with its code; expected errors never show a traceback."""
    try:
        prepare_streams()
        app()
    except DaemonError as error:
        report_error(str(error), error.hint)
        sys.exit(error.exit_code)
    except DataSetError as error:
        report_error(str(error), error.hint)
        sys.exit(Exit.INCOMPATIBLE)
    except ConfigError as error:
        report_error(str(error), error.hint)
        sys.exit(Exit.FAILED)
    except GreedwError as error:
        report_error(str(error))
        sys.exit(Exit.FAILED)


bench = typer.Typer(
    cls=late_group(
        {
            "allreduce": Late("measuring.bench:allreduce"),
            "kernels": Late("measuring.bench_kernels:kernels"),
            "train": Late("measuring.bench_train:train"),
        }
    ),
    no_args_is_help=True,
    help="Benchmark this cluster or this machine.",
)

lab = typer.Typer(
    cls=late_group(
        {
            "up": Late("experiments.lab:up"),
            "set": Late("experiments.lab:change"),
            "status": Late("experiments.lab:status"),
            "down": Late("experiments.lab:down"),
            "host": Late("experiments.lab_host:host", is_hidden=True),
        }
    ),
    no_args_is_help=True,
    help="Emulate a cluster of unequal machines and slow links on this machine.",
)

config = typer.Typer(
    cls=late_group({"show": Late("machine.config:show"), "check": Late("machine.config:check")}),
    no_args_is_help=True,
    help="Show and check the settings of greedwd.",
)

service = typer.Typer(
    cls=late_group(
        {"install": Late("machine.service:install"), "uninstall": Late("machine.service:uninstall")}
    ),
    no_args_is_help=True,
    help="Run greedwd under systemd.",
)
