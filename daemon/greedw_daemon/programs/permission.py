"""The program permission: whether this machine runs programs that other members submit.

A second permission lets this machine install the packages of programs. Each comes from the settings
or from a command by the machine's owner.
"""

from collections.abc import Callable

from greedw_daemon.configuration.program_permission import ProgramPolicy, write_program_permission
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import ConfigError

log = get_logger()


class ProgramPermission:
    """The current program permission. Revoking it does not stop running workers."""

    def __init__(self, settings: Settings, read: Callable[[], Settings]) -> None:
        """Initialize from the settings; ``read`` reloads them."""
        self.apply(settings)
        self._state_dir = settings.state_dir
        self._read = read

    def apply(self, settings: Settings) -> None:
        """Take both permissions from the settings."""
        self.programs = ProgramPolicy(settings.programs)
        self.installs_packages = settings.install_packages

    def allows_members(self) -> bool:
        """Return whether programs started by other members may run on this machine."""
        return self.programs is ProgramPolicy.MEMBERS

    def reload(self) -> None:
        """Reload the permission; if the settings are unreadable, deny other members' programs."""
        try:
            self.apply(self._read())
        except ConfigError as error:
            self.programs, self.installs_packages = ProgramPolicy.OWN, False
            log.warning("programs of members do not run here", reason=str(error), hint=error.hint)

    def update(self, *, programs: bool | None = None, packages: bool | None = None) -> None:
        """Store the permission given in a call, if any. An explicit setting takes precedence."""
        if programs is None and packages is None:
            return
        write_program_permission(self._state_dir, allowed=programs, packages=packages)
        self.reload()
        log.info(
            "programs that may run here", of=self.programs.value, packages=self.installs_packages
        )
