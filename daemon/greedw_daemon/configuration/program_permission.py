"""Persistent permissions to run other members' programs and to install packages on this machine.

An option, an environment variable or a settings file takes precedence. The stored permissions
apply to the node's current cluster and are deleted when the node leaves it.
"""

from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.cluster.state_dir import PROGRAM_PERMISSION, SCHEMA
from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.configuration.sources import RawSetting
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import StateDirError

SETTING: Final = "programs"
PACKAGES_SETTING: Final = "install-packages"

log = get_logger()


class ProgramPolicy(StrEnum):
    """Programs that a machine runs: only those started on it, or those of any member."""

    OWN = "own"
    MEMBERS = "members"


class _StoredPermission(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True
):
    """The owner's answers; None if a permission has never been set."""

    schema: int
    programs: ProgramPolicy | None = None
    packages: bool | None = None


def read_program_permission(
    directory: Path, raw_settings: Mapping[str, RawSetting]
) -> dict[str, RawSetting]:
    """Return the stored permissions as settings, except those that are already given."""
    if SETTING in raw_settings and PACKAGES_SETTING in raw_settings:
        return {}
    path = directory / PROGRAM_PERMISSION
    stored = _read(path)
    return {
        name: RawSetting(str(value).lower(), str(path), f"{path}: {name}")
        for name, value in ((SETTING, stored.programs), (PACKAGES_SETTING, stored.packages))
        if value is not None and name not in raw_settings
    }


def write_program_permission(
    directory: Path, *, allowed: bool | None, packages: bool | None = None
) -> None:
    """Durably store the permissions to run members' programs and to install packages.

    None leaves a permission unchanged.
    """
    path = directory / PROGRAM_PERMISSION
    stored = _read(path)
    policy = ProgramPolicy.MEMBERS if allowed else ProgramPolicy.OWN
    changed = _StoredPermission(
        SCHEMA,
        stored.programs if allowed is None else policy,
        stored.packages if packages is None else packages,
    )
    write_file(path, msgspec.json.encode(changed) + b"\n")


def _read(path: Path) -> _StoredPermission:
    """Return the stored permissions. A damaged file grants none."""
    try:
        if (data := read_file(path)) is not None:
            return msgspec.json.decode(data, type=_StoredPermission)
    except StateDirError as error:
        # These errors mean that the node does not belong to this user.
        if not isinstance(error.__cause__, PermissionError | NotADirectoryError):
            raise
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        log.warning(
            "consent lost, so no other member's programs run here",
            reason=f"{path} is damaged: {error}",
            hint="grant the permission again: greedw up --programs",
        )
    return _StoredPermission(SCHEMA)
