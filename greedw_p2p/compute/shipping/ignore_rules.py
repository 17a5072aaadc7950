"""Reads and applies files with the syntax of ``.gitignore``.

A ``.greedwignore`` applies to its directory in a project, and has two extensions. A line that is
an absolute path names that path, unless the project has it. Files from Windows work too, with
their encodings and with backslashes between names.
"""

import errno
import os
import re
from collections.abc import Iterable, Iterator
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_name
from greedw_p2p.compute.shipping.file_layout import constant_part, is_below, may_be_path
from greedw_p2p.compute.shipping.ignore_patterns import PatternList
from greedw_p2p.data.decoding import decode_line, utf8_of
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.limits import IGNORE_FILE_BYTES_MAX, IGNORE_LINES_MAX

IGNORE_FILE: Final = ".greedwignore"
RESULTS_DIRECTORY: Final = "greedw-runs"
"""Has the logs and backups of whole runs, and counts as a line of every project's file."""

_WINDOWS_SEPARATOR: Final = re.compile(r"\\(?![#!\[\] ])")
_SPECIAL: Final = re.compile(r"[*?\[\]\\]")


Rules = tuple[PatternList, ...]
"""The ignore files that apply to a directory, innermost first."""


def read_git_rules(directory: str, file: str) -> Rules:
    """Read an ignore file of git, if it exists; raises ProgramError."""
    try:
        content = _read_file(os.path.join(directory, file))
    except OSError as error:
        if error.errno == errno.EFBIG:  # git applies it, so the user relies on it
            raise _read_error(error.filename, error) from error
        return ()
    return (PatternList(directory, content.decode("utf-8-sig", "surrogateescape").splitlines()),)


def is_matched(path: str, rules: Rules) -> bool:
    """Return whether rules exclude an absolute path itself. A directory's ends with a slash."""
    for patterns in rules:
        if (verdict := patterns.verdict(path)) is not None:
            return verdict
    return False


class IgnoredPaths:
    """The paths that the ``.greedwignore`` files of some projects exclude, as they are spelled.

    Its methods raise ProgramError if such a file cannot be read.
    """

    def __init__(self, projects: Iterable[str]) -> None:
        self._projects = {one for path in projects for one in (path, os.path.realpath(path))}
        absolute = [path for one in sorted(self._projects) for path in absolute_lines(one)]
        self._outside = _absolute_rules(absolute, ("", "/**"))
        # A line such as /home/ada must not exclude the project itself.
        self._inside = _absolute_rules([one for one in absolute if self._is_inner(one)], ("",))
        self._rules: dict[str, Rules | None] = {}
        """The rules in each directory; None if the directory is excluded."""

    def __contains__(self, path: str) -> bool:
        """Test an absolute path. That of a directory ends with a slash."""
        directory = path.rstrip(os.sep).rpartition(os.sep)[0]
        if directory not in self._rules:
            self._add_rules(directory)
        rules = self._rules[directory]
        if not rules:
            return rules is None
        is_project = rules is self._outside and path.rstrip(os.sep) in self._projects
        return not is_project and is_matched(path, rules)

    def _is_inner(self, path: str) -> bool:
        return is_below(path.rpartition(os.sep)[0], self._projects)

    def _add_rules(self, directory: str) -> None:
        """Add the outermost unknown directory first, so that no call recurses over the levels."""
        unknown = [directory]
        while self._is_inner(unknown[-1]) and unknown[-1] not in self._rules:
            unknown.append(unknown[-1].rpartition(os.sep)[0])
        for one in reversed(unknown):
            if one not in self._rules:
                self._rules[one] = self._rules_in(one)

    def _rules_in(self, directory: str) -> Rules | None:
        if self._is_inner(directory):
            is_excluded = directory + os.sep in self
            outer = self._rules[directory.rpartition(os.sep)[0]]
            if is_excluded or outer is None:
                return None
        elif directory in self._projects:
            outer = self._inside
        else:
            return self._outside
        lines = _read_lines(directory)
        if directory in self._projects:
            lines.append(RESULTS_DIRECTORY)
        return (PatternList(directory, lines), *outer) if lines else outer


def absolute_lines(directory: str) -> Iterator[str]:
    """Yield the absolute paths in a directory's file, also resolved; raises ProgramError."""
    for line in _read_lines(directory):
        path = os.path.expanduser(line.strip()) if may_be_path(line.strip()) else ""
        if os.path.isabs(path) and not os.path.lexists(directory + constant_part(path, "*?")):
            yield os.path.normpath(path)
            yield os.path.realpath(path)


def _read_lines(directory: str) -> list[str]:
    path = os.path.join(directory, IGNORE_FILE)
    if not os.path.isfile(path):
        return []
    try:
        content = _read_file(path)
    except OSError as error:  # to go on would send the files that it lists
        raise _read_error(path, error) from error
    lines = _WINDOWS_SEPARATOR.sub(os.sep, _decode(content)).splitlines()
    return [re.sub(r"^(!?)\./", r"\1/", line) for line in lines]


def _read_file(path: str) -> bytes:
    content = read_regular(path, IGNORE_FILE_BYTES_MAX)
    if max(content.count(b"\n"), content.count(b"\r")) > IGNORE_LINES_MAX:
        reason = f"it has too many lines; the limit is {IGNORE_LINES_MAX:,}"
        raise OSError(errno.EFBIG, reason, path)
    return content


def _read_error(path: str, error: OSError) -> ProgramError:
    is_large = error.errno == errno.EFBIG
    hint = "list directories or patterns instead of single files" if is_large else ""
    return ProgramError(f"{format_name(path)} cannot be read: {error.strerror}", hint=hint)


def _decode(content: bytes) -> str:
    content = utf8_of(content)
    try:
        return content.decode()
    except UnicodeDecodeError:  # the names on the disk may be in either encoding
        return f"{os.fsdecode(content)}\n{decode_line(content)}"


def _absolute_rules(paths: list[str], suffixes: tuple[str, ...]) -> Rules:
    """Return rules for paths with each suffix, as a pattern and as a literal name."""
    literal = (_SPECIAL.sub(r"\\\g<0>", path) for path in paths)
    lines = [line + suffix for line in (*paths, *literal) for suffix in suffixes]
    return (PatternList(os.sep, lines),) if lines else ()
