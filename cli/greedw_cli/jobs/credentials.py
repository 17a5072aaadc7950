"""Passes credential variables from the user's shell to a job, without storing them."""

import os
from collections.abc import Callable, Sequence
from typing import TypeVar

from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import ProvideCredentials
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.errors import Cause, DaemonError, Exit

_T = TypeVar("_T")


def export_credentials(variables: Sequence[str] | None) -> list[str]:
    """Move the credentials of ``--env NAME=VALUE`` into the environment, and leave ``NAME``."""
    remaining: list[str] = []
    for variable in variables or ():
        name, _, value = variable.partition("=")
        if is_secret := bool(name) and is_secret_variable(name, value):
            os.environ[name] = value
        remaining.append(name if is_secret else variable)
    return remaining


def with_credentials(client: ControlClient, submit: Callable[[], _T]) -> _T:
    """Submit a job. If no member has its credentials anymore, repeat that with this shell's."""
    try:
        return submit()
    except DaemonError as error:
        if error.cause is not Cause.MISSING_CREDENTIALS:
            raise
        digest, *names = error.subject.split()
        if not os.environ.keys() >= set(names):
            raise
    values = {name: os.fsencode(os.environ[name]) for name in names}
    client.send(ProvideCredentials(digest, values))
    return submit()


def require_credentials(record: RunRecord) -> None:
    """Raise DaemonError (exit 2) unless this shell has the credentials of a run's script."""
    if missing := " and ".join(name for name in record.credentials if name not in os.environ):
        raise DaemonError(
            f"the run {record.id} needs {missing}, and greedw does not store credentials",
            hint=f"export {missing} in this shell, and repeat the command",
            exit_code=Exit.WRONG_USAGE,
        )
