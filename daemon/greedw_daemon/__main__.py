"""``greedwd``: the entry point."""

import ctypes
import errno
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn

import uvloop

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.last_start import remember
from greedw_daemon.configuration.options import parse_settings, told_to_daemon
from greedw_daemon.configuration.settings import Settings, all_settings, read_settings
from greedw_daemon.configuration.sources import Told, strange_variables
from greedw_daemon.control.client import ControlClient
from greedw_daemon.daemon import Daemon
from greedw_daemon.network.listener import check_port
from greedw_daemon.process.late_address import LateAddress
from greedw_daemon.system import log_setup
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.terminal_text import escape_controls
from greedw_p2p.errors import ConfigError, DaemonError, StateDirInUseError
from greedw_p2p.kernels import places

CONFIG_EXIT: Final = 78
"""EX_CONFIG: a service manager must not start it again before something was changed."""

_MAY_PASS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE})
"""What a disk may say today and not tomorrow: after these it must be started again."""

LOCK_S: Final = 10.0
"""How long a command that prepares the directory just now may hold it."""

_LOCK_LOOK_S: Final = 0.02

DIE_WITH_PARENT: Final = "GREEDW_DIE_WITH_PARENT"
_PR_SET_PDEATHSIG: Final = 1
_STDERR: Final = 2


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the daemon and exit."""
    _fill_closed_streams()
    # A mask that is meant to close files to others must not close this process's own to itself.
    os.umask(os.umask(0o077) & 0o077)
    try:
        told = told_to_daemon(arguments)
        settings = read_settings(told)
        _obey_parent()
        exit_code = uvloop.run(_run(settings, told, partial(parse_settings, arguments)))
        if exit_code is None:
            _begin_anew()
        sys.exit(exit_code)
    except ConfigError as error:
        _explain(error, error.hint)
        cause = error.__cause__
        may_pass = isinstance(cause, OSError) and cause.errno in _MAY_PASS
        sys.exit(1 if may_pass else CONFIG_EXIT)
    except DaemonError as error:
        _explain(error, error.hint)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)


async def _run(
    settings: Settings, told: Mapping[str, Told | None], read_again: Callable[[], Settings]
) -> int | None:
    """Return the exit code, or None where the process is to begin anew."""
    with _open_directory(settings) as directory:
        log_setup.configure(
            node=directory.identity.name,
            log_format=settings.log_format,
            level=settings.log_level,
        )
        for strange in strange_variables(list(all_settings()), os.environ):
            log_setup.get_logger().warning("variable ignored", reason=strange)
        # As it will be told from now on: by the directory.
        settings = replace(settings, name=directory.identity.name)
        notifier = Notifier()
        try:
            late = LateAddress(settings, told, directory, notifier, read_again)
            if not await late.wait():
                return 0
            check_port(*settings.listen)  # so that nothing is remembered that cannot be had
            remember(directory.path, told, os.environ)
            daemon = Daemon(late.settings, told, directory, notifier, read_again)
            exit_code = await daemon.run()
            notifier.alive()  # to start anew takes a moment as well
            return None if daemon.restarts else exit_code
        finally:
            notifier.close()


def _open_directory(settings: Settings) -> StateDir:
    """Open the state directory; wait while no daemon holds it but a command."""
    deadline_s = time.monotonic() + LOCK_S
    others = ControlClient(settings.state_dir, 1.0, starting_s=0)
    while True:
        try:
            return StateDir.open(settings.state_dir, name=settings.name)
        except StateDirInUseError:
            if time.monotonic() >= deadline_s or others.is_running():
                raise
            time.sleep(_LOCK_LOOK_S)


def _begin_anew() -> NoReturn:
    """Become what is installed now: the same process for whoever started it, with its options."""
    places.forget()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def _obey_parent() -> None:
    """End politely when the starter dies, if it asks for that: a demo leaves nothing behind.

    It gives its process id, because it may be dead by now; or 1 for whoever is the parent here.
    """
    wanted = os.environ.pop(DIE_WITH_PARENT, "")
    if not wanted:
        return
    parent = str(os.getppid()) if wanted == "1" else wanted
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if str(os.getppid()) != parent:  # it died just before
        sys.exit(1)


def _fill_closed_streams() -> None:
    """Take the numbers of closed standard streams: libuv aborts if a socket of its gets one."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        pass
    os.close(descriptor)
    if sys.__stderr__ is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - for good


def _explain(error: Exception, hint: str) -> None:
    text = escape_controls(f"greedwd: {error}\n{hint}".strip())
    if log_setup.is_journal(sys.stderr):
        text = log_setup.for_journal(text, "error")
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    main()
