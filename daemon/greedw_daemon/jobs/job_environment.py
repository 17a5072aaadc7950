"""The Python environment in which this node runs one job's program.

The base interpreter is the first of:

1. the ``python`` setting;
2. that of the command, if the program was submitted on this machine;
3. the daemon's.

The command's environment may have been deleted, have another greedw, or be hidden from a system
service. The node then loads the program as any other member does, and warns the user.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_dir import machine_directory
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.programs.environments.client import (
    DIRECTORY,
    PERMISSION_HINT,
    BuildRequest,
    build_environment,
    link_interpreter,
)
from greedw_daemon.programs.environments.interpreters import interpreter_problem, is_own_interpreter
from greedw_daemon.programs.files import ENVIRONMENT_LINK
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.packages import replace_install_commands
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause, DataSetError, with_hint
from greedw_p2p.ids import JobId

_PACKAGE_CAUSES: Final = (Cause.MISSING_PACKAGES, Cause.MISSING_MODULE)

log = get_logger()


class JobEnvironment:
    """Chooses a program's interpreter, and installs packages if the machine's owner allows it.

    A failed installation does not refuse the job, because the base environment may still run the
    program. Its cause is added to the job's refusal, or else to this machine's warning.
    """

    def __init__(self, job: JobId, context: JobContext) -> None:
        self._job, self._context = job, context
        self._is_decided = False
        """Whether the interpreter is chosen. A later permission must not replace a worker."""

        self._may_install = False
        self._failure: DataSetError | None = None
        self._fallback = ""
        """The reason for not using the command's interpreter, worded like ``warning``."""

        self.base = context.worker_resources.python
        """The base interpreter; None for the daemon's."""

        self.resources = context.worker_resources
        """The resources of the job's workers, including their interpreter."""

        self.activity = ""
        """The current step of the installation; empty if none is in progress."""

        self.awaits_permission = False
        """Whether the job was refused for packages that this machine may not install."""

    @property
    def warning(self) -> str:
        """The environment's faults, worded to follow the machine's name; usually empty."""
        failure = f"could not install the job's packages: {self._failure}" if self._failure else ""
        return ", and ".join(filter(None, (self._fallback, failure)))

    def expect(self, variables: Mapping[str, bytes]) -> bool:
        """Use a script's likely variables; return whether a running worker has other ones."""
        before = self.resources
        if not self._is_decided:
            self.resources = before.with_variables(variables)
        return self.resources != before

    async def provide(self, directory: Path) -> bool:
        """Prepare an unpacked program's environment; return whether it needs a new worker."""
        if self._is_decided:
            return False
        self._is_decided = True
        before = self.resources
        self.base = self.base or await self._command_interpreter(directory)
        self.resources = replace(before, python=self.base)
        with suppress(ProgramError):  # loading the program reports it
            launch = await asyncio.to_thread(LaunchSettings.read, directory)
            self.resources = self.resources.with_variables(launch.variables)
        if self._context.installs_packages():
            await self._install(directory)
        return self.resources != before

    async def _command_interpreter(self, directory: Path) -> str | None:
        python = await self._context.programs.interpreter_for(directory)
        if not python or await asyncio.to_thread(is_own_interpreter, python):
            return None
        if problem := await interpreter_problem(python, installation_of_process().running):
            text = f"uses the daemon's environment instead of {python}, which {problem}"
            self._fallback = text.encode(errors="backslashreplace").decode()
            return None
        return python

    async def _install(self, directory: Path) -> None:
        context = self._context
        self._may_install = True
        cache = machine_directory(context.state_dir) / DIRECTORY
        free_bytes = context.data_limits().free_bytes
        request = BuildRequest(os.fsencode(cache), free_bytes, os.fsencode(directory))
        try:
            python = await build_environment(self.resources.interpreter, request, self._report)
        except DataSetError as error:
            log.warning("packages not installed", job=self._job, reason=str(error))
            self._failure = error
            python = ""
        finally:
            if self.activity:
                self._report("")
        await asyncio.to_thread(link_interpreter, directory.parent / ENVIRONMENT_LINK, python)
        if python:
            self.resources = replace(self.resources, python=python)

    async def with_missing_packages(self, error: DataSetError, directory: Path) -> DataSetError:
        """Add the missing packages to an error that has kept a worker from checking them."""
        if self._context.installs_packages():
            return error
        request = BuildRequest(b"", program=os.fsencode(directory))
        try:
            await build_environment(self.resources.interpreter, request)
        except DataSetError as missing:
            hint = f"{error.hint}\nIt also has {with_hint(missing, missing.hint)}".strip()
            if missing.hint:
                return _reworded(error, str(error), hint, missing.cause)
        return error

    def explain(self, error: DataSetError) -> DataSetError:
        """Add the state of the installation to the reason for refusing the job."""
        if self._failure:
            message = f"it {self.warning}. Without them: {error}"
            return _reworded(error, message, error.hint, self._failure.cause)
        if self._fallback:  # the error's hint may advise changing the daemon's environment
            hint = "" if error.cause in _PACKAGE_CAUSES else error.hint
            return _reworded(error, f"{error}\nThe worker {self._fallback}", hint)
        if error.cause is Cause.MISSING_PACKAGES and not self._may_install:
            self.awaits_permission = True
            hint = replace_install_commands(error.hint, PERMISSION_HINT)
            return _reworded(error, str(error), hint)
        return error

    def report_refusal(self, reason: str, diagnosis: Diagnosis) -> None:
        """Notify all members if packages are the cause, since the job may run without this node."""
        if self.warning or self.awaits_permission:
            self._context.post(InstallProgress(self._job, "", reason, diagnosis))

    def _report(self, activity: str) -> None:
        if not self.activity:
            log.info("installing packages", job=self._job)
        self.activity = activity
        self._context.post(InstallProgress(self._job, activity))


def _reworded(
    error: DataSetError, message: str, hint: str, cause: Cause = Cause.UNSPECIFIED
) -> DataSetError:
    """Return an error with other texts. A new cause never replaces one that the job tolerates."""
    if cause and not error.cause.leaves_member_out:
        return DataSetError(message, hint=hint, cause=cause)
    return DataSetError(message, hint=hint, cause=error.cause, subject=error.subject)
