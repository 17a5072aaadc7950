"""Set up, upgrade and take down other machines over SSH. A failing host does not stop the others.

These functions print only to standard error, and return a result for each host.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, Self

import msgspec

from greedw_cli import formatting
from greedw_cli.cluster.questions import can_ask, confirm
from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.setup.build_wheel import own_wheel
from greedw_cli.setup.host_permissions import PermissionChoice, stored_permissions
from greedw_cli.setup.local_daemon import create_token
from greedw_cli.setup.remote_installation import RemoteInstallation
from greedw_cli.setup.ssh_connection import PromptNeededError, SshConnection
from greedw_cli.setup.ssh_connection import check_hosts as check_hosts
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.upgrading.installation import installed_build
from greedw_p2p.cluster.invitation import parse_token
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.errors import DaemonError

DAEMON_S: Final = 900.0
"""Timeout of ``greedw up`` and ``greedw down`` on a host, and the lifetime of its token. It exceeds
the timeouts of these commands, which give a better cause."""

_LOGINS_MAX: Final = 8
"""Maximum concurrent logins. By default, a jump host's sshd drops those beyond ten."""


class HostResult(msgspec.Struct, frozen=True):
    """The outcome on one host. ``message`` is the cause if the host failed."""

    host: str
    ok: bool
    message: str


class JoinedNode(msgspec.Struct, frozen=True):
    """The output of ``greedw up --json`` on a host."""

    node: str
    name: str
    address: str
    state: NodeState
    started: bool
    service: str | None
    battery: bool


def set_up_hosts(
    hosts: Sequence[str],
    directory: Path,
    *,
    programs: bool | None,
    packages: bool | None,
    assume_yes: bool,
) -> tuple[list[HostResult], dict[str, JoinedNode]]:
    """Install this build on the hosts, and join them to the cluster of the local daemon.

    A login is the owner's permission, so None allows ``programs`` and ``packages`` on each host
    that has not withheld them before.

    Returns:
        Each host's result, and the node of each host that has joined, in the order of ``hosts``.

    Raises:
        DaemonError: a host's name is invalid, or the user did not confirm.
    """
    nodes: dict[str, JoinedNode] = {}
    with _Hosts(hosts) as group:
        installer = _Installer(group)
        consequences = _consequences(programs=programs is not False, packages=packages is not False)
        installer.confirm(consequences, assume_yes=assume_yes)

        async def set_up(installation: RemoteInstallation) -> str:
            await installer.install(installation)
            stored = await stored_permissions(installation)
            options = PermissionChoice(programs, packages).options(stored)
            node = nodes[installation.connection.host] = await _join(
                installation, directory, options
            )
            state = "a member" if node.state is NodeState.MEMBER else "joining"
            message = f"the node {node.name} at {node.address} is {state}"
            if node.service:
                message += ", and starts at boot"
            if programs is None and stored.programs is False:
                message += ". It still runs only its own programs; --programs changes that"
            if installation.connection.host in installer.changes and not node.started:
                return f"{message}. Its daemon ran before the installation: see greedw upgrade"
            return message

        group.on_each(set_up)
        return group.results(), {host: nodes[host] for host in hosts if host in nodes}


def upgrade_hosts(hosts: Sequence[str], *, assume_yes: bool) -> list[HostResult]:
    """Install this build on hosts that ``set_up_hosts`` has set up. Their daemons keep running.

    Raises:
        DaemonError: a host's name is invalid, or the user did not confirm.
    """

    async def require_environment(installation: RemoteInstallation) -> None:
        if not await installation.exists():
            raise DaemonError(
                f"greedw up has not set up this host: there is no {installation.directory}. "
                "Install the new version there in the same way as the old one."
            )

    with _Hosts(hosts) as group:
        group.on_each(require_environment)
        installer = _Installer(group)
        installer.confirm([], assume_yes=assume_yes)
        group.on_each(installer.install)
        return group.results()


def take_down_hosts(hosts: Sequence[str], *, assume_yes: bool = False) -> list[HostResult]:
    """Run ``greedw down`` on each host. The environments stay, so that a later setup is quick.

    Raises:
        DaemonError: a host's name is invalid.
    """
    # A departure needs a quorum of the remaining members, so the hosts leave one at a time.
    turn = asyncio.Lock()
    options = ["--yes"] if assume_yes else []

    async def take_down(installation: RemoteInstallation) -> str:
        connection = installation.connection
        if await installation.exists():
            command, remains = installation.greedw, [f"{installation.directory} is kept."]
        elif connection.facts.greedw is not None:
            command, remains = [connection.facts.greedw], []
        else:
            raise DaemonError(f"greedw is not installed: there is no {installation.directory}")
        async with turn:
            result = await connection.run(*command, "down", *options, timeout_s=DAEMON_S)
        lines = (result.check("take the daemon down") + result.err).splitlines()
        _relay_warnings(connection.host, result.err)
        outcome = [line for line in lines if not line.startswith(("Waiting: ", "warning: "))]
        return " ".join([*outcome, *remains])

    with _Hosts(hosts) as group:
        group.on_each(take_down)
        return group.results()


def raise_failures(results: Sequence[HostResult]) -> None:
    """Raise a ``DaemonError`` that names each failed host and its cause, if there is one."""
    if failed := [result for result in results if not result.ok]:
        causes = "".join(f"\n  {result.host}: {result.message}" for result in failed)
        raise DaemonError(
            f"{len(failed)} of {formatting.plural(len(results), 'host')} failed:{causes}",
            hint="Remove the cause, and repeat the command; finished steps are skipped.",
        )


def _consequences(*, programs: bool, packages: bool) -> list[str]:
    """Describe the daemon and the permissions that a setup leaves on each host."""
    lines = [
        "Each host starts a daemon, which listens on its network address, even a public one.",
        "Where systemd allows it, the daemon is a user service with lingering, and starts at boot.",
    ]
    if programs:
        actions = "run programs and install packages" if packages else "run programs"
        lines.append(
            f"Your login counts as the owner's permission: every member of the cluster can "
            f"{actions} there, with all privileges of that account. --no-programs and "
            "--no-packages withhold it, and a host keeps such an earlier choice."
        )
    return lines


async def _join(
    installation: RemoteInstallation, directory: Path, options: Sequence[str]
) -> JoinedNode:
    """Start a host's daemon with a token of its own, which is invalid afterward."""
    connection = installation.connection
    print_stderr(f"{connection.host}: starting the daemon; a first start compiles its kernels ...")
    token = create_token(directory, uses=1, ttl_s=int(DAEMON_S))
    command = [*installation.greedw, "up", "-", "--yes", "--json", *options]
    try:
        result = await connection.run(*command, stdin=token, timeout_s=DAEMON_S)
    finally:
        with contextlib.suppress(DaemonError):  # the token has expired, or the daemon is down
            client = ControlClient(directory, CALL_TIMEOUT_S)
            client.send(calls.RevokeInvite(parse_token(token).token_id.hex()))
    try:
        node = msgspec.json.decode(result.check("join the cluster"), type=JoinedNode)
    except msgspec.DecodeError as error:
        raise DaemonError(f"cannot read the output of greedw up on the host: {error}") from error
    _relay_warnings(connection.host, result.err)
    return node


def _relay_warnings(host: str, output: str) -> None:
    for line in output.splitlines():
        if line.startswith("warning: "):
            print_stderr(f"{host}: {line}")


class _Hosts:
    """Logins on several hosts, for steps that run in parallel on all hosts that have not failed."""

    def __init__(self, hosts: Sequence[str]) -> None:
        check_hosts(hosts)
        self._connections = {host: SshConnection(host) for host in dict.fromkeys(hosts)}
        self._results: dict[str, HostResult] = {}
        self._runner = asyncio.Runner()
        self.installations: dict[str, RemoteInstallation] = {}
        """The installation of each host that has not failed."""

    def __enter__(self) -> Self:
        try:
            self._runner.run(self._log_in())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        async def close() -> None:
            await asyncio.gather(*(one.close() for one in self._connections.values()))

        with self._runner:
            self._runner.run(close())

    def on_each(self, step: Callable[[RemoteInstallation], Awaitable[str | None]]) -> None:
        """Run a step on the hosts, and print each host's message or failure as soon as it ends."""

        async def run() -> None:
            pairs = list(self.installations.items())
            await asyncio.gather(*(self._record(host, step(one)) for host, one in pairs))

        self._runner.run(run())

    def results(self) -> list[HostResult]:
        """Return each host's latest result, in the order of the command line."""
        return [self._results[host] for host in self._connections]

    async def _log_in(self) -> None:
        """Log in on all hosts. Logins that need a password or a new host key take turns."""
        logins = asyncio.Semaphore(_LOGINS_MAX)

        async def log_in_silently(connection: SshConnection) -> None:
            async with logins:
                await connection.open()

        async def finish(connection: SshConnection, attempt: asyncio.Task[None]) -> None:
            try:
                await attempt
            except PromptNeededError:
                if not can_ask():
                    raise
                await connection.open(may_prompt=True)
            self.installations[connection.host] = await RemoteInstallation.on(connection)

        print_stderr(f"Connecting to {formatting.listing(list(self._connections))} ...")
        attempts = [asyncio.create_task(log_in_silently(c)) for c in self._connections.values()]
        for connection, attempt in zip(self._connections.values(), attempts, strict=True):
            await self._record(connection.host, finish(connection, attempt))

    async def _record(self, host: str, step: Awaitable[str | None]) -> None:
        try:
            message = await step
        except DaemonError as error:
            self.installations.pop(host, None)
            self._results[host] = HostResult(host, ok=False, message=str(error))
            print_stderr(f"{host}: failed: {error}")
        else:
            if message is not None:
                self._results[host] = HostResult(host, ok=True, message=message)
                print_stderr(f"{host}: {message}")


class _Installer:
    """Installs this machine's build on the hosts that lack it."""

    def __init__(self, group: _Hosts) -> None:
        """Find out what each host needs, without changing anything."""
        self._group = group
        self._wheel = own_wheel()
        self._build = f"greedw {installed_build()}"
        self.changes: dict[str, str] = {}
        """A description of the change on each host that lacks the build."""

        group.on_each(self._inspect)

    def confirm(self, consequences: Sequence[str], *, assume_yes: bool) -> None:
        """Show the changes and their consequences, and ask for confirmation if there are any.

        Raises:
            DaemonError: the user declines, or cannot be asked.
        """
        hosts = list(self._group.installations)
        if not hosts or not (self.changes or consequences):
            return
        if self.changes:
            print_stderr(f"To install: {self._build} from this machine, and its dependencies.")
        width, unchanged = max(map(len, hosts)), f"has {self._build} already"
        for host in hosts:
            print_stderr(f"  {host:<{width}}  {self.changes.get(host, unchanged)}")
        for line in consequences:
            print_stderr(line)
        confirm("these changes need your confirmation", "Make them?", assume_yes=assume_yes)

    async def install(self, installation: RemoteInstallation) -> str:
        """Install the build on a host, unless the host has it."""
        host = installation.connection.host
        if host in self.changes:
            print_stderr(f"{host}: installing ...")
            await installation.install(self._wheel)
        return f"{self._build} is installed"

    async def _inspect(self, installation: RemoteInstallation) -> None:
        host, directory = installation.connection.host, installation.directory
        if not await installation.exists():
            self.changes[host] = f"creates {directory}, with {installation.python_text()}"
        elif not await installation.has(self._wheel):
            self.changes[host] = f"replaces the build in {directory}"
