"""The settings of ``greedwd``, each with its parser, help text and default.

To add a setting, add a field to ``Settings``. Its option, environment variable, key in
``greedw.toml`` and row in ``greedw config show`` are derived from the field. It must also be
documented in ``docs/configuration.md``.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints

import platformdirs

from greedw_daemon.cluster.state_dir import clean_name
from greedw_daemon.configuration.data_limits import DataLimits, default_free_bytes
from greedw_daemon.configuration.last_start import read_last_start
from greedw_daemon.configuration.program_permission import ProgramPolicy, read_program_permission
from greedw_daemon.configuration.sources import DEFAULT, RawSetting, gather, user_directory
from greedw_daemon.network.addresses import (
    DEFAULT_PORT,
    is_loopback,
    parse_advertised,
    parse_listen,
    resolve_name,
)
from greedw_daemon.system.cgroup_limits import processors
from greedw_daemon.system.log_setup import FORMATS, LEVELS
from greedw_daemon.system.throttle import Hours, parse_hours, parse_percent
from greedw_daemon.worker.resources import AUTO, WorkerResources
from greedw_p2p.errors import ConfigError
from greedw_p2p.limits import CHECKPOINTS_KEPT
from greedw_p2p.sizes import parse_size

KEEP_CHECKPOINTS_MAX: Final = 1000
THREADS_MAX: Final = 256
LOADERS_MAX: Final = 64
DAYS_MAX: Final = 36_500
DAY_S: Final = 86_400

_DEVICE_INDEX_MAX: Final = 127
"""PyTorch stores a device's index in a signed byte."""

_BOOLEANS: Final = {
    "1": True, "true": True, "yes": True, "on": True,
    "0": False, "false": False, "no": False, "off": False,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Setting:
    """Parser, help text and default of one setting."""

    read: Callable[[RawSetting], Any]
    """Parser that converts the raw value, or raises ``ConfigError``."""

    help: str
    metavar: str = ""
    """Placeholder for the value in the help. An option without one is a boolean flag."""

    default: str | None = None
    """Default as a raw string; None if the setting has no default."""

    reloads: bool = False
    """Whether a running daemon applies a new value on SIGHUP."""


def parse_directory(text: str, subject: str) -> Path:
    """Parse a directory path given by the user, expanding a leading ``~``.

    Raises:
        ConfigError: the text is empty, which would select the working directory, or the home
            directory is unknown.
    """
    if not text.strip():
        raise ConfigError(f"{subject} is empty", hint="specify a directory, or omit the setting")
    try:
        return Path(text).expanduser()
    except RuntimeError:
        raise ConfigError(
            f"{subject} {text!r} starts with a home directory that is unknown on this machine",
            hint="check the user name after ~, or use an absolute path",
        ) from None


def _directory(raw: RawSetting) -> Path:
    return raw.base_dir / parse_directory(raw.text, raw.subject)


def _listen(raw: RawSetting) -> tuple[str, int]:
    return parse_listen(resolve_name(raw.text, raw.subject), raw.subject)


def _advertised(raw: RawSetting) -> str:
    numeric = resolve_name(raw.text, raw.subject)
    parse_advertised(numeric, raw.subject)
    return numeric


def _boolean(raw: RawSetting) -> bool:
    if raw.toml_value is not None and not isinstance(raw.toml_value, bool):
        raise ConfigError(f"{raw.subject} takes true or false, not {raw.toml_value!r}")
    enabled = _BOOLEANS.get(raw.text.strip().lower())
    if enabled is None:
        raise ConfigError(f"{raw.subject} {raw.text!r} is neither yes nor no", hint="use 1 or 0")
    return enabled


def _name(raw: RawSetting) -> str:
    if not raw.text or clean_name(raw.text) != raw.text:
        raise ConfigError(
            f"{raw.subject} {raw.text!r} is not a valid node name",
            hint="use 1 to 64 letters, digits, and . _ + -",
        )
    return raw.text


def _one_of(allowed: Sequence[str]) -> Callable[[RawSetting], str]:
    def read(raw: RawSetting) -> str:
        if raw.text.lower() not in allowed:
            hint = f"one of: {', '.join(allowed)}"
            raise ConfigError(f"{raw.subject} {raw.text!r} is not known", hint=hint)
        return raw.text.lower()

    return read


def _integer(minimum: int, maximum: int, suffix: str = "") -> Callable[[RawSetting], int]:
    def read(raw: RawSetting) -> int:
        text = raw.text
        if not text.isascii() or not text.isdigit() or not minimum <= int(text) <= maximum:
            problem = f"not an integer from {minimum} to {maximum}{suffix}"
            raise ConfigError(f"{raw.subject} {text!r} is {problem}")
        return int(text)

    return read


def _integer_or_auto(
    minimum: int, maximum: int, auto: Callable[[], int]
) -> Callable[[RawSetting], int]:
    parse_integer = _integer(minimum, maximum, f" or {AUTO}")

    def read(raw: RawSetting) -> int:
        return auto() if raw.text.lower() == AUTO else parse_integer(raw)

    return read


def _size(raw: RawSetting) -> int:
    try:
        return parse_size(raw.text)
    except ValueError as error:
        raise ConfigError(f"{raw.subject}: {error}") from None


def parse_device(raw: RawSetting) -> str:
    """Return a valid device name; raises ConfigError."""
    match = re.fullmatch(rf"{AUTO}|cpu|mps|(?:cuda|xpu)(?::(0|[1-9][0-9]{{0,2}}))?", raw.text)
    if match is None or int(match[1] or 0) > _DEVICE_INDEX_MAX:
        raise ConfigError(
            f"{raw.subject} {raw.text!r} is not a valid device",
            hint=(
                "use auto, cpu, cuda (NVIDIA and AMD), xpu (Intel) or mps; cuda and xpu take an "
                f"index from 0 to {_DEVICE_INDEX_MAX}, as in cuda:0"
            ),
        )
    return raw.text


def _python(raw: RawSetting) -> str:
    # Do not resolve symlinks: the location of the link selects the virtual environment.
    return str(Path.cwd() / raw.base_dir / parse_directory(raw.text, raw.subject))


def _share(raw: RawSetting) -> int:
    try:
        return parse_percent(raw.text)
    except ValueError:
        raise ConfigError(
            f"{raw.subject} {raw.text!r} is not a number from 0 to 1", hint="0.5 is half"
        ) from None


def _hours(raw: RawSetting) -> tuple[Hours, ...]:
    try:
        return parse_hours(raw.text)
    except ValueError:
        raise ConfigError(
            f"{raw.subject} {raw.text!r} is not a list of time ranges, each with a share from 0 "
            "to 1",
            hint="for example '08:00-18:00 = 0.25, 18:00-22:00 = 0.5'",
        ) from None


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated settings of one daemon."""

    state_dir: Annotated[
        Path,
        Setting(
            _directory,
            "state directory: identity, checkpoints, control socket",
            "DIR",
            str(user_directory(platformdirs.user_data_dir)),
        ),
    ]
    listen: Annotated[
        tuple[str, int],
        Setting(
            _listen,
            "address, host name or interface name, and TCP port to listen on; port 0 picks a free "
            "port and reuses it after a restart if it is still free",
            "HOST:PORT",
            f"127.0.0.1:{DEFAULT_PORT}",
        ),
    ]
    advertise: Annotated[
        str | None,
        Setting(
            _advertised,
            "address to advertise to peers, if it differs from the listen address",
            "HOST:PORT",
        ),
    ]
    insecure: Annotated[
        bool,
        Setting(
            _boolean,
            "use plain TCP between machines: no encryption, and anyone can join",
            default="false",
        ),
    ]
    name: Annotated[
        str | None, Setting(_name, "name of this node (default: the host name)", "NAME")
    ]
    log_format: Annotated[
        str,
        Setting(
            _one_of(FORMATS),
            "log format; auto: colored on a terminal, key=value otherwise",
            "|".join(FORMATS),
            "auto",
            reloads=True,
        ),
    ]
    log_level: Annotated[
        str,
        Setting(
            _one_of(LEVELS),
            "lowest severity that is logged",
            "|".join(LEVELS),
            "info",
            reloads=True,
        ),
    ]
    keep_checkpoints: Annotated[
        int,
        Setting(
            _integer(1, KEEP_CHECKPOINTS_MAX),
            "number of checkpoints per job to keep on this machine",
            "N",
            str(CHECKPOINTS_KEPT),
            reloads=True,
        ),
    ]
    accept_data: Annotated[
        int,
        Setting(
            _size,
            "maximum amount of data to fetch from other members for one job; 0 disables fetching",
            "SIZE",
            "50GB",
            reloads=True,
        ),
    ]
    free_disk: Annotated[
        int | None,
        Setting(
            lambda raw: None if raw.text == AUTO else _size(raw),
            "disk space that the files of jobs leave free; auto: 5GB, or a twentieth of a disk "
            "below 100GB",
            "SIZE",
            AUTO,
            reloads=True,
        ),
    ]
    keep_data: Annotated[
        int,
        Setting(
            _integer(0, DAYS_MAX),
            "number of days to keep stored data that no job uses",
            "DAYS",
            "30",
            reloads=True,
        ),
    ]
    threads: Annotated[
        int,
        Setting(
            _integer_or_auto(1, THREADS_MAX, lambda: 0),
            "number of compute threads per job; auto: one per core available to greedwd, minus "
            "one with four or more cores, at most 16",
            "N",
            AUTO,
        ),
    ]
    """0 means ``auto``."""

    loaders: Annotated[
        int,
        Setting(
            _integer_or_auto(0, LOADERS_MAX, lambda: max(processors() // 2, 2)),
            "maximum number of processes that prefetch a program's samples when loading is slow; "
            "auto: half the number of processors, at least 2",
            "N",
            AUTO,
        ),
    ]
    device: Annotated[
        str,
        Setting(
            parse_device,
            "device for programs, such as cpu or cuda:0; auto: every NVIDIA GPU, or else the "
            "first GPU that works",
            "DEVICE",
            AUTO,
        ),
    ]
    python: Annotated[
        str | None,
        Setting(
            _python,
            "Python interpreter for programs; its environment must contain the same version of "
            "greedw (default: that of the submitting command on its machine, otherwise that of "
            "greedwd)",
            "FILE",
        ),
    ]
    programs: Annotated[
        str,
        Setting(
            _one_of([choice.value for choice in ProgramPolicy]),
            "which programs may run on this machine; own: only those started on it; members: also "
            "those started by other members",
            "|".join(ProgramPolicy),
            ProgramPolicy.OWN.value,
            reloads=True,
        ),
    ]
    install_packages: Annotated[
        bool,
        Setting(
            _boolean,
            "install the packages that a job needs into a separate, cached environment",
            default="false",
            reloads=True,
        ),
    ]
    metrics_listen: Annotated[
        tuple[str, int] | None,
        Setting(
            _listen,
            "address on which to serve Prometheus metrics, such as 127.0.0.1:9746 (default: "
            "disabled)",
            "HOST:PORT",
        ),
    ]
    share: Annotated[
        int,
        Setting(
            _share,
            "fraction of this machine's compute capacity that greedw may use; 1 is all, 0 pauses",
            "SHARE",
            "1",
            reloads=True,
        ),
    ]
    share_hours: Annotated[
        tuple[Hours, ...] | None,
        Setting(
            _hours,
            "times of day with a different share, such as '08:00-18:00 = 0.25'",
            "HOURS",
            reloads=True,
        ),
    ]
    pause_load: Annotated[
        int | None,
        Setting(
            _share,
            "pause while other processes use more than this fraction of the CPU (default: never)",
            "LOAD",
            reloads=True,
        ),
    ]

    @property
    def data_limits(self) -> DataLimits:
        """Limits on data fetched from other members."""
        free = default_free_bytes(self.state_dir) if self.free_disk is None else self.free_disk
        return DataLimits(self.accept_data, free, DAY_S * self.keep_data)

    @property
    def worker_resources(self) -> WorkerResources:
        """Worker resources that programs may use on this machine."""
        return WorkerResources(self.loaders, self.device, self.python)


@cache
def all_settings() -> Mapping[str, Setting]:
    """Return the setting definitions by user-facing name, such as ``keep-checkpoints``."""
    hints = get_type_hints(Settings, include_extras=True)
    return {field.replace("_", "-"): hint.__metadata__[0] for field, hint in hints.items()}


def collect_raw_settings(
    options: Mapping[str, str], environment: Mapping[str, str] = os.environ
) -> dict[str, RawSetting | None]:
    """Return each setting's effective raw value and origin; None if unset without a default.

    Raises:
        ConfigError: a file is invalid.
    """
    raw_settings = gather(list(all_settings()), options, environment)
    raw_settings |= _stored_settings(raw_settings, environment)
    return {
        name: raw_settings.get(name) or (None if setting.default is None else _default(name))
        for name, setting in all_settings().items()
    }


def _stored_settings(
    raw_settings: Mapping[str, RawSetting], environment: Mapping[str, str]
) -> dict[str, RawSetting]:
    try:
        directory = _directory(raw_settings.get("state-dir") or _default("state-dir"))
    except ConfigError:  # ``read_settings`` reports this error together with the others
        return {}
    return read_last_start(directory, raw_settings, environment) | read_program_permission(
        directory, raw_settings
    )


def _default(name: str) -> RawSetting:
    text = all_settings()[name].default
    assert text is not None
    return RawSetting(text, DEFAULT, name)


def read_settings(raw_settings: Mapping[str, RawSetting | None]) -> Settings:
    """Validate the raw settings and convert them to typed values.

    Raises:
        ConfigError: some values are invalid; the message lists all of them.
    """
    values: dict[str, Any] = {}
    errors: list[ConfigError] = []
    for name, setting in all_settings().items():
        raw_value = raw_settings[name]
        try:
            values[name.replace("-", "_")] = None if raw_value is None else setting.read(raw_value)
        except ConfigError as error:
            errors.append(error)
    if errors:
        raise _combine_errors(errors)
    settings = Settings(**values)
    host, advertised_host = settings.listen[0], host_to_advertise(settings)
    if is_loopback(advertised_host) and not is_loopback(host) and not settings.insecure:
        # Peers use plain TCP for a loopback address, and plain TCP must not be accepted from other
        # machines.
        raise ConfigError(
            f"listening on {host} but advertising {advertised_host}, which is reachable only from "
            "this "
            "machine",
            hint="omit --advertise, or also listen on 127.0.0.1",
        )
    return settings


def host_to_advertise(settings: Settings) -> str:
    """Return the host to advertise. A wildcard address stands for any non-loopback address."""
    if settings.advertise is None:
        return settings.listen[0]
    return parse_listen(settings.advertise, "--advertise")[0]


def _combine_errors(errors: Sequence[ConfigError]) -> ConfigError:
    """Combine several errors into one."""
    if len(errors) == 1:
        return errors[0]
    messages = [f"{error} ({error.hint})" if error.hint else str(error) for error in errors]
    return ConfigError("\n".join((f"{len(errors)} settings are invalid", *messages)))


def default_state_dir(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the state directory to use when no option specifies one.

    Raises:
        ConfigError: a settings file is invalid.
    """
    raw = gather(list(all_settings()), {}, environment).get("state-dir")
    return _directory(raw or _default("state-dir"))
