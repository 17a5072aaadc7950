"""The settings of ``greedwd``, each with all that there is to say about it.

A new one is one more field of ``Settings``. Its option, its variable, its name in ``greedw.toml``
and its line in ``greedw config show`` follow from it; ``docs/configuration.md`` must tell of it.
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
from greedw_daemon.configuration.consent import WhosePrograms, recalled_consent
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.configuration.last_start import recalled
from greedw_daemon.configuration.sources import DEFAULT, Told, gather, user_folder
from greedw_daemon.network.addresses import (
    DEFAULT_PORT,
    is_loopback,
    parse_advertised,
    parse_listen,
)
from greedw_daemon.politeness import Hours, parse_hours, parse_percent
from greedw_daemon.system.log_setup import FORMATS, LEVELS
from greedw_daemon.worker.equipment import AUTO, Equipment
from greedw_daemon.worker.group_limits import processors
from greedw_p2p.errors import ConfigError
from greedw_p2p.limits import CHECKPOINTS_KEPT
from greedw_p2p.sizes import parse_size

KEPT_MAX: Final = 1000
THREADS_MAX: Final = 256
LOADERS_MAX: Final = 64
DAYS_MAX: Final = 36_500
DAY_S: Final = 86_400

_SWITCH: Final = {
    "1": True, "true": True, "yes": True, "on": True,
    "0": False, "false": False, "no": False, "off": False,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Setting:
    """What a setting takes, and how people are told of it."""

    read: Callable[[Told], Any]
    """Turns what was told into the value, or raises ConfigError."""

    help: str
    metavar: str = ""
    """What stands for the value in the help; an option without one is a switch."""

    default: str | None = None
    """As it would be told; None where there is no value without being told."""

    reloads: bool = False
    """Whether a daemon that runs takes up a new value at SIGHUP."""


def directory_named(text: str, subject: str) -> Path:
    """Return the folder that somebody names, with the home that a leading ``~`` stands for.

    Raises:
        ConfigError: the text is empty, which would mean whatever folder the process is in; or there
            is no such home.
    """
    if not text.strip():
        raise ConfigError(f"{subject} is empty", hint="name a folder, or leave the setting out")
    try:
        return Path(text).expanduser()
    except RuntimeError:
        raise ConfigError(
            f"{subject} {text!r} begins with a home that this machine does not know",
            hint="check the user's name after ~, or write the whole path",
        ) from None


def _directory(told: Told) -> Path:
    return told.folder / directory_named(told.text, told.subject)


def _listen(told: Told) -> tuple[str, int]:
    return parse_listen(told.text, told.subject)


def _advertised(told: Told) -> str:
    parse_advertised(told.text, told.subject)
    return told.text


def _switch(told: Told) -> bool:
    if told.written is not None and not isinstance(told.written, bool):
        raise ConfigError(f"{told.subject} takes true or false, not {told.written!r}")
    wanted = _SWITCH.get(told.text.strip().lower())
    if wanted is None:
        raise ConfigError(f"{told.subject} {told.text!r} is neither yes nor no", hint="use 1 or 0")
    return wanted


def _name(told: Told) -> str:
    if not told.text or clean_name(told.text) != told.text:
        raise ConfigError(
            f"{told.subject} {told.text!r} cannot be a node's name",
            hint="one or more letters, digits, and . _ + -, 64 at most",
        )
    return told.text


def _one_of(allowed: Sequence[str]) -> Callable[[Told], str]:
    def read(told: Told) -> str:
        if told.text.lower() not in allowed:
            hint = f"one of: {', '.join(allowed)}"
            raise ConfigError(f"{told.subject} {told.text!r} is not known", hint=hint)
        return told.text.lower()

    return read


def _whole(least: int, most: int, beside: str = "") -> Callable[[Told], int]:
    def read(told: Told) -> int:
        text = told.text
        if not text.isascii() or not text.isdigit() or not least <= int(text) <= most:
            words = f"no whole number from {least} to {most}{beside}"
            raise ConfigError(f"{told.subject} {text!r} is {words}")
        return int(text)

    return read


def _whole_or_auto(least: int, most: int, auto: Callable[[], int]) -> Callable[[Told], int]:
    whole = _whole(least, most, f", nor {AUTO}")

    def read(told: Told) -> int:
        return auto() if told.text.lower() == AUTO else whole(told)

    return read


def _size(told: Told) -> int:
    try:
        return parse_size(told.text)
    except ValueError as error:
        raise ConfigError(f"{told.subject}: {error}") from None


def _device(told: Told) -> str:
    if not re.fullmatch(rf"{AUTO}|cpu|cuda(:\d{{1,3}})?", told.text):
        raise ConfigError(
            f"{told.subject} {told.text!r} is no device",
            hint="auto, cpu, or a GPU by its number, as in cuda:0",
        )
    return told.text


def _python(told: Told) -> str:
    # Not resolved: in a virtual environment it is a link, and its place says which one.
    return str(Path.cwd() / told.folder / directory_named(told.text, told.subject))


def _share(told: Told) -> int:
    try:
        return parse_percent(told.text)
    except ValueError:
        raise ConfigError(
            f"{told.subject} {told.text!r} is no number from 0 to 1", hint="0.5 is half"
        ) from None


def _hours(told: Told) -> tuple[Hours, ...]:
    try:
        return parse_hours(told.text)
    except ValueError:
        raise ConfigError(
            f"{told.subject} {told.text!r} are no hours with a share from 0 to 1 each",
            hint="as in '08:00-18:00 = 0.25, 18:00-22:00 = 0.5'",
        ) from None


@dataclass(frozen=True, slots=True)
class Settings:
    """How one daemon runs."""

    state_dir: Annotated[
        Path,
        Setting(
            _directory,
            "state directory: identity, checkpoints, control socket",
            "DIR",
            str(user_folder(platformdirs.user_data_dir)),
        ),
    ]
    listen: Annotated[
        tuple[str, int],
        Setting(
            _listen,
            "numeric address (or localhost) and TCP port to listen on; port 0 chooses one, and "
            "keeps it across restarts if it is free",
            "HOST:PORT",
            f"127.0.0.1:{DEFAULT_PORT}",
        ),
    ]
    advertise: Annotated[
        str | None,
        Setting(
            _advertised,
            "address to give to peers, if it differs from the one listened on",
            "HOST:PORT",
        ),
    ]
    insecure: Annotated[
        bool,
        Setting(
            _switch,
            "speak plain TCP with other machines: no encryption, and anybody can join",
            default="false",
        ),
    ]
    name: Annotated[
        str | None, Setting(_name, "name of this node (default: the host's name)", "NAME")
    ]
    log_format: Annotated[
        str,
        Setting(
            _one_of(FORMATS),
            "auto: coloured on a terminal, key=value elsewhere",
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
            _whole(1, KEPT_MAX),
            "how many of a job's checkpoints stay on this machine's disk",
            "N",
            str(CHECKPOINTS_KEPT),
            reloads=True,
        ),
    ]
    accept_data: Annotated[
        int,
        Setting(
            _size,
            "the most data that this machine fetches from other members for one job; 0 is none",
            "SIZE",
            "50GB",
            reloads=True,
        ),
    ]
    free_disk: Annotated[
        int,
        Setting(
            _size,
            "disk space that such data leaves free",
            "SIZE",
            "5GB",
            reloads=True,
        ),
    ]
    keep_data: Annotated[
        int,
        Setting(
            _whole(0, DAYS_MAX),
            "how many days such data is kept that no job uses",
            "DAYS",
            "30",
            reloads=True,
        ),
    ]
    threads: Annotated[
        int,
        Setting(
            _whole_or_auto(1, THREADS_MAX, lambda: 0),
            "how many threads a job computes with; auto: one for each core that greedwd may use, "
            "one less from four cores on, 16 at most",
            "N",
            AUTO,
        ),
    ]
    """0 is ``auto``."""

    loaders: Annotated[
        int,
        Setting(
            _whole_or_auto(0, LOADERS_MAX, lambda: max(processors() // 2, 2)),
            "how many processes may read a program's samples ahead, where that takes long; auto: "
            "half as many as there are processors, and two at least",
            "N",
            AUTO,
        ),
    ]
    device: Annotated[
        str,
        Setting(
            _device,
            "where programs compute: cpu, cuda:0; auto takes the first GPU that PyTorch finds",
            "DEVICE",
            AUTO,
        ),
    ]
    python: Annotated[
        str | None,
        Setting(
            _python,
            "interpreter that runs programs, in whose environment this version of greedw is "
            "installed, too (default: the one that runs greedwd)",
            "FILE",
        ),
    ]
    programs: Annotated[
        str,
        Setting(
            _one_of([choice.value for choice in WhosePrograms]),
            "whose programs run here: own, those started on this machine; members, also those "
            "that other members start",
            "|".join(WhosePrograms),
            WhosePrograms.OWN.value,
            reloads=True,
        ),
    ]
    metrics_listen: Annotated[
        tuple[str, int] | None,
        Setting(
            _listen,
            "serve metrics for Prometheus there, as in 127.0.0.1:9746 (default: nowhere)",
            "HOST:PORT",
        ),
    ]
    share: Annotated[
        int,
        Setting(
            _share,
            "part of this machine's speed that greedw may use: 1 is all, 0 pauses",
            "SHARE",
            "1",
            reloads=True,
        ),
    ]
    share_hours: Annotated[
        tuple[Hours, ...] | None,
        Setting(
            _hours,
            "hours of the day with a different share, as in '08:00-18:00 = 0.25'",
            "HOURS",
            reloads=True,
        ),
    ]
    pause_load: Annotated[
        int | None,
        Setting(
            _share,
            "pause while other programs use more than this part of the processors (default: never)",
            "LOAD",
            reloads=True,
        ),
    ]

    @property
    def data_limits(self) -> DataLimits:
        """What is given for data that other members have."""
        return DataLimits(self.accept_data, self.free_disk, DAY_S * self.keep_data)

    @property
    def equipment(self) -> Equipment:
        """What programs get of this machine."""
        return Equipment(self.loaders, self.device, self.python)


@cache
def all_settings() -> Mapping[str, Setting]:
    """Return the settings by their names for people: ``keep-checkpoints``."""
    hints = get_type_hints(Settings, include_extras=True)
    return {field.replace("_", "-"): hint.__metadata__[0] for field, hint in hints.items()}


def told_settings(
    options: Mapping[str, str], environment: Mapping[str, str] = os.environ
) -> dict[str, Told | None]:
    """Return what holds for each setting and who said it, None where nobody did.

    Raises:
        ConfigError: a file cannot be used.
    """
    told = gather(list(all_settings()), options, environment)
    told |= _recalled(told, environment)
    return {
        name: told.get(name) or (None if setting.default is None else _default(name))
        for name, setting in all_settings().items()
    }


def _recalled(told: Mapping[str, Told], environment: Mapping[str, str]) -> dict[str, Told]:
    try:
        directory = _directory(told.get("state-dir") or _default("state-dir"))
    except ConfigError:  # read_settings tells of it, together with all others
        return {}
    return recalled(directory, told, environment) | recalled_consent(directory, told)


def _default(name: str) -> Told:
    text = all_settings()[name].default
    assert text is not None
    return Told(text, DEFAULT, name)


def read_settings(told: Mapping[str, Told | None]) -> Settings:
    """Check what was told, and return it as values.

    Raises:
        ConfigError: values cannot be used; it names each.
    """
    values: dict[str, Any] = {}
    wrong: list[ConfigError] = []
    for name, setting in all_settings().items():
        said = told[name]
        try:
            values[name.replace("-", "_")] = None if said is None else setting.read(said)
        except ConfigError as error:
            wrong.append(error)
    if wrong:
        raise _together(wrong)
    settings = Settings(**values)
    host, told_host = settings.listen[0], host_for_peers(settings)
    if is_loopback(told_host) and not is_loopback(host) and not settings.insecure:
        # Whoever dials loopback speaks plain TCP, and must not get that from other machines.
        raise ConfigError(
            f"listening on {host}, but telling peers {told_host}, which is this machine alone",
            hint="leave --advertise out, or listen on 127.0.0.1, too",
        )
    return settings


def host_for_peers(settings: Settings) -> str:
    """Return the host that peers will be told; an unspecified one stands for any but loopback."""
    if settings.advertise is None:
        return settings.listen[0]
    return parse_listen(settings.advertise, "--advertise")[0]


def _together(errors: Sequence[ConfigError]) -> ConfigError:
    """Return one error that says what several say."""
    if len(errors) == 1:
        return errors[0]
    told = [f"{error} ({error.hint})" if error.hint else str(error) for error in errors]
    return ConfigError("\n".join((f"{len(errors)} settings cannot be used", *told)))


def default_state_dir(environment: Mapping[str, str] = os.environ) -> Path:
    """Return where a node lives unless an option says otherwise.

    Raises:
        ConfigError: a file of settings cannot be used.
    """
    told = gather(list(all_settings()), {}, environment).get("state-dir")
    return _directory(told or _default("state-dir"))
