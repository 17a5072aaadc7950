"""Finds the credentials in a command or a text, so that no listing, log or report shows them.

A value counts by its format, or by the name of its option or variable. Any other text is searched
as a file is (``credentials.py``), because tracebacks have many harmless values such as
``key=operator.itemgetter``.
"""

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from greedw_p2p.compute.shipping.credentials import credential_values
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.limits import KIB

MASK: Final = "********"

_UNNAMED: Final = "SECRET"
_QUOTES: Final = "\"'"
_SHELL_WORD: Final = re.compile(r"""(?:[^\s"';&|()<>]|"[^"]*"|'[^']*')+""")
_ASSIGNMENT: Final = re.compile(r"([\w.+-]+)=(.*)", re.DOTALL)
_RANDOM_WORD: Final = re.compile(r"(?=(.*\d){3})(?=\d*[A-Za-z])[A-Za-z\d]{32,}")
"""A key without a prefix, as in ``wandb login KEY``."""

_ID_NAME: Final = re.compile(
    r"(.*_)?(id|run|rev|revision|commit|hash|sha\d*|md5|digest|checksum|resume|name)",
    re.IGNORECASE,
)
"""The options whose random values are no keys."""

_NO_VALUE: Final = re.compile(r"(\$|--).*|\**|[a-z_]+(\.[a-z_]+)+", re.DOTALL)
"""A variable, the next option, a mask, or an attribute in Python code."""

_NESTING_MAX: Final = 8
"""Levels of commands within a word, as in ``ssh desk sh -c ...``."""

_VARIABLE_CHARS_MIN: Final = 8
"""A shorter value of a variable can be part of a command by chance."""

_FILE_BYTES_MAX: Final = 256 * KIB
_MASKED_CHARS_MIN: Final = 6
_FILE_VALUES_MAX: Final = 50
"""More values in one file are the ids of a data set, and would slow down the output."""


def command_secrets(words: Sequence[str]) -> dict[str, str]:
    """Return the credentials in a command, each with a name for its variable.

    They include those that a shell has substituted from this process's variables.
    """
    exported = {
        value: name
        for name, value in os.environ.items()
        if len(value) >= _VARIABLE_CHARS_MIN
        and any(value in word for word in words)
        and is_secret_variable(name, value)
    }
    unnamed = {value: _UNNAMED for word in words for value in text_secrets(word)}
    found = unnamed | dict(_named_secrets(words)) | exported
    numbered = (value for value, name in found.items() if name == _UNNAMED)
    return found | {value: f"{_UNNAMED}_{n}" for n, value in enumerate(numbered, 1)}


def text_secrets(text: str) -> set[str]:
    """Return the credentials in a message or a line of output."""
    return set(map(os.fsdecode, credential_values("", text.encode(errors="replace"))))


def pattern_of(values: Collection[str]) -> re.Pattern[str]:
    """Return an expression whose only group matches the longest of some values."""
    longest_first = sorted(filter(None, values), key=len, reverse=True)
    return re.compile(f"({'|'.join(map(re.escape, longest_first)) or '(?!)'})")


def masked_text(text: str) -> str:
    """Return a message or a line of output without its credentials."""
    return pattern_of(text_secrets(text)).sub(MASK, text)


def masked_command(line: str) -> str:
    """Return a command line without its credentials. It is at most as long as before."""
    secrets = pattern_of(command_secrets([line]))
    return secrets.sub(lambda found: MASK[: len(found[0])], line)


def program_secrets(words: Sequence[str], files: Mapping[str, bytes]) -> set[bytes]:
    """Return the credentials in a program's arguments and files, which its output may repeat."""
    values = list(map(os.fsencode, command_secrets(words)))
    for name, content in files.items():
        if len(content) <= _FILE_BYTES_MAX and b"\0" not in content:
            found = credential_values(name, content)
            values += found if len(found) <= _FILE_VALUES_MAX else ()
    return {value for value in values if len(value) >= _MASKED_CHARS_MIN}


def _named_secrets(words: Sequence[str], depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the secret values of options and assignments, also within a word such as ``sh -c``."""
    for before, word in zip(("", *words), words, strict=False):
        name, value = before if before.startswith("-") and "=" not in before else "", word
        if found := _ASSIGNMENT.fullmatch(word):
            name, value = found[1], _unquoted(found[2])
        variable = re.sub(r"\W|^\d", "_", name.lstrip("-+"), flags=re.ASCII).upper()
        if _is_secret_argument(variable, value):
            yield value, variable if _is_secret_name(variable) else _UNNAMED
        elif depth < _NESTING_MAX and re.search(r"\s", value):
            parts = [_unquoted(one) for one in _SHELL_WORD.findall(value)]
            if parts == [value]:  # quotes within a word, as in run"--token X"
                parts = re.findall(r"""[^\s"']+""", value)
            yield from _named_secrets(parts, depth + 1)


def _is_secret_argument(name: str, value: str) -> bool:
    if _NO_VALUE.fullmatch(value):
        return False
    if _RANDOM_WORD.fullmatch(value):
        return not _ID_NAME.fullmatch(name)
    # Under any other name, the rest of a URL or of some code stays readable.
    return _is_secret_name(name) and is_secret_variable(name, value)


def _is_secret_name(name: str) -> bool:
    return is_secret_variable(name, "any-long-value-123")


def _unquoted(word: str) -> str:
    is_quoted = len(word) > 1 and word[0] == word[-1] and word[0] in _QUOTES
    return word[1:-1] if is_quoted else word
