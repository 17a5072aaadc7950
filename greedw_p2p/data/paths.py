"""Text encoding of paths, for messages between members and for display.

Linux file names are bytes, but messages hold text. A path that is valid UTF-8 is simply decoded.
Any other path becomes a ``file://`` URL, which cannot be confused with an absolute path.
"""

import os
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final
from urllib.parse import unquote_to_bytes

from greedw_p2p.errors import DataSetError

_URL: Final = "file:///"
_WORKING_DIR: Final = Path()


def path_text(path: str | Traversable) -> str:
    """Return the text form of a path; a path that is already in text form is unchanged.

    Raises:
        DataSetError: the name is invalid, or it is relative to a deleted working directory.
    """
    try:
        name = os.fsencode(str(path))
    except UnicodeEncodeError as error:
        raise DataSetError(
            f"{str(path)!r} is not a valid file or directory name: {error}"
        ) from error
    try:
        return name.decode()
    except UnicodeDecodeError:
        return _absolute(Path(str(path))).as_uri()


def path_of(text: str) -> Path:
    """Convert the text form back to a path in this host's file name encoding.

    Raises:
        DataSetError: the name is invalid.
    """
    name = unquote_to_bytes(text[len(_URL) - 1 :]) if text.startswith(_URL) else text.encode()
    if b"\0" in name:
        raise DataSetError(
            f"{text!r} is not a valid file or directory name: it contains a null character"
        )
    return Path(os.fsdecode(name))


def absolute_text(given: str, base: Path = _WORKING_DIR) -> str:
    """Return the text form of a user's path made absolute, relative to ``base``.

    Raises:
        DataSetError: the name is invalid, or the working directory was deleted.
    """
    return path_text(_absolute(base / path_of(path_text(given))))


def _absolute(path: Path) -> Path:
    try:
        return path.absolute()
    except FileNotFoundError as error:
        raise DataSetError(
            f"{str(path)!r} is relative to a working directory that was deleted",
            hint="cd to another directory, or give an absolute path",
        ) from error
