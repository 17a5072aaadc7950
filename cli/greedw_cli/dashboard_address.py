"""The dashboard's URL, which contains a secret that only the node's owner can read.

The dashboard uses no cookies, so another site in the same browser has no credentials to exploit
(CSRF). Neither a site that uses DNS rebinding nor another user of the machine knows the secret
path.
"""

import contextlib
import fcntl
import os
import secrets
import socket
from collections.abc import Generator
from ipaddress import ip_address
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import SplitResult, urlsplit

from greedw_daemon.cluster.state_dir import IDENTITY
from greedw_daemon.cluster.state_files import chown_to_directory_owner
from greedw_daemon.system.interfaces import addresses_for_peers
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.errors import DaemonError, Exit

DEFAULT_PORT: Final = 9747

ListenAddress = tuple[socket.AddressFamily, tuple[str, int]]
"""Address family, and the host and port to listen on."""

SECRET_FILE: Final = "web.secret"  # noqa: S105 - a file name
LOCK_FILE: Final = "web.lock"
"""Lock file held by the process that serves the dashboard; it contains the URL."""


def dashboard_url(state_dir: Path) -> str:
    """Return the URL of a node's dashboard; empty if the dashboard is not running."""
    with contextlib.suppress(OSError), (state_dir / LOCK_FILE).open(encoding="utf-8") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return lock.read()
    return ""


def display_url(state_dir: Path, *, is_private: bool) -> str:
    """Return the dashboard's URL for display.

    Unless ``is_private``, the output may end up in a log, so the secret is replaced by a hint on
    how to obtain the full URL.
    """
    address = dashboard_url(state_dir)
    if not address or is_private:
        return address
    return f"{address.rsplit('/', 2)[0]}/... (greedw web prints the full address)"


@contextlib.contextmanager
def serving(state_dir: Path, address: str) -> Generator[None]:
    """Hold the lock file and publish the URL in it while the dashboard is served.

    Raises:
        DaemonError: another process is serving the dashboard.
    """
    with open_private(state_dir / LOCK_FILE) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DaemonError(
                f"the dashboard of the node in {state_dir} is already running",
                hint="greedw web, without --listen, prints its address",
                exit_code=Exit.REFUSED,
            ) from None
        lock.truncate(0)
        lock.write(address.encode())
        lock.flush()
        try:
            yield
        finally:
            lock.truncate(0)


def secret_of(state_dir: Path) -> str:
    """Return the URL's secret, created once and stored so that bookmarks survive restarts.

    Raises:
        DaemonError: the directory holds no node.
    """
    if not (state_dir / IDENTITY).exists():
        raise DaemonError(
            f"there is no node in {state_dir} yet",
            hint=f"start it: greedw up --state-dir {shell_word(str(state_dir))}",
            exit_code=Exit.NOT_RUNNING,
        )
    with open_private(state_dir / SECRET_FILE) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        if not (secret := file.read().decode("ascii").strip()):
            secret = secrets.token_urlsafe(16)
            file.write(secret.encode())
        return secret


@contextlib.contextmanager
def open_private(path: Path) -> Generator[BinaryIO]:
    """Open a file, creating it with mode 0600 if it does not exist.

    Raises:
        DaemonError: the file cannot be opened.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise DaemonError(
            f"cannot open {path}: {error.strerror}",
            hint="run the command as the user that the daemon runs as",
            exit_code=Exit.REFUSED,
        ) from error
    with os.fdopen(descriptor, "r+b") as file:
        chown_to_directory_owner(descriptor, path.parent)
        yield file


def resolve_listen(listen: str) -> tuple[str, ListenAddress]:
    """Resolve ``--listen`` to the host for the URL and the address to listen on.

    Raises:
        DaemonError: the value is malformed or unresolvable, or is a wildcard address and no
            interface is reachable from other machines.
    """
    parts = urlsplit(f"//{listen}")
    host, port = parts.hostname, _port_of(parts)
    if not host or port is None or parts.netloc != listen or parts.username is not None:
        raise DaemonError(
            f"--listen takes an address and a port, not {listen!r}",
            hint=f"for example 0.0.0.0:{DEFAULT_PORT} or '[::1]:{DEFAULT_PORT}'",
            exit_code=Exit.WRONG_USAGE,
        )
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise DaemonError(f"--listen: cannot resolve {host}: {error.strerror}") from error
    family, *_, socket_address = found[0]
    address = ip_address(str(socket_address[0]))
    if address.is_unspecified:
        candidates = addresses_for_peers(address.version)
        if not candidates:
            raise DaemonError("no interface has an address that another machine could reach")
        host = str(candidates[0].address)
    return host, (family, (str(socket_address[0]), port))


def _port_of(parts: SplitResult) -> int | None:
    """Return the given port or the default one; None if the port is invalid."""
    try:
        return DEFAULT_PORT if parts.port is None else parts.port
    except ValueError:
        return None
