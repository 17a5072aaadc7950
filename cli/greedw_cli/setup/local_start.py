"""The daemon of ``greedw up``: start it, restart it with new settings, or stay as its parent."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from greedw_cli.cluster.questions import confirm
from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.rank_text import runs_with_local_ranks
from greedw_cli.setup.local_address import choose_host, choose_listen, public_addresses
from greedw_cli.setup.local_daemon import (
    install_service,
    is_detached,
    is_running,
    start_daemon,
    start_service,
    stop_daemon,
)
from greedw_cli.setup.user_service import UserService
from greedw_cli.waiting import WaitingClient
from greedw_daemon.cluster.state_dir import read_cluster
from greedw_daemon.configuration.last_start import ADDRESS
from greedw_daemon.configuration.settings import Settings, collect_raw_settings, read_settings
from greedw_daemon.configuration.sources import DEFAULT
from greedw_daemon.control import calls
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.network.addresses import address_for_peers, missing_address, parse_listen
from greedw_daemon.system.gpus import GPUS_VARIABLE, renumbered, visible_gpus
from greedw_daemon.upgrading.installation import installed_build
from greedw_daemon.worker.hosting.run_variables import daemon_variables
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit

_SIGNAL_EXIT: Final = 128
"""Base of the exit code for a process that a signal ended, as in a shell."""


@dataclass(frozen=True, slots=True)
class RunningDaemon:
    """The daemon of a state directory.

    ``is_started`` means that this command started it. ``service`` is its systemd user unit, and
    ``no_service`` the reason why it lacks one. ``process`` is set with ``--foreground``.
    """

    is_started: bool
    service: str | None = None
    no_service: DaemonError | None = None
    process: subprocess.Popen[bytes] | None = None


def ensure_daemon(
    directory: Path,
    options: Mapping[str, str],
    peers: Sequence[str],
    *,
    foreground: bool,
    assume_yes: bool,
) -> RunningDaemon:
    """Make a daemon run with the given options, as a user service if that is possible.

    ``peers`` are the hosts that this machine must reach, and select the default address.

    Raises:
        DaemonError, ConfigError: a setting is invalid, the user declines a public address, or the
            daemon cannot be started or restarted.
    """
    directory = directory.absolute()
    is_automatic = "listen" not in options and _needs_address(directory)
    host = {"listen": choose_host(peers)} if is_automatic else {}
    settings = read_settings(collect_raw_settings({"state-dir": str(directory), **options, **host}))
    must_stop = is_running(directory)
    if must_stop:
        status = WaitingClient(directory, CALL_TIMEOUT_S).send(calls.GetStatus())
        is_ours = is_detached(directory, status.pid)
        # A daemon that the user started in another way keeps the address that it was given.
        changes = _changes(status, settings, [*options, *(host if is_ours else ())])
        if is_ours and _selects_other_gpus(directory):
            changes.append(GPUS_VARIABLE)
        if not changes and not foreground:
            return _keep(directory, status) if is_ours else RunningDaemon(is_started=False)
        if foreground or not is_ours or unfinished_jobs(status):
            raise _already_running(directory, changes)
    if missing := missing_address(settings.listen, settings.advertise):
        raise DaemonError(
            f"greedwd cannot listen: {missing}",
            hint="connect this machine to the network, or choose an address: greedw up --listen",
        )
    if (is_automatic or "listen" in options) and (public := public_addresses(settings.listen[0])):
        _confirm_public(public, is_insecure=settings.insecure, assume_yes=assume_yes)
    if must_stop:
        print_stderr("Restarting greedwd with the new settings.")
        stop_daemon(directory)
    listen = {"listen": choose_listen(peers)} if is_automatic else {}
    return _start(directory, {**options, **listen}, foreground=foreground)


def _start(directory: Path, options: Mapping[str, str], *, foreground: bool) -> RunningDaemon:
    service = UserService(directory)
    if foreground:
        service.stop()
        process = start_daemon(directory, options, ends_with_caller=True, logs_to_file=False)
        return RunningDaemon(is_started=True, process=process)
    try:
        install_service(directory, options)
    except DaemonError as error:
        service.remove()  # an earlier service would start a second daemon, with outdated options
        start_daemon(directory, options)
        return RunningDaemon(is_started=True, no_service=error)
    start_service(directory)
    return RunningDaemon(is_started=True, service=service.unit.name)


def _keep(directory: Path, status: DaemonStatus) -> RunningDaemon:
    """Keep the daemon of an earlier ``greedw up``, and make it a service if possible."""
    service, pid = UserService(directory), status.pid
    try:
        if service.runs(pid):
            service.check()
            return RunningDaemon(is_started=False, service=service.unit.name)
        service.install(*_launch_of(pid))
    except DaemonError as error:
        return RunningDaemon(is_started=False, no_service=error)
    # A restart must neither interrupt a job nor upgrade one member alone.
    is_busy = unfinished_jobs(status) or status.state is not NodeState.MEMBER
    if is_busy or status.build != str(installed_build()):
        print_stderr(
            "warning: the daemon becomes a service at the next boot, and a logout may stop it "
            "until then. To avoid that, repeat greedw up when the cluster is idle and upgraded."
        )
        return RunningDaemon(is_started=False)
    print_stderr("Restarting greedwd as a service.")
    stop_daemon(directory)
    start_service(directory)
    return RunningDaemon(is_started=True, service=service.unit.name)


def _launch_of(pid: int) -> tuple[list[str], dict[str, str]]:
    """Return a daemon's command and environment."""
    try:
        process = psutil.Process(pid)
        return process.cmdline(), daemon_variables(process.environ())
    except (psutil.Error, OSError) as error:
        raise DaemonError(
            f"process {pid} cannot be inspected: it has ended, or belongs to another user",
            hint="Run greedw shutdown, and repeat greedw up",
        ) from error


def exit_on_sigterm() -> None:
    """Let SIGTERM end the setup. A container's first process ignores signals without a handler."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(_SIGNAL_EXIT + number))


def forward_signals(daemon: subprocess.Popen[bytes]) -> None:
    """Send the signals that end this process to the daemon instead."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda received, _: os.kill(daemon.pid, received))
    # The daemon has no terminal, so it would reload its settings when this one closes.
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        on_hangup = signal.SIGTERM if sys.stderr.isatty() else signal.SIGHUP
        signal.signal(signal.SIGHUP, lambda _number, _frame: os.kill(daemon.pid, on_hangup))


def await_exit(daemon: subprocess.Popen[bytes]) -> int:
    """Return the daemon's exit code."""
    while daemon.returncode is None:
        pid, status = os.wait()  # a container's first process also inherits all orphans
        if pid == daemon.pid:
            daemon.returncode = os.waitstatus_to_exitcode(status)
    return daemon.returncode if daemon.returncode >= 0 else _SIGNAL_EXIT - daemon.returncode


def unfinished_jobs(status: DaemonStatus) -> list[str]:
    """Return the ids of a status's jobs and runs with ranks that have not ended."""
    jobs = (job.id for job in status.jobs if not job.state.has_ended)
    return [*jobs, *runs_with_local_ranks(status)]


def _needs_address(directory: Path) -> bool:
    """Return whether ``listen`` is unset. The previous address applies only within a cluster."""
    raw = collect_raw_settings({"state-dir": str(directory)})["listen"]
    assert raw is not None
    is_previous = raw.origin == str(directory / ADDRESS)
    return raw.origin == DEFAULT or (is_previous and read_cluster(directory) is None)


def _changes(status: DaemonStatus, settings: Settings, names: Sequence[str]) -> list[str]:
    """Return the named options whose values differ from those of the running daemon."""
    host, port = parse_listen(status.listening, "the address")
    is_equal = {
        "listen": settings.listen in {(host, port), (host, 0)},
        "name": settings.name == status.name,
        "advertise": settings.advertise is None
        or str(address_for_peers(Address(host, port), settings.advertise)) == status.address,
    }
    return [f"--{name}" for name in names if not is_equal[name]]


def _selects_other_gpus(directory: Path) -> bool:
    """Return whether the shell selects other GPUs than the running daemon sees."""
    if GPUS_VARIABLE not in os.environ:
        return False
    running = WaitingClient(directory, CALL_TIMEOUT_S).send(calls.GetEnvironment()).variables
    used = [renumbered(gpu, running, os.environ) for gpu in visible_gpus(running)]
    return used != visible_gpus(os.environ)


def _already_running(directory: Path, changes: Sequence[str]) -> DaemonError:
    difference = f", with another {' and '.join(changes)}" if changes else ""
    return DaemonError(
        f"a daemon is already running on {directory}{difference}",
        hint="stop it with greedw shutdown, and repeat this command",
        exit_code=Exit.INCOMPATIBLE,
    )


def _confirm_public(addresses: Sequence[str], *, is_insecure: bool, assume_yes: bool) -> None:
    protection = (
        "with the setting insecure, anyone can join"
        if is_insecure
        else "only members and holders of a token pass its TLS handshake"
    )
    confirm(
        f"greedwd would listen on the public address {', '.join(addresses)}; {protection}",
        "Listen on a public address?",
        assume_yes=assume_yes,
        alternative="To use a private network instead: greedw up --listen INTERFACE",
    )
