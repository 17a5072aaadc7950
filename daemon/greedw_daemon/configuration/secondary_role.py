"""The settings of a secondary node, which runs one further GPU of a machine.

A secondary node reads the settings of its primary node from the same sources, including the owner's
permissions, and replaces only those that must differ.
"""

import os
from dataclasses import replace
from typing import Final

import msgspec

from greedw_daemon.cluster.state_dir import secondary_directory
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.configuration.sources import ROLE_VARIABLE
from greedw_p2p.errors import ConfigError

_SINGLE: Final = "single"

SINGLE_NODE: Final = {ROLE_VARIABLE: _SINGLE}
"""The environment of a daemon that starts no secondary nodes, because its caller places nodes."""


class SecondaryRole(msgspec.Struct, frozen=True):
    """The values that a primary node passes to one of its secondary nodes."""

    primary_pid: int
    number: int
    """The position of the node's GPU among the visible ones; the primary node has 0."""

    nodes: int
    """The number of nodes that share the machine's processors."""

    name: str
    host: str
    port: int
    """The preferred port. If it is 0 or taken, the node listens on any port."""

    advertise: str | None

    def apply(self, primary: Settings) -> Settings:
        """Return this node's settings."""
        return replace(
            primary,
            state_dir=secondary_directory(primary.state_dir, self.number),
            name=self.name,
            listen=(self.host, 0),
            advertise=self.advertise,
            metrics_listen=None,
        )


def may_start_secondaries() -> bool:
    """Return whether this process is neither a secondary node nor limited to a single node."""
    return not os.environ.get(ROLE_VARIABLE)


def secondary_role() -> SecondaryRole | None:
    """Return this process's role if it is a secondary node; raises ConfigError."""
    text = os.environ.get(ROLE_VARIABLE) or _SINGLE
    try:
        return None if text == _SINGLE else msgspec.json.decode(text, type=SecondaryRole)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise ConfigError(
            f"{ROLE_VARIABLE} is invalid: {error}", hint="unset it; only greedw sets this variable"
        ) from error
