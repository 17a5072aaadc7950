"""Decides which paths stay on the user's machine, for all kinds of run.

The code that selects files decides what a run wants, and asks this module whether it may go.

1. Hidden entries, Python environments and credentials go only if ``--with`` names that very path.
   An empty hidden file is a marker, and some hidden names are parts of outputs and data sets.
2. The paths in ``.greedwignore`` and ``greedw-runs`` go only if ``--with`` covers them. If greedw
   sees a script or a rank use one, that is an error, because the result would differ.
3. ``credentials.py`` finds the signs of a credential in a file, and the file's place decides which
   of them count:

   - In a *data directory*, which ``--with`` or the command names or which holds sampled files, and
     in the outputs of MLflow, W&B and Lightning, only certain evidence counts.
   - A file that looks like part of a data set may have ids, and a name such as ``keys.txt``.
   - A file that the run uses may have ids, and simple values of settings such as ``password``.

4. An omission in a data set causes a warning, because the run may succeed on the other files.
"""

import os
import posix
import re
import stat
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_names, shell_word
from greedw_p2p.compute.shipping import credentials
from greedw_p2p.compute.shipping.credentials import CredentialCheck, Evidence
from greedw_p2p.compute.shipping.file_access import REPOSITORIES
from greedw_p2p.compute.shipping.file_layout import is_below, is_within
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE, RESULTS_DIRECTORY, IgnoredPaths

ROOT_MARKERS: Final = (".project-root", ".here", "pyproject.toml", "setup.py", "setup.cfg")
GENERATED_SUFFIXES: Final = ("__pycache__", ".egg-info", ".dist-info")

_ENVIRONMENT_MARKERS: Final = ("pyvenv.cfg", "conda-meta", "node.key")
"""Entries of a virtual environment, a conda environment and a node's state directory."""

_SOURCE_MARKERS: Final = ("__init__.py", *REPOSITORIES, *ROOT_MARKERS)
_SENT_HIDDEN: Final = re.compile(
    r"/(\.(project-root|here|hydra|metadata|z(array|attrs|group|metadata))|mlruns/\.trash)\Z"
)
"""Markers of a project's root, and parts of outputs, checkpoints and data sets."""

_TOOL_OUTPUT: Final = re.compile(r"(^|/)(mlruns|mlartifacts|wandb/[\w-]*run-[^/]*|version_\d+)/")
_LIKE_FILES_MIN: Final = 5
"""As many files with one suffix make their directory look like a data set."""

_ADVISED_MAX: Final = 10
_OWNER: Final = os.geteuid()


class Omission(StrEnum):
    """The reasons for not sending a path."""

    HIDDEN = "hidden"
    ENVIRONMENT = "environments"
    CREDENTIAL = "possible credentials"
    IGNORED = IGNORE_FILE
    UNUSABLE = "unreadable or special"
    FOREIGN_LINK = "links to system or home directories"


class PathExclusions:
    """The rules for the files of one run.

    A *path* is absolute and normalized. A *name* is the part of it that the rules may judge, such
    as that below the project. ``is_ignored`` raises ProgramError if it cannot read its rules.
    """

    def __init__(self, projects: Iterable[str], check: CredentialCheck | None = None) -> None:
        """``projects`` are the directories in and below which ``.greedwignore`` files apply."""
        self._projects = tuple(projects)
        self._ignored = IgnoredPaths(self._projects)
        self._check = check
        self._data: set[str] = set()
        self._real_directories: dict[str, str] = {}

    def add_data(self, directory: str, *, is_given: bool = False) -> None:
        """Treat a directory as data. A package or another project counts only if it is given."""
        if any(is_within(project, directory) for project in self._projects):
            return
        if is_given or not _has_any(directory, _SOURCE_MARKERS):
            self._data.add(directory)

    def is_ignored(self, path: str, *, follows: bool = True) -> bool:
        """Return whether ``.greedwignore`` has a path, or its target if the caller follows links.

        The path of a directory ends with a slash.
        """
        if path in self._ignored:
            return True
        if not follows:
            return False
        real = self._real(path.rstrip(os.sep))
        return (os.path.join(real, "") if path.endswith(os.sep) else real) in self._ignored

    def reason_against(
        self, path: str, name: str, status: os.stat_result, *, is_used: bool = False
    ) -> Omission | None:
        """Judge one entry by all rules but ``.greedwignore``. A link that stays a link may go."""
        mode = status.st_mode
        if "/." in path and is_hidden(path, is_empty=stat.S_ISREG(mode) and not status.st_size):
            return Omission.HIDDEN
        is_own = status.st_uid == _OWNER and mode & stat.S_IRUSR  # this saves a system call
        if stat.S_ISREG(mode) and (is_own or os.access(path, os.R_OK)):
            try:
                is_private = self.is_credential(path, name, status, is_used=is_used)
            except OSError:
                return Omission.UNUSABLE
            return Omission.CREDENTIAL if is_private else None
        if stat.S_ISDIR(mode) and os.access(path, os.R_OK):
            return Omission.ENVIRONMENT if is_environment(path) else None
        return None if stat.S_ISLNK(mode) else Omission.UNUSABLE

    def is_credential(self, path: str, name: str, status: os.stat_result, *, is_used: bool) -> bool:
        """Return whether a regular file counts as a credential in its place; raises OSError."""
        if self._check is None:
            evidence = credentials.find_evidence(path, name, status.st_size)
        else:
            evidence = self._check.find_evidence(path, name, status)
        if evidence is Evidence.NONE:
            return False
        if Evidence.CERTAIN in evidence:
            return True
        if is_used and Evidence.RESEMBLANCE not in evidence:
            return False
        if (is_used or Evidence.PASSWORD not in evidence) and _looks_like_data(path, name):
            return False
        return not (is_below(path, self._data) or _TOOL_OUTPUT.search(name))

    def reduces_data(self, path: str, name: str, reason: Omission) -> bool:
        """Return whether an omission may leave a data set incomplete against the user's will."""
        parent, entry = os.path.split(path)
        if reason is Omission.HIDDEN:  # macOS adds a file ._NAME for each file
            suffix = os.path.splitext(entry)[1]
            if not suffix or entry.startswith("._"):
                return False
            if credentials.entry_counts(parent)[suffix] < _LIKE_FILES_MIN:
                return False
        elif reason not in {Omission.CREDENTIAL, Omission.UNUSABLE}:
            return False
        return is_below(path, self._data) or _looks_like_data(path, name)

    def _real(self, path: str) -> str:
        """Resolve a path with one system call for each of many files in a directory."""
        try:
            if stat.S_ISLNK(posix.lstat(path).st_mode):
                return os.path.realpath(path)
        except OSError:
            return path
        parent, _, entry = path.rpartition(os.sep)
        if parent not in self._real_directories:
            self._real_directories[parent] = os.path.join(os.path.realpath(parent or os.sep), "")
        return self._real_directories[parent] + entry


def is_hidden(path: str, *, is_empty: bool) -> bool:
    """Return whether a path's last name keeps it private. ``is_empty`` holds for an empty file."""
    entry = path.rpartition(os.sep)[2]
    if not entry.startswith("."):
        return False
    return entry in REPOSITORIES or not (is_empty or _SENT_HIDDEN.search(path))


def is_hidden_or_generated(entry: str) -> bool:
    """Return whether a directory entry is hidden, or is a by-product of Python."""
    return entry.startswith(".") or entry.endswith(GENERATED_SUFFIXES)


def is_environment(path: str) -> bool:
    """Return whether a directory is a Python environment or a node's state directory."""
    return _has_any(path, _ENVIRONMENT_MARKERS)


def with_options(paths: Iterable[str]) -> str:
    """Return the options that send some paths, for a shell in the command's directory."""
    return " ".join(f"--with {shell_word(path)}" for path in paths)


class IgnoredUseError(ProgramError):
    """A run uses ignored files, so other machines cannot take part."""

    def __init__(self, paths: Sequence[str]) -> None:
        """``paths`` are as the user would type them."""
        is_result = all(RESULTS_DIRECTORY in path.split(os.sep) for path in paths)
        rule = f"{RESULTS_DIRECTORY} is" if is_result else f"the paths in {IGNORE_FILE} are"
        super().__init__(
            f"the run uses {format_names(paths)}, but {rule} not sent to other machines",
            hint=f"To allow that: {with_options(_covering(paths))}",
        )


def _covering(paths: Sequence[str]) -> Sequence[str]:
    """Return a few paths themselves, and the common directories of many."""
    if len(paths) <= _ADVISED_MAX:
        return paths
    groups: dict[str, list[str]] = {}
    for path in paths:
        groups.setdefault(re.split(r"(?<=[^./])/", path)[0], []).append(path)
    return list(map(os.path.commonpath, groups.values()))


def reduced_data_warning(paths: Sequence[str], reason: Omission) -> str:
    """Return the warning on the omitted files of a data set."""
    if reason is Omission.UNUSABLE:
        remedy = "Make them readable, or remove them"
    elif len(paths) <= _ADVISED_MAX:
        remedy = f"If they are data, add {with_options(paths)}"
    else:
        remedy = f"If they are data, name each one, as in {with_options(paths[:1])}"
    return f"the data is incomplete, because it lacks {format_names(paths)} ({reason}). {remedy}"


def _looks_like_data(path: str, name: str) -> bool:
    if credentials.is_source_or_configuration(name):
        return False
    if credentials.has_data_name(name):
        return True
    if os.sep not in name:
        return False
    counts = credentials.entry_counts(os.path.dirname(path))
    return any(
        count >= _LIKE_FILES_MIN and kind != os.sep and kind not in credentials.SOURCE_SUFFIXES
        for kind, count in counts.items()
    )


def _has_any(directory: str, entries: Iterable[str]) -> bool:
    return any(os.path.lexists(f"{directory}/{entry}") for entry in entries)
