"""The permissions that ``greedw up HOST`` gives. It never widens an earlier choice by default."""

from typing import NamedTuple

import msgspec

from greedw_cli.setup.remote_installation import RemoteInstallation
from greedw_daemon.configuration.program_permission import (
    PACKAGES_SETTING,
    SETTING,
    ProgramPolicy,
)
from greedw_daemon.configuration.sources import DEFAULT
from greedw_p2p.errors import DaemonError


class PermissionChoice(NamedTuple):
    """Whether members may run programs and install packages; None without a choice."""

    programs: bool | None = None
    packages: bool | None = None

    def options(self, stored: "PermissionChoice") -> list[str]:
        """Return the options of ``greedw up`` on a host, for these choices of the command."""
        programs = stored.programs is not False if self.programs is None else self.programs
        packages = self.packages
        if packages is None:
            # --no-programs has withheld the packages too, so --programs restores both.
            is_restored = self.programs and stored.programs is False
            packages = programs and bool(is_restored or stored.packages is not False)
        return [f"--{'' if programs else 'no-'}programs", f"--{'' if packages else 'no-'}packages"]


class _Setting(msgspec.Struct, frozen=True):
    value: str | None
    origin: str


class _Settings(msgspec.Struct, frozen=True):
    settings: dict[str, _Setting]

    def choice(self, name: str, allowed: str) -> bool | None:
        setting = self.settings[name]
        return None if setting.origin == DEFAULT else setting.value == allowed


async def stored_permissions(installation: RemoteInstallation) -> PermissionChoice:
    """Return the earlier choices on a host that has this build; raises DaemonError."""
    result = await installation.connection.run(*installation.show_settings)
    try:
        shown = msgspec.json.decode(result.check("read the settings"), type=_Settings)
    except msgspec.DecodeError as error:
        raise DaemonError(f"cannot read the settings of the host: {error}") from error
    programs = shown.choice(SETTING, ProgramPolicy.MEMBERS)
    return PermissionChoice(programs, shown.choice(PACKAGES_SETTING, "true"))
