"""Read an invitation token from a file, such as a forwarded email."""

import sys
from pathlib import Path
from typing import Final

from greedw_p2p.cluster.invitation import extract_token
from greedw_p2p.data.decoding import text_in
from greedw_p2p.data.input_files import open_stream
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import SETTINGS_BYTES_MAX

STANDARD_INPUT: Final = "-"


def read_token(name: str) -> str:
    """Return the token in a file or on standard input; empty if there is no content.

    Raises:
        DaemonError: the file cannot be read.
        ConfigError: the file is not text.
    """
    try:
        if name == STANDARD_INPUT:
            content = sys.stdin.buffer.read(SETTINGS_BYTES_MAX)
        else:
            with open_stream(Path(name)) as file:
                content = file.read(SETTINGS_BYTES_MAX)
    except OSError as error:
        raise DaemonError(
            f"the token file {name} cannot be read ({error.strerror})",
            exit_code=Exit.WRONG_USAGE,
        ) from error
    return extract_token(text_in(content, name)).strip()
