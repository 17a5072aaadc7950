"""Replaces the paths in a subprocess's command, because other programs do not see an overlay.

This is a heuristic that lets common commands succeed. It protects nothing by itself.
"""

import glob
import os
import re
import shlex
import stat
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from greedw_p2p.shipping.overlay import Overlay

_WORD: Final = r"""(?:\\.|[^\s;&|<>()'"\\]|'[^']*'|"[^"]*")+"""
_SIMPLE_COMMAND: Final = re.compile(rf"(?:{_WORD}|[ \t<>]|(?<=>)&)+")
_TOKEN: Final = re.compile(rf"({_WORD}|>>|>&|[<>])")
_KEYWORDS: Final = frozenset({"then", "else", "do", "{"})
_CHANGE_ALL: Final = frozenset({"chmod", "tee", "touch"})
_CHANGE_LAST: Final = frozenset({"cp", "ln", "rsync"})
"""The programs that write to all their operands, and to the last one."""


class CommandPaths:
    """Translates one command, which starts in a given directory."""

    def __init__(self, overlay: Overlay, directory: str) -> None:
        self._overlay = overlay
        self._directory: str | None = directory
        """The base of relative paths, which is unknown after ``cd``."""

    def arguments(self, words: Sequence[str]) -> list[str]:
        """Return the arguments of a program that runs without a shell."""
        if os.path.basename(words[0]) in {"sh", "bash"} and words[1:2] == ["-c"] and words[2:]:
            return [*words[:2], self.shell(words[2]), *words[3:]]
        return self._translate(words, has_patterns=False)

    def shell(self, text: str) -> str:
        """Return a shell's command line."""
        return text if "<<" in text else _SIMPLE_COMMAND.sub(self._simple_command, text)

    def _simple_command(self, match: re.Match[str]) -> str:
        parts = _TOKEN.split(match[0])
        words: dict[int, str] = {}
        for n in range(1, len(parts), 2):
            before, word = parts[n - 2] if n > 1 else "", _expanded(parts[n])
            is_descriptor = word.isdigit() and not parts[n + 1] and n + 2 < len(parts)
            if parts[n][0] in "<>" or before == ">&" or is_descriptor:
                continue
            if before in {">", ">>", "<"}:
                new = self._read(word) if before == "<" else self._written(word, before == ">>")
                parts[n] = parts[n] if new == word else shlex.quote(new)
            elif words or word not in _KEYWORDS:
                words[n] = word
        translated = self._translate(list(words.values()), has_patterns=True) if words else []
        for (n, word), new in zip(words.items(), translated, strict=True):
            parts[n] = parts[n] if new == word else shlex.quote(new)
        return "".join(parts)

    def _translate(self, words: Sequence[str], *, has_patterns: bool) -> list[str]:
        program, result = os.path.basename(words[0]), list(words)
        operands = [n for n, word in enumerate(words) if n and not word.startswith("-")]
        if program == "mv" and operands == [len(words) - 2, len(words) - 1]:
            return ["true", *words[1:]] if self._move(*words[-2:]) else result
        for n in operands:
            if program == "rm":
                result[n] = self._removed(words[n], has_patterns=has_patterns)
            elif program == "mkdir":
                result[n] = self._written(words[n], keeps_content=True, is_new=True)
            elif program in _CHANGE_ALL or (program in _CHANGE_LAST and n == operands[-1]):
                result[n] = self._written(words[n], keeps_content=True)
            else:
                result[n] = self._read(words[n])
        if program in {"cd", "pushd"}:
            self._directory = None
        return result

    def _path(self, word: str, *, follows: bool = True) -> str | None:
        """Return the resolved path that a word names, if that is certain."""
        if not word or re.search(r"[$`{\n]", word) or not (os.path.isabs(word) or self._directory):
            return None
        return self._overlay.resolve(os.path.join(self._directory or "", word), follows=follows)

    def _read(self, word: str) -> str:
        """Translate a word that may name an input, a new output, or no file at all."""
        overlay, path = self._overlay, self._path(word)
        if path is None or glob.has_magic(word) or not overlay.protects(path):
            return word
        if overlay.location(path) != path:
            return overlay.location(path)
        if overlay.is_directory(path):
            entries = overlay.entries(path)
            is_output = entries is not None and not any(e.path.startswith(path) for e in entries)
        else:
            is_absolute = os.path.isabs(word) and os.path.dirname(path) != os.sep
            is_output = is_absolute and not overlay.exists(path)
        with suppress(OSError):
            return overlay.to_change(path) if is_output else word
        return word

    def _written(self, word: str, keeps_content: bool, *, is_new: bool = False) -> str:  # noqa: FBT001
        if (path := self._path(word)) is None or not self._overlay.protects(path):
            return word
        with suppress(OSError):
            os.makedirs(os.path.dirname(path), exist_ok=True)  # as for mkdir -p
            if is_new:
                with suppress(FileExistsError):
                    return self._overlay.to_create(path, stat.S_IFDIR)
            flags = os.O_CREAT | (os.O_APPEND if keeps_content else os.O_TRUNC)
            return self._overlay.to_open(path, flags)
        return word

    def _removed(self, word: str, *, has_patterns: bool) -> str:
        """Remove protected files in the overlay, and return a file for ``rm`` to remove instead."""
        if (pattern := self._path(word, follows=word.endswith(os.sep))) is None:
            return word
        paths = glob.glob(pattern) if has_patterns and glob.has_magic(word) else [pattern]
        paths = [self._overlay.resolve(one, follows=False) for one in paths]
        if paths and not any(map(self._overlay.protects, paths)):
            return word
        for path in filter(self._overlay.exists, paths):
            self._overlay.remove_tree(path)
        descriptor, placeholder = tempfile.mkstemp()
        os.close(descriptor)
        return placeholder

    def _move(self, old: str, new: str) -> bool:
        """Move an entry in the overlay if a path is protected, and return whether that is done."""
        overlay, source, target = self._overlay, self._path(old, follows=False), self._path(new)
        if not source or not target or not (overlay.protects(source) or overlay.protects(target)):
            return False
        if overlay.is_directory(target):
            target = os.path.join(target, os.path.basename(source))
        with suppress(OSError):
            overlay.rename(source, target)
            return True
        return False


def _expanded(token: str) -> str:
    """Return a shell word without its quotes, and with the values of known variables."""
    try:
        word = "".join(shlex.split(token))
    except ValueError:
        return "$"
    return word if "'" in token else os.path.expandvars(os.path.expanduser(word))
