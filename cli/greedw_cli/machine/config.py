"""``config show``, ``config check``, ``paths``: the daemon's settings and their origins."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated

import typer

from greedw_cli.console import explain, print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_daemon.checkpoints.store import DIRECTORY
from greedw_daemon.cluster.state_dir import CONTROL_SOCKET
from greedw_daemon.configuration.settings import (
    Settings,
    all_settings,
    default_state_dir,
    read_settings,
    told_settings,
)
from greedw_daemon.configuration.sources import (
    CONFIG_VARIABLE,
    SYSTEM_FILE,
    Told,
    described,
    files_read,
    strange_variables,
    user_file,
)
from greedw_daemon.network.addresses import is_of_this_machine

_NOT_SET = "-"


def show(
    *,
    origin: Annotated[
        bool,
        typer.Option(
            "--origin",
            help="Also show where each value comes from: a file and its line, or a variable.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print the settings that greedwd would use if started here without options."""
    told = _checked(os.environ)
    directory = default_state_dir()
    if os.path.lexists(directory) and not os.access(directory, os.R_OK | os.X_OK):
        explain(
            f"warning: the values stored by the node in {directory} are not shown; run this "
            "command as the node's user to see them"
        )
    if as_json:
        print_json({"schema": 1, "settings": described(told)})
        return
    width = max(map(len, told))
    texts = {name: _NOT_SET if said is None else said.text for name, said in told.items()}
    text_width = max(map(len, texts.values()))
    for name, said in told.items():
        line = f"{name:{width}}  {texts[name]}"
        if origin:
            line = f"{line:{width + 2 + text_width}}  {'default' if said is None else said.origin}"
        print_line(line)


def check(
    file: Annotated[
        Path | None,
        typer.Argument(
            show_default=False,
            help="Check this file instead, for example before installing it.",
        ),
    ] = None,
) -> None:
    """Check the settings that greedwd would use if started here, or those in a file."""
    environment = os.environ if file is None else {CONFIG_VARIABLE: str(file)}
    settings = read_settings(told_settings({}, environment))
    strange = strange_variables(list(all_settings()), environment)
    for warning in (*strange, *_warnings(settings)):
        explain(f"warning: {warning}")
    read = " and ".join(map(str, files_read(environment))) or "no file, only the defaults"
    print_line(f"The settings are valid: {read}.")


def paths(context: typer.Context, *, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Print where this machine's node stores its files and where it reads its settings."""
    directory = chosen_state_dir(context, state_dir).expanduser().absolute()
    places = {
        "state directory": directory,
        "control socket": directory / CONTROL_SOCKET,
        "checkpoints": directory / DIRECTORY,
        "user's settings": user_file(),
        "system's settings": SYSTEM_FILE,
    }
    if as_json:
        print_json({"schema": 1, "paths": {name: str(path) for name, path in places.items()}})
        return
    for name, path in places.items():
        print_line(f"{name:17}  {path}{'' if os.path.exists(path) else '  (not there)'}")


def _warnings(settings: Settings) -> Iterator[str]:
    """Warn about addresses that this machine lacks; the file may be meant for another one."""
    for name, place in (("listen", settings.listen), ("metrics-listen", settings.metrics_listen)):
        if place is not None and not is_of_this_machine(place[0]):
            yield (
                f"{name}: no interface of this machine currently has the address {place[0]}; "
                "greedwd would wait until one does"
            )


def _checked(environment: Mapping[str, str]) -> dict[str, Told | None]:
    told = told_settings({}, environment)
    read_settings(told)
    return told
