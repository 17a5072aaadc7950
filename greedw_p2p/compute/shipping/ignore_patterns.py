"""Matches paths against the lines of one file with the syntax of ``.gitignore``.

The library pathspec tries every line on every path, and needs exponential time for a line such as
``*a*a*a*b``. The tests compare this module with git.

Rules:

1. The last line that matches a path itself decides. The caller tests its directories first.
   Unlike in git, ``data/**`` also matches the directory ``data``, and brackets have no slash.
2. Each line is indexed by a name or a fragment that all its matches contain, so the time for a
   path does not depend on the other lines.
3. A wildcard that is not the last one keeps its first match, which leaves the most for the rest.
"""

import os
import re
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from typing import Final

_LINE_CHARS_MAX: Final = 8192
"""A longer line matches no path, even if each character is escaped."""

_FRAGMENT_CHARS: Final = 4
_ANY_NAMES: Final = "**"

_TOKEN: Final = re.compile(r"\\.|\*+|\[[!^]?+\]?+[^\]]*+\]|.", re.DOTALL)
_STARS: Final = re.compile(r"\*\*+")
_RANGE: Final = re.compile(r"(.)(?:-(.))?", re.DOTALL)
_WILDCARD: Final = re.compile(r"\\(.)|\[[!^]?+\]?+[^\]]*+\]?|[*?]+", re.DOTALL)


class PatternList:
    """The lines of one file, which apply below a directory."""

    def __init__(self, directory: str, lines: Iterable[str]) -> None:
        self._prefix = os.path.join(directory, "")
        self._by_name: dict[str, list[_Pattern]] = {}
        self._by_fragment: dict[str, list[_Pattern]] = {}
        self._unindexed: list[_Pattern] = []
        last_numbers = {line: number for number, line in enumerate(lines)}
        for line, number in last_numbers.items():
            text = line if line.endswith("\\ ") else line.rstrip()
            is_blank = text in {"", "/", "!"} or text.startswith("#")
            if not is_blank and len(text) <= _LINE_CHARS_MAX:
                self._add(_Pattern(number, text))

    def verdict(self, path: str) -> bool | None:
        """Return whether the lines exclude an absolute path; None if none of them matches."""
        name = path.removeprefix(self._prefix)
        matching = (one for one in self._candidates(name) if one.matches(name))
        last = max(matching, key=attrgetter("number"), default=None)
        return None if last is None else last.excludes

    def _add(self, pattern: "_Pattern") -> None:
        """Index a pattern by the key that the fewest others have."""
        keys = [(self._by_name, name) for name in reversed(pattern.fixed_names)]
        for text in pattern.fixed_texts:
            keys += ((self._by_fragment, fragment) for fragment in _fragments(text))
        if keys:
            index, key = min(keys, key=lambda one: len(one[0].get(one[1], ())))
            index.setdefault(key, []).append(pattern)
        else:
            self._unindexed.append(pattern)

    def _candidates(self, name: str) -> Iterator["_Pattern"]:
        yield from self._unindexed
        for key in self._by_name.keys() & name.split("/"):
            yield from self._by_name[key]
        if self._by_fragment:
            for key in self._by_fragment.keys() & _fragments(f"/{name}/"):
                yield from self._by_fragment[key]


class _Pattern:
    """One line. Its expression is compiled only when a path has all its fixed texts."""

    def __init__(self, number: int, line: str) -> None:
        self.number: Final = number
        self.excludes: Final = not line.startswith("!")
        self._is_for_directories = line.endswith("/")
        self._names = _names_of(line.removeprefix("!"))
        texts = [_fixed_texts(name) for name in self._names if name != _ANY_NAMES]
        self.fixed_names: Final = [one[0][1:-1] for one in texts if len(one) == 1]
        self.fixed_texts: Final = [text for one in texts if len(one) > 1 for text in one]

    def matches(self, name: str) -> bool:
        """Test a relative path. That of a directory ends with a slash."""
        if self._is_for_directories and not name.endswith("/"):
            return False
        enclosed = f"/{name}/"
        has_texts = all(text in enclosed for text in (*self.fixed_names, *self.fixed_texts))
        return has_texts and self._expression.fullmatch(name) is not None

    @cached_property
    def _expression(self) -> re.Pattern[str]:
        try:
            return re.compile(self._source(), re.DOTALL)
        except (ValueError, re.error):  # git skips such a line too
            return re.compile("(?!)")

    def _source(self) -> str:
        names = self._names
        if names == [_ANY_NAMES]:
            return ".+"
        ending = "/.*" if names[-1] == _ANY_NAMES else "/?"
        runs = groupby(names, _ANY_NAMES.__eq__)
        parts = ["/".join(map(_name_source, run)) for is_any, run in runs if not is_any]
        start = "" if names[0] == _ANY_NAMES else parts.pop(0)
        if not parts:
            return start + ending
        middle = "".join(f"(?>(?:[^/]++/)*?{part}/)" for part in parts[:-1])
        return f"{start and f'{start}/'}{middle}(?:.+/)?{parts[-1]}{ending}"


def _names_of(line: str) -> list[str]:
    """Split a line at its slashes, with an explicit wildcard if it applies at any depth."""
    path = line.removesuffix("/")
    anchored = path.removeprefix("/") if "/" in path else f"{_ANY_NAMES}/{path}"
    names = [_ANY_NAMES if _STARS.fullmatch(name) else name for name in anchored.split("/")]
    pairs = zip(["", *names], names, strict=False)
    return [name for before, name in pairs if not before == name == _ANY_NAMES]


def _fixed_texts(name: str) -> list[str]:
    """Return the texts between a name's wildcards, with a slash at each end of the name."""
    marked = _WILDCARD.sub(lambda found: found[1] or "\0", name)
    return f"/{marked}/".split("\0")


def _fragments(text: str) -> list[str]:
    starts = range(len(text) - _FRAGMENT_CHARS + 1)
    return [text[start : start + _FRAGMENT_CHARS] for start in starts]


def _name_source(name: str) -> str:
    """Translate one name; raises ValueError."""
    if not name:
        raise ValueError("no path has two slashes in a row")
    if name == "*":
        return "[^/]++"
    pieces: list[list[str]] = [[]]
    for token in _TOKEN.findall(name):
        if token.startswith("*"):
            pieces.append([])
        else:
            pieces[-1].append(_character_source(token))
    first, *rest = map("".join, pieces)
    middle = "".join(f"(?>[^/]*?{piece})" for piece in rest[:-1])
    return f"{first}{middle}[^/]*{rest[-1]}" if rest else first


def _character_source(token: str) -> str:
    if token in {"[", "\\"}:
        raise ValueError("a bracket or an escape is incomplete")
    if not token.startswith("["):
        return "[^/]" if token == "?" else re.escape(token[-1])  # noqa: S105 - no password
    is_negated = token[1] in "!^"
    ranges = _RANGE.findall(token[1 + is_negated : -1])
    members = "".join(f"{re.escape(low)}-{re.escape(high or low)}" for low, high in ranges)
    return f"(?!/)[{'^' * is_negated}{members}]"
