"""greedw's own virtual environment on a host, which uv creates and fills with this machine's build.

The host needs neither pip nor venv, because this machine uploads uv. uv takes greedw's dependencies
from the package index that is configured on the host.
"""

import asyncio
import contextlib
import platform
import subprocess
import sys
import tempfile
from functools import cache
from importlib import metadata
from pathlib import Path, PurePosixPath
from typing import Final

import uv
from packaging.requirements import InvalidRequirement, Requirement

from greedw_cli.setup import build_wheel
from greedw_cli.setup.build_wheel import Wheel
from greedw_cli.setup.remote_runner import PYTHON_MIN
from greedw_cli.setup.ssh_connection import SshConnection, cause_in
from greedw_daemon.configuration.sources import variable_of
from greedw_daemon.upgrading.installation import DISTRIBUTION
from greedw_p2p.errors import DaemonError

DOWNLOAD_S: Final = 1800.0
"""Timeout for downloading Python, or the dependencies: about 150 MB."""

_MACHINES: Final = ("x86_64", "aarch64")
"""The processors for which all dependencies have wheels."""

_NETWORK_FILE_SYSTEMS: Final = frozenset(
    {"afs", "ceph", "cifs", "fhgfs", "gpfs", "lustre", "nfs", "panfs", "smb2"}
)
"""File system types, as ``stat`` names them, on which several hosts may share a home directory."""


class RemoteInstallation:
    """The environment on one host, whether or not it exists yet."""

    def __init__(self, connection: SshConnection, *, shares_home: bool) -> None:
        """Choose the paths. Hosts that may share a home directory each get their own."""
        self.connection: Final = connection
        self._home = PurePosixPath(connection.facts.home)
        name = f"greedw-{connection.facts.hostname}" if shares_home else "greedw"
        self.directory: Final = self._home / ".local" / "lib" / name / "environment"
        state_dir = f"{self._home}/.local/share/{name}"
        state_options = ["--state-dir", state_dir] if shares_home else []
        self.greedw: Final = [str(self.directory / "bin" / "greedw"), *state_options]
        """The command that runs greedw for the host's node."""

        prefix = ["env", f"{variable_of('state-dir')}={state_dir}"] if shares_home else []
        self.show_settings: Final = [*prefix, self.greedw[0], "config", "show", "--json"]
        """The command that prints that node's settings. It has no option for the directory."""

        self._shares_home = shares_home
        self._python = self.directory / "bin" / "python"
        self._uv = self.directory / "bin" / "uv"

    @classmethod
    async def on(cls, connection: SshConnection) -> "RemoteInstallation":
        """Return the installation of a connected host.

        Raises:
            DaemonError: greedw does not run on this kind of host.
        """
        facts = connection.facts
        if facts.system != "Linux" or facts.machine not in _MACHINES:
            raise DaemonError(
                f"the host is {facts.system} on {facts.machine}, but greedw needs Linux on "
                f"{' or '.join(_MACHINES)}"
            )
        file_system = await connection.run("stat", "-f", "-c", "%T", facts.home)
        return cls(connection, shares_home=file_system.out.strip() in _NETWORK_FILE_SYSTEMS)

    async def exists(self) -> bool:
        """Return whether the environment exists, with any build."""
        return await self._succeeds(self._python, "-I", "-c", "")

    async def has(self, wheel: Wheel) -> bool:
        """Return whether the environment has exactly this build, and all of its dependencies."""
        installed = await self.connection.run(self._python, "-I", "-m", build_wheel.__name__)
        return installed.out == wheel.digest and await self._succeeds(
            self._uv, "pip", "check", "--python", self._python
        )

    def python_text(self) -> str:
        """Describe the Python of a new environment."""
        facts = self.connection.facts
        version = _dotted(facts.python_version)
        if facts.python_version < PYTHON_MIN:
            return f"a newer Python than its {version}, downloaded if necessary"
        return f"its Python {version}" + (
            f" ({facts.python}) and its PyTorch" if facts.has_torch else ""
        )

    async def install(self, wheel: Wheel) -> None:
        """Install a build, replacing any other, and verify its digest.

        Raises:
            DaemonError: a step failed; the message names it.
        """
        uploads = self.directory.with_name("upload")
        try:
            await self._install_from(uploads, wheel)
        except DaemonError:
            with contextlib.suppress(DaemonError):
                await self.connection.run("rm", "-rf", uploads)
            raise
        await self.connection.run("rm", "-rf", uploads)
        installed = await self.connection.run(self._python, "-I", "-m", build_wheel.__name__)
        if installed.check("run the installed greedw") != wheel.digest:
            raise DaemonError(
                f"the files in {self.directory} differ from this machine's build; delete that "
                "directory and try again"
            )
        if self.connection.facts.greedw is None and not self._shares_home:
            # The link is a convenience. ln fails instead of replacing a file.
            await self.connection.run("mkdir", "-p", self._home / ".local" / "bin")
            await self.connection.run("ln", "-s", self.greedw[0], self._home / ".local" / "bin")

    async def _install_from(self, uploads: PurePosixPath, wheel: Wheel) -> None:
        connection, installer = self.connection, self._uv
        exists = await self.exists()
        if not (exists and await self._succeeds(installer, "--version")):
            installer = uploads / "uv"
            binary = await asyncio.to_thread(uv_for, connection.facts.machine)
            await connection.write(installer, binary)
        if not exists:
            await self._create(installer)
        await connection.write(uploads / wheel.file_name, wheel.archive())
        command = (
            *(installer, "pip", "install", "--python", self._python, "--only-binary", ":all:"),
            *("--reinstall-package", DISTRIBUTION, "--directory", uploads, wheel.file_name),
        )
        result = await connection.run(
            *command, "--constraints", "-", stdin=_local_versions(), timeout_s=DOWNLOAD_S
        )
        if "No solution found" in result.err:  # the host's Python or index lacks these versions
            result = await connection.run(*command, timeout_s=DOWNLOAD_S)
        result.check("install greedw's dependencies")

    async def _create(self, installer: PurePosixPath) -> None:
        """Create the environment with the host's ``python3``, or else with a newer Python."""
        facts = self.connection.facts
        command = (installer, "venv", "--no-project", "--clear", self.directory, "--python")
        if facts.python_version >= PYTHON_MIN:
            is_shared = facts.has_torch and not facts.torch_directory
            options = ["--system-site-packages"] if is_shared else []
            result = await self.connection.run(*command, facts.python, *options)
            result.check(f"create the environment {self.directory}")
            if facts.torch_directory:  # a virtual environment cannot be the base of another one
                site = self.directory / f"lib/python{_dotted(facts.python_version)}/site-packages"
                line = f"import site; site.addsitedir({facts.torch_directory!a})\n"
                await self.connection.write(site / "greedw-pytorch.pth", line.encode())
        elif not await self._succeeds(
            *command, f">={_dotted(PYTHON_MIN)}", "--no-python-downloads"
        ):
            version = _dotted(sys.version_info[:2])
            result = await self.connection.run(*command, version, timeout_s=DOWNLOAD_S)
            result.check(f"find Python {_dotted(PYTHON_MIN)} or newer, or download {version}")

    async def _succeeds(self, *command: str | PurePosixPath) -> bool:
        return (await self.connection.run(*command)).code == 0


@cache
def uv_for(machine: str) -> bytes:
    """Return uv's executable for a processor: this machine's, or else one from the package index.

    Raises:
        DaemonError: the executable cannot be read or downloaded.
    """
    try:
        own = Path(uv.find_uv_bin())
        if machine == platform.machine():
            return own.read_bytes()
        with tempfile.TemporaryDirectory() as target:
            command = (
                *(own, "pip", "install", "--python", sys.executable, "--target", target),
                *("--python-platform", f"{machine}-unknown-linux-gnu", "--only-binary", ":all:"),
                f"uv=={metadata.version('uv')}",
            )
            result = subprocess.run(  # noqa: S603 - no shell, and a machine from _MACHINES
                command, capture_output=True, text=True, timeout=DOWNLOAD_S, check=False
            )
            if result.returncode != 0:
                raise DaemonError(f"cannot download uv for {machine}: {cause_in(result.stderr)}")
            return Path(target, "bin", "uv").read_bytes()
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DaemonError(f"cannot get uv for {machine} on this machine: {error}") from error


@cache
def _local_versions() -> str:
    """Return constraints that select this machine's versions of greedw's dependencies."""
    constraints: dict[str, str] = {}
    for distribution in metadata.distributions():
        with contextlib.suppress(InvalidRequirement):
            pin = Requirement(f"{distribution.name}=={distribution.version}".partition("+")[0])
            constraints.setdefault(pin.name, f"{pin}\n")  # the first on the path is imported
    constraints.pop(DISTRIBUTION, None)
    return "".join(constraints.values())


def _dotted(version: tuple[int, int]) -> str:
    return f"{version[0]}.{version[1]}"
