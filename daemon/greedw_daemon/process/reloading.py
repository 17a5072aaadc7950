"""Reload the settings on SIGHUP while the daemon runs without a controlling terminal."""

import os
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from greedw_daemon.configuration.settings import Settings, all_settings
from greedw_daemon.system import log_setup
from greedw_p2p.errors import ConfigError

log = log_setup.get_logger()


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal, whose closing sends SIGHUP."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True


def reload(old: Settings, read: Callable[[], Settings], node: str) -> Settings:
    """Return the new effective settings, and log which changes apply or need a restart.

    If the settings cannot be read, nothing changes. Logging is reconfigured immediately, with
    ``node`` as the node name.
    """
    try:
        new = read()
    except ConfigError as error:
        log.warning("settings not reloaded", reason=str(error), hint=error.hint)
        return old
    applied: dict[str, Any] = {}
    needs_restart: list[str] = []
    for name, setting in all_settings().items():
        field = name.replace("-", "_")
        value = getattr(new, field)
        if value == getattr(old, field):
            continue
        if setting.reloads:
            applied[field] = value
        else:
            needs_restart.append(name)
    settings = replace(old, **applied)
    log_setup.configure(node=node, log_format=settings.log_format, level=settings.log_level)
    log.info("settings reloaded", **applied)
    if needs_restart:
        log.warning("settings changed that need a restart", settings=", ".join(needs_restart))
    return settings
