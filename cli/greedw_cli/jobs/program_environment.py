"""The interpreter in which a command runs a user's file, with the packages that it declares."""

import asyncio
import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.version import Version

from greedw_cli.console import print_stderr
from greedw_cli.waiting import reporting_wait
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import SetInterpreter
from greedw_daemon.programs.environments.client import DIRECTORY, BuildRequest, build_environment
from greedw_p2p.compute.program_errors import base_interpreter, format_names, install_command
from greedw_p2p.compute.shipping.command_imports import CommandImports, own_search_path
from greedw_p2p.compute.shipping.declared_requirements import (
    Declaration,
    read_declaration,
    read_requirements_file,
)
from greedw_p2p.compute.shipping.distributions import Inventory, name_of
from greedw_p2p.errors import DaemonError, DataSetError

_CALL_TIMEOUT_S: Final = 2.0


def interpreter_for(program: Path, state_dir: Path) -> str:
    """Return the interpreter for a file, after installing its declared packages if that is allowed.

    If they cannot be installed, the result is the interpreter for programs, because the file may
    not need all of them.

    Raises:
        ProgramError: the declaration is unreadable or invalid.
    """
    settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
    base, declaration = settings.worker_resources.interpreter, _needed_declaration(program)
    if not declaration.requirements:
        return base
    is_allowed = settings.install_packages
    with contextlib.suppress(DaemonError):  # the daemon's command line may override the settings
        client = ControlClient(state_dir, _CALL_TIMEOUT_S, starting_s=0)
        is_allowed = bool(client.send(calls.UpdatePermissions()).packages)
    # Another user's directory must not supply the interpreter of this user's process.
    if not is_allowed or not state_dir.exists() or state_dir.stat().st_uid != os.geteuid():
        lacking = [] if settings.python else list(_missing_or_old(declaration.requirements))
        if names := sorted(f"{one.name}{one.specifier}" for one in lacking):
            in_slurm = "SLURM_JOB_ID" in os.environ  # a task has a temporary state directory
            remedy = "export GREEDW_INSTALL_PACKAGES=true" if in_slurm else "greedw up --packages"
            other = "" if is_allowed else f", or let greedw install them: {remedy}"
            print_stderr(
                f"note: this machine lacks packages of {declaration.source}. Install them with "
                f"`{install_command(names)}`{other}"
            )
        return base
    activities: list[str] = []

    def report(activity: str) -> None:
        if not activities:
            print_stderr(f"Installing the packages of {declaration.source} ...")
            if declaration.ignored:
                names = format_names(list(map(repr, declaration.ignored)))
                print_stderr(f"note: options, paths and URLs are ignored: {names}")
        activities[:] = [activity]

    cache, declared = os.fsencode(state_dir / DIRECTORY), map(str, declaration.requirements)
    request = BuildRequest(cache, settings.data_limits.free_bytes, declared=tuple(declared))
    try:
        with reporting_wait(lambda: "".join(activities)):
            return asyncio.run(build_environment(base, request, report)) or base
    except DataSetError as error:
        print_stderr(f"warning: the packages of {declaration.source} are not installed: {error}")
        return base


def _needed_declaration(program: Path) -> Declaration:
    """Return the declaration, without ``pyproject.toml`` if the program has all its imports.

    That file also lists the packages of a project's other programs, and ``python`` ignores it.
    """
    declaration, listed = read_declaration(program), read_requirements_file(program, "")
    if declaration.is_inline or declaration.requirements == listed.requirements:
        return declaration
    return declaration if CommandImports([str(program)], own_search_path()).absent else listed


def _missing_or_old(requirements: Iterable[Requirement]) -> Iterator[Requirement]:
    """Yield the unsatisfied requirements, except those that would downgrade a package."""
    inventory = Inventory()
    for requirement in inventory.unsatisfied(requirements):
        installed = inventory.versions.get(name_of(requirement))
        lower_bounds = (
            one.version.removesuffix(".*")
            for one in requirement.specifier
            if one.operator in {">", ">=", "==", "~="}
        )
        if installed is None or any(installed <= Version(bound) for bound in lower_bounds):
            yield requirement


def send_interpreter(client: ControlClient, digest: str, python: str) -> None:
    """Have this machine's workers run an uploaded program with an interpreter."""
    base = os.path.abspath(base_interpreter(python))  # a job environment may be evicted
    client.send(SetInterpreter(digest, os.fsencode(base)))
