"""Makes a member's copy of a job's files behave like the original, in the process that runs it.

- Directory listings have the original's order, which otherwise depends on the file system.
- On a machine without the original, absolute paths of the project lead to the copy. Those in
  arguments, variables, source and configuration are replaced as text, so they also work in native
  code. Others are redirected in the intercepted functions. A file that only the original has
  causes an error there, because it must not look absent.
- Packages that the submitting machine has installed from a path or URL come from the copy.
"""

import os
import posix
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.functions import DATA_FUNCTIONS, IMPORT, TABLE
from greedw_p2p.compute.interception.libraries import SHARED_MEMORY_FILES
from greedw_p2p.compute.interception.listings import name_of
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.file_layout import (
    ANY_ENTRY,
    ENTRY_KEY_BYTES,
    LISTING,
    METADATA_DIRECTORY,
    FileLayout,
    decoded,
    entry_key,
    is_below,
    is_within,
    replace_prefix,
)

_LISTINGS: Final = frozenset({"os.listdir", "os.scandir"})
_LOOKUPS: Final = frozenset({"io.open", "os.open", "os.stat"})
_FILE_FUNCTIONS: Final = frozenset(one.name for one in TABLE if one.paths or one.adapter)


def _positions(keys: bytes) -> dict[bytes, int]:
    return {keys[n : n + ENTRY_KEY_BYTES]: n for n in range(0, len(keys), ENTRY_KEY_BYTES)}


class _Copy(FilePolicy):
    """A job's directory on this machine."""

    stage = PolicyStage.RELOCATION

    def __init__(self, directory: Path, layout: FileLayout) -> None:
        self.directory, self.layout = directory, layout
        spellings = decoded(layout.spellings)
        self._copies = {os.path.expanduser(p): str(directory / n) for p, n in spellings.items()}
        self.lacking = layout.for_this_machine()
        lacking = decoded(self.lacking.spellings)
        self._lacking = {os.path.expanduser(path): name for path, name in lacking.items()}
        present = {name for path, name in spellings.items() if path not in lacking}
        spelled = map(os.fsdecode, layout.spelled)
        self._spelled = {name for name in spelled if not is_below(name, present)}
        self._unsent = _positions(layout.unsent)
        roots = directory, directory.resolve()
        self._roots = tuple(map(str, roots))
        self._orders = {
            str(root / os.fsdecode(name)): order
            for name, order in layout.orders.items()
            for root in roots
        }
        pairs = reversed((*spellings.items(), *decoded(layout.directories).items()))
        originals = {str(root / name): path for path, name in pairs for root in roots}
        self._originals = sorted(originals.items(), key=lambda pair: -len(pair[0]))
        self.functions = frozenset({IMPORT} if layout.modules else ())
        if layout.orders or layout.spellings:
            self.functions |= _FILE_FUNCTIONS if layout.spellings else _LISTINGS

    def __reduce__(self) -> tuple[Any, ...]:
        return install, (self.directory,)

    def original_text(self, text: str) -> str:
        for copy, original in self._originals:
            if text == copy:
                return original
            if copy in text:
                text = text.replace(copy + os.sep, os.path.join(original, ""))
        return text

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:  # noqa: ANN401
        """Sort a listing, and check that a missing file is missing in the original too."""
        first = arguments[0]
        if first.use is Use.LIST:
            self._check_sent(first.path, is_listed=True)
            entries = proceed(located := first.at(self.locate(first)))
            key = self._sort_key(located.path if first.dir_fd is None else first.dir_fd)
            return entries if key is None else sorted(entries, key=key)
        if first.use is Use.READ and first.function in DATA_FUNCTIONS:
            is_directory = _exists(self.locate(first) + os.sep)
            self._check_sent(first.path, is_listed=is_directory)  # Arrow would find no rows
        try:
            result = super().call(proceed, *arguments)
        except FileNotFoundError:
            if first.function in _LOOKUPS:
                self._check_sent(first.path)
            raise
        if result is False:  # from os.access
            self._check_sent(first.path)
        return result

    def locate(self, argument: PathArgument) -> str:
        return self._location(argument.path)

    def _location(self, given: str) -> str:
        path = os.path.normpath(given)
        copy = replace_prefix(path, self._copies)
        if copy is None or any(is_within(path, root) for root in self._roots):
            return given
        if replace_prefix(path, self._lacking) is None:
            # The user may edit the original during the job.
            is_moved = _exists(copy) and not _exists(copy + os.sep)
        else:
            is_moved = _exists(copy) or (_exists(os.path.dirname(copy)) and not _exists(path))
        return copy if is_moved else given

    def _check_sent(self, given: str, *, is_listed: bool = False) -> None:
        """Raise ProgramError if a missing path, or a listing, may be different in the original."""
        if not self._unsent or given.endswith(SHARED_MEMORY_FILES):
            return
        path = os.path.normpath(given)
        name = replace_prefix(path, dict.fromkeys(self._roots, os.curdir))
        if name is None and _exists(path) and self._location(given) == given:
            return  # this machine has a directory of its own there
        if name is not None and not is_below(name, self._spelled):
            return
        if (name := name or replace_prefix(path, self._lacking)) is None:
            return
        missing = [
            one
            for one in (Path(name), *Path(name).parents)
            if not _exists(f"{self.directory}/{one}")
        ]
        keys = [key for one in missing for key in (str(one), f"{one.parent}{ANY_ENTRY}")]
        if any(entry_key(key) in self._unsent for key in [*keys, *[name + LISTING] * is_listed]):
            original = self.layout.path_of(name)
            raise ProgramError(
                f"the script looks for {original}, which has not been sent to this machine",
                hint="send it or its directory with --with, or put it at that path on each machine",
            )

    def _sort_key(self, listed: str | int) -> Callable[[Any], tuple[int, Any]] | None:
        """Return the sort key for the entries of a directory, if its original order is known."""
        if isinstance(listed, int):
            order = self._orders_by_inode.get(_inode(listed))
        else:
            path = os.path.abspath(listed)
            order = self._orders.get(path) or self._orders.get(os.path.realpath(path))
            order = order or self._orders.get(replace_prefix(path, self._copies) or "")
        if order is None:
            return None
        ranks = _positions(order)
        return lambda entry: (ranks.get(entry_key(name_of(entry)), len(order)), name_of(entry))

    @cached_property
    def _orders_by_inode(self) -> dict[tuple[int, int], bytes]:
        return {_inode(path): order for path, order in self._orders.items() if _exists(path)}

    def find_spec(self, name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Return the spec of an installed module that was sent."""
        del path
        if name not in self.layout.modules:
            return None
        file = self.directory / os.fsdecode(self.layout.modules[name])
        return spec_from_file_location(name, file)


_current: Final = [_Copy(Path(os.sep), FileLayout())]


def install(directory: Path) -> None:
    """Apply the layout of a job's directory to this process, in place of any earlier one.

    Raises:
        ProgramError: the layout is damaged.
    """
    interceptor.remove(_current[0])  # the next lines must see the real files
    layout = FileLayout.read(directory)
    _current[0] = _Copy(directory.absolute(), layout)
    interceptor.add(_current[0])
    added = (
        directory / name for name in (*map(os.fsdecode, layout.import_path), METADATA_DIRECTORY)
    )
    sys.path.extend(str(path) for path in added if path.is_dir())


def has_packages() -> bool:
    """Return whether the copy has packages that replace or extend this machine's."""
    return bool(_current[0].layout.import_path)


def translate(text: str) -> str:
    """Replace the project's original paths in an argument or a variable by those of the copy."""
    return _current[0].lacking.translate(text, _current[0].directory)


def copy_of(path: str) -> str:
    """Return the copy of an original file or directory, or the same path if it was not sent."""
    directory, name = _current[0].directory, _current[0].layout.name_of(path)
    return str(directory / name) if name and _exists(str(directory / name)) else path


def original_text(text: str) -> str:
    """Replace the copy's paths in a text by the original ones, which are equal on all members."""
    return _current[0].original_text(text)


def _exists(path: str) -> bool:
    return bool(interceptor.call_after(PolicyStage.RELOCATION, posix.access, path, os.F_OK))


def _inode(path: str | int) -> tuple[int, int]:
    status = os.stat(path)
    return status.st_dev, status.st_ino
