"""Selects the files of a whole run: all of its project, and the other paths that it names.

Rules:

1. Environments, hidden entries, possible credentials, ``greedw-runs`` and the patterns in
   ``.greedwignore`` are omitted, unless ``--with`` names them. ``.gitignore`` does not apply: a
   script that loads ignored weights if they exist would silently give another result.
2. A link stays a link, and its target is sent too. An ignored target is the host's own path.
3. Nothing is omitted for its size.
"""

import os
import re
import stat
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from enum import StrEnum
from pathlib import Path
from typing import Final

from greedw_cli import formatting
from greedw_daemon.system.write_limits import SYSTEM_DIRECTORIES
from greedw_daemon.whole_runs.path_lists import RESULTS_DIRECTORY
from greedw_p2p.program_errors import ProgramError, format_names
from greedw_p2p.shipping.credentials import CredentialCheck, is_secret_module, may_hold_secret
from greedw_p2p.shipping.file_access import REPOSITORIES
from greedw_p2p.shipping.file_layout import is_below, is_translated, is_within, replace_prefix
from greedw_p2p.shipping.file_selection import is_environment
from greedw_p2p.shipping.manifest import DATA_FILES_MAX
from greedw_p2p.shipping.project_files import is_general_directory, is_ignored, read_rules

IGNORE_FILE: Final = ".greedwignore"

_MACHINE_PATHS: Final = (*SYSTEM_DIRECTORIES, "/bin", "/etc", "/lib", "/lib64", "/sbin", "/usr")
"""A command that names such a path means that of the machine on which it runs."""

_UNLISTED: Final = frozenset({"__pycache__", RESULTS_DIRECTORY, IGNORE_FILE})
_SENT_HIDDEN: Final = re.compile(
    r"\.(project-root|here|hydra|metadata|z(array|attrs|group|metadata))"
)
"""Markers of a project's root, and parts of outputs, checkpoints and data sets."""

_LARGEST_SHOWN: Final = 5


class Omission(StrEnum):
    """The reasons for not sending a path."""

    HIDDEN = "hidden"
    ENVIRONMENT = "environments"
    CREDENTIAL = "possible credentials"
    IGNORED = IGNORE_FILE
    UNUSABLE = "unreadable or special"
    FOREIGN_LINK = "links to system or home directories"


class ProjectSelection:
    """The selected paths, all absolute.

    Attributes:
        sizes: the size of each selected path; None for a directory or a link.
        aliases: the real path for each other spelling that the command uses.
        places: the project, and the selected paths outside of it.
    """

    def __init__(self, project: str, used: Collection[str], credentials: CredentialCheck) -> None:
        """``used`` has the files that the command runs or names."""
        self.sizes: Final[dict[str, int | None]] = {}
        self.aliases: Final[dict[str, str]] = {}
        self.places: Final = {project}
        self._project = project
        self._used = used
        self._credentials = credentials
        self._rules = read_rules(project, IGNORE_FILE)
        self._absolute_rules = _absolute_rules(project)
        self._omitted: dict[str, Omission] = {}
        self._links: dict[str, str] = {}
        """The link in the project for each target outside of it."""

        self._add(project, self._project, is_given=False)

    def add_named(self, path: str, *, is_given: bool = False, may_be_hidden: bool = False) -> None:
        """Add a path of the command, or one that ``is_given`` with ``--with``."""
        real = os.path.realpath(path)
        blocked: Collection[str] = self._omitted
        if may_be_hidden:  # in a hidden directory; the path's own name still counts
            blocked = {one for one, why in self._omitted.items() if why is not Omission.HIDDEN}
        if not is_given and (self._is_foreign(real) or is_below(path, blocked)):
            return
        if real != path and path not in self.sizes:
            self.aliases[path] = real
        if is_given or not (is_below(real, blocked) or self._omits(real, real)):
            if not is_below(real, self.places):
                self.places.add(real)
            self._add(real, real, is_given=is_given)

    def is_ignored(self, path: str) -> bool:
        """Return whether ``.greedwignore`` has a path. That of a directory ends with a slash."""
        if is_within(path, self._project):
            return is_ignored(path, self._rules)
        linked = replace_prefix(path, self._links) if self._links else None
        if linked and is_ignored(linked + os.sep * path.endswith(os.sep), self._rules):
            return True
        return is_below(path.rstrip(os.sep), self._absolute_rules)

    @property
    def nbytes(self) -> int:
        """The total size of the files."""
        return sum(filter(None, self.sizes.values()))

    def summary(self) -> str:
        """Describe the files, with the largest entries of the project and the other places."""
        totals = Counter[str]()
        for path, size in self.sizes.items():
            if size is not None:
                totals[self._top_of(path)] += size
        largest = ", ".join(
            f"{self._shown(path)} {formatting.size(size)}"
            for path, size in totals.most_common(_LARGEST_SHOWN)
        )
        files = formatting.plural(sum(size is not None for size in self.sizes.values()), "file")
        return f"{files}, {formatting.size(self.nbytes)}" + (largest and f" (largest: {largest})")

    def omissions(self) -> Iterator[str]:
        """Yield one phrase for each reason, with its paths."""
        groups = defaultdict[Omission, list[str]](list)
        # The command is more likely to need a file of its own than one of a tool.
        for path in sorted(self._omitted, key=lambda one: (one not in self._used, one.count("/"))):
            if path not in self.sizes and path not in self.aliases:
                groups[self._omitted[path]].append(self._shown(path))
        return (f"{format_names(names)} ({reason})" for reason, names in groups.items())

    def _add(self, path: str, top: str, *, is_given: bool) -> None:
        if path in self.sizes and not is_given:
            return
        if len(self.sizes) >= DATA_FILES_MAX:
            raise ProgramError(
                f"the project has too many files: more than {self.summary()}",
                hint=f"list the directories that the run does not need in {IGNORE_FILE}",
            )
        status = os.lstat(path)
        self.sizes[path] = status.st_size if stat.S_ISREG(status.st_mode) else None
        if stat.S_ISLNK(status.st_mode) and os.path.exists(path):
            if not is_within(real := os.path.realpath(path), self._project):
                if os.path.isdir(real) and is_within(path, self._project):
                    self._links[real] = path
                self.add_named(real)
        elif stat.S_ISDIR(status.st_mode):
            for name in sorted(set(os.listdir(path)) - _UNLISTED):
                if not self._omits(child := os.path.join(path, name), top, is_given=is_given):
                    self._add(child, top, is_given=is_given)

    def _omits(self, path: str, top: str, *, is_given: bool = False) -> bool:
        """Record and return whether a path is omitted. ``top`` is the path that has led to it."""
        try:
            status = os.lstat(path)
            spelled = path + os.sep * stat.S_ISDIR(status.st_mode)
            if not is_given and self.is_ignored(spelled):
                reason: Omission | None = Omission.IGNORED
            else:
                reason = self._reason_against(path, top, status)
        except OSError:
            reason = Omission.UNUSABLE
        if reason is not None:
            self._omitted[path] = reason
        return reason is not None

    def _reason_against(self, path: str, top: str, status: os.stat_result) -> Omission | None:
        name = os.path.basename(path)
        is_file = stat.S_ISREG(status.st_mode)
        is_marker = (is_file and not status.st_size) or _SENT_HIDDEN.fullmatch(name)
        if name in REPOSITORIES or (name.startswith(".") and not is_marker):
            return Omission.HIDDEN
        if stat.S_ISLNK(status.st_mode):
            return Omission.FOREIGN_LINK if self._is_foreign(os.path.realpath(path)) else None
        if not (os.access(path, os.R_OK) and (is_file or stat.S_ISDIR(status.st_mode))):
            return Omission.UNUSABLE
        if is_file:
            return Omission.CREDENTIAL if self._is_secret(path, top, status) else None
        return Omission.ENVIRONMENT if is_environment(path) else None

    def _is_secret(self, path: str, top: str, status: os.stat_result) -> bool:
        name = path.removeprefix(top).lstrip(os.sep) or os.path.basename(path)
        if self._credentials.is_credential(path, name, status):
            return True
        if path in self._used:
            return name.endswith(".py") and is_secret_module(name, Path(path).read_bytes())
        is_text = name.endswith(".sh") or is_translated(name, status.st_size)
        return is_text and may_hold_secret(name, Path(path).read_bytes())

    def _is_foreign(self, real: str) -> bool:
        if is_within(real, self._project):
            return False
        is_general = is_within(self._project, real) or is_general_directory(Path(real))
        return is_general or is_machine_path(real)

    def _top_of(self, path: str) -> str:
        if is_within(path, self._project):
            return os.path.join(self._project, path[len(self._project) + 1 :].partition(os.sep)[0])
        while path not in self.places:
            path = os.path.dirname(path)
        return path

    def _shown(self, path: str) -> str:
        name = os.path.relpath(path) if is_within(path, self._project) else path
        return name + os.sep * os.path.isdir(path)


def _absolute_rules(project: str) -> set[str]:
    """Return the lines of ``.greedwignore`` that name a path outside the project."""
    file = Path(project, IGNORE_FILE)
    lines = file.read_text("utf-8-sig", "surrogateescape").splitlines() if file.is_file() else []
    paths = (os.path.expanduser(line.strip()) for line in lines)
    outside = [one for one in paths if os.path.isabs(one) and not os.path.lexists(project + one)]
    return {*map(os.path.normpath, outside), *map(os.path.realpath, outside)}


def is_machine_path(path: str) -> bool:
    """Return whether a path belongs to the operating system."""
    return is_below(path, _MACHINE_PATHS)
