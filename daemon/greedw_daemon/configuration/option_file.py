"""Option files: flat TOML, where each key is an option's name without the leading dashes."""

import difflib
import re
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from greedw_p2p.data.decoding import text_in
from greedw_p2p.data.input_files import open_stream, read_limited
from greedw_p2p.data.nested_text import load_toml
from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import ConfigError
from greedw_p2p.limits import SETTINGS_BYTES_MAX

_SYNTAX_HINT: Final = (
    'write one option per line, as in: kind = "text-cnn"; use straight quotes for strings and a '
    "decimal point for numbers"
)


class OptionFile:
    """The values in one option file, and the lines on which they appear."""

    def __init__(self, path: Path, known: Sequence[str]) -> None:
        """Read the file; ``known`` lists the allowed keys.

        Raises:
            ConfigError: the file is unreadable, is not valid TOML, or has unknown keys.
        """
        self.path = path
        self._text = _text(path)
        try:
            self.values: dict[str, Any] = load_toml(self._text)
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"{path} is not valid TOML: {error}", hint=_SYNTAX_HINT) from error
        except ValueError as error:
            raise ConfigError(f"{path} cannot be read: {error}", hint=_SYNTAX_HINT) from error
        unknown = [
            f"{self.location_of(name)}: unknown key {name!r}; {_advice(name, value, known)}"
            for name, value in self.values.items()
            if name not in known
        ]
        if unknown:
            raise ConfigError("\n".join(unknown))

    def location_of(self, name: str) -> str:
        """Return the location of the key ``name`` as ``file:line``."""
        key = re.compile(rf"""\s*\[*["']?{re.escape(name)}["']?\s*[].=]""")
        lines = enumerate(self._text.split("\n"), 1)
        return f"{self.path}:{next((number for number, line in lines if key.match(line)), 1)}"


def _text(path: Path) -> str:
    try:
        with open_stream(path) as file:
            content = read_limited(file, SETTINGS_BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    return text_in(content, path_text(path))


def _advice(name: str, value: object, known: Iterable[str]) -> str:
    if isinstance(value, dict):
        return f"valid keys: {', '.join(known)}; sections are not supported, so remove that line"
    nearest = difflib.get_close_matches(name.replace("_", "-"), known, n=1)
    return f"did you mean {nearest[0]!r}?" if nearest else f"valid keys: {', '.join(known)}"
