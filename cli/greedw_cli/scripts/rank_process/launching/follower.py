"""Receives a launch on a rank above 0, and runs that rank's process.

``member`` starts this module in the command's environment, with the rank's scratch directory.
"""

import os
import shutil
import sys
from pathlib import Path
from typing import Final

from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_cli.scripts.rank_process.launching.parent import run_process
from greedw_cli.scripts.rank_process.launching.transfer import (
    LaunchRequest,
    LaunchTransfer,
    copies_of,
    replace_copied,
)
from greedw_cli.scripts.rank_start.environment import read_settings
from greedw_cli.scripts.rank_start.launch_commands import PYTHON
from greedw_cli.scripts.rank_start.orders import LaunchFiles
from greedw_cli.scripts.rank_start.variables import rank_variables
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_access import is_library_path

_CALL_FUNCTION: Final = (
    "from greedw_cli.scripts.rank_process.launching.spawn_arguments import call_function;"
    "call_function()"
)


class _Follower:
    def __init__(self, scratch: Path) -> None:
        hook = read_settings(scratch)
        self._scratch = scratch
        self._settings = hook.rank
        self._disk = DiskClient(scratch, hook)
        self._directory = LaunchFiles(scratch).current

    def run(self) -> int:
        """Return the exit code of the launched process."""
        transfer = LaunchTransfer(self._settings, self._disk)
        request = transfer.receive(self._directory)
        os.chdir(request.directory)
        variables = _variables(request)
        if request.start_method:
            main = self._local_program(os.fsdecode(request.main))
            words = [PYTHON, "-P", "-c", _CALL_FUNCTION, str(self._scratch), main]
        else:
            words = self._command(request)
            variables |= rank_variables(self._settings)
        if status := run_process(words, variables, self._settings.rank):
            return status
        transfer.end()
        shutil.rmtree(self._directory)
        return 0

    def _command(self, request: LaunchRequest) -> list[str]:
        copies = copies_of(request, self._directory)
        for copy in map(Path, copies.values()):
            if copy.suffix == ".py":
                copy.write_bytes(replace_copied(copy.read_bytes(), copies))
        words = list[str]()
        for word in map(os.fsdecode, request.words):
            option, sign, value = word.rpartition("=")
            words.append(option + sign + copies.get(value, value))
        position = next(n for n, word in enumerate(words) if word not in {PYTHON, "-u"})
        if words[position] not in copies.values():
            words[position] = self._local_program(words[position])
        return words

    def _local_program(self, path: str) -> str:
        """Return this machine's place for a script, an installed module or a console script."""
        if not os.path.isabs(path):
            return path
        if found := self._disk.locate(path, Use.READ).path:
            return os.fsdecode(found)
        if is_library_path(path):
            places = [os.path.join(one, path.rpartition("-packages/")[2]) for one in sys.path]
        else:
            places = [shutil.which(os.path.basename(path)) or path]
        return next(filter(os.path.isfile, places), path)


def _variables(request: LaunchRequest) -> dict[str, str]:
    variables = dict(os.environ)
    for name, value in request.variables.items():
        if value is None:
            variables.pop(name, None)
        elif name == "PYTHONPATH":
            entries = os.fsdecode(value).split(os.pathsep)
            added = [one for one in entries if not is_library_path(f"{one}/")]
            variables[name] = os.pathsep.join(filter(None, [*added, variables.get(name)]))
        else:
            variables[name] = os.fsdecode(value)
    return variables


if __name__ == "__main__":
    sys.exit(_Follower(Path(sys.argv[1])).run())
