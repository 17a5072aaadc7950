"""The systemd user service that runs the daemon of ``greedw up``, one per state directory."""

import os
import re
import resource
import shlex
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.machine import service
from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.system import proc_files
from greedw_daemon.system.log_file import DAEMON_LOG
from greedw_daemon.system.user_session import enable_lingering, output_of, user_name
from greedw_p2p.errors import DaemonError, StateDirError

SCRIPT: Final = "service.sh"
"""The file in the state directory that starts the daemon. It may have a proxy's password."""

_TEMPORARY: Final = ("/tmp", "/var/tmp", "/run/user", "/dev/shm")  # noqa: S108


class UserService:
    """The service of a state directory, whether or not it is installed.

    Its methods raise DaemonError if systemd fails.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory.absolute()
        self._script = self._directory / SCRIPT
        self.unit: Final = service.up_unit_path(directory)

    def install(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Write the service and enable it for the next boot, without starting it.

        Raises:
            DaemonError: no service is possible; the hint is the remedy.
        """
        self._check_directory()
        enable_lingering()
        try:
            service.write_public(self.unit, self._unit_text())
            write_file(self._script, _script_text(self._directory, command, environment))
            self._systemctl("enable")  # also reloads the units
        except (DaemonError, StateDirError) as error:
            with suppress(DaemonError):
                self.remove()
            raise DaemonError(str(error), hint="Remove the cause, and repeat greedw up") from error

    def start(self) -> None:
        """Start the service, without waiting for the daemon."""
        with suppress(DaemonError):  # failed starts count toward systemd's rate limit
            self._systemctl("reset-failed")
        if self._properties().get("SubState") == "auto-restart":
            self._systemctl("stop")
        self._systemctl("start", "--no-block")

    def exit_code(self) -> int | None:
        """Return the exit code of the started daemon, or None until it has exited."""
        found = self._properties()
        has_exited = found.get("MainPID") == "0" and not found.get("Job")
        return int(found["ExecMainStatus"]) if has_exited else None

    def runs(self, pid: int) -> bool:
        """Return whether a process belongs to the service."""
        return proc_files.is_in_unit(pid, self.unit.name)

    def check(self) -> None:
        """Make sure that the installed service still starts at boot."""
        enable_lingering()
        self._systemctl("enable")

    def stop(self) -> None:
        """Stop the service and cancel a pending restart, if systemd is reachable."""
        if os.path.exists(self.unit):
            with suppress(DaemonError):
                self._systemctl("stop")

    def remove(self) -> bool:
        """Delete the service, also if systemd is unreachable; return whether it was installed."""
        if not os.path.exists(self.unit):
            return False
        self.stop()
        links = self.unit.parent.glob(f"*.wants/{self.unit.name}")
        for path in (self._script, *links, self.unit):
            try:
                path.unlink(missing_ok=True)
            except OSError as error:
                raise DaemonError(f"cannot remove {path}: {error.strerror}") from error
        for arguments in (("reset-failed", self.unit.name), ("daemon-reload",)):
            with suppress(DaemonError):
                output_of(("systemctl", "--user", *arguments))
        return True

    def _check_directory(self) -> None:
        directory, other = self._directory.resolve(), "Choose another one with --state-dir"
        temporary = [Path(path).resolve() for path in (*_TEMPORARY, tempfile.gettempdir())]
        # TMPDIR may be the account's home. HOME does not count, because tests set it.
        own = os.path.realpath(os.path.expanduser(f"~{user_name()}/.local/share"))
        is_in_home = directory.is_relative_to(own)
        if not is_in_home and any(map(directory.is_relative_to, temporary)):
            raise DaemonError("its state directory is temporary", hint=other)
        if not str(self._directory).isprintable():
            raise DaemonError("systemd cannot read the name of its state directory", hint=other)
        if command := service.enable_command_for(directory):
            raise DaemonError(
                "it runs outside the service that is installed for its state directory",
                hint=f"Run greedw shutdown, and then {command}",
            )

    def _unit_text(self) -> str:
        # Hosts with a shared home directory see each other's units.
        conditions = (
            f"ConditionHost={service.host_id()}\n"
            f"ConditionPathExists={str(self._script).replace('%', '%%')}\n"
        )
        files = f"LimitNOFILE={':'.join(map(str, resource.getrlimit(resource.RLIMIT_NOFILE)))}\n"
        nice = f"Nice={os.nice(0)}\n" if os.nice(0) > 0 else ""
        cpus = f"CPUAffinity={proc_files.restricted_processors()}\n"
        text = service.unit_text("greedwd-up.service", Path("/bin/sh"), str(self._script))
        text = text.replace("\n[Service]\n", f"{conditions}\n[Service]\n")
        return text.replace("\n[Install]\n", f"{files}{nice}{cpus}\n[Install]\n")

    def _properties(self) -> dict[str, str]:
        shown = self._systemctl("show", "--property=MainPID,Job,SubState,ExecMainStatus")
        return dict(re.findall(r"(?m)^(\w+)=(.*)$", shown))

    def _systemctl(self, *arguments: str) -> str:
        return output_of(("systemctl", "--user", *arguments, self.unit.name))


def _script_text(directory: Path, command: Sequence[str], environment: Mapping[str, str]) -> bytes:
    """Return a shell script that becomes the daemon.

    Unlike systemd's ``EnvironmentFile``, a script can hold any bytes. The values never appear in a
    command line, where other users could read them.
    """
    umask = os.umask(0o077)
    os.umask(umask)
    lines = [
        "# Written by greedw up, for its systemd user service.",
        f"cd {shlex.quote(str(directory))} || exit",
        "umask 077",
        f"exec >>{DAEMON_LOG} 2>&1",
        f"umask {umask:03o}",
        # With "command", a variable that is read-only in this shell does not end the script.
        *(
            f"command export {name}={shlex.quote(value)}"
            for name, value in environment.items()
            if name.isascii() and name.isidentifier()
        ),
        f"exec {shlex.join(command)}",
    ]
    return os.fsencode("".join(f"{line}\n" for line in lines))
