"""``greedwd``: the entry point."""

# ruff: noqa: E402 - the check of the system precedes the imports that fail on other systems
from greedw_daemon.system.platforms import require_linux

require_linux("greedwd", 78)

import errno
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NoReturn

import uvloop

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.last_start import save_last_start
from greedw_daemon.configuration.options import parse_raw_settings, parse_settings
from greedw_daemon.configuration.secondary_role import secondary_role
from greedw_daemon.configuration.settings import Settings, all_settings, read_settings
from greedw_daemon.configuration.sources import RawSetting, unknown_variables
from greedw_daemon.control.client import ControlClient
from greedw_daemon.daemon import Daemon
from greedw_daemon.network.addresses import NetworkNotUpError
from greedw_daemon.network.listener import check_port
from greedw_daemon.process.address_wait import AddressWaiter
from greedw_daemon.system import log_setup
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.system.terminal_text import escape_controls
from greedw_p2p.errors import ConfigError, DaemonError, StateDirInUseError
from greedw_p2p.kernels import cache_dirs

CONFIG_EXIT: Final = 78
"""EX_CONFIG: a service manager must not restart the daemon until the configuration is fixed."""

_TRANSIENT_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE})
"""Disk errors that may be transient, after which the service manager should restart the daemon."""

LOCK_S: Final = 10.0
"""Timeout for acquiring the state directory's lock, which ``greedw init`` or ``join`` may hold."""

_LOCK_POLL_S: Final = 0.02

DIE_WITH_PARENT: Final = "GREEDW_DIE_WITH_PARENT"
_STDERR: Final = 2


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the daemon and exit."""
    _fill_closed_streams()
    # Keep the umask's group and other bits, but never mask the owner's own permissions.
    os.umask(os.umask(0o077) & 0o077)
    try:
        raw_settings = parse_raw_settings(arguments)
        settings = _for_this_node(read_settings(raw_settings))
        _exit_with_parent()
        exit_code = uvloop.run(
            _run(settings, raw_settings, lambda: _for_this_node(parse_settings(arguments)))
        )
        if exit_code is None and secondary_role() is None:  # a primary node restarts the others
            _reexec()
        sys.exit(exit_code)
    except ConfigError as error:
        _print_error(error, error.hint)
        cause = error.__cause__
        is_transient = isinstance(cause, OSError) and cause.errno in _TRANSIENT_ERRNOS
        sys.exit(1 if is_transient or isinstance(error, NetworkNotUpError) else CONFIG_EXIT)
    except DaemonError as error:
        _print_error(error, error.hint)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)


def _for_this_node(settings: Settings) -> Settings:
    role = secondary_role()
    return settings if role is None else role.apply(settings)


async def _run(
    settings: Settings,
    raw_settings: Mapping[str, RawSetting | None],
    reload_settings: Callable[[], Settings],
) -> int | None:
    """Run the daemon; return the exit code, or None if the process must re-execute itself."""
    with _open_directory(settings) as directory:
        log_setup.configure(
            node=directory.identity.name,
            log_format=settings.log_format,
            level=settings.log_level,
        )
        for warning in unknown_variables(list(all_settings()), os.environ):
            log_setup.get_logger().warning("variable ignored", reason=warning)
        # From here on, use the name stored in the state directory, as a reload would.
        settings = replace(settings, name=directory.identity.name)
        notifier = Notifier()
        try:
            address_waiter = AddressWaiter(
                settings, raw_settings, directory, notifier, reload_settings
            )
            if not await address_waiter.wait():
                return 0
            check_port(*settings.listen)  # never store an address that cannot be bound
            save_last_start(directory.path, raw_settings, os.environ)
            daemon = Daemon(
                address_waiter.settings, raw_settings, directory, notifier, reload_settings
            )
            exit_code = await daemon.run()
            notifier.feed_watchdog()  # reset the watchdog: re-executing takes time too
            return None if daemon.restarts else exit_code
        finally:
            notifier.close()


def _open_directory(settings: Settings) -> StateDir:
    """Open the state directory, waiting while a command (not a daemon) holds its lock."""
    deadline_s = time.monotonic() + LOCK_S
    client = ControlClient(settings.state_dir, 1.0, starting_s=0)
    while True:
        try:
            return StateDir.open(settings.state_dir, name=settings.name)
        except StateDirInUseError:
            if time.monotonic() >= deadline_s or client.is_running():
                raise
            time.sleep(_LOCK_POLL_S)


def _reexec() -> NoReturn:
    """Replace this process with the installed greedwd version, keeping the PID and arguments."""
    cache_dirs.clear_fallback_directory()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def _exit_with_parent() -> None:
    """If requested, shut down gracefully when the parent dies, so a demo leaves no daemons.

    The environment variable ``DIE_WITH_PARENT`` holds the parent's PID, which makes it possible to
    detect a parent that exited before this call. The value 1 selects the current parent.
    """
    if (role := secondary_role()) is not None:
        die_with_parent(role.primary_pid)  # at once: a restarted primary node needs the directory
    requested = os.environ.pop(DIE_WITH_PARENT, "")
    if not requested:
        return
    # Under Slurm, the daemon starts with SIGTERM blocked. It handles SIGINT in the same way.
    is_blocked = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    parent = os.getppid() if requested == "1" else int(requested) if requested.isdecimal() else 0
    die_with_parent(parent, signal.SIGINT if is_blocked else signal.SIGTERM)


def _fill_closed_streams() -> None:
    """Open /dev/null on closed standard streams: libuv aborts if a socket gets fd 0, 1 or 2."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        pass
    os.close(descriptor)
    if sys.__stderr__ is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - stays open


def _print_error(error: Exception, hint: str) -> None:
    text = escape_controls(f"greedwd: {error}\n{hint}".strip())
    if log_setup.is_journal(sys.stderr):
        text = log_setup.for_journal(text, "error")
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    main()
