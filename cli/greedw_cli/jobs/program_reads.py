"""Find the files and packages that a program uses, by running it in a subprocess.

The subprocess imports the program in its own directory, calls ``data()`` and ``model()``, and reads
some samples. It reports no errors and prints nothing, because the program's next run, from a copy
of the files, does both. Usage: ``program_reads DESCRIPTOR REQUEST DEVICE``.
"""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.isolation import daemon_environment, run_isolated, serve
from greedw_cli.waiting import reporting_wait
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.shipping.bundle import collect
from greedw_p2p.shipping.declared_requirements import read_declaration
from greedw_p2p.shipping.file_access import FileAccesses, FileRecorder
from greedw_p2p.shipping.file_selection import has_other_files
from greedw_p2p.shipping.launch import LaunchSettings
from greedw_p2p.shipping.package_listing import list_packages, third_party_imports
from greedw_p2p.shipping.packages import PackageList

SAMPLES_READ: Final = 32
"""Number of evenly spaced samples that are read from each data set."""

_SELF_CONTAINED: Final = frozenset({"numpy", "torch"})
"""Modules that need no packages besides their declared dependencies."""


class _Request(msgspec.Struct, frozen=True):
    path: bytes
    arguments: tuple[bytes, ...]


class _Response(msgspec.Struct, frozen=True):
    """The path sets of a ``FileAccesses``, as bytes because they need not be valid UTF-8."""

    paths: tuple[tuple[bytes, ...], ...]
    started_ns: int | None
    packages: PackageList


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
    path: Path, launch: LaunchSettings, state_dir: Path, python: str
) -> tuple[FileAccesses, PackageList | None]:
    """Return the paths and packages that a program uses before training, in the given interpreter.

    The result is empty if the process dies, or if a run can find nothing: the directory has only
    Python files, and this process can list the packages. If this command runs as root, the program
    runs as the owner of its directory.
    """
    may_read_files = has_other_files(path.parent)
    is_plain = python == sys.executable and third_party_imports(collect(path)) <= _SELF_CONTAINED
    if is_plain and not may_read_files:
        return FileAccesses(), None
    # The variables are not in the request, because other users can see a command line.
    variables = {name: os.fsdecode(value) for name, value in launch.variables.items()}
    environment = {**program_environment(launch, daemon_environment(state_dir)), **variables}
    request = _Request(os.fsencode(path), launch.arguments)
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
    response = msgspec.json.decode(encoded, type=_Response)
    read, listed, written, tested, sampled = (
        frozenset(map(os.fsdecode, paths)) for paths in response.paths
    )
    accesses = FileAccesses(read, listed, written, tested, sampled, response.started_ns)
    return accesses if may_read_files else FileAccesses(), response.packages


def main(encoded_request: bytes) -> _Response:
    """Run the program, and return what it used until the end or until an error."""
    # Imported lazily: it loads numpy, which the parent command does not need.
    from greedw_p2p.loading.main_file import open_program  # noqa: PLC0415

    request = msgspec.json.decode(encoded_request, type=_Request)
    path, sys.dont_write_bytecode = Path(os.fsdecode(request.path)), True
    for output in (sys.stdout, sys.stderr):
        os.dup2(os.open(os.devnull, os.O_WRONLY), output.fileno())
    source, declared = collect(path), read_declaration(path).requirements
    os.chdir(path.parent)
    with FileRecorder(path.parent) as recorder, suppress(GreedwError):
        program = open_program(path, LaunchSettings(request.arguments))
        program.read_data()
        with recorder.reading_samples():
            for data in (program.train, program.held_out):
                last = len(data) - 1
                numbers = {last * step // (SAMPLES_READ - 1) for step in range(SAMPLES_READ)}
                for number in sorted(numbers) if last >= 0 else ():
                    with suppress(GreedwError):
                        program.samples(data, [number], 0, 0, "")
        program.model(0)
    found = recorder.accesses
    sets = found.read, found.listed, found.written, found.tested, found.sampled
    encoded = tuple(tuple(map(os.fsencode, paths)) for paths in sets)
    return _Response(encoded, found.started_ns, list_packages(source, declared, sys.modules))


if __name__ == "__main__":
    serve(main)
