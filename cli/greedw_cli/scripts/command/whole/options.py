"""Interprets ``--on`` with the other options: as a whole run, or as a shared training."""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import cast

import typer
from msgspec import structs

from greedw_cli.console import print_stderr
from greedw_cli.scripts.command.rank_options import rank_launch
from greedw_cli.scripts.command.whole.packing import WholeRunOptions
from greedw_daemon.control.whole_run_calls import ANY_HOST
from greedw_daemon.whole_runs.path_lists import SharedTraining
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.errors import DaemonError, Exit


def last_host(given: Sequence[str]) -> str:
    """Return the value of ``--on``. As with other options, the last one counts."""
    names = dict.fromkeys(name for value in given for name in value.split(","))
    if len(set(given)) > 1:
        machines = ",".join(name for name in names if name != ANY_HOST)
        warning = f"warning: only the last --on counts, which is {given[-1]}"
        if "," in machines:
            warning += f". For one training on all of them: --on {shell_word(machines)}"
        print_stderr(warning)
    return given[-1]


def with_training(
    whole: WholeRunOptions,
    job_options: Mapping[str, object],
    run_options: Mapping[str, object],
) -> tuple[list[str], WholeRunOptions]:
    """Return the command that the host starts, and its options.

    ``job_options`` are the given fields of ``JobOptions``, and ``run_options`` the other options of
    a training.

    Raises:
        DaemonError: the options do not fit ``--on``.
        typer.BadParameter: they are invalid in themselves.
    """
    given = {**job_options, **run_options}
    machines = tuple(name.strip() for name in whole.on.split(","))
    ranks = cast("str | None", given.pop("ranks"))
    restarts = {"max_restarts": whole.restarts}
    flags = *(f"--without={name}" for name in whole.without), *_flags(restarts)
    if given.pop("resume"):
        raise typer.BadParameter("does not apply with --on", param_hint="--resume")
    if len(machines) == 1 and ranks is None:
        _refuse_training_options(whole.on, given)
        return list(whole.typed), replace(whole, flags=flags)
    _check_list(machines)
    ranks_min = cast("int", given.pop("min_ranks"))
    launch = rank_launch(list(whole.typed), ranks, ranks_min, 0, given)
    rank_options, attempts = launch.options, whole.restarts
    if rank_options is not None and attempts:  # only the ranks restart, so that each counts once
        launch = launch._replace(options=structs.replace(rank_options, restarts_max=attempts))
        attempts = 0
    training = SharedTraining(
        machines,
        options=json.dumps(job_options).encode(),
        keep_every=cast("int", given["keep_every"]),
        ignores_checks=bool(given["ignore_checks"]),
        ranks=launch.options,
        variables=tuple(map(os.fsencode, launch.variables)),
        extra=tuple(os.fsencode(os.path.abspath(path)) for path in whole.extra),
    )
    flags += (*_flags({**job_options, **run_options}),)
    return launch.words, replace(whole, restarts=attempts, flags=flags, training=training)


def _flags(options: Mapping[str, object]) -> Iterator[str]:
    for name, value in options.items():
        if value:
            flag = f"--{name.replace('_', '-')}"
            yield flag if value is True else f"{flag}={value}"


def _refuse_training_options(on: str, options: Mapping[str, object]) -> None:
    if flags := list(_flags(options)):
        first = "NAME" if on == ANY_HOST else shell_word(on)
        machines = f"{first} --ranks all" if options.get("min_ranks") else f"{first},OTHER"
        quoted = " ".join(map(shell_word, flags))
        raise DaemonError(
            f"{flags[0].partition('=')[0]} does not apply with --on {on}, which runs the command "
            "on one device",
            hint=f"for a shared training: greedw run --on {machines} {quoted} ...",
            exit_code=Exit.WRONG_USAGE,
        )


def _check_list(machines: Sequence[str]) -> None:
    if ANY_HOST in machines or not all(machines):
        problem = f"cannot use {ANY_HOST}" if ANY_HOST in machines else "has an empty name"
        raise DaemonError(
            f"--on {problem}: a shared training needs the names of its machines",
            hint="give them as in --on desk,shed, or as in --on desk --ranks all",
            exit_code=Exit.WRONG_USAGE,
        )
