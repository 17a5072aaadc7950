"""Sets up the user's command on another machine, from an extracted program."""

import os
import re
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.scripts.member_supervisor.mirror import SMALL_BYTES, Mirror
from greedw_cli.scripts.rank_files.paths import MIRROR, VERSION_BYTES, is_machine_local
from greedw_cli.scripts.rank_start.environment import rank_environment
from greedw_cli.scripts.rank_start.start_records import HookSettings, RankCommand
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.worker.process.script_isolation import gpu_variables
from greedw_p2p.compute.interception.caches import private_hub_login
from greedw_p2p.compute.shipping.file_layout import (
    INSTALLED_PREFIX,
    METADATA_DIRECTORY,
    FileLayout,
    path_pattern,
    replace_prefix,
)
from greedw_p2p.compute.shipping.file_selection import RESERVED_NAMES
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.start_variables import with_start_variables
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.disk_limit import require_room
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import unpack

_COPIED_BYTES_MAX: Final = 32 * MIB
"""Small files are copied up to this total, because shell commands may change them in place. The
others are hard links, which the mirror replaces before a write."""

_PACKAGES: Final = (INSTALLED_PREFIX, METADATA_DIRECTORY)


class MemberCommand:
    """The files, the arguments and the environment of a rank above 0. Methods raise OSError."""

    def __init__(self, directory: Path, scratch: Path) -> None:
        self._directory, self._scratch, self._root = directory, scratch, str(scratch / MIRROR)
        self._layout, self._launch = FileLayout.read(directory), LaunchSettings.read(directory)
        self._command = unpack((directory / SCRIPT_FILE).read_bytes(), RankCommand)
        self.shared: Final = list(map(os.fsdecode, self._layout.shared))
        self.launches: Final = self._command.launches
        self.home: Final = os.fsdecode(self._command.home)
        self.working: Final = self._root + os.fsdecode(self._layout.working)

    def fill(self, mirror: Mirror) -> None:
        """Put the program's files into an empty mirror."""
        paths, free_bytes = list[str](), _COPIED_BYTES_MAX
        pending, shell_words = [os.curdir], self._shell_words()
        for name in pending:
            os.makedirs(self._root + (parent := self._layout.path_of(name)), exist_ok=True)
            for entry in os.scandir(self._directory / name):
                if name == os.curdir and (
                    entry.name in RESERVED_NAMES or entry.name.startswith(_PACKAGES)
                ):
                    continue
                if entry.is_dir():
                    pending.append(os.path.normpath(f"{name}/{entry.name}"))
                    continue
                paths.append(path := os.path.join(parent, entry.name))
                target, size = Path(self._root + path), entry.stat().st_size + 4 * KIB
                if os.fsencode(path) in self._command.shell_scripts:
                    target.write_bytes(os.fsencode(self._translated(Path(entry).read_bytes())))
                    target.chmod(0o755)
                    continue
                if (
                    size > min(free_bytes, SMALL_BYTES)
                    and os.fsencode(entry.name) not in shell_words
                    and not is_machine_local(path)
                ):
                    with suppress(OSError):  # the file system may have no hard links
                        os.link(entry, target)
                        continue
                require_room(self._scratch, size)
                shutil.copyfile(entry, target)
                free_bytes -= size
        packed = self._command.versions
        mirror.make_directory(os.fsdecode(self._layout.working))
        mirror.adopt(
            paths, {packed[n : n + VERSION_BYTES] for n in range(0, len(packed), VERSION_BYTES)}
        )

    def environment(self, settings: RankSettings) -> dict[str, str]:
        """Write the hook's settings and the console scripts, and return the variables."""
        given = {name: self._given(value) for name, value in self._launch.variables.items()}
        for variable in gpu_variables(given):  # the daemon has chosen this rank's GPU
            del given[variable]
        variables = with_start_variables(os.environ, given)
        search_path = [self._root + os.fsdecode(one) for one in self._command.search_path]
        variables |= {
            "PATH": os.pathsep.join(
                [os.path.dirname(sys.executable), *os.get_exec_path(variables)]
            ),
            "PYTHONPATH": os.pathsep.join(
                filter(None, [*search_path, os.environ.get("PYTHONPATH")])
            ),
            "PWD": self.working,
        }
        variables |= private_hub_login(variables, str(self._scratch))
        layout = self._layout
        modules = {module: self._place(name) for module, name in layout.modules.items()}
        import_path = tuple(map(self._place, (*layout.import_path, METADATA_DIRECTORY.encode())))
        defaults = self._scratch / "default_config.yaml"
        if self._command.accelerate_defaults:
            defaults.write_bytes(self._command.accelerate_defaults)
        # A script finds a shared cache through ``~``, which is this machine's home.
        homes = {self.home: os.path.expanduser("~")}
        aliases = filter(None, (replace_prefix(one, homes) for one in self.shared))
        shared = *layout.shared, *(os.fsencode(one) for one in aliases if "/." in one)
        hook = HookSettings(
            settings,
            shared,
            modules,
            import_path,
            bytes(defaults),
            launches=self.launches,
            working=layout.working,
        )
        variables = rank_environment(settings, variables, self._scratch, hook)
        for name, source in self._command.console_scripts.items():
            self._console_script(name).write_bytes(b"#!/usr/bin/env python\n" + source)
            self._console_script(name).chmod(0o700)
        return variables

    def arguments(self) -> list[str]:
        """Return the program to start, with its arguments."""
        first, *rest = self._launch.arguments
        program = self._translated(first)
        if os.path.basename(first) in self._command.console_scripts:
            program = str(self._console_script(first))
        if self._command.is_python:
            return [sys.executable, program, *map(self._given, rest)]
        local = os.path.join(self.working, program)
        return [local if os.path.isfile(local) else program, *map(self._given, rest)]

    def _shell_words(self) -> set[bytes]:
        """Return the file names in a shell's command, which may change those files in place."""
        texts = [] if self._command.is_python else list(self._launch.arguments)
        for path in map(os.fsdecode, self._command.shell_scripts):
            with suppress(OSError):  # it has not been sent
                texts.append((self._directory / (self._layout.name_of(path) or "")).read_bytes())
        return set(re.split(rb"""[\s/<>=;&|"']+""", b" ".join(texts)))

    def _given(self, text: bytes) -> str:
        """Python's hooks need no translation, and a script may compare arguments among ranks."""
        is_hooked = self._command.is_python and not text.endswith(b".py")
        return os.fsdecode(text) if is_hooked else self._translated(text)

    def _translated(self, text: bytes) -> str:
        return path_pattern(self.shared).sub(lambda path: self._root + path[0], os.fsdecode(text))

    def _console_script(self, path: bytes) -> Path:
        return self._scratch / "bin" / os.path.basename(os.fsdecode(path))

    def _place(self, stored: bytes) -> bytes:
        if (name := os.fsdecode(stored)).startswith(_PACKAGES):
            return os.fsencode(self._directory / name)
        return os.fsencode(self._root + self._layout.path_of(name))
