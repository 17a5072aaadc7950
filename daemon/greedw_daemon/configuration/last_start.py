"""The address that a node was given at its last start, stored so that a restart reuses it.

A command-line option lasts for one run. A member restarted without the option would listen on
loopback, where no peer can reach it. Values from a settings file are not stored, because the file
is read at every start and removing its line must restore the default.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.cluster.state_dir import IDENTITY, SCHEMA, Identity, clean_name
from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.configuration.sources import CONFIG_VARIABLE, DEFAULT, RawSetting
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import ConfigError, StateDirError

ADDRESS: Final = "address.json"

log = get_logger()


class LastAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The stored settings as raw strings; None where a value need not be stored."""

    schema: int
    listen: str | None
    advertise: str | None


_EMPTY: Final = LastAddress(SCHEMA, None, None)


def read_last_start(
    directory: Path, raw_settings: Mapping[str, RawSetting], environment: Mapping[str, str]
) -> dict[str, RawSetting]:
    """Return the stored name and addresses for the settings that are not given.

    If this user cannot read the directory, the node belongs to another user and the result is
    empty.

    Raises:
        ConfigError: the address file is needed and is damaged.
    """
    stored_settings = _stored_name(directory) if "name" not in raw_settings else {}
    listen = raw_settings.get("listen")
    if listen is not None and not _is_from_standard_file(listen, environment):
        return stored_settings  # the stored advertised address belongs to the old listen address
    last = _last_address(directory)
    for name, text in (("listen", last.listen), ("advertise", last.advertise)):
        if text is not None and name not in raw_settings:
            origin = str(directory / ADDRESS)
            stored_settings[name] = RawSetting(text, origin, f"{origin}: {name}")
    return stored_settings


def save_last_start(
    directory: Path, raw_settings: Mapping[str, RawSetting | None], environment: Mapping[str, str]
) -> None:
    """Store the addresses that the next start would not get from a file. Failure is logged."""
    texts = (
        None
        if raw is None or raw.origin == DEFAULT or _is_from_standard_file(raw, environment)
        else raw.text
        for raw in (raw_settings["listen"], raw_settings["advertise"])
    )
    address = LastAddress(SCHEMA, *texts)
    path, data = directory / ADDRESS, msgspec.json.encode(address) + b"\n"
    try:
        stored_data = read_file(path)
        if stored_data != data and (stored_data is not None or address != _EMPTY):
            write_file(path, data)
    except StateDirError as error:  # a failed write must not prevent the daemon from starting
        log.warning("address not remembered for the next start", reason=str(error), hint=error.hint)


def _is_from_standard_file(raw: RawSetting, environment: Mapping[str, str]) -> bool:
    """Return whether the value comes from a settings file that every start reads."""
    return raw.toml_value is not None and not environment.get(CONFIG_VARIABLE)


def _last_address(directory: Path) -> LastAddress:
    path = directory / ADDRESS
    try:
        data = _read(path)
        return _EMPTY if data is None else msgspec.json.decode(data, type=LastAddress)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"{path} is damaged: {error}",
            hint="specify the listen address, as in greedwd --listen 0.0.0.0, to rewrite the file",
        ) from error


def _stored_name(directory: Path) -> dict[str, RawSetting]:
    """Return the stored node name. Errors in the file are left for ``StateDir`` to report."""
    path = directory / IDENTITY
    try:
        data = _read(path)
        name = "" if data is None else msgspec.json.decode(data, type=Identity).name
    except (msgspec.DecodeError, UnicodeDecodeError, StateDirError):
        return {}
    is_valid = bool(name) and clean_name(name) == name
    return {"name": RawSetting(name, str(path), f"{path}: name")} if is_valid else {}


def _read(path: Path) -> bytes | None:
    try:
        return read_file(path)
    except StateDirError as error:
        if isinstance(error.__cause__, PermissionError | NotADirectoryError):
            return None
        raise
