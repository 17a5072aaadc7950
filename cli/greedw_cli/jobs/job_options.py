"""Validation of training options from the command line and from a config file.

The file's keys are the option names without the leading dashes. The command line takes precedence.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, cast

import typer

from greedw_daemon.configuration.option_file import OptionFile
from greedw_p2p.data.paths import absolute_text, path_of
from greedw_p2p.description.kinds import TEXT_CNN, training_kinds
from greedw_p2p.description.mode import LOCAL_STEPS_MAX, PlanStyle, Reduction
from greedw_p2p.description.optimizer_settings import (
    LEARNING_RATE_MAX,
    WEIGHT_DECAY_MAX,
    OptimizerKind,
    ScheduleKind,
)
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.description.spec import EPOCHS_MAX, STEPS_MAX
from greedw_p2p.errors import ConfigError, DaemonError, Exit

PROGRAM_SUFFIX: Final = ".py"
"""File name suffix of a user's program."""

Value = str | int | float | list[str]


@dataclass(frozen=True, slots=True)
class _Rule:
    """An option's type, its validity check, and the error message if the check fails."""

    type: type[str] | type[int] | type[float] | type[bool] | type[list[str]]
    is_valid: Callable[[Any], bool]
    message: str
    argument: str = ""
    """Name of the daemon's argument, if it differs from the option's name."""

    keyword: tuple[str, int] | None = None
    """A keyword that is accepted instead of a number, and the number that it stands for."""


def _integer_range(minimum: int, maximum: int) -> _Rule:
    message = f"must be a whole number from {minimum:,} to {maximum:,}"
    return _Rule(int, lambda value: minimum <= value <= maximum, message)


def _one_of(names: tuple[str, ...]) -> _Rule:
    return _Rule(str, lambda value: value in names, f"must be one of: {', '.join(names)}")


def _are_names(values: list[object]) -> bool:
    return all(isinstance(value, str) and value.strip() for value in values)


def _are_strings(values: list[object]) -> bool:
    return all(isinstance(value, str) for value in values)


def _names(choices: type[StrEnum]) -> tuple[str, ...]:
    return tuple(choice.value for choice in choices)


# NaN passes none of these comparisons.
_BETA: Final = _Rule(float, lambda value: 0 <= value < 1, "must be at least 0 and below 1")

_RULES: Final[dict[str, _Rule]] = {
    "kind": _Rule(
        str,
        lambda value: value in training_kinds() or value.endswith(PROGRAM_SUFFIX),
        f"must be one of: {', '.join(training_kinds())}; or your own program, a {PROGRAM_SUFFIX} "
        "file",
    ),
    "data": _Rule(str, lambda value: bool(value.strip()), "must not be empty", "data_dir"),
    "embeddings": _Rule(str, lambda value: bool(value.strip()), "must not be empty"),
    "static": _Rule(bool, lambda _: True, "must be true or false"),
    "epochs": _integer_range(1, EPOCHS_MAX),
    "steps": _integer_range(1, STEPS_MAX),
    "batch": _integer_range(1, 2**31 - 1),
    "seed": _integer_range(0, 2**62 - 1),
    "lr": _Rule(
        float,
        lambda value: 0 < value <= LEARNING_RATE_MAX,
        "must be above 0 and at most 1e5",
        "learning_rate",
    ),
    "optimizer": _one_of(_names(OptimizerKind)),
    "momentum": _BETA,
    "weight-decay": _Rule(
        float, lambda value: 0 <= value <= WEIGHT_DECAY_MAX, "must be from 0 to 1000"
    ),
    "beta1": _BETA,
    "beta2": _BETA,
    "epsilon": _Rule(float, lambda value: 1e-30 <= value <= 1, "must be from 1e-30 to 1"),
    "clip-norm": _Rule(
        float, lambda value: 0 <= value <= 1e30, "must be positive, or 0 to disable clipping"
    ),
    "schedule": _one_of(_names(ScheduleKind)),
    "warmup-rounds": _integer_range(0, 2**62 - 1),
    "step-epochs": _integer_range(1, EPOCHS_MAX),
    "step-factor": _Rule(float, lambda value: 0 < value <= 1, "must be above 0 and at most 1"),
    "evaluate-every": _integer_range(1, EPOCHS_MAX),
    "evaluate-rounds": _integer_range(1, 2**62 - 1),
    "target-accuracy": _Rule(
        float, lambda value: 0 < value <= 1, "must be above 0 and at most 1: 0.98 is 98 %"
    ),
    "micro-batch": _integer_range(1, 65_536),
    "args": _Rule(list, _are_strings, 'must be a list of program arguments: ["--layers", "4"]'),
    "env": _Rule(list, _are_names, 'must be a list of variables: ["HF_HOME", "SIZE=2"]'),
    "precision": _one_of(_names(Precision)),
    "fastest": _Rule(bool, lambda _: True, "must be true or false"),
    "reduction": _one_of(_names(Reduction)),
    "local-steps": _Rule(
        int,
        lambda value: 0 <= value <= LOCAL_STEPS_MAX,
        f"must be a whole number from 1 to {LOCAL_STEPS_MAX:,}, or auto",
        keyword=("auto", 0),
    ),
    "plan": _one_of(_names(PlanStyle)),
    "stealing": _Rule(bool, lambda _: True, "must be true or false"),
    "together": _Rule(bool, lambda _: True, "must be true or false"),
    "without": _Rule(list, _are_names, 'must be a list of member names: ["lab-2"]'),
    "max-share": _Rule(
        float, lambda value: 0.01 <= value <= 1, "must be from 0.01 to 1: 0.5 is half of each batch"
    ),
}


_NUMBER: Final = re.compile(r"[+-]?\d{1,18}(?:\.\d*)?(?:[eE][+-]?\d{1,2})?", re.ASCII)
_PATHS: Final = ("data", "embeddings")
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
    for name, rule in _RULES.items():
        value = options.get(name)
        param_hint = "KIND" if name == "kind" else f"--{name}"
        if value is None and name in file_values:
            value, param_hint = file_values[name], f"{name} in {config}"
        if value is None:
            continue
        checked = _validate(rule, value, param_hint)
        from_file = options.get(name) is None and config is not None
        base_dir = config.parent if from_file and config else Path()
        if name == "kind" and str(checked).endswith(PROGRAM_SUFFIX):
            checked = os.path.abspath(base_dir / os.path.expanduser(str(checked)))
        if name in _PATHS:
            may_be_file = name != "data" or request.get("kind") == TEXT_CNN
            checked = _path(str(checked), base_dir, param_hint, may_be_file=may_be_file)
        request[rule.argument or name.replace("-", "_")] = checked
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
        _validate(_RULES["lr"], value, "--lr")
    return value


def parse_resumed_steps(text: str) -> int:
    """Parse ``--local-steps`` for a resumed job; for use as an option's ``parser``.

    Raises:
        typer.BadParameter: the value is not a whole number within bounds.
    """
    message = f"must be a whole number from 1 to {LOCAL_STEPS_MAX:,}; only greedw train takes auto"
    rule = _Rule(int, lambda value: 1 <= value <= LOCAL_STEPS_MAX, message)
    return cast("int", _validate(rule, text, "--local-steps"))


def _validate(rule: _Rule, value: object, param_hint: str) -> Value:
    """Validate and convert a value; numbers may be quoted, and integers may end in .0."""
    if rule.type in {int, float} and isinstance(value, str) and _NUMBER.fullmatch(value.strip()):
        value = float(value) if rule.type is float or not value.strip().isdigit() else int(value)
    if rule.type is float and type(value) is int:
        value = float(value)
    if rule.type is int and isinstance(value, float) and value.is_integer():
        value = int(value)
    if rule.keyword is not None:
        value = _keyword_or_number(rule.keyword, value)
    # Not isinstance, which would accept a bool as an int.
    if type(value) is not rule.type and not (rule.type is str and isinstance(value, str)):
        raise typer.BadParameter(rule.message, param_hint=param_hint)
    if not rule.is_valid(value):
        raise typer.BadParameter(rule.message, param_hint=param_hint)
    return cast("Callable[[object], Value]", rule.type)(value)


def _keyword_or_number(keyword: tuple[str, int], value: object) -> object:
    """Convert an option that takes a keyword or a number, possibly given as a string."""
    if value == keyword[0]:
        return keyword[1]
    is_number = isinstance(value, str) and re.fullmatch(r"[0-9]{1,18}", value)
    number = int(str(value)) if is_number else value
    return (
        -1 if number == keyword[1] else number
    )  # -1 fails validation: the keyword's number cannot be given directly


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
        return OptionFile(path, list(_RULES)).values
    except ConfigError as error:
        hint = f"; {error.hint}" if error.hint else ""
        raise typer.BadParameter(f"{error}{hint}", param_hint="--config") from error
