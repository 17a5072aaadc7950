"""Selection of the files that are sent with a program, besides its source code.

Rules:

1. The paths of ``--with`` are sent.
2. The files that a run of the program read or tested are sent, and so are the directories that it
   listed and the paths that its arguments name. A directory is sent recursively.
3. If samples come from several files, the directory that holds all of those files is sent.
4. The program's own directory is never sent whole. If it is listed or holds samples, its files
   with the same suffixes as the files that were read are sent.
5. The run's outputs are not sent. Listing or naming a directory that the run wrote to does not send
   the directory, which probably holds the outputs of earlier runs.
6. ``exclusions.py`` withholds hidden files, credentials, environments and ignored paths. The use
   of an ignored file is an error. It counts as used if the run read or tested it, or if it is like
   the files that the run read in a listed or sampled directory.
7. A path that the program spells out as an absolute path is not sent, because the program would
   not read the copy. This does not apply within a script's project (``script_files.py``).
"""

import ast
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_name, format_names
from greedw_p2p.compute.shipping.bundle import Bundle, is_valid_name
from greedw_p2p.compute.shipping.credentials import CredentialCheck
from greedw_p2p.compute.shipping.exclusions import (
    GENERATED_SUFFIXES,
    IgnoredUseError,
    Omission,
    PathExclusions,
    is_environment,
    is_hidden,
    is_hidden_or_generated,
    reduced_data_warning,
    with_options,
)
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_layout import LAYOUT_FILE, constant_part, is_below, is_within
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE
from greedw_p2p.compute.shipping.launch import LAUNCH_FILE
from greedw_p2p.compute.shipping.manifest import MANIFEST_FILE
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE
from greedw_p2p.compute.shipping.project_files import rule_directories
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.limits import DATA_FILES_MAX, JOB_PATH_BYTES_MAX, JOB_PATH_DEPTH_MAX, PATH_DEPTH_MAX

_SAMPLE_FILES_MIN: Final = 3
"""Number of sampled files that indicates a file per sample or shard, and not one per split."""

RESERVED_NAMES: Final = (LAUNCH_FILE, LAYOUT_FILE, MANIFEST_FILE, PACKAGE_LIST_FILE, SCRIPT_FILE)

PRIVATE_NOTE: Final = (
    "hidden files and possible credentials are not sent: {names}. To send one to all machines: "
    "{first}"
)
_IGNORED: Final = f"not sent, because {IGNORE_FILE} lists them: {{names}}. To send one: {{first}}"
_OUTPUT: Final = (
    "the program writes to {names}, so only the files that it opened there are sent. To send all: "
    "{first}"
)
_ABSOLUTE: Final = (
    "files that the program reads by an absolute path are not sent, so each machine needs {names}. "
    "To send them, use a path relative to the program's directory"
)
_UNUSABLE: Final = "unreadable files, special files and cyclic links are not sent: {names}"


@dataclass(frozen=True, slots=True)
class FileSelection:
    """The files to send, with paths relative to the program's directory."""

    sizes: Mapping[str, int]
    directories: tuple[str, ...]
    """Directories that the program needs even if no file in them is sent."""

    notes: tuple[str, ...]
    """Notes for the user on files that are withheld."""

    modified: frozenset[str] = frozenset()
    """The selected files that the run has written to."""

    warnings: tuple[str, ...] = ()
    """Warnings on data sets that lack files."""


def select_files(
    source: Bundle,
    directory: Path,
    extra: Iterable[Path],
    arguments: Sequence[str],
    accesses: FileAccesses,
    own: Iterable[str] = (),
    *,
    working: Path | None = None,
) -> FileSelection:
    """Select the files of a program's directory that its members need.

    Args:
        source: the program's source files, which the result omits.
        directory: the absolute path of the program's directory.
        extra: the paths of ``--with``.
        arguments: the program's arguments and the values of its variables.
        accesses: the paths that a run of the program used.
        own: subdirectories that also count as the program's own, such as its working directory.
        working: the directory of the user's shell, if it is not that of this process.

    Raises:
        ProgramError: a path of ``extra`` cannot be sent, there are too many files, or the run
            uses an ignored file.
    """
    words = [word for text in arguments for word in (text, *re.split("[=,]", text))]
    has_absolute = any(map(os.path.isabs, accesses.read | accesses.listed | accesses.tested))
    spelled = _absolute_paths(source, directory, words) if has_absolute else []
    own = tuple(own)
    projects = rule_directories(directory, *(directory / name for name in own))
    with closing(CredentialCheck(str(directory))) as credentials:
        exclusions = PathExclusions(projects, credentials)
        selector = _Selector(str(directory), accesses, spelled, own, exclusions)
        for given in extra:
            selector.add_given(given)
        selector.add_used(words)
    return selector.result(source, working or Path.cwd())


def check_given(given: Path, directory: str) -> str:
    """Return the name of a path of ``--with``, without entering it; raises ProgramError."""
    name = os.path.relpath(given, directory)
    if _is_outside(name):
        raise ProgramError(
            f"{given} is not in the program's directory {directory}",
            hint=(
                "move it there or add a symbolic link to it, or put it at the same path on "
                "every machine and do not send it"
            ),
        )
    if name.partition(os.sep)[0] in RESERVED_NAMES:
        raise ProgramError(f"greedw uses the name {name} itself", hint="give it another name")
    try:
        mode = os.stat(os.path.join(directory, name)).st_mode
    except OSError as error:
        raise ProgramError(f"{name} cannot be read: {error.strerror}") from error
    if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
        raise ProgramError(f"{name} is not a regular file", hint="move it out of the directory")
    return name


def has_other_files(directory: Path) -> bool:
    """Return whether a program's directory has a visible file that is not Python source."""
    for parent, directories, files in _walk(str(directory)):
        directories[:] = [
            name
            for name in directories
            if not is_hidden_or_generated(name) and not is_environment(os.path.join(parent, name))
        ]
        if any(not is_hidden_or_generated(name) and not name.endswith(".py") for name in files):
            return True
        if any(os.path.islink(os.path.join(parent, name)) for name in directories):
            return True
    return False


def _walk(top: str) -> Iterator[tuple[str, list[str], list[str]]]:
    """Like ``os.walk``, which recurses for each level, but only to ``PATH_DEPTH_MAX``."""
    for parent, directories, files in os.walk(top):
        if parent.count(os.sep) >= PATH_DEPTH_MAX:
            directories.clear()
        yield parent, directories, files


class _Selector:
    """Accumulates the selected files, and the withheld ones by reason."""

    def __init__(
        self,
        root: str,
        accesses: FileAccesses,
        absolute_paths: Sequence[str],
        own: Iterable[str],
        exclusions: PathExclusions,
    ) -> None:
        self._exclusions = exclusions
        self._own = {os.curdir, *own}
        self._root, self._accesses = os.path.join(root, ""), accesses
        self._absolute_paths = tuple(absolute_paths)
        self._sizes: dict[str, int] = {}
        self._directories: set[str] = set()
        self._modified: set[str] = set()
        self._walked: set[str] = set()
        self._withheld: dict[str, set[str]] = {}
        self._environments: dict[str, bool] = {}
        self._lacking: dict[Omission, set[str]] = {}
        """The withheld files of data sets."""

        self._given: set[str] = set()
        self._used_ignored: set[str] = set()
        self._tested: set[str] = set()
        self._used: set[str] = set()
        """The files that the run has read or tested, and the directories in which it finds some."""

        self._read_suffixes: dict[str, set[str]] = {}
        """The suffixes of the files that the run has read below each directory."""

        self._written = {self._relative(path) for path in accesses.written}

    def add_given(self, given: Path) -> None:
        """Add a path of ``--with``."""
        name = check_given(given, os.path.dirname(self._root))
        self._given.add(name)
        self._exclusions.add_data(os.path.normpath(self._root + name), is_given=True)
        self._add(name, is_given=True, may_be_secret=True)

    def add_used(self, words: Iterable[str]) -> None:
        """Add the paths that the run used, and those among the words of its arguments."""
        accesses = self._accesses
        existing = (w for w in words if not os.path.isabs(w) and os.path.exists(self._root + w))
        named = self._names(existing)
        read, sampled = self._names(accesses.read), self._names(accesses.sampled)
        listed = self._names(accesses.listed)
        sample_groups = self._sample_groups(sampled)
        self._record_uses(read, sampled, listed)
        folders = (os.path.commonpath(names) for names in sample_groups.values())
        for name in {*named, *self._names(accesses.named), *folders} - self._own:
            if os.path.isdir(self._root + name):
                self._exclusions.add_data(os.path.normpath(self._root + name))
        for name in sorted(read):
            if self._is_eligible(name, is_noted=True):
                self._add(name, is_input=True)
        for name in sorted(self._names(accesses.tested) - read):
            if self._is_eligible(name, is_noted=False):
                self._add(name)
        outputs = {parent for name in self._written for parent in (name, *parents_of(name))}
        for name in sorted((listed | named) - self._own):
            if not self._is_eligible(name, is_noted=True):
                continue
            if name in outputs and os.path.isdir(self._root + name):
                self._withhold(_OUTPUT, name)
            else:
                self._add(name)
        for top, names in sample_groups.items():
            if top in self._own:
                self._add_siblings(top, names)
            else:
                self._add(os.path.commonpath(names))
        for directory in sorted(listed & self._own):
            self._add_siblings(directory, read)
        for name in {*listed, *map(os.path.dirname, self._written)} - {"", os.curdir}:
            is_made_by_run = name in self._written or not os.path.isdir(self._root + name)
            if not is_made_by_run and self._is_eligible(name, is_noted=False):
                self._directories.add(name)

    def result(self, source: Bundle, working: Path) -> FileSelection:
        """Return the selection without the files of ``source``."""
        sizes = {name: size for name, size in self._sizes.items() if name not in source.files}
        parents = {name.rpartition(os.sep)[0] for name in (*sizes, *source.files)}
        parents.update(parent for name in tuple(parents) for parent in parents_of(name))
        directories = tuple(sorted(filter(is_valid_name, self._directories - parents)))

        def typed(name: str) -> str:
            path = self._root + name
            is_near = working.is_relative_to(self._root) or is_within(path, str(working))
            return os.path.relpath(path, working) if is_near else path

        def unsent(names: set[str]) -> list[str]:
            return sorted(names - self._sizes.keys() - source.files.keys() - self._walked)

        modules = (name for name in source.files if not is_below(name, self._given))
        self._used_ignored.update(n for n in modules if self._exclusions.is_ignored(self._root + n))
        if self._used_ignored:
            raise IgnoredUseError(list(map(typed, sorted(self._used_ignored))))
        notes: list[str] = []
        for text, withheld in self._withheld.items():
            names = unsent(withheld)
            if text == _OUTPUT:
                names = list(filter(self._has_unsent_input, names))
            if names:
                first = with_options([typed(names[0])])
                notes.append(text.format(names=format_names(names), first=first))
        warnings = tuple(
            reduced_data_warning(list(map(typed, names)), reason)
            for reason, lacking in self._lacking.items()
            if (names := unsent(lacking))
        )
        return FileSelection(sizes, directories, tuple(notes), frozenset(self._modified), warnings)

    def _record_uses(self, read: set[str], sampled: set[str], listed: set[str]) -> None:
        """Record the evidence for ``_is_used``."""
        named = self._names(self._accesses.named)
        self._tested = self._names(self._accesses.tested) - named
        seen = (listed - named) | {n for n in self._tested if os.path.isfile(self._root + n)}
        self._used = {*read, *sampled, *seen, *map(os.path.dirname, sampled)}
        kinds = {(name.rpartition(os.sep)[0], _suffix(name)) for name in read | sampled}
        for directory, suffix in kinds:
            for parent in (*parents_of(directory), directory):
                self._read_suffixes.setdefault(parent, set()).add(suffix)

    def _is_used(self, name: str, top: str, *, is_directory: bool) -> bool:
        """Return whether the run uses an ignored path, which the walk of ``top`` has found."""
        if name in self._used:
            return True
        # The run may use all of a directory that is ignored as a whole, as one folder per sample.
        is_whole = (top in self._used or top in self._read_suffixes) and (
            top != name and self._exclusions.is_ignored(self._root + top + os.sep)
        )
        if is_directory:
            return is_whole or name in self._read_suffixes
        suffixes = self._read_suffixes.get(top if top != name else os.path.dirname(name))
        is_similar = suffixes is None or _suffix(name) in suffixes
        parent = os.path.dirname(name) or os.curdir
        return is_similar and (is_whole or parent in self._used)

    def _relative(self, path: str) -> str:
        path = os.path.normpath(path)
        if path.startswith(self._root):
            return path[len(self._root) :]
        return os.path.relpath(path, self._root) if os.path.isabs(path) else path

    def _names(self, paths: Iterable[str]) -> set[str]:
        """Return the relative form of the paths that a copy of the directory can serve."""
        names: set[str] = set()
        for path in paths:
            spelled = (p for p in self._absolute_paths if f"{path}{os.sep}".startswith(p))
            if prefix := next(spelled, ""):
                self._withhold(_ABSOLUTE, os.path.dirname(prefix))
            elif not _is_outside(name := self._relative(path)):
                names.add(name)
        return names

    def _is_eligible(self, name: str, *, is_noted: bool) -> bool:
        """Return whether a path may be added automatically; ``is_noted`` reports a hidden one."""
        if _is_outside(name):
            return False
        for parent in (*parents_of(name), name):
            if parent in self._own:
                continue
            if parent not in self._environments and parent != name:
                self._environments[parent] = is_environment(self._root + parent)
            if self._environments.get(parent) or parent.endswith(GENERATED_SUFFIXES):
                return False
            path = self._root + parent
            is_dotted = os.path.basename(parent).startswith(".")
            if is_dotted and is_hidden(path, is_empty=_is_empty_file(path)):
                if is_noted and not is_environment(path):
                    self._withhold(PRIVATE_NOTE, parent)
                return False
        return True

    def _sample_groups(self, sampled: set[str]) -> dict[str, list[str]]:
        """Return the sampled files below each directory that has one file per sample or shard."""
        groups: dict[str, list[str]] = {}
        for name in sorted(sampled):
            if self._is_eligible(name, is_noted=False):
                parents = os.curdir, *parents_of(name)
                top = next((one for one in parents if one not in self._own), parents[-1])
                groups.setdefault(top, []).append(name)
        return {top: names for top, names in groups.items() if len(names) >= _SAMPLE_FILES_MIN}

    def _add_siblings(self, directory: str, names: Iterable[str]) -> None:
        """Add a directory's files that have the suffix of one of its files in ``names``."""
        inside = (name for name in names if (os.path.dirname(name) or os.curdir) == directory)
        suffixes = {os.path.splitext(name)[1] for name in inside} - {".py"}
        for entry in sorted(os.listdir(self._root + directory)) if suffixes else ():
            name = os.path.normpath(os.path.join(directory, entry))
            is_similar = os.path.splitext(name)[1] in suffixes and not is_hidden_or_generated(entry)
            if is_similar and os.path.isfile(self._root + name):
                self._add(name)

    def _add(
        self,
        name: str,
        ancestors: tuple[str, ...] = (),
        *,
        top: str = "",
        is_given: bool = False,
        is_input: bool = False,
        may_be_secret: bool = False,
    ) -> None:
        """Add a file, or a directory's files, following symbolic links.

        Args:
            name: the relative path.
            ancestors: the resolved directories that are being walked.
            top: the directory at which that walk has started.
            is_given: whether ``--with`` covers the path, so that a failure is an error.
            is_input: whether the run read the file before any change.
            may_be_secret: whether the user named this very path.
        """
        if name in self._sizes or (name in self._walked and not may_be_secret):
            return
        path = self._root + name
        try:
            status = os.stat(path)
            is_output = name in self._written or self._accesses.is_changed_by_run(status)
            is_directory = stat.S_ISDIR(status.st_mode)
            if not (is_directory or stat.S_ISREG(status.st_mode)):
                problem = f"{format_name(name)} is not a regular file"
                self._reject(name, problem, "move it out of the directory", is_given=is_given)
                return
            if is_directory and not may_be_secret and is_environment(path):
                return
            if is_output and not (is_directory or is_given or is_input):
                return
            spelled = os.path.join(path, "") if is_directory else path
            is_ignored = not is_given and self._exclusions.is_ignored(spelled)
            if is_ignored and not self._is_used(name, top or name, is_directory=is_directory):
                self._withhold(_IGNORED, name)
                # The listing of its parent, and a test for it, stay the same.
                if is_directory and (top or name in self._tested):
                    self._directories.add(name)
            elif is_directory:
                self._add_directory(name, ancestors, top or name, is_given=is_given)
            elif is_ignored:
                self._used_ignored.add(name)
            elif may_be_secret or not self._exclusions.is_credential(
                path, name, status, is_used=True
            ):
                self._add_file(name, status.st_size)
                if is_output:
                    self._modified.add(name)
            else:
                self._withhold(PRIVATE_NOTE, name)
                self._record_omission(name, Omission.CREDENTIAL)
        except OSError as error:
            if is_given or os.path.lexists(path):
                problem = f"{format_name(name)} cannot be read: {error.strerror}"
                self._reject(name, problem, "", is_given=is_given)

    def _add_directory(
        self, name: str, ancestors: tuple[str, ...], top: str, *, is_given: bool
    ) -> None:
        real = os.path.realpath(self._root + name)
        if len(ancestors) >= PATH_DEPTH_MAX:
            raise ProgramError(
                f"{format_name(name.partition(os.sep)[0])} has too many levels of directories; "
                f"the limit is {PATH_DEPTH_MAX}",
                hint=f"delete them, or list them in {IGNORE_FILE}",
            )
        if real in ancestors or (not is_given and self._root.startswith(os.path.join(real, ""))):
            problem = f"{format_name(name)} is a link to a directory that contains it"
            self._reject(name, problem, "remove the link", is_given=is_given)
            return
        for entry in sorted(os.listdir(real)):
            child = entry if name == os.curdir else f"{name}{os.sep}{entry}"
            if not is_hidden_or_generated(entry):
                self._add(child, (*ancestors, real), top=top, is_given=is_given)
            elif entry.startswith("."):
                self._record_omission(child, Omission.HIDDEN)
        self._walked.add(name)
        if name not in self._written:
            self._directories.add(name)

    def _add_file(self, name: str, nbytes: int) -> None:
        if not is_valid_name(name):
            raise ProgramError(
                f"the path {format_name(name)} is too long to be sent",
                hint=f"use at most {JOB_PATH_DEPTH_MAX} components and {JOB_PATH_BYTES_MAX} bytes",
            )
        if len(self._sizes) >= DATA_FILES_MAX:
            raise ProgramError(
                f"with {format_name(name.partition(os.sep)[0])}, the program has more than the "
                f"{DATA_FILES_MAX:,} files that can be sent",
                hint=(
                    "combine small files into archives, or put the data outside the program's "
                    "directory, at the same absolute path on every machine"
                ),
            )
        self._sizes[name] = nbytes

    def _reject(self, name: str, problem: str, hint: str, *, is_given: bool) -> None:
        if is_given:
            raise ProgramError(problem, hint=hint)
        self._withhold(_UNUSABLE, name)
        self._record_omission(name, Omission.UNUSABLE)

    def _record_omission(self, name: str, reason: Omission) -> None:
        if self._exclusions.reduces_data(self._root + name, name, reason):
            self._lacking.setdefault(reason, set()).add(name)

    def _withhold(self, note: str, name: str) -> None:
        self._withheld.setdefault(note, set()).add(name)

    def _has_unsent_input(self, directory: str) -> bool:
        """Return whether a directory has a file that is neither sent nor an output of the run."""
        for parent, _, files in _walk(self._root + directory):
            for path in (
                os.path.join(parent, file) for file in files if not is_hidden_or_generated(file)
            ):
                name = self._relative(path)
                if name not in self._sizes and name not in self._written:
                    with suppress(OSError):
                        if not self._accesses.is_changed_by_run(os.stat(path)):
                            return True
        return False


def _absolute_paths(source: Bundle, directory: Path, words: Iterable[str]) -> list[str]:
    """Return the absolute paths in ``directory`` that the source or the arguments spell out.

    Each ends with a separator. Of a pattern or a template, only the constant directories count.
    """
    root, paths = os.path.join(directory, ""), set[str]()
    for text in (*words, *_string_literals(source)):
        if text.startswith((os.sep, f"~{os.sep}")):
            constant = constant_part(os.path.expanduser(text), "*?[{%")
            path = os.path.join(os.path.normpath(constant), "")
            if path.startswith(root):
                paths.add(path)
    return sorted(paths)


def _string_literals(source: Bundle) -> Iterator[str]:
    for content in source.files.values():
        for node in ast.walk(ast.parse(content)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


def parents_of(name: str) -> list[str]:
    """Return the directories that contain a relative path, outermost first."""
    parts = name.split(os.sep)
    return [os.sep.join(parts[:count]) for count in range(1, len(parts))]


def _suffix(name: str) -> str:
    return os.path.splitext(name)[1].lower()


def _is_empty_file(path: str) -> bool:
    return os.path.isfile(path) and not os.path.getsize(path)


def _is_outside(name: str) -> bool:
    return name.partition(os.sep)[0] == os.pardir
