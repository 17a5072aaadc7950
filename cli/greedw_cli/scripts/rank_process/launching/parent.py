"""A process of a command that may start its own ranks.

It has torchrun's variables, because it may turn out to be a rank itself. Only the lookups on which
a launch depends do not find them. That answer was wrong if the process then creates a process
group, trains, waits for other ranks or makes a launch that does not fit the ranks. The supervisor
then undoes its changes to files, and starts it again as a rank.
"""

# ruff: noqa: ANN401

import inspect
import io
import os
import re
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import IO, Any, Final, NoReturn

from msgspec.structs import replace

from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_cli.scripts.rank_process.launching.polling import WatchedSleep
from greedw_cli.scripts.rank_process.launching.transfer import (
    LaunchRequest,
    LaunchTransfer,
    LocalLibraries,
    generated_files,
    read_request,
)
from greedw_cli.scripts.rank_process.launching.undo_recorder import UndoRecorder
from greedw_cli.scripts.rank_start.environment import SETTINGS_FILE, hash_of_value
from greedw_cli.scripts.rank_start.launch_commands import PYTHON
from greedw_cli.scripts.rank_start.orders import (
    RANK_VARIABLES,
    LaunchFiles,
    LaunchOrder,
    ScriptLaunches,
    place_of,
)
from greedw_cli.scripts.rank_start.start_records import HookSettings
from greedw_cli.scripts.rank_start.variables import rank_variables
from greedw_p2p.compute import patches
from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.errors import DaemonError, Exit

_MACHINE_VARIABLES: Final = re.compile(
    r"_.*|HOME|PATH|(OLD)?PWD|TMPDIR|(CONDA|GREEDW|KMP|LD|QT|VIRTUAL)_\w+|TORCHINDUCTOR_CACHE_DIR"
    r"|\w+_(NUM_THREADS|VISIBLE_DEVICES)"
)
"""The variables that a launch does not change on other machines."""

_TERMINATION_S: Final = 10.0
"""The longest wait for the supervisor's signal after a refusal."""

_RESTART_S: Final = 300.0


class LaunchRole(Enum):
    """The part of a process in its command."""

    PARENT = auto()
    LAUNCHED = auto()
    """A parent has started it, and it has not used a collective yet."""

    RANK = auto()


class LaunchingProcess:
    """Follows the role of this process, and performs its launches."""

    def __init__(self, scratch: Path, hook: HookSettings, disk: DiskClient) -> None:
        self.settings: Final = hook.rank
        self.files: Final = LaunchFiles(scratch)
        self.transfer: Final = LaunchTransfer(hook.rank, disk)
        self.assigned: Final[set[str]] = set()
        """The variables that the script has set."""

        self.role = LaunchRole.PARENT
        self._scratch = scratch
        self._hook = hook
        self._launches = hook.launches or ScriptLaunches()
        self._disk = disk
        self._has_missed_variables = False

    def install(self) -> None:
        """Determine the role, and add its hooks."""
        if self.files.current.exists():
            self.role = LaunchRole.LAUNCHED
            if self.settings.rank:
                sys.meta_path.insert(0, LocalLibraries(read_request(self.files.current)))
        elif LaunchOrder.RUN_AS_RANK in self.files.orders():
            self.role = LaunchRole.RANK
        else:
            self._watch_variables()
            if self._launches.lookups and not self.files.orders():
                interceptor.add(UndoRecorder(self.files, self._disk.is_shared))

    def can_launch(self) -> bool:
        """Return whether the other ranks wait for this process."""
        return self.role is LaunchRole.PARENT and self.files.is_waiting()

    def has_trained(self) -> bool:
        """Return whether this is certainly a parent, so that frameworks must see no rank in it."""
        return self.role is LaunchRole.PARENT and self.files.trained.exists()

    def before_collective(self) -> None:
        """Take note that this process is a rank."""
        if self.role is LaunchRole.LAUNCHED:
            self.files.trained.touch()
        elif self.can_launch():
            if self.has_trained():
                self.refuse(
                    "the script creates a process group after its own processes have trained",
                    "move that work into those processes, or into another run. To run a whole "
                    "Python script on every rank: greedw run torchrun SCRIPT",
                )
            self.restart_if_misled()
            self.files.add(LaunchOrder.RUN_AS_RANK)
        self.role = LaunchRole.RANK
        self._disk.before_collective()

    def accepts_lone_training(self) -> bool:
        """Return whether this process may train without a process group."""
        if self.has_trained():
            return True
        if not self.can_launch():
            return False
        self.before_lone_step()
        if _is_called_from(self._launches.preparation):
            return True
        self.warn(
            "the script trains without having started its processes, so the other machines are "
            f"idle. If it has an option for its devices, set that to {self.settings.world_size}"
        )
        return True

    def before_lone_step(self) -> None:
        """Restart before a training of one process saves anything that the ranks could resume."""
        if self._launches.is_optional and not _is_called_from(self._launches.preparation):
            self.restart_if_misled()

    def restart_if_misled(self) -> None:
        """Start again as a rank, if this process has looked for torchrun's variables in vain."""
        if self._has_missed_variables:
            self.abandon_launch()

    def restart_if_guarded(self) -> None:
        """Do the same if the script would skip the current launch under torchrun."""
        if _is_called_from(self._launches.guarded):
            self.restart_if_misled()

    def abandon_launch(self) -> None:
        """Restart if any process has missed the variables, such as the caller of this launcher."""
        if self.files.is_misled():
            sys.stdout.flush()
            self.files.restart.touch()
            _await_signal(_RESTART_S)

    def before_launcher(self) -> None:
        """Take note of a call of torchrun."""
        if self._launches.only_spawns:
            self._start_other_ranks()

    def check_launcher(self, count: int, words: Sequence[str]) -> None:
        """Permit another number of processes than ranks only if the script has no use for it."""
        if count == self.settings.world_size or not self.can_launch():
            return
        from greedw_cli.scripts.rank_process.launching import process_count  # noqa: PLC0415 - rarely needed

        trees = process_count.sources_of(self._launches, words)
        if place := process_count.other_use_of_count(trees, (count, self.settings.world_size)):
            self.abandon_launch()
            self.refuse_count(
                count, f". greedw cannot override that number, because {place} uses it too"
            )

    def refuse_count(self, count: int, reason: str = "") -> NoReturn:
        """End the run, because the script starts another number of processes."""
        size = self.settings.world_size
        other = f", or use --ranks {count}" if count > 1 else ""
        self.refuse(
            f"the script's number of processes is {count}, but the run's world size is "
            f"{size}{reason}",
            f"set the script's own option for its devices or processes to {size}{other}",
        )

    def run_command(self, words: Sequence[str], variables: Mapping[str, str]) -> int:
        """Run a launcher's command on all ranks, and return the exit code of rank 0."""
        for word in filter(os.path.isfile, words):  # Python opens its script in native code
            self._disk.locate(os.path.abspath(word), Use.READ)
        since_ns = (self._scratch / SETTINGS_FILE).stat().st_mtime_ns
        generated = tuple(map(os.fsencode, generated_files(words, self._disk, since_ns)))
        self.begin(replace(self.describe(words, variables), generated=generated), io.BytesIO())
        status = run_process(words, {**variables, **rank_variables(self.settings)}, rank=0)
        if not status:
            self.end()
        return status

    def describe(self, words: Sequence[str], variables: Mapping[str, str]) -> LaunchRequest:
        """Return a launch with the state of this process."""
        sent = self._changes_in(variables)
        search_path = tuple(map(os.fsencode, sys.path))
        return LaunchRequest(tuple(map(os.fsencode, words)), os.getcwdb(), sent, search_path)

    def begin(self, request: LaunchRequest, arguments: IO[bytes]) -> None:
        """Make the other ranks start their processes."""
        try:
            self.files.current.mkdir()
        except FileExistsError:
            self.refuse(
                "the script starts its processes again before the earlier ones have succeeded",
                "wait for each launch before the next one. To repeat a failed one: --max-restarts",
            )
        self.files.add(LaunchOrder.LAUNCH)
        self.transfer.send(request, arguments)

    def end(self) -> None:
        """Wait for the processes of the other ranks."""
        self.transfer.end()
        self.files.current.rmdir()

    def warn(self, text: str) -> None:
        """Print a warning, once per run."""
        self._disk.notify(f"warning: {text}")

    def refuse(self, text: str, hint: str) -> NoReturn:
        """End the run without a traceback."""
        sys.stdout.flush()
        with suppress(DaemonError):
            self._disk.stop(text, hint)
        _await_signal(_TERMINATION_S)

    def _start_other_ranks(self) -> None:
        """Let all ranks run the command, unless it has acted as a parent."""
        if not self.files.orders() and not self.files.is_misled():
            self.files.add(LaunchOrder.RUN_AS_RANK)
            self.role = LaunchRole.RANK

    def _end_polling(self) -> None:
        """Start the ranks for whose files the script may be waiting."""
        if self.role is LaunchRole.PARENT and not self.files.orders():
            self.warn(
                "the script has read its rank and seems to wait for the other ranks, so they run "
                "it too. To start them at once: greedw run torchrun SCRIPT"
            )
            self.restart_if_misled()
            self._start_other_ranks()

    def _changes_in(self, variables: Mapping[str, str]) -> dict[str, bytes | None]:
        initial = {os.fsdecode(name): one for name, one in self._hook.variable_hashes.items()}
        changes: dict[str, bytes | None] = dict.fromkeys(initial.keys() - variables.keys())
        for name, value in variables.items():
            if name not in self.assigned and initial.get(name) == hash_of_value(value):
                continue
            if is_secret_variable(name, value):
                self._disk.notify(
                    f"note: only rank 0 gets the script's value of {name}. To pass a credential "
                    f"to all ranks: --env {name}"
                )
            else:
                changes[name] = os.fsencode(value)
        return {n: value for n, value in changes.items() if not _MACHINE_VARIABLES.fullmatch(n)}

    def _watch_variables(self) -> None:
        base: Any = type(os.environ)
        sleep = WatchedSleep(self._end_polling)
        patches.replace(time, "sleep", sleep)

        def get(variables: object, key: str, default: object = None) -> Any:
            return default if self._hides(key) else base.get(variables, key, default)

        def look_up(variables: object, key: str) -> Any:
            if self._proves_rank(key):  # it may wait for the other ranks' files before a collective
                self._start_other_ranks()
            if key in RANK_VARIABLES and key not in self.assigned:
                sleep.note_lookup()
            return base.__getitem__(variables, key)

        def contains(variables: object, key: str) -> Any:
            return not self._hides(key) and base.__contains__(variables, key)

        def assign(variables: object, key: str, value: str) -> None:
            self.assigned.add(key)
            base.__setitem__(variables, key, value)

        def set_default(variables: object, key: str, value: str) -> Any:
            self.assigned.add(key)
            return base.setdefault(variables, key, value)

        methods = {
            "get": get,
            "__getitem__": look_up,
            "__contains__": contains,
            "__setitem__": assign,
            "setdefault": set_default,
        }
        patches.replace(os.environ, "__class__", type(base.__name__, (base,), methods))

    def _proves_rank(self, name: str) -> bool:
        """Return whether the current lookup of a variable needs the value of a launcher."""
        return (
            name in {"RANK", "LOCAL_RANK"}
            and name not in self.assigned
            and self.role is LaunchRole.PARENT
            and _is_called_from(self._launches.rank_lookups)
            and os.environb.get(b"WORLD_SIZE") == b"%d" % self.settings.world_size
        )

    def _hides(self, name: str) -> bool:
        if (
            name not in RANK_VARIABLES
            or name in self.assigned
            or self.role is not LaunchRole.PARENT
        ):
            return False
        if self.has_trained():
            return True
        if not _is_called_from(self._launches.lookups):
            return False
        if not self._has_missed_variables:
            self._has_missed_variables = True
            self.files.misled.touch()
        return True


def _is_called_from(places: Container[str]) -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    return any(place_of(frame.f_code.co_filename, line) in places for frame, line in frames)


def _await_signal(seconds: float) -> NoReturn:
    """Let the supervisor end the command. After an exit, the caller would raise or continue."""
    try:
        with suppress(ValueError):  # not in the main thread
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(seconds)
    finally:
        os._exit(Exit.FAILED)


def run_process(words: Sequence[str], variables: Mapping[str, str], rank: int) -> int:
    """Run a launcher's command for one rank, and return its exit code; raises OSError."""
    program = sys.executable if words[0] == PYTHON else words[0]
    arguments = [word.replace("${local_rank}", str(rank)) for word in words[1:]]
    with subprocess.Popen([program, *arguments], env=variables) as process:  # noqa: S603
        while process.returncode is None:
            with suppress(KeyboardInterrupt):  # the process gets it too, and may be saving
                process.wait()
    if process.returncode < 0:
        sys.stderr.write(f"rank {rank}: {signal.strsignal(-process.returncode)}\n")
        return 128 - process.returncode
    return process.returncode
