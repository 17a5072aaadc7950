"""Shell completion of runs, jobs and machines. A parameter's placeholder selects its values."""

import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.errors import GreedwError

if TYPE_CHECKING:
    from greedw_daemon.control.status import DaemonStatus

_TIMEOUT_S: Final = 2.0
_PLAIN_WORD: Final = re.compile(r"[\w.:@+-]+")
"""Names come from other machines, and a shell may evaluate its completions."""

Values = Callable[["DaemonStatus"], Iterable[str]]


def _runs(status: "DaemonStatus") -> list[str]:
    return [run.id for run in status.runs]


def _jobs(status: "DaemonStatus") -> list[str]:
    return [*_runs(status), *(job.id for job in status.jobs)]


def _machines(status: "DaemonStatus") -> list[str]:
    return [member.name for member in status.members]


def _hosts(status: "DaemonStatus") -> list[str]:
    return [*_machines(status), "any"]


_VALUES_OF: Final[dict[str, Values]] = {
    "RUN": _runs,
    "JOB": _jobs,
    "NODE": _machines,
    "PEER": _machines,
    "--on": _hosts,
}


def add_completions(command: Any) -> None:  # noqa: ANN401 - the class varies by typer version
    """Let a command's parameters complete their values."""
    for parameter in command.params:
        if _placeholder_of(parameter) in _VALUES_OF:
            patches.replace(parameter, "_custom_shell_complete", _complete)


def _placeholder_of(parameter: Any) -> str:  # noqa: ANN401
    if parameter.opts[0] in _VALUES_OF:
        return str(parameter.opts[0])
    is_argument = parameter.param_type_name == "argument"
    label: str = parameter.metavar or (parameter.name.upper() if is_argument else "")
    return label.strip("[].")


def _complete(context: Any, parameter: Any, typed: str) -> list[str]:  # noqa: ANN401
    """Return the values that continue a word's last item; none if no daemon is running."""
    from greedw_daemon.configuration.settings import default_state_dir  # noqa: PLC0415
    from greedw_daemon.control import calls, client  # noqa: PLC0415 - the help needs neither

    state_dir = context.params.get("state_dir") or context.find_root().params.get("state_dir")
    try:
        daemon = client.ControlClient(state_dir or default_state_dir(), _TIMEOUT_S, starting_s=0)
        status = daemon.send(calls.GetStatus())
    except GreedwError:
        return []
    earlier, comma, start = typed.rpartition(",")
    values = dict.fromkeys(_VALUES_OF[_placeholder_of(parameter)](status))
    return [
        earlier + comma + value
        for value in values
        if value.startswith(start) and _PLAIN_WORD.fullmatch(value)
    ]
