"""Runs the builder of job environments in a process, for the daemon and for commands.

The builder reads one ``BuildRequest`` from standard input, and writes ``BuildReport`` lines to
standard output. It cleans up and exits when its standard input is closed, so it also ends when this
process dies.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.system.terminal_text import plain
from greedw_p2p.errors import Cause, DataSetError

DIRECTORY: Final = "environments"

PERMISSION_HINT: Final = "To let greedw install packages, run there: greedw up --packages"

BUILD_TIMEOUT_S: Final = 3 * 3600.0
"""Timeout of a build, enough for a CUDA build of PyTorch at 3 Mbit/s. uv ends a stalled download
much earlier."""

_MODULE: Final = "greedw_daemon.programs.environments.builder"
_REPORT_INTERVAL_S: Final = 1.0
_LINE_BYTES_MAX: Final = 2**20
_EXIT_TIMEOUT_S: Final = 5.0


class BuildRequest(msgspec.Struct, frozen=True):
    """The packages to provide. Paths are bytes because they need not be valid UTF-8."""

    cache: bytes
    """The directory of the environments. If empty, the builder only checks the program's list."""

    free_bytes: int = 0
    """Disk space that must stay free."""

    program: bytes = b""
    """The directory of an unpacked program, which has a package list."""

    declared: tuple[str, ...] = ()
    """The requirements that a file of this machine's user declares."""

    command_base: bytes = b""
    """The base of a whole run; empty for a job, whose base is the builder's own interpreter."""

    gpus: tuple[int, ...] = ()
    """The fields of ``NvidiaGpus`` for a whole run, whose start must not wait for the driver."""


class BuildReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The builder's current ``activity``; or, if that is empty, the outcome of the build."""

    activity: str = ""
    python: str = ""
    """The environment's interpreter; empty if a job's base has all packages."""

    warnings: tuple[str, ...] = ()
    frameworks: tuple[str, ...] = ()
    """Those of a whole run's environment."""

    change_times: tuple[tuple[bytes, int], ...] = ()
    """The directories of a whole run's packages. The outcome holds until one of them changes.
    Empty if the next request may get a better one."""

    error: str = ""
    hint: str = ""
    cause: Cause = Cause.UNSPECIFIED


async def build_environment(
    base: str, request: BuildRequest, report: Callable[[str], None] = lambda _: None
) -> str:
    """Return the interpreter of a job's environment; empty if ``base`` has the packages."""
    return (await run_builder(base, request, report)).python


def change_times_of(directories: Iterable[bytes]) -> tuple[tuple[bytes, int], ...]:
    """Return the value of ``BuildReport.change_times`` as it is now."""
    times_ns = dict.fromkeys(directories, 0)
    for directory in times_ns:
        with contextlib.suppress(OSError):
            times_ns[directory] = os.stat(directory).st_mtime_ns
    return tuple(times_ns.items())


def link_interpreter(link: Path, python: str) -> None:
    """Record a program's environment, which then stays in the cache while the program is needed."""
    with contextlib.suppress(OSError):  # export and predict then name the missing packages
        link.unlink(missing_ok=True)
        if python:
            link.symlink_to(python)


async def run_builder(
    base: str, request: BuildRequest, report: Callable[[str], None]
) -> BuildReport:
    """Return the outcome of a request.

    ``report`` receives the builder's activity when it changes, and at least every second. It is not
    called if nothing has to be installed.

    Raises:
        DataSetError: the packages cannot be installed.
    """
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *(base, "-P", "-m", _MODULE),
            stdin=pipe,
            stdout=pipe,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
            limit=_LINE_BYTES_MAX,
        )
    except OSError as error:
        raise DataSetError(f"{base} cannot be run: {error.strerror}") from error
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(msgspec.json.encode(request) + b"\n")
        outcome = await _read_outcome(process.stdout, report)
    finally:
        process.stdin.close()
        with contextlib.suppress(TimeoutError):  # the builder is still deleting files
            await asyncio.wait_for(process.wait(), _EXIT_TIMEOUT_S)
    if outcome.error:
        raise DataSetError(outcome.error, hint=outcome.hint, cause=outcome.cause)
    return outcome


async def _read_outcome(output: asyncio.StreamReader, report: Callable[[str], None]) -> BuildReport:
    deadline_s, activity, other_line = time.monotonic() + BUILD_TIMEOUT_S, "", "it was killed"
    while time.monotonic() < deadline_s:
        with contextlib.suppress(TimeoutError):
            line = await asyncio.wait_for(output.readline(), _REPORT_INTERVAL_S)
            if not line:
                return BuildReport(error=f"the installer has failed: {other_line}")
            try:
                received = msgspec.json.decode(line, type=BuildReport)
            except ValueError:  # a warning or a traceback
                other_line = plain(line.decode(errors="replace").strip())
                continue
            if not (activity := received.activity):
                return received
        if activity:
            report(activity)
    return BuildReport(
        error=f"the installation did not end within {BUILD_TIMEOUT_S / 3600:g} hours"
    )
