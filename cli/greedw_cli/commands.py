"""The subcommands of ``greedw`` and their common error handling."""

import sys
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import prepare_streams, print_line, report_error
from greedw_cli.lazy_commands import LazyCommand, lazy_group, use_plain_labels
from greedw_cli.state_dir_option import STATE_DIR_HELP, parse_state_dir
from greedw_p2p.errors import ConfigError, DaemonError, DataSetError, Exit, GreedwError

_EXIT_CODE_MEANINGS: Final = (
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
    "Exit codes: " + " · ".join(f"{code} {meaning}" for code, meaning in _EXIT_CODE_MEANINGS) + "."
)


_MAIN: Final = "Main commands"
_CLUSTER: Final = "Cluster"
_JOBS: Final = "Jobs"
_DIAGNOSIS: Final = "Monitoring and troubleshooting"
_MACHINE: Final = "This machine"
_EXPERIMENTS: Final = "Experiments"

# ``greedw --help`` lists the commands in this order.
_COMMANDS: Final = {
    "up": LazyCommand("setup.up:up", _MAIN),
    "run": LazyCommand("scripts.command.run:run", _MAIN),
    "status": LazyCommand("observation.status:status", _MAIN),
    "stop": LazyCommand("jobs.stop:stop", _MAIN),
    "down": LazyCommand("setup.down:down", _MAIN),
    "init": LazyCommand("cluster.members:init", _CLUSTER),
    "invite": LazyCommand("cluster.members:invite", _CLUSTER),
    "invites": LazyCommand("cluster.members:invites", _CLUSTER),
    "revoke": LazyCommand("cluster.members:revoke", _CLUSTER),
    "join": LazyCommand("cluster.members:join", _CLUSTER),
    "leave": LazyCommand("cluster.members:leave", _CLUSTER),
    "evict": LazyCommand("cluster.members:evict", _CLUSTER),
    "recover": LazyCommand("cluster.recover:recover", _CLUSTER),
    "upgrade": LazyCommand("cluster.upgrade:upgrade", _CLUSTER),
    "train": LazyCommand("jobs.train:train", _JOBS),
    "check": LazyCommand("files.check:check", _JOBS),
    "pagerank": LazyCommand("jobs.pagerank:pagerank", _JOBS),
    "jobs": LazyCommand("jobs.jobs:group", _JOBS),
    "resume": LazyCommand("scripts.command.resume:resume", _JOBS),
    "export": LazyCommand("models.export:export", _JOBS),
    "predict": LazyCommand("models.predict:predict", _JOBS),
    "top": LazyCommand("observation.top:top", _DIAGNOSIS),
    "web": LazyCommand("web.command:web", _DIAGNOSIS),
    "events": LazyCommand("observation.events:events", _DIAGNOSIS),
    "logs": LazyCommand("diagnosis.logs:logs", _DIAGNOSIS),
    "topology": LazyCommand("observation.topology:topology", _DIAGNOSIS),
    "plan": LazyCommand("observation.forecast:plan", _DIAGNOSIS),
    "trace": LazyCommand("observation.trace:trace", _DIAGNOSIS),
    "doctor": LazyCommand("diagnosis.doctor:doctor", _DIAGNOSIS),
    "bugreport": LazyCommand("diagnosis.bugreport:bugreport", _DIAGNOSIS),
    "demo": LazyCommand("experiments.demo:demo", _MACHINE),
    "config": LazyCommand("commands:config", _MACHINE),
    "clean": LazyCommand("setup.clean:clean", _MACHINE),
    "paths": LazyCommand("machine.config:paths", _MACHINE),
    "service": LazyCommand("commands:service", _MACHINE),
    "shutdown": LazyCommand("machine.shutdown:shutdown", _MACHINE),
    "warm": LazyCommand("machine.warm:warm", _MACHINE),
    "lab": LazyCommand("commands:lab", _EXPERIMENTS),
    "bench": LazyCommand("commands:bench", _EXPERIMENTS),
    "simulate": LazyCommand("experiments.simulate:simulate", _EXPERIMENTS),
}

use_plain_labels()
app = typer.Typer(
    cls=lazy_group(_COMMANDS),
    name="greedw",
    help=(
        "Train a PyTorch script on several unequal machines, without a server.\n\n"
        "Set up the machines with greedw up HOST..., then replace python with greedw run. "
        "greedw demo shows an emulated cluster on this machine."
    ),
    epilog=EPILOG,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(requested: bool) -> None:
    if requested:
        print_line(f"greedw {version('greedw-p2p')}")
        raise typer.Exit


@app.callback()
def _global_options(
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
    cls=lazy_group(
        {
            "allreduce": LazyCommand("measuring.bench:allreduce"),
            "kernels": LazyCommand("measuring.bench_kernels:kernels"),
            "train": LazyCommand("measuring.bench_train:train"),
        }
    ),
    no_args_is_help=True,
    help="Benchmark this cluster or this machine.",
)

lab = typer.Typer(
    cls=lazy_group(
        {
            "up": LazyCommand("experiments.lab:up"),
            "set": LazyCommand("experiments.lab:change"),
            "status": LazyCommand("experiments.lab:status"),
            "down": LazyCommand("experiments.lab:down"),
            "host": LazyCommand("experiments.lab_host:host", is_hidden=True),
        }
    ),
    no_args_is_help=True,
    help="Emulate a cluster of unequal machines and slow links on this machine.",
)

config = typer.Typer(
    cls=lazy_group(
        {"show": LazyCommand("machine.config:show"), "check": LazyCommand("machine.config:check")}
    ),
    no_args_is_help=True,
    help="Show and check the settings of greedwd.",
)

service = typer.Typer(
    cls=lazy_group(
        {
            "install": LazyCommand("machine.service:install"),
            "uninstall": LazyCommand("machine.service:uninstall"),
        }
    ),
    no_args_is_help=True,
    help="Run greedwd under systemd.",
)
