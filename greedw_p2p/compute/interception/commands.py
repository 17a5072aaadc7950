"""Replaces the paths in a subprocess's command, because other programs have no interceptor.

A policy gets the operands of simple commands with their uses, and then every path-like fragment of
the text. These are heuristics that let common commands succeed. They protect nothing by themselves.
"""

import glob
import os
import re
import shlex
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from greedw_p2p.compute.interception.policy import FilePolicy, Operand, Use

_WORD: Final = r"""(?:\\.|[^\s;&|<>()'"\\]|'[^']*'|"[^"]*")+"""
_SIMPLE_COMMAND: Final = re.compile(rf"(?:{_WORD}|[ \t<>]|(?<=>)&)+")
_TOKEN: Final = re.compile(rf"({_WORD}|>>|>&|[<>])")
_KEYWORDS: Final = frozenset({"then", "else", "do", "{"})
_CHANGE_ALL: Final = frozenset({"chmod", "tee", "touch"})
_CHANGE_LAST: Final = frozenset({"cp", "ln", "rsync"})
"""The programs that write to all their operands, and to the last one."""

_REDIRECTIONS: Final = {"<": Use.READ, ">": Use.REPLACE, ">>": Use.APPEND}
_PROGRAM_USES: Final = {"rm": Use.REMOVE, "mkdir": Use.MAKE_DIRECTORY}
_UNCERTAIN: Final = re.compile(r"[$`{\n]")
_FRAGMENT: Final = re.compile(r"[\w./@+-]+")
_BEFORE_OUTPUT: Final = re.compile(r"""(>|\btee( -a)?|\bcp( \S+)+)[\s"']*\Z""")
_BEFORE_APPENDED: Final = re.compile(r"""(>>|\btee -a)[\s"']*\Z""")


def rewrite_command(policy: FilePolicy, command: Any, directory: str, *, is_shell: bool) -> Any:  # noqa: ANN401
    """Return the ``args`` for ``subprocess.Popen``. ``directory`` is its ``cwd``, or empty."""
    is_text = isinstance(command, str | bytes | os.PathLike)
    given: list[Any] = [command] if is_text else list(command)
    words = original = list(map(os.fsdecode, given))
    rewriter = _Rewriter(policy, directory)
    if is_text and is_shell:
        words = [rewriter.shell(words[0])]
    elif words and not is_text and not is_shell:
        words = rewriter.arguments(words)
    words = [_FRAGMENT.sub(partial(rewriter.fragment, words[0]), word) for word in words]
    result = given if words == original else words
    return result[0] if is_text else result


class _Rewriter:
    """Translates one command, which starts in a given directory."""

    def __init__(self, policy: FilePolicy, directory: str) -> None:
        self._policy, self._directory = policy, directory
        self._has_changed_directory = False

    def arguments(self, words: Sequence[str]) -> list[str]:
        """Return the arguments of a program that runs without a shell."""
        if os.path.basename(words[0]) in {"sh", "bash"} and words[1:2] == ["-c"] and words[2:]:
            return [*words[:2], self.shell(words[2]), *words[3:]]
        return self._translate(words, has_patterns=False)

    def shell(self, text: str) -> str:
        """Return a shell's command line."""
        return text if "<<" in text else _SIMPLE_COMMAND.sub(self._simple_command, text)

    def fragment(self, first: str, match: re.Match[str]) -> str:
        """Return a fragment of a command whose first word, or whole line, is ``first``."""
        word = match[0]
        if "python" in first and not word.endswith(".py"):  # Python has its own interceptor
            return word
        operand = Operand(word, Use.READ, self._directory, is_fragment=True)
        if not (found := self._policy.locate_operand(operand)):
            return word
        before = match.string[: match.start()]
        if first in {"cp", "tee"} or _BEFORE_OUTPUT.search(before):
            use = Use.APPEND if _BEFORE_APPENDED.search(before) else Use.UPDATE
            found = self._policy.locate_operand(operand._replace(use=use)) or ""
        is_whole = before[-1:] in " ='\"<>"
        if os.path.isabs(word) and is_whole and _FRAGMENT.fullmatch(found):
            return found + os.sep * word.endswith(os.sep)
        return word

    def _simple_command(self, match: re.Match[str]) -> str:
        parts = _TOKEN.split(match[0])
        words: dict[int, str] = {}
        for n in range(1, len(parts), 2):
            before, word = parts[n - 2] if n > 1 else "", _expanded(parts[n])
            is_descriptor = word.isdigit() and not parts[n + 1] and n + 2 < len(parts)
            if parts[n][0] in "<>" or before == ">&" or is_descriptor:
                continue
            if before in _REDIRECTIONS:
                new = self._locate(word, _REDIRECTIONS[before]) or word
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
            target = os.path.join(self._directory, words[-1])
            is_moved = self._is_certain(words[-1]) and self._locate(words[-2], Use.MOVE, target)
            return ["true", *words[1:]] if is_moved else result
        for n in operands:
            is_output = program in _CHANGE_ALL or (program in _CHANGE_LAST and n == operands[-1])
            use = _PROGRAM_USES.get(program, Use.UPDATE if is_output else Use.READ)
            result[n] = self._locate(words[n], use, has_patterns=has_patterns) or words[n]
        self._has_changed_directory |= program in {"cd", "pushd"}
        return result

    def _is_certain(self, word: str) -> bool:
        has_base = os.path.isabs(word) or not self._has_changed_directory
        return bool(word) and has_base and not _UNCERTAIN.search(word)

    def _locate(
        self, word: str, use: Use, target: str = "", *, has_patterns: bool = False
    ) -> str | None:
        if not self._is_certain(word):
            return None
        is_pattern = has_patterns and glob.has_magic(word)
        operand = Operand(word, use, self._directory, is_pattern=is_pattern, target=target)
        return self._policy.locate_operand(operand)


def _expanded(token: str) -> str:
    """Return a shell word without its quotes, and with the values of known variables."""
    try:
        word = "".join(shlex.split(token))
    except ValueError:
        return "$"
    return word if "'" in token else os.path.expandvars(os.path.expanduser(word))
