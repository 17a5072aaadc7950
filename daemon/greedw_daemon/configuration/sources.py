"""Sources of settings, by precedence: options, environment, user file, system file.

Both files are named ``greedw.toml``; GREEDW_CONFIG names a file that is read instead of them.
Values stored at the node's last start have lower precedence than all of these (``last_start.py``).
"""

import difflib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import platformdirs

from greedw_daemon.configuration.option_file import OptionFile
from greedw_p2p.errors import ConfigError

CONFIG_VARIABLE: Final = "GREEDW_CONFIG"
JOIN_VARIABLE: Final = "GREEDW_JOIN"
"""The token for ``greedw up``."""

ROLE_VARIABLE: Final = "GREEDW_NODE_ROLE"
"""Set by greedw for the daemons that it starts (``secondary_role.py``)."""

_PREFIX: Final = "GREEDW_"
_OTHER_VARIABLES: Final = frozenset({
    CONFIG_VARIABLE, JOIN_VARIABLE, "GREEDW_DIE_WITH_PARENT", "GREEDW_FUZZ", "GREEDW_HARNESS",
    "GREEDW_LAB", "GREEDW_LAB_DIR", "GREEDW_TEST_WORKER_FAULT", ROLE_VARIABLE, "GREEDW_GPU_TURNS",
})  # fmt: skip
"""Environment variables of greedw, its lab and its tests that are not settings."""

SYSTEM_FILE: Final = Path("/etc/greedw/greedw.toml")

DEFAULT: Final = "default"
"""Origin of a value that was not configured."""


@dataclass(frozen=True, slots=True)
class RawSetting:
    """The unvalidated value of a setting, with its origin."""

    text: str
    origin: str
    """Source of the value: ``--listen``, ``GREEDW_LISTEN``, a file and line, or ``DEFAULT``."""

    subject: str
    """Prefix of error messages about the value."""

    base_dir: Path = Path()
    """Base directory for relative paths."""

    toml_value: str | float | None = None
    """Typed TOML value, which distinguishes true from "true"; None for text-only sources."""


def describe_settings(
    raw_settings: Mapping[str, RawSetting | None],
) -> dict[str, dict[str, str | None]]:
    """Return each setting's value and origin as JSON-compatible data."""
    return {
        name: {"value": None, "origin": DEFAULT}
        if raw is None
        else {"value": raw.text, "origin": raw.origin}
        for name, raw in raw_settings.items()
    }


def user_directory(find: Callable[..., str]) -> Path:
    """Return a per-user greedw directory; ``find`` is a platformdirs function.

    In a container, a process may run as a user with no passwd entry and no home directory. HOME is
    then set to ``/``, as Docker does, and child processes inherit it.
    """
    with suppress(RuntimeError):
        found = Path(find("greedw", appauthor=False))
        if found.parts[0] != "~":  # older versions of platformdirs leave ~ unexpanded
            return found
    os.environ["HOME"] = "/"
    return Path(find("greedw", appauthor=False))


def user_file() -> Path:
    """Return the path of the user's settings file, which may not exist."""
    return user_directory(platformdirs.user_config_dir) / "greedw.toml"


def settings_files(environment: Mapping[str, str]) -> list[Path]:
    """Return the settings files, highest precedence first. GREEDW_CONFIG's file must exist."""
    if chosen := environment.get(CONFIG_VARIABLE, ""):
        return [Path(chosen)]
    return [path for path in (user_file(), SYSTEM_FILE) if _exists(path)]


def variable_of(name: str) -> str:
    """Return the name of a setting's environment variable."""
    return _PREFIX + name.upper().replace("-", "_")


def unknown_variables(names: Sequence[str], environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each GREEDW_ variable that greedw does not read.

    These are not errors, because other software may also define such variables: Kubernetes derives
    variable names from service names.
    """
    known = _OTHER_VARIABLES.union(map(variable_of, names))
    for variable, text in environment.items():
        if text and variable.startswith(_PREFIX) and variable not in known:
            nearest = difflib.get_close_matches(variable, sorted(known), n=1)
            suggestion = f"; did you mean {nearest[0]}?" if nearest else ""
            yield f"there is no setting for the variable {variable}{suggestion}"


def gather(
    names: Sequence[str], options: Mapping[str, str], environment: Mapping[str, str]
) -> dict[str, RawSetting]:
    """Return the raw values of all configured settings. Empty variables are ignored.

    Raises:
        ConfigError: a file is invalid.
    """
    raw_settings: dict[str, RawSetting] = {}
    for path in reversed(settings_files(environment)):
        raw_settings |= _read_settings_file(path, names)
    for name in names:
        variable = variable_of(name)
        if text := environment.get(variable, ""):
            raw_settings[name] = RawSetting(text, variable, variable)
    for name, text in options.items():
        raw_settings[name] = RawSetting(text, f"--{name}", f"--{name}")
    return raw_settings


def _read_settings_file(path: Path, names: Sequence[str]) -> dict[str, RawSetting]:
    file = OptionFile(path, names)
    raw_settings: dict[str, RawSetting] = {}
    for name, value in file.values.items():
        origin = file.location_of(name)
        subject = f"{origin}: {name}"
        if not isinstance(value, str | int | float):  # bool is a subclass of int
            raise ConfigError(f"{subject} takes a string, a number, true or false")
        text = str(value).lower() if isinstance(value, bool) else str(value)
        raw_settings[name] = RawSetting(text, origin, subject, path.absolute().parent, value)
    return raw_settings


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError:  # another user's home directory, which does not apply to this process
        return False
