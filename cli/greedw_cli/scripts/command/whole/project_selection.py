"""Selects the files of a whole run: all of its project, and the other paths that it names.

Rules:

1. ``greedw-runs`` and the paths of ``exclusions.py`` are omitted, unless ``--with`` names them.
   ``.gitignore`` does not apply: a script that loads ignored weights if they exist would silently
   give another result.
2. A link stays a link, and its target is sent too. An ignored target is the host's own path.
3. Nothing is omitted for its size. A tree beyond the limits of ``limits.py`` is refused.
4. A run that would lack a part of a data set, or a file such as ``.env`` that it loads, is refused
   until ``--with`` or ``.greedwignore`` decides.

Each submission walks the whole project, so an unchanged file costs one system call.
"""

import os
import re
import stat
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from greedw_cli import formatting
from greedw_cli.scripts.command.whole.settings_files import find_settings_files
from greedw_daemon.system.write_limits import SYSTEM_DIRECTORIES
from greedw_daemon.whole_runs.path_lists import RESULTS_DIRECTORY
from greedw_daemon.whole_runs.result_kinds import TEMPORARY_DIRECTORIES
from greedw_p2p.compute.program_errors import ProgramError, format_name, format_names
from greedw_p2p.compute.shipping.credentials import CredentialCheck
from greedw_p2p.compute.shipping.exclusions import (
    Omission,
    PathExclusions,
    is_environment,
    with_options,
)
from greedw_p2p.compute.shipping.file_layout import is_below, is_within
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE
from greedw_p2p.compute.shipping.project_files import is_general_directory
from greedw_p2p.limits import DATA_FILES_MAX, PATH_BYTES_MAX, PATH_DEPTH_MAX
from greedw_p2p.sizes import format_limit, format_size

_MACHINE_PATHS: Final = (*SYSTEM_DIRECTORIES, "/bin", "/etc", "/lib", "/lib64", "/sbin", "/usr")
"""A command that names such a path means that of the machine on which it runs."""

_UNLISTED: Final = frozenset({"__pycache__", RESULTS_DIRECTORY, IGNORE_FILE})
_GIT_NAMES: Final = frozenset({".git", ".gitattributes", ".gitignore", ".gitkeep"})
"""Most projects have these, and few commands need them, so their omission is not listed."""

_HIDDEN_NAME: Final = re.compile(rb"""(?<=[\s"'/=])\.[\w.-]+""")
_OF_TOOL: Final = re.compile(r"\.(git.*|.*cache.*|DS_Store|ipynb_checkpoints|idea|vscode)")
"""A script has the same results without these."""

_LARGEST_SHOWN: Final = 5
_SHOWN_CHARS_MAX: Final = 100
_ADVISED_MAX: Final = 10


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
        self._prefix = os.path.join(project, "")
        self._used = set(used)
        self._exclusions = PathExclusions([project, os.getcwd()], credentials)
        self._omitted: dict[str, tuple[Omission, str]] = {}
        """The reason for each omission, and the name by which the path was judged."""

        self._doubtful = defaultdict[str, dict[str, None]](dict)
        """The omissions below each directory that naming it may reverse, in order."""

        self._links: dict[str, str] = {}
        """The link in the project for each target outside of it."""

        self._entries: dict[str, list[str]] = {}
        """Each directory's listing."""

        self._add(project, "", os.lstat(project), is_given=False)

    def add_named(self, path: str, *, is_given: bool = False, may_be_hidden: bool = False) -> None:
        """Add a path of the command, or one that ``is_given`` with ``--with``.

        ``may_be_hidden`` allows a path in a hidden directory. The path's own name still counts.
        """
        real = os.path.realpath(path)
        if not is_given and (self._is_foreign(real) or self._is_blocked(path, may_be_hidden)):
            return
        if real != path and path not in self.sizes:
            self.aliases[path] = real
        if os.path.isdir(real):
            self._exclusions.add_data(real, is_given=is_given)
            self._reconsider(real, is_given=is_given)
        if real in self.sizes:
            return
        if is_given:
            self._add_place(real, "", os.lstat(real), is_given=True)
        elif not self._is_blocked(real, may_be_hidden):
            self._add_target(real, os.path.basename(real))

    def is_ignored(self, path: str) -> bool:
        """Return whether ``.greedwignore`` has a path. That of a directory ends with a slash."""
        if self._exclusions.is_ignored(path, follows=False):
            return True
        if not self._links or path.startswith(self._prefix):
            return False
        target = path.rstrip(os.sep)
        while target and target not in self._links:
            target = target.rpartition(os.sep)[0]
        return bool(target) and self._exclusions.is_ignored(
            self._links[target] + path.removeprefix(target), follows=False
        )

    def is_unsent(self, path: str) -> bool:
        """Return whether a path misses the copy, although the user has not left it to the host."""
        is_sent = is_below(path, self.places) or is_below(path, self.aliases)
        return not (is_sent or is_machine_path(path) or self._is_blocked_by_user(path))

    @property
    def nbytes(self) -> int:
        """The total size of the files."""
        return sum(filter(None, self.sizes.values()))

    def summary(self) -> str:
        """Describe the files, with the largest entries of the project and the other places."""
        totals = Counter[str]()
        tops: dict[str, str] = {}
        for path, size in self.sizes.items():
            if size is not None:
                parent = path.rpartition(os.sep)[0]
                top = tops.get(parent) or self._top_of(path)
                if top != path:
                    tops[parent] = top
                totals[top] += size
        largest = ", ".join(
            f"{format_name(self._shown(path))} {format_size(size)}"
            for path, size in totals.most_common(_LARGEST_SHOWN)
        )
        files = formatting.plural(sum(size is not None for size in self.sizes.values()), "file")
        return f"{files}, {format_size(self.nbytes)}" + (largest and f" (largest: {largest})")

    def omissions(self) -> Iterator[str]:
        """Yield one phrase for each reason, with its paths."""
        groups = defaultdict[Omission, list[str]](list)
        for path, reason, _ in self._unsent():
            is_routine = os.path.basename(path) in _GIT_NAMES or os.path.isfile(
                f"{path}/pyvenv.cfg"
            )
            if not is_routine or path in self._used:
                groups[reason].append(self._shown(path))
        return (f"{format_names(names)} ({reason})" for reason, names in groups.items())

    def hidden_among(self, texts: Collection[bytes]) -> Iterator[str]:
        """Yield the omitted hidden paths that some texts name, except those of tools."""
        hidden = [path for path, reason, _ in self._unsent() if reason is Omission.HIDDEN]
        names = {one for text in texts for one in _HIDDEN_NAME.findall(text)} if hidden else ()
        for path in hidden:
            name = os.path.basename(path)
            if os.fsencode(name) in names and not (
                _OF_TOOL.fullmatch(name) or is_environment(path)
            ):
                yield path

    def listings(self) -> bytes:
        """Return the content of ``LISTINGS_FILE``."""
        fields = [""]
        for directory, entries in self._entries.items():
            prefix = os.path.join(directory, "")
            if len(sent := [entry for entry in entries if prefix + entry in self.sizes]) > 1:
                fields += directory, os.sep.join(sent)
        return os.fsencode("\0".join(fields))

    def check_settings(self, sources: Mapping[str, bytes], words: Sequence[str]) -> None:
        """Raise ProgramError if the command loads a file such as ``.env`` that is not sent."""
        found = find_settings_files(sources, words, self._omitted)
        unsent = (one for one in found if os.path.realpath(one) not in self.sizes)
        if paths := [one for one in unsent if not self._is_blocked_by_user(one)]:
            names = list(map(self._shown, paths))
            raise ProgramError(
                f"the command may load its settings from {format_names(names)}, which is not sent "
                "because it may have credentials",
                hint=f"To run without it, list it in {IGNORE_FILE}. To send it, add "
                f"{with_options(names)}",
            )

    def check_data(self) -> None:
        """Raise ProgramError if a data set lacks files. The selection is then unusable."""
        if not (lacking := self._lacking_data()):
            return
        names = format_names(list(map(self._shown, lacking)))
        reasons = ", ".join(sorted(set(lacking.values())))
        remedy = "Otherwise make them readable"
        if Omission.UNUSABLE not in lacking.values():
            advised = map(self._shown, self._advised(list(lacking)))
            remedy = f"If they are data, add {with_options(advised)}"
        raise ProgramError(
            f"the data is incomplete, because it lacks {names} ({reasons})",
            hint=f"If the run does not need them, list them in {IGNORE_FILE}. {remedy}",
        )

    def _lacking_data(self) -> dict[str, Omission]:
        return {
            path: reason
            for path, reason, name in self._unsent()
            if self._exclusions.reduces_data(path, name, reason)
            if os.path.isfile(path) or (os.path.isdir(path) and not path.endswith("/lost+found"))
        }

    def _advised(self, paths: Sequence[str]) -> list[str]:
        """Return the values of ``--with`` that send some files. For many, try their directory."""
        if len(paths) <= _ADVISED_MAX or not os.path.isdir(top := os.path.commonpath(paths)):
            return list(paths)
        if is_within(self._project, top):
            return list(paths)
        self.add_named(top, is_given=True)
        rest = [path for path in paths if path not in self.sizes]
        return [top, *rest] if len(rest) < len(paths) else rest

    def _is_blocked_by_user(self, path: str) -> bool:
        directories = (os.path.join(one, "") for one in Path(path).parents)
        return any(map(self.is_ignored, (path, *directories)))

    def _unsent(self) -> Iterator[tuple[str, Omission, str]]:
        # The command is more likely to need a file of its own than one of a tool.
        for path in sorted(self._omitted, key=lambda one: (one not in self._used, one.count("/"))):
            if path not in self.sizes and path not in self.aliases:
                yield path, *self._omitted[path]

    def _is_blocked(self, path: str, may_be_hidden: bool) -> bool:
        """Return whether a path, or one of its directories, is omitted."""
        while path:
            is_omitted = path in self._omitted and path not in self.sizes
            if is_omitted and not (may_be_hidden and self._omitted[path][0] is Omission.HIDDEN):
                return True
            path = path.rpartition(os.sep)[0]
        return False

    def _reconsider(self, directory: str, *, is_given: bool) -> None:
        """Judge the omitted entries below a directory again, under its new rules."""
        prefix = os.path.join(directory, "")
        below = [(path, self._omitted[path]) for path in self._doubtful.get(directory, ())]
        for path, (reason, name) in below:
            is_open = reason is Omission.CREDENTIAL or (is_given and reason is Omission.IGNORED)
            if is_open and os.path.dirname(path) in self.sizes:
                # The user may give a directory with a name such as secrets.
                self._visit(
                    path, path.removeprefix(prefix) if is_given else name, is_given=is_given
                )

    def _add_target(self, real: str, name: str) -> None:
        """Add a resolved path that the command names, or to which a link leads."""
        if status := self._admit(real, name, is_given=False):
            self._add_place(real, name, status, is_given=False)

    def _add_place(self, real: str, name: str, status: os.stat_result, *, is_given: bool) -> None:
        if not is_below(real, self.places):
            self.places.add(real)
        self._add(real, name, status, is_given=is_given)

    def _visit(self, path: str, name: str, *, is_given: bool) -> None:
        if path not in self.sizes and (status := self._admit(path, name, is_given=is_given)):
            self._add(path, name, status, is_given=is_given)

    def _admit(self, path: str, name: str, *, is_given: bool) -> os.stat_result | None:
        """Return the status of a path that may be sent, or record its omission."""
        try:
            status = os.lstat(path)
        except OSError:
            self._omitted[path] = Omission.UNUSABLE, name
            return None
        mode = status.st_mode
        if not is_given and self.is_ignored(path + os.sep if stat.S_ISDIR(mode) else path):
            reason: Omission | None = Omission.IGNORED
        else:
            reason = self._exclusions.reason_against(path, name, status, is_used=path in self._used)
        if reason is None and stat.S_ISLNK(mode) and self._is_foreign(os.path.realpath(path)):
            reason = Omission.FOREIGN_LINK
        if reason is None:
            return status
        self._omitted[path] = reason, name
        if reason in {Omission.CREDENTIAL, Omission.IGNORED}:
            directory = path
            while directory := directory.rpartition(os.sep)[0]:
                self._doubtful[directory][path] = None
        return None

    def _add(self, path: str, name: str, status: os.stat_result, *, is_given: bool) -> None:
        """Add an admitted path. ``name`` is its part below the path that has led to it."""
        self._check_limits(path, name)
        if stat.S_ISREG(status.st_mode):
            self.sizes[path] = status.st_size
            return
        self.sizes[path] = None
        if stat.S_ISDIR(status.st_mode):
            prefix, name_prefix = os.path.join(path, ""), os.path.join(name, "")
            self._entries[path] = os.listdir(path)
            for entry in sorted(self._entries[path]):
                if entry not in _UNLISTED:
                    self._visit(prefix + entry, name_prefix + entry, is_given=is_given)
        elif stat.S_ISLNK(status.st_mode) and os.path.exists(path):
            self._follow(path, name)

    def _check_limits(self, path: str, name: str) -> None:
        if len(self.sizes) >= DATA_FILES_MAX:
            raise ProgramError(
                f"the project has too many files; the limit is {DATA_FILES_MAX:,} with its "
                f"directories. The first are {self.summary()}",
                hint=f"list the directories that the run does not need in {IGNORE_FILE}",
            )
        # The name of a link's target continues that of the link.
        if max(path.count(os.sep), name.count(os.sep)) > PATH_DEPTH_MAX:
            raise self._path_error(path, f"has too many levels; the limit is {PATH_DEPTH_MAX}")
        if len(path if path.isascii() else os.fsencode(path)) > PATH_BYTES_MAX:
            raise self._path_error(
                path, f"is too long; the limit is {format_limit(PATH_BYTES_MAX)}"
            )

    def _path_error(self, path: str, problem: str) -> ProgramError:
        shown = self._shown(path)
        start = shown if len(shown) <= _SHOWN_CHARS_MAX else f"{shown[:_SHOWN_CHARS_MAX]}..."
        return ProgramError(
            f"the path {format_name(start)} {problem}",
            hint=f"delete its directory, or list that in {IGNORE_FILE}",
        )

    def _follow(self, link: str, name: str) -> None:
        real = os.path.realpath(link)
        if is_within(real, self._project):
            return
        if not os.path.isdir(real):  # the target's own name may be that of a credential
            name = os.path.join(os.path.dirname(name), os.path.basename(real))
        elif is_within(link, self._project):
            self._links[real] = link
        if real not in self.sizes and not self._is_blocked(real, may_be_hidden=False):
            self._add_target(real, name)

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


def is_machine_path(path: str) -> bool:
    """Return whether a path belongs to the operating system."""
    is_temporary = is_below(os.path.dirname(path), TEMPORARY_DIRECTORIES)
    return is_below(path, _MACHINE_PATHS) and not is_temporary
