"""Translates absolute paths between the origin's spelling and that of the copy on the host.

The copy repeats the origin's absolute paths below one root, so paths such as ``../data`` work.
Source and configuration files that spell out a sent path get that root, and results lose it again.
A submitted list may be training data, so it gets the root only if this host has removed it.
"""

import errno
import os
import re
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_p2p.errors import MalformedMessageError, StateDirError
from greedw_p2p.limits import MIB
from greedw_p2p.record import Record, pack, unpack
from greedw_p2p.shipping.file_layout import decoded, is_below, is_translated, path_pattern
from greedw_p2p.shipping.manifest import FileContent

_LIST_ENDINGS: Final = (".csv", ".jsonl", ".log", ".md", ".tsv", ".txt", "/checkpoint")
_LIST_BYTES_MAX: Final = 8 * MIB
_LISTS_KEPT: Final = 100_000
_PLAIN_ROOT: Final = re.compile(r"[\w/.@+-]+")


class PathTranslator:
    """The places of one command, and the root of their copy.

    Attributes:
        sent: the sent paths, by each spelling.
        own_paths: the command's paths that only this machine has.
        places: all spellings that lead to the copy.
    """

    def __init__(self, root: str, command: WholeCommand) -> None:
        self.root: Final = root
        self.sent: Final = decoded(command.places)
        new = [one for one in map(os.fsdecode, command.new_paths) if not is_below(one, self.sent)]
        self.own_paths: Final = list(filter(os.path.exists, new))
        self.places: Final = self.sent | {path: path for path in new if path not in self.own_paths}
        self.places[root] = ""  # the state directory may be inside the project
        self._pattern = path_pattern(self.places)

    def to_copy(self, text: str, *, is_quoted: bool = False) -> str:
        """Return a text whose sent paths lead to the copy; raises OSError."""
        if not any(place in text for place in self.places):
            return text
        result = self._pattern.sub(lambda path: self.root + self.places[path[1]] + path[2], text)
        if result != text and not (is_quoted or _PLAIN_ROOT.fullmatch(self.root)):
            problem = "the project's absolute paths need a state directory without spaces or quotes"
            raise OSError(errno.EINVAL, problem, self.root)
        return result

    def to_origin(self, text: str) -> str:
        """Return a text with the user's paths."""
        return text.replace(self.root + os.sep, os.sep)


class OutputTranslator:
    """Removes the root from a stream, so that an editor can open the files of a traceback."""

    def __init__(self, root: str) -> None:
        self._prefix = os.fsencode(root + os.sep)
        self._held = b""

    def output(self, data: bytes) -> bytes:
        """Translate the next part. The possible start of the root waits for the one after it."""
        data = self._held + data
        *translated, rest = data.split(self._prefix)
        sizes = range(min(len(rest), len(self._prefix) - 1), 0, -1)
        end = len(rest) - next((n for n in sizes if rest.endswith(self._prefix[:n])), 0)
        self._held = rest[end:]
        return b"/".join((*translated, rest[:end]))

    def rest(self) -> bytes:
        """Return the end of a stream."""
        return self._held


class _ReturnedLists(Record, frozen=True):
    contents: tuple[FileContent, ...] = ()


class TranslatedResults:
    """The contents in which a host has replaced its paths. Eviction does not remove them."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "translated"

    def read(self) -> dict[FileContent, None]:
        """Return the contents, oldest first."""
        with suppress(OSError, MalformedMessageError):
            return dict.fromkeys(unpack(self._path.read_bytes(), _ReturnedLists).contents)
        return {}

    def add(self, contents: Iterable[FileContent]) -> None:
        """Record more contents. If that fails, a later run gets a warning about their paths."""
        if new := dict.fromkeys(contents):
            with suppress(StateDirError):
                write_file(self._path, pack(_ReturnedLists((*(self.read() | new),)[-_LISTS_KEPT:])))


def has_paths(name: bytes, nbytes: int, *, is_result: bool) -> bool:
    """Return whether a file's paths are translated."""
    text = os.fsdecode(name)
    is_list = is_result and text.endswith(_LIST_ENDINGS) and nbytes <= _LIST_BYTES_MAX
    return is_list or text.endswith(".sh") or is_translated(text, nbytes)


def rewrite(path: bytes, translate: Callable[[str], str], scratch: Path) -> bool:
    """Translate a text file, and return whether it has changed; raises OSError, StateDirError.

    The new file is completed in the directory ``scratch``, so a crash leaves nothing in the copy.
    """
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode):
        return False
    with open(path, "rb", buffering=0) as file:
        text = os.fsdecode(file.readall())
    result = translate(text)
    if result == text or "\0" in text:
        return False
    draft = scratch / "translated"
    write_file(draft, os.fsencode(result))
    os.chmod(draft, stat.S_IMODE(status.st_mode))
    os.utime(draft, ns=(status.st_atime_ns, status.st_mtime_ns))
    os.replace(draft, path)
    return True
