"""Find the files and packages that a program uses, by running it in a subprocess.

The subprocess imports the program in its own directory, calls ``data()`` and ``model()``, and reads
some samples. Its writes are private, because the file may be a script. It reports only the errors
that suggest one, and prints nothing: the program's next run, from a copy of the files, does the
rest. Usage: ``program_reads DESCRIPTOR REQUEST DEVICE``.
"""

import os
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from greedw_cli.isolation import daemon_environment, run_isolated, serve
from greedw_cli.waiting import reporting_wait
from greedw_daemon.worker.process.script_isolation import make_writes_private
from greedw_p2p.compute.interception.overlay_policy import leave_unless_files_changed
from greedw_p2p.compute.interception.watcher import OverlaidPathWatcher
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.bundle import collect
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.file_access import FileAccesses, FileRecorder
from greedw_p2p.compute.shipping.file_selection import has_other_files
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.package_listing import list_packages, third_party_imports
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.errors import Cause, DaemonError, DataSetError, GreedwError
from greedw_p2p.loading.script_detection import (
    ScriptError,
    defines_functions,
    may_step,
    refusing_training,
)

if TYPE_CHECKING:
    from greedw_p2p.compute.programs.program import Program

SAMPLES_READ: Final = 32
"""Number of evenly spaced samples that are read from each data set."""

_SELF_CONTAINED: Final = frozenset({"numpy", "torch"})
"""Modules that need no packages besides their declared dependencies."""


class _Request(msgspec.Struct, frozen=True):
    path: bytes
    arguments: tuple[bytes, ...]
    keeps_data: bool


class _Response(msgspec.Struct, frozen=True, tag=True):
    """The path sets of a ``FileAccesses``, as bytes because they need not be valid UTF-8."""

    paths: tuple[tuple[bytes, ...], ...]
    started_ns: int | None
    packages: PackageList


class _Refusal(msgspec.Struct, frozen=True, tag=True):
    """The reason why the file must not run again."""

    error: str
    hint: str


def program_environment(
    launch: LaunchSettings, daemon_variables: Mapping[str, str] | None
) -> Mapping[str, str]:
    """Return the environment that a worker would have, before the stored variables apply."""
    credentials = {name: os.fsdecode(value) for name, value in launch.credentials.items()}
    if daemon_variables is not None:
        return {**daemon_variables, **credentials}
    # A daemon that is started later may lack this shell's variables.
    shell = {n: v for n, v in os.environ.items() if n not in launch.referenced_variables}
    return shell | credentials


def find_uses(
    path: Path, launch: LaunchSettings, state_dir: Path, python: str, *, keeps_data: bool
) -> tuple[FileAccesses, PackageList | None]:
    """Return the paths and packages that a program uses before training, in the given interpreter.

    The result is empty if the process dies, or if a run can find nothing: the directory has only
    Python files, and this process can list the packages. If this command runs as root, the program
    runs as the owner of its directory.

    With ``keeps_data``, the writes of ``data()`` and ``model()`` are real, so that a download is
    not repeated; unless the import has changed files, which they may need.

    Raises:
        ProgramError: the file is a script, or fails before it proves to be a program.
    """
    source, may_read_files = collect(path), has_other_files(path.parent)
    is_plain = python == sys.executable and third_party_imports(source) <= _SELF_CONTAINED
    if is_plain and not may_read_files and defines_functions(source) and not may_step(source):
        return FileAccesses(), None
    # The variables are not in the request, because other users can see a command line.
    variables = {name: os.fsdecode(value) for name, value in launch.variables.items()}
    environment = {**program_environment(launch, daemon_environment(state_dir)), **variables}
    request = _Request(os.fsencode(path), launch.arguments, keeps_data)
    try:
        with reporting_wait(lambda: f"running {path.name} to find the files that it uses"):
            encoded = run_isolated(
                __name__,
                request,
                owner=path.parent,
                state_dir=state_dir,
                environment=environment,
                python=python,
                variables=launch.variables,
            )
    except DaemonError:
        return FileAccesses(), None
    response: _Response | _Refusal = msgspec.json.decode(encoded, type=_Response | _Refusal)
    if isinstance(response, _Refusal):
        raise ProgramError(response.error, hint=response.hint)
    read, listed, written, tested, sampled = (
        frozenset(map(os.fsdecode, paths)) for paths in response.paths
    )
    accesses = FileAccesses(read, listed, written, tested, sampled, response.started_ns)
    return accesses if may_read_files else FileAccesses(), response.packages


def main(encoded_request: bytes) -> _Response | _Refusal:
    """Run the program, and return what it used until the end or until an error."""
    request = msgspec.json.decode(encoded_request, type=_Request)
    path, sys.dont_write_bytecode = Path(os.fsdecode(request.path)), True
    for output in (sys.stdout, sys.stderr):
        os.dup2(os.open(os.devnull, os.O_WRONLY), output.fileno())
    source, declared = collect(path), read_declaration(path).requirements
    os.chdir(path.parent)
    # Landlock cannot be undone, but it spares a thread that exists already.
    unlimited = ThreadPoolExecutor(1)
    unlimited.submit(int).result()
    try:
        make_writes_private([str(path.parent)], [])
    except DataSetError as error:
        return _Refusal(str(error), error.hint)
    # Imported lazily: it loads numpy, which the parent command does not need.
    from greedw_p2p.loading.main_file import open_program  # noqa: PLC0415

    with FileRecorder(path.parent, OverlaidPathWatcher) as recorder:
        try:
            with refusing_training(path):
                program = open_program(path, LaunchSettings(request.arguments))
        except ProgramError as error:
            is_unproven = not defines_functions(source) and error.cause is not Cause.MISSING_MODULE
            if is_unproven or isinstance(error, ScriptError):
                return _Refusal(str(error), error.hint)
        else:
            if request.keeps_data and unlimited.submit(leave_unless_files_changed).result():
                unlimited.submit(_use, program, recorder).result()
            else:
                _use(program, recorder)
    found = recorder.accesses
    sets = found.read, found.listed, found.written, found.tested, found.sampled
    encoded = tuple(tuple(map(os.fsencode, paths)) for paths in sets)
    return _Response(encoded, found.started_ns, list_packages(source, declared, sys.modules))


def _use(program: "Program", recorder: FileRecorder) -> None:
    """Create the data and the model, and read some samples."""
    with suppress(GreedwError):
        program.read_data()
        with recorder.reading_samples():
            for data in (program.train, program.held_out):
                last = len(data) - 1
                numbers = {last * step // (SAMPLES_READ - 1) for step in range(SAMPLES_READ)}
                for number in sorted(numbers) if last >= 0 else ():
                    with suppress(GreedwError):
                        program.samples(data, [number], 0, 0, "")
        program.model(0)


if __name__ == "__main__":
    serve(main)
