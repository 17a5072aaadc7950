"""The native functions for which replacing one path in the arguments is not enough.

An *adapter* gets a function that passes a path through the policies, the original function, and the
arguments of a call. It returns the call's result.
"""

import mmap
import os
import posix
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol
from urllib.parse import quote, unquote

from greedw_p2p.compute.interception.policy import Use

# ruff: noqa: ANN401

SHARED_MEMORY_FILES: Final = ("/lock.mdb", "mdb-lock", "-shm")
"""The name endings of the files through which one machine's processes share LMDB or SQLite."""

_UPDATE: Final = os.O_RDWR | os.O_CREAT


class PathLocator(Protocol):
    """The policies, as an adapter sees them."""

    def __call__(self, path: str, use: Use, flags: int | None = None) -> str:
        """Return the path that native code must use; raises OSError."""
        ...

    def protects(self, path: str) -> bool:
        """Return whether native code must not write to a path."""
        ...


class NativeCall:
    """A call of a function whose arguments can be replaced."""

    def __init__(
        self, original: Callable[..., Any], args: list[Any], options: dict[str, Any]
    ) -> None:
        self._original, self._args, self._options = original, list(args), dict(options)

    def get(self, position: int, keyword: str, default: Any = None) -> Any:
        """Return an argument."""
        is_positional = position < len(self._args)
        return self._args[position] if is_positional else self._options.get(keyword, default)

    def set(self, position: int, keyword: str, value: object) -> None:
        """Replace or add an argument."""
        if position < len(self._args):
            self._args[position] = value
        else:
            self._options[keyword] = value

    def run(self) -> Any:
        """Call the function."""
        return self._original(*self._args, **self._options)


Adapter = Callable[[PathLocator, NativeCall], Any]


def is_local_file_system(given: object) -> bool:
    """Return whether Arrow's ``filesystem`` argument leaves paths on this machine's disk."""
    return given is None or type(given).__name__ == "LocalFileSystem"


def _local_path(given: Any) -> str:
    """Return the path in an argument; empty for a file object or another machine's URL."""
    if not isinstance(given, str | bytes | os.PathLike):
        return ""
    path = os.fsdecode(given)  # pyright: ignore[reportUnknownArgumentType]
    if path.startswith("file:///"):
        return unquote(path.removeprefix("file://"))
    return "" if "://" in path else path


def arrow_reader(position: int, keyword: str, file_system: int) -> Adapter:
    """Return the adapter for a function that reads a file, a directory or a list of files."""

    def read(locate: PathLocator, call: NativeCall) -> Any:
        def located(given: Any, use: Use) -> Any:
            path = _local_path(given)
            return found if path and (found := locate(path, use, os.O_RDONLY)) != path else given

        source: Any = call.get(position, keyword)
        if not is_local_file_system(call.get(file_system, "filesystem")):
            return call.run()
        if type(source) in {list, tuple}:
            call.set(position, keyword, [located(one, Use.READ) for one in source])
            # Arrow takes the values of partitions from the paths below this directory.
            if (base := call.get(5, "partition_base_dir")) and keyword == "source":
                call.set(5, "partition_base_dir", located(base, Use.TEST))
        else:
            call.set(position, keyword, located(source, Use.READ))
        return call.run()

    return read


def write_arrow_dataset(locate: PathLocator, call: NativeCall) -> Any:
    """Give ``write_dataset`` a directory in which it can also replace the earlier files."""
    path = _local_path(call.get(1, "base_dir"))
    if path and is_local_file_system(call.get(2, "filesystem")):
        if call.get(2, "create_dir", default=True):
            os.makedirs(path, exist_ok=True)
        if (found := locate(path, Use.MOVE)) != path:
            call.set(1, "base_dir", found)
    return call.run()


def open_lmdb(locate: PathLocator, call: NativeCall) -> Any:
    """Open a database, which is a file or a directory with ``data.mdb``."""
    if not (path := _local_path(call.get(0, "path"))):
        return call.run()
    is_directory, is_read = call.get(2, "subdir", default=True), call.get(3, "readonly")
    is_created = is_directory and not is_read and call.get(8, "create", default=True)
    if is_created and not os.path.isdir(path):
        with suppress(OSError):  # LMDB reports it
            os.mkdir(path)
    file = os.path.join(path, "data.mdb") if is_directory else path
    found = locate(file, Use.READ, os.O_RDONLY) if is_read else locate(file, Use.UPDATE, _UPDATE)
    # Even a reader writes to the lock file, which a policy may protect or keep on another machine.
    lock = os.path.join(path, "lock.mdb") if is_directory else f"{path}-lock"
    if is_read and (found != file or locate.protects(lock)):
        call.set(15, "lock", value=False)
    if found != file:
        is_directory = is_directory and os.path.basename(found) == "data.mdb"
        call.set(0, "path", os.path.dirname(found) if is_directory else found)
        call.set(2, "subdir", is_directory)
    return call.run()


def connect_sqlite(locate: PathLocator, call: NativeCall) -> Any:
    """Open a database, whose last transactions may be in a write-ahead log beside it."""
    given, query = call.get(0, "database"), None
    if isinstance(given, str) and given.startswith("file:") and call.get(7, "uri"):
        given, _, query = given.removeprefix("file:").removeprefix("//").partition("?")
        given = "" if "mode=memory" in query else unquote(given)
    if not (path := _local_path(given)) or path.startswith(":memory:"):
        return call.run()
    is_read = "mode=ro" in (query or "") or "immutable=1" in (query or "")
    use, flags = (Use.READ, os.O_RDONLY) if is_read else (Use.UPDATE, _UPDATE)
    found = locate(path, use, flags)
    if os.path.exists(log := f"{path}-wal"):
        locate(log, use, flags)
    if found != path:
        call.set(0, "database", found if query is None else f"file:{quote(found)}?{query}")
    return call.run()


def map_torch_file(locate: PathLocator, call: NativeCall) -> Any:
    """Map a file as a tensor or a storage. With ``shared``, writes go to the file."""
    if not (path := _local_path(call.get(0, "filename"))):
        return call.run()
    is_shared = call.get(1, "shared")
    found = locate(path, Use.UPDATE, _UPDATE) if is_shared else locate(path, Use.READ, os.O_RDONLY)
    call.set(0, "filename", found)
    result = call.run()
    if is_shared:
        # PyTorch keeps no descriptor, and raises no audit event. A mapping of Python does both.
        with suppress(OSError, ValueError), open(posix.open(found, os.O_RDWR), "r+b") as file:
            storage = result.untyped_storage() if hasattr(result, "untyped_storage") else result
            weakref.finalize(storage, mmap.mmap(file.fileno(), 0).close)
    return result
