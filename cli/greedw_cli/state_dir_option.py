"""The ``--state-dir`` option, which selects a node on this machine."""

from pathlib import Path
from typing import Final

import typer

from greedw_cli.loading import loading
from greedw_p2p.errors import ConfigError

STATE_DIR_HELP: Final = "State directory of the node to use."


def parse_state_dir(text: str) -> Path:
    """Parse ``--state-dir`` or its environment variable in the same way as ``greedwd``."""
    # Imported lazily: it loads much of the daemon, which would slow down --version and --help.
    with loading():
        from greedw_daemon.configuration.settings import parse_directory  # noqa: PLC0415

    try:
        return parse_directory(text, "the directory")
    except ConfigError as error:
        raise typer.BadParameter(f"{error}; {error.hint}") from None
