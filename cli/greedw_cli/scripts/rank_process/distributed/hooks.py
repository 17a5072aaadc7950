"""Prepares a Python process of a rank's command. PyTorch is changed only once it is imported."""

# ruff: noqa: ANN401

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NoReturn

from greedw_cli.scripts.rank_process.distributed.frameworks import adapt_frameworks
from greedw_cli.scripts.rank_start.launch_commands import (
    LOCAL_RANK_OPTION,
    PYTHON,
    parse_launcher,
)
from greedw_cli.scripts.rank_start.variables import rank_variables
from greedw_daemon.ranks.connection import RankConnection
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.errors import Exit
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
from greedw_p2p.scripts.libraries.private_names import RunKind

if TYPE_CHECKING:
    from greedw_cli.scripts.rank_process.launching.parent import LaunchingProcess


def install(
    settings: RankSettings,
    before_collective: Callable[[], None],
    after_collective: Callable[[], None],
    accelerate_defaults: str = "",
    parent: "LaunchingProcess | None" = None,
) -> None:
    """Make ``torch.distributed`` use the daemon. A launcher's process is replaced by its script.

    The collective thread calls the two functions around the sums of each collective.
    ``accelerate_defaults`` replaces this machine's default configuration of Accelerate.
    ``parent`` is given if the command may start its own ranks.
    """

    def refuse(error: ProgramError) -> NoReturn:
        if parent is not None:
            parent.restart_if_misled()
            parent.refuse(str(error), error.hint)
        _exit(settings, str(error), error.hint)

    def adapt_torch(_torch: object) -> None:
        from greedw_cli.scripts.rank_process.distributed import backend, channel, guards  # noqa: PLC0415

        if settings.world_size > 1 and not settings.is_cpu_only:
            from greedw_cli.scripts.rank_process.distributed import device_indices  # noqa: PLC0415

            device_indices.map_device_indices(settings.rank, settings.world_size)
        sums = channel.SumChannel(settings, before_collective, after_collective)
        guard = guards.TrainingGuard(sums, libraries, parent)
        backend.replace_backends(sums, guard)
        if is_fastest:
            from greedw_cli.scripts.rank_process.fastest import ddp_hook  # noqa: PLC0415

            ddp_hook.install(sums)

    _replace_launcher(settings, accelerate_defaults, parent)
    own_option = f"--local-rank={settings.rank}"
    sys.argv[:] = [own_option if word == LOCAL_RANK_OPTION else word for word in sys.argv]
    is_fastest = settings.is_fastest and settings.world_size > 1
    kind = RunKind.RANKS | RunKind.FASTEST_RANKS if is_fastest else RunKind.RANKS
    libraries = LibraryCheck(kind, settings.machines[settings.rank], refuse)
    notify = partial(_notify, settings)
    libraries.check_at_import(notify)
    after_import("torch", adapt_torch)
    after_import("torch.distributed.launcher.api", partial(_replace_agent, settings, parent))
    after_import("torch.distributed.checkpoint.state_dict_saver", _save_synchronously)
    is_parent = parent.has_trained if parent else lambda: False
    adapt_frameworks(settings, notify, refuse, is_parent, libraries, accelerate_defaults)


def _replace_launcher(
    settings: RankSettings, accelerate_defaults: str, parent: "LaunchingProcess | None"
) -> None:
    """Run a launcher's script as this one rank, and for a parent also on the other ranks."""
    try:
        if (launch := parse_launcher([PYTHON, *sys.orig_argv[1:]], accelerate_defaults)) is None:
            return
    except ValueError as error:
        if parent is not None:
            parent.abandon_launch()
            parent.refuse(str(error), "")
        _exit(settings, str(error))
    if parent is not None:
        parent.before_launcher()
        parent.check_launcher(launch.ranks or settings.world_size, launch.words)
    for note in () if settings.rank else launch.notes:
        _notify(settings, note)
    if launch.ranks not in {0, settings.world_size}:
        _notify(
            settings,
            f"the command's launcher asks for a world size of {launch.ranks}, but --ranks sets it "
            f"to {settings.world_size}",
        )
    if launch.restarts_max > settings.restarts_max:
        _notify(settings, "the command's launcher restarts nothing; use greedw run --max-restarts")
    program = sys.executable if launch.words[0] == PYTHON else launch.words[0]
    variables = os.environ | rank_variables(settings) | launch.variables
    try:
        if parent is not None and parent.can_launch():
            os._exit(parent.run_command(launch.words, variables))
        os.execvpe(program, [program, *launch.words[1:]], variables)  # noqa: S606
    except OSError as error:
        _exit(settings, f"rank {settings.rank} cannot start {program}: {error.strerror}")


def _replace_agent(settings: RankSettings, parent: "LaunchingProcess | None", api: Any) -> None:
    """Do the same for a program that calls torchrun as a library."""
    from greedw_cli.scripts.rank_process.launching.parent import run_process  # noqa: PLC0415

    def run_as_rank(
        config: Any, entry: Callable[..., object] | str, arguments: Sequence[Any], **_: object
    ) -> dict[int, object]:
        if not isinstance(entry, str):
            os.environ.update(rank_variables(settings))
            return {settings.rank: entry(*arguments)}
        variables = os.environ | rank_variables(settings)
        words = [PYTHON if entry == sys.executable else entry, *map(str, arguments)]
        if parent is not None:
            parent.before_launcher()
        if parent is not None and parent.can_launch():
            parent.check_launcher(config.nproc_per_node * config.max_nodes, words)
            code = parent.run_command(words, variables)
        else:
            code = run_process(words, variables, settings.rank)
        if code:
            # The launcher's traceback would displace the script's from the rank's last output.
            sys.exit(code)
        return {settings.rank: None}

    patches.replace(api, "launch_agent", run_as_rank)


def _save_synchronously(saver: Any) -> None:
    """Collectives have one order, in which the ranks would place a background save differently."""
    start = saver.async_save

    @wraps(start)
    def save(*args: object, **options: object) -> object:
        options.pop("async_checkpointer_type", None)  # a further process would need a rendezvous
        started = start(*args, **options)
        getattr(started, "upload_completion", started).exception()
        return started

    patches.replace(saver, "async_save", save)


def _notify(settings: RankSettings, text: str) -> None:
    with closing(RankConnection(settings)) as connection:
        connection.notify(f"note: {text}")


def _exit(settings: RankSettings, text: str, hint: str = "") -> NoReturn:
    """End the run. Python ignores exceptions at its start, and scripts those of an import."""
    try:
        RankConnection(settings).refuse(text, hint)
    finally:
        os._exit(Exit.FAILED)
