"""One login on a host through the system's ``ssh``, with the user's keys and configuration.

The only text that a shell interprets is the constant ``_REMOTE_COMMAND``. It starts
``remote_runner.py``, which receives paths, files and tokens on its standard input.
"""

import asyncio
import contextlib
import json
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, TypeVar

import msgspec

from greedw_cli.setup import remote_runner
from greedw_p2p.errors import DaemonError, Exit

LOGIN_S: Final = 45.0
PROMPTED_LOGIN_S: Final = 300.0
"""Timeout of a login in which the user confirms a host key or types a password."""

COMMAND_S: Final = 120.0
UPLOAD_S: Final = 900.0
"""Timeout of an upload. The largest file is uv, with 20 MB after compression."""

_RESPONSE_S: Final = 30.0
"""Time for the runner to report that a command has timed out."""

_EXIT_S: Final = 3.0
_RESPONSE_BYTES_MAX: Final = 1 << 20
_CAUSE_LINES: Final = 6

_REMOTE_COMMAND: Final = (
    "python3 -I -c 'import sys; stream = sys.stdin.buffer; "
    "exec(stream.read(int(stream.readline())))'"
)
"""The command for the login shell. Its quoting means the same in sh, csh and fish."""

_SSH_OPTIONS: Final = (
    "ClearAllForwardings=yes",
    "Compression=yes",
    "ConnectTimeout=15",
    "ForwardAgent=no",  # the daemon, and members' programs, would inherit the agent's socket
    "ForwardX11=no",
    "RemoteCommand=none",
    "RequestTTY=no",
    "ServerAliveInterval=15",
)

_USER: Final = r"(\w[\w.@-]*@)?"
_NAME: Final = r"\w[\w.-]*"
_IPV6: Final = r"[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*(%\w+)?"
_DESTINATION: Final = re.compile(
    rf"{_USER}({_NAME}|{_IPV6})|ssh://{_USER}{_NAME}(:\d+)?", flags=re.ASCII
)
"""The accepted destinations. ssh substitutes the user and the host into the shell commands of
``ProxyCommand`` and ``Match exec``, so both must be free of shell syntax."""

_NEEDS_PROMPT: Final = re.compile(r"Host key verification failed|Permission denied \(")
_SSH_FAILED: Final = 255

ResponseT = TypeVar("ResponseT")


class HostFacts(msgspec.Struct, frozen=True):
    """A host's properties. ``greedw`` is the path of that command, if it is on the host's PATH."""

    system: str
    machine: str
    hostname: str
    home: str
    python: str
    python_version: tuple[int, int]
    has_torch: bool
    greedw: str | None
    torch_directory: str = ""
    """The directory that contains PyTorch, if ``python`` belongs to a virtual environment."""


class RemoteOutput(msgspec.Struct, frozen=True):
    """The exit code of a command on a host, and the end of its output."""

    code: int
    out: str = ""
    err: str = ""

    def check(self, action: str) -> str:
        """Return the standard output; raise ``DaemonError`` if the command failed at ``action``."""
        if self.code != 0:
            raise DaemonError(f"cannot {action}: {cause_in(self.err) or f'exit code {self.code}'}")
        return self.out


class PromptNeededError(DaemonError):
    """A login failed, but may succeed if ssh can ask for a password or about the host's key."""


def check_hosts(hosts: Sequence[str]) -> None:
    """Check that ssh is installed, and that each host is a plain ssh destination.

    Raises:
        DaemonError: ssh is missing, or a host's name is invalid.
    """
    for host in hosts:
        if not _DESTINATION.fullmatch(host):
            raise DaemonError(
                f"{host!r} is not a host name",
                hint="use HOST, USER@HOST, ssh://USER@HOST:PORT or a Host of ~/.ssh/config",
                exit_code=Exit.WRONG_USAGE,
            )
    if shutil.which("ssh") is None:
        raise DaemonError(
            "this machine has no ssh command",
            hint="install OpenSSH's client (openssh-client on Debian and Ubuntu)",
        )


def host_addresses(hosts: Sequence[str]) -> list[str]:
    """Return an IP address of each host that ssh would dial directly, and whose name resolves."""
    addresses: list[str] = []
    for host in hosts:
        with contextlib.suppress(OSError, UnicodeError, subprocess.SubprocessError):
            command = ("ssh", "-G", "--", host)
            output = subprocess.check_output(  # noqa: S603 - no shell
                command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=LOGIN_S
            )
            lines = (line.partition(" ") for line in output.decode().splitlines())
            settings = {name: value for name, _, value in lines}
            if not settings.keys() & {"proxycommand", "proxyjump"}:
                found = socket.getaddrinfo(settings.get("hostname", host), None)
                addresses.append(str(min(found)[4][0]))  # IPv4 before IPv6
    return addresses


def cause_in(output: str) -> str:
    """Return a failed command's error output as one line, from its last ``error:``, if any."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    starts = [number for number, line in enumerate(lines) if line.startswith("error: ")]
    shown = lines[starts[-1] :] if starts else lines[-_CAUSE_LINES:]
    return " / ".join(shown).removeprefix("error: ")


class SshConnection:
    """A connection to the runner on one host. Each method raises ``DaemonError`` if it breaks."""

    facts: HostFacts
    """The host's properties, which ``open`` sets."""

    _process: asyncio.subprocess.Process | None = None

    def __init__(self, host: str) -> None:
        """Prepare a connection to a host that has passed ``check_hosts``; ``close`` releases it."""
        self.host: Final = host
        # A file instead of a pipe, because the background process of ControlPersist keeps it open.
        self._errors = tempfile.TemporaryFile("a+b")  # noqa: SIM115 - open until close()

    async def open(self, *, may_prompt: bool = False) -> None:
        """Log in and start the runner. A failed login can be repeated.

        Raises:
            PromptNeededError: the host's key is unknown, or the host refuses the user's keys.
        """
        self._errors.truncate(0)
        options = _SSH_OPTIONS if may_prompt else (*_SSH_OPTIONS, "BatchMode=yes")
        self._process = await asyncio.create_subprocess_exec(
            *("ssh", *(f"-o{option}" for option in options), "--", self.host, _REMOTE_COMMAND),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=self._errors,
            limit=_RESPONSE_BYTES_MAX,
            start_new_session=not may_prompt,  # a jump host's ssh does not inherit BatchMode
        )
        source = await asyncio.to_thread(Path(remote_runner.__file__).read_bytes)
        timeout_s = PROMPTED_LOGIN_S if may_prompt else LOGIN_S
        self.facts = await self._exchange(b"%d\n%b" % (len(source), source), HostFacts, timeout_s)

    async def run(
        self, *command: str | PurePosixPath, stdin: str = "", timeout_s: float = COMMAND_S
    ) -> RemoteOutput:
        """Run a command on the host, in the user's home directory."""
        request = {"command": [str(argument) for argument in command], "timeout_s": timeout_s}
        return await self._request(request, stdin.encode(), timeout_s + _RESPONSE_S)

    async def write(self, path: PurePosixPath, content: bytes) -> None:
        """Create a file and its directory on the host."""
        (await self._request({"path": str(path)}, content, UPLOAD_S)).check(f"write {path}")

    async def close(self) -> None:
        """End the login. A command that is still running on the host runs to its end."""
        await self._end_process()
        self._errors.close()

    async def _request(
        self, request: Mapping[str, object], content: bytes, timeout_s: float
    ) -> RemoteOutput:
        header = json.dumps({**request, "size": len(content)}).encode()
        return await self._exchange(b"%b\n%b" % (header, content), RemoteOutput, timeout_s)

    async def _exchange(self, message: bytes, kind: type[ResponseT], timeout_s: float) -> ResponseT:
        process, marker = self._process, remote_runner.MARKER.encode()
        if process is None:
            raise DaemonError("the connection is closed")
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(message)
        try:
            async with asyncio.timeout(timeout_s):
                async for line in process.stdout:
                    if line.startswith(marker):
                        # Unlike msgspec, json accepts the surrogates of a path that is not UTF-8.
                        return msgspec.convert(json.loads(line.removeprefix(marker)), kind)
        except TimeoutError:
            await self._end_process()
            raise DaemonError(f"the host did not respond within {timeout_s:.0f} s") from None
        except (ValueError, msgspec.ValidationError) as error:
            raise DaemonError(f"the host's response is malformed: {error}") from error
        await self._end_process()
        raise self._exit_error(process.returncode)

    def _exit_error(self, code: int | None) -> DaemonError:
        self._errors.seek(0)
        output = self._errors.read().decode(errors="replace")
        cause = cause_in(output) or f"exit code {code}"
        if code != _SSH_FAILED:
            return DaemonError(f"cannot run python3 (3.6 or newer) on the host: {cause}")
        if _NEEDS_PROMPT.search(output):
            return PromptNeededError(
                f"cannot log in: {cause} Check that this works: ssh {self.host}"
            )
        return DaemonError(f"the connection failed: {cause}")

    async def _end_process(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        assert process.stdin is not None
        process.stdin.close()
        for stop in (process.terminate, process.kill):
            try:
                await asyncio.wait_for(process.wait(), _EXIT_S)
            except TimeoutError:
                with contextlib.suppress(ProcessLookupError):
                    stop()
