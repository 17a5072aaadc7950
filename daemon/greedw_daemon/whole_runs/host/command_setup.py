"""The arguments, the variables and the programs with which a host starts a command."""

import errno
import os
import secrets
import shlex
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from uv import find_uv_bin

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.runs.record import Hosting, RunRecord
from greedw_daemon.whole_runs.directories import HostedFiles, read_listings
from greedw_daemon.whole_runs.host.home_directory import HomeDirectory
from greedw_daemon.whole_runs.host.translation import PathTranslator
from greedw_daemon.whole_runs.path_lists import PROCESS_VARIABLES, WholeCommand
from greedw_p2p.cluster.whole_runs.records import Submission
from greedw_p2p.compute.shipping.file_layout import METADATA_DIRECTORY, is_within
from greedw_p2p.compute.shipping.hosted_scripts import WATCHED_VARIABLE
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.start_variables import encode_start_variables, with_start_variables
from greedw_p2p.record import pack

_TRAINING_MODULE: Final = "greedw_cli.scripts.command.hosted_training"
_INSTALLED_HOOKS: Final = Path(__file__).absolute().parents[1] / "startup"
_LISTINGS_VARIABLE: Final = "_GREEDW_LISTINGS"

_WRAPPER: Final = """\
#!/bin/sh
case :$PYTHONPATH: in
*:{startup}:*) ;;
*) export PYTHONPATH={startup}"${{PYTHONPATH:+:$PYTHONPATH}}" ;;
esac
exec {python} "$@"
"""
"""Keeps the order of listings after ``PYTHONPATH=. python``."""


class CommandSetup:
    """One start of the command that is unpacked in ``program``."""

    def __init__(
        self, files: HostedFiles, command: WholeCommand, program: Path, paths: PathTranslator
    ) -> None:
        self.working: Final = paths.root + os.fsdecode(command.working)
        self._files = files
        self._command = command
        self._program = program
        self._paths = paths
        # A restarted script must have the path of its first start.
        self._programs = program.with_name("bin")
        # By this name, a shared training's analysis knows the hooks as a library.
        self._startup = str(program.with_name("site-packages"))
        self._listings = files.path / "listings"
        self._watched = files.path / "watched"

    def write_hooks(self) -> None:
        """Copy ``startup``, because an installation may precede the command's later processes."""
        os.makedirs(self._startup, exist_ok=True)
        for hook in _INSTALLED_HOOKS.glob("*.py"):
            shutil.copyfile(hook, Path(self._startup, hook.name))

    def write_programs(self, python: str) -> None:
        """Make ``python`` and the origin's console scripts use the run's interpreter."""
        quoted = {"startup": shlex.quote(self._startup), "python": shlex.quote(python)}
        wrapper = os.fsencode(_WRAPPER.format(**quoted))
        programs = {
            os.path.basename(os.fsdecode(name)): b"#!/usr/bin/env python\n" + source
            for name, source in self._command.console_scripts.items()
        }
        self._programs.mkdir(exist_ok=True)
        for name, content in {**programs, "python": wrapper, "python3": wrapper}.items():
            (self._programs / name).write_bytes(content)
            (self._programs / name).chmod(0o700)

    def write_listings(self, submission: Submission) -> None:
        """Store the order of the origin's directories for ``startup/sitecustomize.py``."""
        listings = read_listings(self._files.state_dir, submission)
        self._listings.write_bytes(os.fsencode(self._paths.root) + listings)

    def write_watched(self, paths: Sequence[bytes]) -> None:
        """Store the inputs that a shared training must not read by itself."""
        if self._command.training is not None:
            self._watched.write_bytes(b"\0".join(paths))

    def arguments(self, launch: LaunchSettings, python: str, base: str) -> list[str]:
        """Return the program to start, with its arguments. Without a base, that is ``uv run``."""
        if not base:
            words = map(os.fsdecode, self._command.typed[1:])
            return [find_uv_bin(), *(self._paths.to_copy(word, is_quoted=True) for word in words)]
        is_python = self._command.is_python
        first, *rest = (
            self._paths.to_copy(os.fsdecode(word), is_quoted=is_python) for word in launch.arguments
        )
        if os.path.basename(launch.arguments[0]) in self._command.console_scripts:
            first = str(self._programs / os.path.basename(first))
        if is_python:
            return [python, first, *rest]
        local = os.path.join(self.working, first)
        return [local if os.path.isfile(local) else first, *rest]

    def variables(self, launch: LaunchSettings, python: str, base: str) -> dict[str, str]:
        """Return the command's environment variables; raises OSError."""
        given = {
            name: self._paths.to_copy(os.fsdecode(value), is_quoted=True)
            for name, value in launch.variables.items()
        }
        variables = dict(os.environ)
        if Path(variables.get("VIRTUAL_ENV", os.sep)) != Path(python).parent.parent:
            variables.pop("VIRTUAL_ENV", None)  # installers would change the daemon's environment
        if self._command.training is None:
            variables["TMPDIR"] = _own_directory(self._files.temporary_directory())
        variables = with_start_variables(variables, given)
        modules = [self._paths.root + os.fsdecode(one) for one in self._command.search_path]
        if (metadata := self._program / METADATA_DIRECTORY).exists():
            modules.append(str(metadata))
        entries = self._startup, given.get("PYTHONPATH"), *modules, os.getenv("PYTHONPATH")
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, entries))
        variables[_LISTINGS_VARIABLE] = str(self._listings)
        variables[WATCHED_VARIABLE] = str(self._watched)
        own = filter(None, map(os.path.dirname, (python, base)))
        directories = str(self._programs), *own, *os.get_exec_path(variables)
        variables["PATH"] = os.pathsep.join([*directories, os.path.dirname(find_uv_bin())])
        return {"PYTHONUNBUFFERED": "1"} | variables | {"PWD": self.working}

    def training_arguments(
        self,
        submission: Submission,
        launch: LaunchSettings,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        python: str,
    ) -> list[str]:
        """Record a command as a shared training's script, and return the program that runs it."""
        training, is_python = self._command.training, self._command.is_python
        assert training is not None, "the run is a shared training"
        words = tuple(map(os.fsencode, arguments[1:] if is_python else arguments))
        public = sorted(launch.variables.keys() - PROCESS_VARIABLES - {*launch.credential_names})
        sent = *(f"{name}={variables[name]}" for name in public), *launch.credential_names
        paths = {name: variables[name] for name in ("PATH", "PYTHONPATH") if name in variables}
        placement = training.machines, training.nodes, training.excluded, self._outside_places()
        record = RunRecord(
            os.fsencode(self.working),
            words,
            secrets.randbits(31),
            tuple(
                os.fsencode(self._paths.to_copy(os.fsdecode(one), is_quoted=True))
                for one in training.extra
            ),
            (*training.variables, *map(os.fsencode, sent)),
            training.keep_every,
            options=training.options,
            name=self._files.run_id,
            ignores_checks=training.ignores_checks,
            started_s=int(time.time()),
            python_arguments=words if is_python else (),
            search_paths={os.fsencode(name): os.fsencode(one) for name, one in paths.items()},
            ranks=training.ranks,
            hosting=Hosting(submission.machine, submission.command_line, *placement),
            start_variables=encode_start_variables(variables),
        )
        write_file(self._files.script_record, pack(record))
        return [python, "-P", "-m", _TRAINING_MODULE, str(self._files.path)]

    def _outside_places(self) -> tuple[bytes, ...]:
        project = os.fsdecode(self._command.project)
        sent = (one for one in self._paths.sent.values() if not is_within(one, project))
        copies = (os.path.realpath(self._paths.root + one) for one in sent)
        places = {one if os.path.isdir(one) else os.path.dirname(one) for one in copies}
        # A set-up may write to ``~/results``, which the other machines lack.
        home = HomeDirectory(self._files, self._paths.root, self._command)
        places.update(home.named_directories())
        return tuple(sorted(os.fsencode(one) for one in places if is_within(one, self._paths.root)))


def _own_directory(path: Path) -> str:
    path.mkdir(0o700, exist_ok=True)
    if path.lstat().st_uid != os.geteuid():
        raise OSError(errno.EACCES, "another user has created its temporary directory", str(path))
    return str(path)
