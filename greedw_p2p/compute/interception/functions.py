"""The table of intercepted functions, and the paths in their arguments.

A new row is all that the overlay and the ranks' mirror need for a further function or library.
A function that uses directories or several files also needs an adapter in ``libraries``.
"""

import os
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.interception import libraries
from greedw_p2p.compute.interception.policy import PathArgument, Use

_READ: Final = os.O_RDONLY
_WRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_UPDATE: Final = os.O_RDWR | os.O_CREAT
_MODES: Final = {"r+": os.O_RDWR, "r": _READ, "w": _WRITE, "a": _UPDATE, "x": _UPDATE | os.O_EXCL}


class PathParameter(NamedTuple):
    """A parameter that takes a path.

    Without ``use``, the function opens the path: with ``flags``, or else with the flags or the mode
    in the next argument. ``dir_fd`` is the keyword of the base of a relative path.
    """

    position: int
    keyword: str
    use: Use | None = None
    flags: int | None = None
    follows: bool = True
    dir_fd: str = "dir_fd"


class FileFunction(NamedTuple):
    """A row of the table. ``attribute`` is the function's dotted name in its module.

    A function with an ``adapter`` has no ``paths``, because that finds them.
    """

    module: str
    attribute: str
    paths: tuple[PathParameter, ...] = ()
    adapter: libraries.Adapter | None = None

    @property
    def name(self) -> str:
        """The name by which policies refer to the function."""
        return f"{self.module}.{self.attribute}"

    @property
    def is_builtin(self) -> bool:
        """Whether this is one of Python's own functions, and not that of a library."""
        return self.module in {"os", "io"}


def _os(names: str, *paths: PathParameter) -> list[FileFunction]:
    return [FileFunction("os", name, paths) for name in names.split()]


def _path(use: Use | None, *, follows: bool = True) -> PathParameter:
    return PathParameter(0, "path", use, follows=follows)


def _native(
    module: str, attribute: str, position: int, keyword: str, flags: int | None = None
) -> FileFunction:
    """Describe a library's function that opens a path in native code."""
    return FileFunction(module, attribute, (PathParameter(position, keyword, flags=flags),))


def _adapted(module: str, attribute: str, adapter: libraries.Adapter) -> FileFunction:
    return FileFunction(module, attribute, adapter=adapter)


_SOURCE: Final = PathParameter(0, "src", Use.MOVE, follows=False, dir_fd="src_dir_fd")
_TARGET: Final = PathParameter(1, "dst", Use.UPDATE, follows=False, dir_fd="dst_dir_fd")

TABLE: Final = (
    *_os("access chdir getxattr listxattr stat statvfs statx", _path(Use.TEST)),
    *_os("lstat readlink", _path(Use.TEST, follows=False)),
    *_os("listdir scandir", _path(Use.LIST)),
    *_os("chmod chown removexattr setxattr utime", _path(Use.MOVE)),
    *_os("lchown", _path(Use.MOVE, follows=False)),
    *_os("mkfifo truncate", _path(Use.UPDATE)),
    *_os("mkdir", _path(Use.MAKE_DIRECTORY, follows=False)),
    *_os("remove rmdir unlink", _path(Use.REMOVE, follows=False)),
    *_os("link rename replace", _SOURCE, _TARGET),
    *_os("symlink", PathParameter(0, "src", Use.NAME), _TARGET._replace(dir_fd="dir_fd")),
    *_os("open", _path(None)),
    # The access follows in os.open, which the interceptor passes as the opener.
    FileFunction("io", "open", (PathParameter(0, "file", Use.NAME),)),
    # The paths of these two are in a command.
    FileFunction("os", "system"),
    FileFunction("subprocess", "Popen.__init__"),
    _native("cv2", "imread", 0, "filename", _READ),
    _native("cv2", "imwrite", 0, "filename", _WRITE),
    _native("h5py", "File.__init__", 1, "name"),
    _native("huggingface_hub.file_download", "xet_get", 0, "incomplete_path", _UPDATE),
    _adapted("lmdb", "Environment", libraries.open_lmdb),
    _adapted("lmdb", "open", libraries.open_lmdb),
    _native("pyarrow", "memory_map", 0, "path"),
    _native("pyarrow", "OSFile", 0, "path"),
    _native("pyarrow", "output_stream", 0, "source", _WRITE),
    _native("pyarrow", "input_stream", 0, "source", _READ),
    _native("pyarrow.csv", "open_csv", 0, "input_file", _READ),
    _native("pyarrow.csv", "read_csv", 0, "input_file", _READ),
    _native("pyarrow.csv", "write_csv", 1, "output_file", _WRITE),
    _adapted("pyarrow.dataset", "dataset", libraries.arrow_reader(0, "source", 3)),
    _adapted("pyarrow.dataset", "write_dataset", libraries.write_arrow_dataset),
    _native("pyarrow.feather", "read_table", 0, "source", _READ),
    _native("pyarrow.feather", "write_feather", 1, "dest", _WRITE),
    _native("pyarrow.ipc", "RecordBatchFileReader.__init__", 1, "source", _READ),
    _native("pyarrow.ipc", "RecordBatchFileWriter.__init__", 1, "sink", _WRITE),
    _native("pyarrow.ipc", "RecordBatchStreamReader.__init__", 1, "source", _READ),
    _native("pyarrow.ipc", "RecordBatchStreamWriter.__init__", 1, "sink", _WRITE),
    _native("pyarrow.json", "read_json", 0, "input_file", _READ),
    _adapted(
        "pyarrow.parquet", "ParquetDataset.__init__", libraries.arrow_reader(1, "path_or_paths", 2)
    ),
    _native("pyarrow.parquet", "ParquetFile.__init__", 1, "source", _READ),
    _native("pyarrow.parquet", "ParquetWriter.__init__", 1, "where", _WRITE),
    _native("pyarrow.parquet", "read_metadata", 0, "where", _READ),
    _native("pyarrow.parquet", "read_schema", 0, "where", _READ),
    _native("pyarrow.parquet", "write_table", 1, "where", _WRITE),
    _native("safetensors", "safe_open", 0, "filename", _READ),
    _native("safetensors", "serialize_file", 1, "filename", _WRITE),
    _native("sentencepiece", "SentencePieceProcessor.LoadFromFile", 1, "arg", _READ),
    _native("soundfile", "SoundFile.__init__", 1, "file"),
    _adapted("sqlite3", "connect", libraries.connect_sqlite),
    _adapted("sqlite3", "dbapi2.connect", libraries.connect_sqlite),
    _native("tokenizers", "Tokenizer.from_file", 0, "path", _READ),
    _native("tokenizers", "Tokenizer.save", 1, "path", _WRITE),
    _native("torch", "PyTorchFileReader.__init__", 1, "name", _READ),
    _native("torch", "jit.load", 0, "f", _READ),
    _native("torch", "jit.ScriptModule.save", 1, "f", _WRITE),
    _native("torch", "jit.RecursiveScriptModule.save", 1, "f", _WRITE),
    _native("torch", "serialization._open_zipfile_writer", 0, "name_or_buffer", _WRITE),
    _adapted("torch", "from_file", libraries.map_torch_file),
    _adapted("torch", "UntypedStorage.from_file", libraries.map_torch_file),
    _native("torchvision.io.image", "read_file", 0, "path", _READ),
)

IMPORT: Final = "import"
DATA_FUNCTIONS: Final = frozenset(
    function.name for function in TABLE if function.adapter and function.module != "sqlite3"
)
"""The native functions whose files a job sends. SQLite usually holds the logs of earlier runs."""

ALL_FUNCTIONS: Final = frozenset({IMPORT, *(function.name for function in TABLE)})


def path_argument(
    function: FileFunction,
    parameter: PathParameter,
    args: Sequence[Any],
    options: Mapping[str, Any],
) -> PathArgument | None:
    """Return a call's path, or None for a descriptor, a file object, a URL or an invalid value."""
    given = argument_at(args, options, parameter.position, parameter.keyword)
    use, flags, dir_fd = parameter.use, parameter.flags, options.get(parameter.dir_fd)
    if use is Use.LIST and (given is None or isinstance(given, int)):
        given, dir_fd = os.curdir, given
    if not isinstance(given, str | bytes | os.PathLike):
        return None
    path = os.fsdecode(given)  # pyright: ignore[reportUnknownArgumentType]
    is_url = not function.is_builtin and "://" in path
    if not path or is_url or not libraries.is_local_file_system(options.get("filesystem")):
        return None
    if use is None and function.is_builtin:
        if not isinstance(flags := argument_at(args, options, 1, "flags"), int):
            return None
        use = _use_of(flags)
    elif use is None:
        if flags is None:
            mode = str(argument_at(args, options, parameter.position + 1, "mode"))
            flags = next((one for start, one in _MODES.items() if mode.startswith(start)), _READ)
        use = _use_of(flags)
    elif use is Use.MAKE_DIRECTORY and _is_in_tempfile():
        use = Use.MAKE_TEMPORARY
    follows = options.get("follow_symlinks", parameter.follows)
    return PathArgument(path, use, function.name, flags, follows, dir_fd)


def argument_at(
    args: Sequence[Any], options: Mapping[str, Any], position: int, keyword: str
) -> Any:  # noqa: ANN401
    """Return an argument of a call, or None if it is omitted."""
    return args[position] if position < len(args) else options.get(keyword)


def _use_of(flags: int) -> Use:
    if flags & os.O_DIRECTORY:
        return Use.TEST
    if flags & os.O_EXCL and flags & os.O_CREAT:
        return Use.MAKE_TEMPORARY if _is_in_tempfile() else Use.CREATE
    if flags & os.O_TRUNC:
        return Use.REPLACE
    if flags & os.O_APPEND:
        return Use.APPEND
    return Use.UPDATE if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) else Use.READ


def _is_in_tempfile() -> bool:
    frames = traceback.walk_stack(None)
    return any(frame.f_globals.get("__name__") == "tempfile" for frame, _ in frames)
