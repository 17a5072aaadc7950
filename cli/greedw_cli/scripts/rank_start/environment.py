"""The environment in which a rank's command starts."""

import os
import signal
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_cli.scripts.rank_start.start_records import HookSettings
from greedw_cli.scripts.rank_start.variables import rank_variables
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.runs.hook_variables import EXECUTION_VARIABLE, path_with_wrappers, with_hook
from greedw_daemon.system.proc_files import processes_with_variable
from greedw_daemon.worker.process.script_isolation import gpu_variables
from greedw_p2p.record import pack, unpack

HOOK_MODULE: Final = "greedw_cli.scripts.rank_process.process_hook"
SETTINGS_FILE: Final = "settings"


def rank_environment(
    settings: RankSettings,
    environment: Mapping[str, str],
    scratch: Path,
    hook: HookSettings,
    console_scripts: Iterable[str] = (),
) -> dict[str, str]:
    """Add torchrun's variables and greedw's hook. ``scratch`` is the rank's private directory."""
    scratch, variables = scratch.absolute(), {**environment, **rank_variables(settings)}
    if hook.launches is not None:
        hashes = {os.fsencode(name): hash_of_value(value) for name, value in variables.items()}
        hook = replace(hook, variable_hashes=hashes)
    hook = replace(hook, gpu_variables=gpu_variables(variables))
    (scratch / SETTINGS_FILE).write_bytes(pack(hook))
    variables["PATH"] = path_with_wrappers(scratch, environment, console_scripts)
    return with_hook(variables, scratch, HOOK_MODULE)


def read_settings(scratch: Path) -> HookSettings:
    """Return the settings of a rank's processes; raises OSError."""
    return unpack((scratch / SETTINGS_FILE).read_bytes(), HookSettings)


def hash_of_value(value: str) -> int:
    """Return a number that shows a variable's change. Its value may be a credential."""
    return zlib.crc32(os.fsencode(value))


def command_processes(scratch: Path) -> set[int]:
    """Return a rank's processes, including those in sessions of their own."""
    return set(processes_with_variable(EXECUTION_VARIABLE, str(scratch)))


def kill_command(scratch: Path) -> None:
    """Kill a rank's remaining processes."""
    for process in command_processes(scratch):
        with suppress(OSError):
            os.kill(process, signal.SIGKILL)
