"""Persistent permission to run other members' programs on this machine.

An option, an environment variable or a settings file takes precedence. The stored permission
applies to the node's current cluster and is deleted when the node leaves it.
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

log = get_logger()


class ProgramPolicy(StrEnum):
    """Programs that a machine runs: only those started on it, or those of any member."""

    OWN = "own"
    MEMBERS = "members"


class _StoredPermission(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    schema: int
    programs: ProgramPolicy


def read_program_permission(
    directory: Path, raw_settings: Mapping[str, RawSetting]
) -> dict[str, RawSetting]:
    """Return the stored permission as a setting, unless the setting is already given.

    A damaged file grants no permission.
    """
    if SETTING in raw_settings:
        return {}
    path = directory / PROGRAM_PERMISSION
    try:
        data = read_file(path)
        if data is None:
            return {}
        programs = msgspec.json.decode(data, type=_StoredPermission).programs
    except StateDirError as error:
        if isinstance(error.__cause__, PermissionError | NotADirectoryError):
            return {}  # the node does not belong to this user
        raise
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        log.warning(
            "consent lost, so no other member's programs run here",
            reason=f"{path} is damaged: {error}",
            hint="grant the permission again: greedw join --programs",
        )
        return {}
    return {SETTING: RawSetting(programs, str(path), f"{path}: {SETTING}")}


def write_program_permission(directory: Path, *, allowed: bool) -> None:
    """Durably store whether other members' programs may run on this machine."""
    programs = ProgramPolicy.MEMBERS if allowed else ProgramPolicy.OWN
    write_file(
        directory / PROGRAM_PERMISSION,
        msgspec.json.encode(_StoredPermission(SCHEMA, programs)) + b"\n",
    )
