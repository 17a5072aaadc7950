"""The rules for the machines of a shared training. The origin checks them before it sends files."""

from collections.abc import Collection, Sequence

from greedw_daemon.programs.files import programs_forbidden
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.config import is_secondary_name, secondary_prefix
from greedw_p2p.errors import DaemonError, Exit


def check_machines(named: Sequence[KnownHost]) -> None:
    """Raise DaemonError unless the first of some connected hosts can train with the others."""
    names = [host.name for host in named]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise _usage_error(f"--on names {repeated[0]} twice", dict.fromkeys(names))
    machines = dict.fromkeys(_machine_of(name, names) for name in names)
    if is_secondary_name(names[0]):
        raise _usage_error(
            f"the script must run on a machine's first GPU, and {names[0]} is a further one",
            dict.fromkeys((*machines, *names)),
        )
    if missing := [machine for machine in machines if machine not in names]:
        raise _usage_error(
            f"a further GPU takes part only with its machine, and --on lacks {missing[0]}", machines
        )
    for host in named[1:]:
        # The job's program comes from the first machine, also for the submitting one.
        if not (host.report.device.allows_members or (host.is_local and named[0].is_local)):
            raise forbidden_host(host.name)


def check_ranked(ranked: Collection[str], first: str, usable: Collection[str]) -> None:
    """Raise DaemonError unless the names of ``--ranks`` are usable, and include the first one."""
    if others := [name for name in ranked if name not in usable]:
        raise DaemonError(
            f"--ranks names {others[0]}, which is not among the devices of --on",
            hint=f"those are {', '.join(usable)}",
            exit_code=Exit.WRONG_USAGE,
        )
    if ranked and first not in ranked:
        raise DaemonError(
            f"--ranks gives {first} no rank, but rank 0 runs on the first machine of --on",
            hint=f"add {first}=1, or name another machine first",
            exit_code=Exit.WRONG_USAGE,
        )


def forbidden_host(name: str) -> DaemonError:
    """Return the error for a named machine that does not allow the members' programs."""
    error = programs_forbidden(name)
    return DaemonError(str(error), hint=error.hint, exit_code=Exit.INCOMPATIBLE)


def _machine_of(name: str, names: Collection[str]) -> str:
    """The name of a further GPU may have only the start of its machine's name."""
    primaries = (one for one in names if name.startswith(secondary_prefix(one)))
    return next(primaries, name.partition(":")[0])


def _usage_error(problem: str, names: Collection[str]) -> DaemonError:
    hint = f"use --on {','.join(names)}. A machine's name includes all its GPUs"
    return DaemonError(problem, hint=hint, exit_code=Exit.WRONG_USAGE)
