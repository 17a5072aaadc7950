"""The command line of ``greedwd``, generated from its settings."""

import argparse
import os
import textwrap
from collections.abc import Mapping, Sequence
from typing import Final

from greedw_daemon.configuration.settings import (
    Setting,
    Settings,
    all_settings,
    collect_raw_settings,
    read_settings,
)
from greedw_daemon.configuration.sources import SYSTEM_FILE, RawSetting, user_file, variable_of

_EPILOG: Final = """\
Each option can also be set by an environment variable ({variables}), or in a file, as in
log-level = 'debug'. Precedence, highest first: options, variables, {user}, {system}.
GREEDW_CONFIG names a file to read instead of both. If no address is configured, the node listens
where it did last time. greedw config show --origin shows the effective values and their origins.

signals: on SIGTERM or SIGINT, the daemon leaves the cluster after the current round and exits; a
second signal stops it immediately. If the daemon was started on a terminal, SIGHUP does the same,
because closing the terminal sends it; to keep running, start it with nohup or setsid, or as a
service. Otherwise SIGHUP reloads the settings: {reloadable} take effect immediately, and the log
lists the changes that need a restart.

exit codes: 0 stopped on request; 1 failed (the port is in use, or an internal error); 2 wrong
usage; 78 a setting or the state directory must be changed first, so restarting does not help.
"""
_WIDTH: Final = 100


def parse_settings(
    arguments: Sequence[str] | None = None, environment: Mapping[str, str] = os.environ
) -> Settings:
    """Return the validated settings from options, environment variables and files.

    Raises:
        ConfigError: a value or a file is invalid.
    """
    return read_settings(parse_raw_settings(arguments, environment))


def parse_raw_settings(
    arguments: Sequence[str] | None = None, environment: Mapping[str, str] = os.environ
) -> dict[str, RawSetting | None]:
    """Collect the raw settings from options, environment variables and files.

    Raises:
        ConfigError: a file is invalid. On unknown options, argparse exits the process.
    """
    options = vars(_parser().parse_args(arguments))
    given = {name: text for name, text in options.items() if text is not None}
    return collect_raw_settings(given, environment)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="greedwd",
        description=(
            "The daemon of greedw, which trains one model on several unequal machines,\n"
            "without a server. Each machine runs one, which greedw up starts."
        ),
        epilog=_epilog(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for name, setting in all_settings().items():
        if setting.metavar:
            parser.add_argument(
                f"--{name}", dest=name, metavar=setting.metavar, help=_help(setting)
            )
        else:
            parser.add_argument(
                f"--{name}", dest=name, action="store_const", const="true", help=setting.help
            )
    return parser


def _help(setting: Setting) -> str:
    default = "" if setting.default is None else f" (default: {setting.default})"
    return (setting.help + default).replace("%", "%%")


def _epilog() -> str:
    settings = all_settings()
    text = _EPILOG.format(
        variables=", ".join(map(variable_of, settings)),
        user=user_file(),
        system=SYSTEM_FILE,
        reloadable=", ".join(name for name, setting in settings.items() if setting.reloads),
    )
    paragraphs = text.split("\n\n")
    return "\n\n".join(textwrap.fill(p, _WIDTH, break_on_hyphens=False) for p in paragraphs)
