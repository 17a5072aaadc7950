"""Validation of training options from the command line and from a config file.

The file's keys are the option names without the leading dashes. The command line takes precedence.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import typer

from greedw_cli.jobs.option_flags import FLAGS, OptionFlag, Value
from greedw_daemon.configuration.option_file import OptionFile
from greedw_daemon.jobs.job_options import JobOption
from greedw_p2p.data.paths import absolute_text, path_of
from greedw_p2p.description.kinds import TEXT_CNN, training_kinds
from greedw_p2p.description.mode import LOCAL_STEPS_MAX
from greedw_p2p.errors import ConfigError, DaemonError, Exit

PROGRAM_SUFFIX: Final = ".py"
"""File name suffix of a user's program."""

_VARIABLES: Final = OptionFlag(
    "env", tuple[str, ...], JobOption("", example='variables: ["HF_HOME", "SIZE=2"]')
)
_KEYS: Final = ("kind", *FLAGS, "args", "env")
_LENGTHS: Final = ("epochs", "steps")
"""Alternative ways to give a job's length. Either one on the command line overrides the file."""


def build_request(options: Mapping[str, Value | None], config: Path | None) -> dict[str, Value]:
    """Validate the options and return the job request for the daemon.

    Args:
        options: the command-line values, None for options that were not given.
        config: a file that supplies the remaining options.

    Raises:
        typer.BadParameter: a value is out of bounds, or the file is invalid.
        DaemonError: neither source specifies what to train.
    """
    file_values = {} if config is None else _read(config)
    if any(options.get(name) is not None for name in _LENGTHS):
        file_values = {name: value for name, value in file_values.items() if name not in _LENGTHS}
    request: dict[str, Value] = {}
    for name in _KEYS:
        value = options.get(name)
        param_hint = "KIND" if name == "kind" else f"--{name}"
        if value is None and name in file_values:
            value, param_hint = file_values[name], f"{name} in {config}"
        if value is None:
            continue
        base_dir = config.parent if config and options.get(name) is None else Path()
        if name == "kind":
            request[name] = _kind(value, base_dir, param_hint)
        elif name == "args":
            request[name] = _arguments(value, param_hint)
        else:
            flag = FLAGS.get(name, _VARIABLES)
            checked = flag.checked(value, param_hint)
            if flag.option.is_path:
                may_be_file = name != "data" or request.get("kind") == TEXT_CNN
                checked = _path(str(checked), base_dir, param_hint, may_be_file=may_be_file)
            request[flag.field] = checked
    if "kind" not in request:
        raise DaemonError(
            "no model or program to train was given",
            hint=(
                "greedw train FILE for your own program; or greedw train KIND, where KIND is one "
                f"of: {', '.join(training_kinds())}"
            ),
            exit_code=Exit.WRONG_USAGE,
        )
    return request


def checked_learning_rate(value: float | None) -> float | None:
    """Validate and return a learning rate; for use as an option's ``callback``.

    Raises:
        typer.BadParameter: the value is out of bounds.
    """
    if value is not None:
        FLAGS["lr"].checked(value, "--lr")
    return value


def parse_resumed_steps(text: str) -> int:
    """Parse ``--local-steps`` for a resumed job; for use as an option's ``parser``.

    Raises:
        typer.BadParameter: the value is not a whole number within bounds.
    """
    with contextlib.suppress(typer.BadParameter):
        if steps := FLAGS["local-steps"].checked(text, ""):
            return cast("int", steps)
    message = f"must be a whole number from 1 to {LOCAL_STEPS_MAX:,}; only greedw train takes auto"
    raise typer.BadParameter(message, param_hint="--local-steps")


def _kind(value: object, base_dir: Path, param_hint: str) -> str:
    """Return the name of a built-in model, or the absolute path of a program."""
    if isinstance(value, str) and value.endswith(PROGRAM_SUFFIX):
        return os.path.abspath(base_dir / os.path.expanduser(value))
    if value not in training_kinds():
        names = ", ".join(training_kinds())
        message = f"must be one of: {names}; or your own program, a {PROGRAM_SUFFIX} file"
        raise typer.BadParameter(message, param_hint=param_hint)
    return str(value)


def _arguments(value: object, param_hint: str) -> list[str]:
    try:
        return msgspec.convert(value, list[str])
    except msgspec.ValidationError as error:
        message = 'must be a list of program arguments: ["--layers", "4"]'
        raise typer.BadParameter(message, param_hint=param_hint) from error


def _path(given: str, base_dir: Path, param_hint: str, *, may_be_file: bool) -> str:
    """Return the absolute path for the daemon; a relative path starts at ``base_dir``.

    A leading ~ is expanded here, because no shell expands it in a config file or in ``--data=~/x``.
    """
    path = absolute_text(os.path.expanduser(given), base_dir)
    if path_of(path).is_file() and not may_be_file:
        raise typer.BadParameter(
            f"{path} is a file; specify the directory that contains it", param_hint=param_hint
        )
    return path


def _read(path: Path) -> dict[str, Any]:
    """Return the values in a config file."""
    try:
        return OptionFile(path, list(_KEYS)).values
    except ConfigError as error:
        hint = f"; {error.hint}" if error.hint else ""
        raise typer.BadParameter(f"{error}{hint}", param_hint="--config") from error
