"""The process that finds or builds an environment. For a job, its interpreter is the base."""

import os
import sys
from pathlib import Path

import msgspec
from packaging.requirements import InvalidRequirement
from packaging.specifiers import InvalidSpecifier

from greedw_daemon.programs.environments.base_python import Base
from greedw_daemon.programs.environments.build import Build, BuildSession
from greedw_daemon.programs.environments.cache import python_of
from greedw_daemon.programs.environments.client import BuildReport, BuildRequest
from greedw_daemon.programs.environments.command_environment import CommandEnvironment
from greedw_daemon.programs.environments.demand import job_demand
from greedw_daemon.programs.environments.gpu_builds import NvidiaGpus
from greedw_daemon.programs.environments.other_interpreter import interpreter_at
from greedw_p2p.compute.shipping.interpreter import Interpreter
from greedw_p2p.compute.shipping.packages import PackageList, check_installed, read_package_list
from greedw_p2p.errors import DataSetError


def _handle(request: BuildRequest) -> BuildReport:
    program, session = Path(os.fsdecode(request.program)), None
    listed = read_package_list(program) if request.program else PackageList()
    if request.cache:
        cache = Path(os.fsdecode(request.cache)).absolute()
        session = BuildSession(cache, request.free_bytes, lambda text: _send(BuildReport(text)))
    if request.command_base:
        interpreter = interpreter_at(os.fsdecode(request.command_base))
        return CommandEnvironment(listed, interpreter, NvidiaGpus(*request.gpus), session).provide()
    if session is None:
        check_installed(program)
        return BuildReport()
    base = Base.with_packages(Interpreter.current())
    environment = Build(
        session, base, job_demand(listed, request.declared, base.inventory)
    ).provide()
    return BuildReport(python="" if environment is None else str(python_of(environment)))


def _send(report: BuildReport) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    """Handle the request on standard input."""
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=BuildRequest)
    try:
        _send(_handle(request))
    except DataSetError as error:
        _send(BuildReport(error=str(error), hint=error.hint, cause=error.cause))
    except (OSError, InvalidRequirement, InvalidSpecifier) as error:
        _send(BuildReport(error=str(error)))


if __name__ == "__main__":
    main()
