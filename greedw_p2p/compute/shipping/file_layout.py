"""The correspondence between the submitting machine's paths and the members' copy of its files.

A *name* is a path relative to the job's directory, which is itself named ``.``. Paths are stored as
bytes, because they need not be valid UTF-8.
"""

import hashlib
import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, Self

import msgspec

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.limits import DATA_FILES_MAX, KIB
from greedw_p2p.record import Record, unpack

LAYOUT_FILE: Final = ".greedw-layout"
METADATA_DIRECTORY: Final = ".greedw-metadata"
"""Holds the names, versions and entry points of the installed packages that are sent."""

INSTALLED_PREFIX: Final = ".installed"
"""Starts the name of each directory that holds the files of such packages."""

CONFIGURATION_SUFFIXES: Final = (
    ".cfg", ".conf", ".gin", ".ini", ".json", ".json5", ".jsonnet", ".toml", ".yaml", ".yml",
)  # fmt: skip

CONFIGURATION_BYTES_MAX: Final = 256 * KIB
"""A larger file is data."""

ENTRY_KEY_BYTES: Final = 6
LISTING: Final = "/"
ANY_ENTRY: Final = "//"
"""Suffixes for a directory in ``unsent``: its listing is incomplete, or lacks too many to name."""

_SYSTEM_PATH_BYTES: Final = 4 * KIB

_PLAIN_PATH: Final = re.compile(r"[\w/.@+-]+", re.ASCII)
"""A path that needs no quoting in source code, configuration files and arguments."""


class FileLayout(Record, frozen=True):
    """The origin of a job's files."""

    directories: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    """The name of the copy of each original directory."""

    orders: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    """The ``entry_key`` of each entry of a directory, in the order of the original's listing. A
    directory that is not sent has its absolute path instead of a name."""

    spellings: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    """The absolute paths that lead to the copy on members, with their names. A directory can have
    several, through ``~`` and symbolic links. The script's data came from the first one."""

    kept: tuple[bytes, ...] = ()
    """Paths in the script's text that stay as they are, for example because they are not sent."""

    modules: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    """The file of each top-level module that is sent instead of being installed."""

    import_path: tuple[bytes, ...] = ()
    """The directories that such installations and ``.pth`` files add to ``sys.path``."""

    spelled: tuple[bytes, ...] = ()
    """The files and directories whose absolute paths the script spells out."""

    unsent: bytes = b""
    """The ``entry_key`` of each name that exists only in the original."""

    checked_files: dict[bytes, int | None] = msgspec.field(default_factory=dict[bytes, int | None])
    """Some of the sent files, by which a machine recognizes the original. Only data has a size,
    because the user may edit the source during the job."""

    shared: tuple[bytes, ...] = ()
    """For ranks: the absolute paths of the projects, and those that the command names."""

    working: bytes = b""
    """For ranks: the absolute path of the working directory."""

    given: tuple[bytes, ...] = ()
    """For ranks: the absolute paths of ``--with``."""

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the layout in a job's directory. Versions before 0.4.0 packed none.

        Raises:
            ProgramError: the file is damaged.
        """
        try:
            return unpack((directory / LAYOUT_FILE).read_bytes(), cls)
        except FileNotFoundError:
            return cls()
        except (OSError, MalformedMessageError) as error:
            raise ProgramError(f"the program's file layout cannot be read: {error}") from error

    def name_of(self, path: str | Path) -> str | None:
        """Return the name for an absolute path, or None if it is outside the copied directories."""
        return replace_prefix(os.path.normpath(path), decoded(self.spellings | self.directories))

    def path_of(self, name: str) -> str:
        """Return the original path of a name."""
        paths = {copy: path for path, copy in decoded(self.directories).items()}
        top, _, rest = name.partition(os.sep)
        parts = (paths[top], rest) if top in paths else (paths[os.curdir], name)
        return os.path.normpath(os.path.join(*parts))

    def file_paths(self) -> Callable[[str], str]:
        """Return a faster ``path_of`` for the names of many files."""

        @lru_cache
        def prefix_of(parent: str) -> str:
            return os.path.join(self.path_of(parent), "")

        def path_of(name: str) -> str:
            parent, _, entry = name.rpartition(os.sep)
            return prefix_of(parent) + entry

        return path_of

    def with_orders(self, names: Iterable[str], listed: Iterable[str] = ()) -> Self:
        """Return the layout with the current order of the original directories.

        Args:
            names: the files and directories that are sent.
            listed: absolute paths of directories whose other entries count too, because members
                create them or have them already.
        """
        sent: dict[str, set[str]] = {}
        for name in names:
            parent = name
            while parent:
                parent, _, entry = parent.rpartition(os.sep)
                if (parent or os.curdir) in sent:
                    sent[parent or os.curdir].add(entry)
                    break
                sent[parent or os.curdir] = {entry}
        whole = {self.name_of(path) or path for path in listed}
        orders: dict[bytes, bytes] = {}
        spare = DATA_FILES_MAX - sum(map(len, sent.values()))
        for name in sorted(sent.keys() | whole):
            with suppress(OSError):
                entries, own = os.listdir(self.path_of(name)), sent.get(name, set())
                if name in whole and len(entries) - len(own) <= spare:
                    spare -= len(entries) - len(own)
                else:
                    entries = [entry for entry in entries if entry in own]
                if len(entries) > 1:
                    orders[os.fsencode(name)] = b"".join(map(entry_key, entries))
        return msgspec.structs.replace(self, orders=orders)

    def for_this_machine(self) -> Self:
        """Return the layout without the spellings that lead to the original on this machine.

        The script keeps such paths, and with them its access to the files that are not sent.
        """
        lacking = {p: n for p, n in decoded(self.spellings).items() if not self._is_original(p, n)}
        return msgspec.structs.replace(self, spellings=encoded(lacking))

    def _is_original(self, spelling: str, name: str) -> bool:
        places = {self.path_of(name): os.path.expanduser(spelling)}
        try:
            for file, size in self.checked_files.items():
                path = replace_prefix(self.path_of(os.fsdecode(file)), places)
                if path and size not in {None, os.stat(path).st_size}:
                    return False
        except OSError:
            return False
        return os.path.isdir(os.path.expanduser(spelling))

    def translate(self, text: str, directory: Path) -> str:
        """Replace the original paths in a text by those of the copy in ``directory``."""
        names = decoded(self.spellings)
        if not any(path in text for path in names) or not _PLAIN_PATH.fullmatch(str(directory)):
            return text
        names[str(directory)] = os.curdir  # the state directory may be inside the project
        kept = set(map(os.fsdecode, self.kept))
        return path_pattern(names).sub(
            lambda path: path[0] if path[0] in kept else f"{directory / names[path[1]]}{path[2]}",
            text,
        )


def translate_bundle(bundle: Bundle, directory: Path) -> Bundle:
    """Return a bundle whose source and configuration files refer to the copy in ``directory``.

    Raises:
        MalformedMessageError: the bundle's layout is damaged.
    """
    if LAYOUT_FILE not in bundle.files:
        return bundle
    layout = unpack(bundle.files[LAYOUT_FILE], FileLayout).for_this_machine()
    translated = {
        name: os.fsencode(layout.translate(os.fsdecode(content), directory))
        for name, content in bundle.files.items()
        if is_translated(name, len(content))
    }
    return Bundle(bundle.main, {**bundle.files, **translated})


def is_translated(name: str, nbytes: int) -> bool:
    """Return whether a file is source or configuration."""
    is_small = nbytes <= CONFIGURATION_BYTES_MAX
    return name.endswith(".py") or (is_small and name.endswith(CONFIGURATION_SUFFIXES))


def is_below(name: str, names: Container[str]) -> bool:
    """Return whether a name, or one of its parents, is among some names."""
    while name and name not in names:
        name = name.rpartition(os.sep)[0]
    return bool(name) or os.curdir in names


def path_pattern(directories: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern for paths in a text. Its groups are one of the directories, and the rest."""
    choices = "|".join(map(re.escape, sorted(directories, key=len, reverse=True))) or "(?!)"
    start, end = r"(?:(?<![\w./~})-])|(?<=//))", r"(?![\w.@+{*-]| [\w(])"
    return re.compile(rf"{start}({choices}){end}([\w/.@+-]*)")


def entry_key(entry: str | bytes) -> bytes:
    """Return a hash of a directory entry, which is shorter than most names."""
    return hashlib.blake2b(os.fsencode(entry), digest_size=ENTRY_KEY_BYTES).digest()


def may_be_path(text: str) -> bool:
    """Return whether Linux accepts a text as a path. Resolving takes quadratic time."""
    return len(text) < _SYSTEM_PATH_BYTES and "\0" not in text


def constant_part(pattern: str, wildcards: str) -> str:
    """Return the part of a path before the first name that has one of some characters."""
    found = re.search(f"[{re.escape(wildcards)}]", pattern)
    return pattern if found is None else pattern[: pattern.rfind(os.sep, 0, found.start()) + 1]


def is_within(path: str, directory: str) -> bool:
    """Return whether a normalized path is a directory or lies below it."""
    return path == directory or path.startswith(directory.rstrip(os.sep) + os.sep)


def replace_prefix(path: str, replacements: Mapping[str, str]) -> str | None:
    """Replace the innermost of some directories that contains a path; None if none does."""
    prefix = max((one for one in replacements if is_within(path, one)), key=len, default=None)
    if prefix is None:
        return None
    return os.path.normpath(os.path.join(replacements[prefix], path[len(prefix) :].lstrip(os.sep)))


def decoded(paths: Mapping[bytes, bytes]) -> dict[str, str]:
    """Return a mapping of stored paths as text."""
    return {os.fsdecode(key): os.fsdecode(value) for key, value in paths.items()}


def encoded(paths: Mapping[str, str]) -> dict[bytes, bytes]:
    """Return a mapping of paths in the stored form."""
    return {os.fsencode(key): os.fsencode(value) for key, value in paths.items()}
