"""The description of a launch, and its way from the parent to the other ranks.

It travels in sums, which also synchronize the shared disk. These have no timeout, because a process
may work alone for any time. The daemons end them when a rank exits or its machine is lost.
"""

import io
import os
import re
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from greedw_cli.scripts.rank_files.homes import hidden_entry
from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_daemon.ranks.connection import SumConnection
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.cluster.ranks.sums import SUM_BYTES_MAX, SumKind
from greedw_p2p.compute.shipping.credentials import is_credential
from greedw_p2p.compute.shipping.file_access import is_library_path
from greedw_p2p.disk_limit import require_room
from greedw_p2p.record import Record, pack, unpack

ARGUMENTS_FILE: Final = "arguments"
_REQUEST_FILE: Final = "request"
_SIZE_BYTES: Final = 8
_START: Final = "the start of the script's processes"
_END: Final = "the end of its launched process"
_QUOTED_PATH: Final = re.compile(rb"""["'](/[^"'\n\0]+)["']""")


class LaunchRequest(Record, frozen=True):
    """A launch, with the paths of the user's machine.

    Attributes:
        words: the command of a rank, or for ``spawn`` the parent's ``sys.argv``.
        variables: those that the parent has changed. None stands for a missing one.
        search_path: the parent's ``sys.path``.
        generated: the new files that are sent along, because they are outside the shared disk.
        start_method: that of ``spawn``; empty for a command.
        main: for ``spawn``, the main module's name or absolute path.
    """

    words: tuple[bytes, ...]
    directory: bytes
    variables: dict[str, bytes | None]
    search_path: tuple[bytes, ...]
    generated: tuple[bytes, ...] = ()
    start_method: str = ""
    main: bytes = b""


class LaunchTransfer:
    """One rank's side of a launch. Methods raise OSError and DaemonError."""

    def __init__(self, settings: RankSettings, disk: DiskClient) -> None:
        self._settings = settings
        self._disk = disk

    def send(self, request: LaunchRequest, arguments: IO[bytes]) -> None:
        """Send a launch from rank 0."""
        with self._collective() as sums:
            _send(sums, io.BytesIO(pack(request)))
            _send(sums, arguments)
            for path in request.generated:
                with open(path, "rb") as file:
                    _send(sums, file)

    def receive(self, directory: Path) -> LaunchRequest:
        """Store a launch in a directory."""
        with self._collective() as sums:
            _receive(sums, directory / _REQUEST_FILE)
            _receive(sums, directory / ARGUMENTS_FILE)
            request = read_request(directory)
            for copy in copies_of(request, directory).values():
                _receive(sums, Path(copy))
        return request

    def end(self) -> None:
        """Wait until the processes of all ranks have ended, and their files have arrived."""
        with self._collective() as sums:
            _sum(sums, b"", _END)

    @contextmanager
    def _collective(self) -> Generator[SumConnection]:
        self._disk.before_collective()
        with closing(SumConnection(self._settings)) as sums:
            yield sums
        self._disk.after_collective()


def read_request(directory: Path) -> LaunchRequest:
    """Return a received launch."""
    return unpack((directory / _REQUEST_FILE).read_bytes(), LaunchRequest)


def copies_of(request: LaunchRequest, directory: Path) -> dict[str, str]:
    """Return the place of each generated file on a rank above 0."""
    paths = map(os.fsdecode, request.generated)
    return {path: f"{directory}/files{os.path.normpath(os.sep + path)}" for path in paths}


def generated_files(words: Sequence[str], disk: DiskClient, since_ns: int) -> list[str]:
    """Return the new files among a machine's settings that a command or its new script names."""
    named = list(_new_files((word.rpartition("=")[2] for word in words), since_ns))
    sent = list[str]()
    for path in named:
        source = Path(path).read_bytes() if path.endswith(".py") else b""
        inner = _new_files(map(os.fsdecode, _QUOTED_PATH.findall(source)), since_ns)
        if local := [one for one in (path, *inner) if hidden_entry(one) or not disk.is_shared(one)]:
            sent += [path, *local]
    return list(dict.fromkeys(sent))


def replace_copied(text: bytes, copies: Mapping[str, str]) -> bytes:
    """Return a generated script with the paths of the copies."""

    def replace(quoted: re.Match[bytes]) -> bytes:
        return quoted[0].replace(
            quoted[1], os.fsencode(copies.get(os.fsdecode(quoted[1]), quoted[1]))
        )

    return _QUOTED_PATH.sub(replace, text)


class LocalLibraries:
    """An import hook for a process that has copied the parent's ``sys.path``.

    It replaces the libraries of the user's machine by those of this one.
    """

    def __init__(self, request: LaunchRequest) -> None:
        self._own = list(sys.path)
        entries = map(os.fsdecode, request.search_path)
        self._foreign = {one for one in entries if is_library_path(f"{one}/")} - set(sys.path)

    def find_spec(self, *_: object) -> None:
        """Correct the search path for the other finders."""
        if any(one in sys.path for one in self._foreign):
            sys.path[:] = [one for one in sys.path if one not in self._foreign]
        sys.path.extend([one for one in self._own if one not in sys.path])


def _new_files(paths: Iterable[str], since_ns: int) -> Generator[str]:
    for path in filter(os.path.isabs, paths):
        with suppress(OSError):
            status = os.stat(path)
            is_new = os.path.isfile(path) and status.st_mtime_ns >= since_ns
            if is_new and not is_credential(path, path, status.st_size):
                yield path


def _sum(sums: SumConnection, data: bytes, label: str = _START) -> memoryview:
    sums.input[: len(data)] = data
    sums.begin(SumKind.BITS, len(data), label)
    return sums.finish(None).data


def _send(sums: SumConnection, file: IO[bytes]) -> None:
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    _sum(sums, size.to_bytes(_SIZE_BYTES))
    for start in range(0, size, SUM_BYTES_MAX):
        _sum(sums, file.read(min(size - start, SUM_BYTES_MAX)))


def _receive(sums: SumConnection, path: Path) -> None:
    size = int.from_bytes(_sum(sums, bytes(_SIZE_BYTES)))
    path.parent.mkdir(parents=True, exist_ok=True)
    require_room(path.parent, size)
    with path.open("wb") as file:
        for start in range(0, size, SUM_BYTES_MAX):
            file.write(_sum(sums, bytes(min(size - start, SUM_BYTES_MAX))))
