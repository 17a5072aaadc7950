"""Applies an overlay to Python's file functions, to common native libraries and to subprocesses."""

import atexit
import builtins
import io
import os
import posix
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial, reduce, update_wrapper, wraps
from importlib.machinery import PathFinder
from pathlib import Path
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final

from greedw_p2p.programs.import_hooks import after_import
from greedw_p2p.shipping import relocation
from greedw_p2p.shipping.file_access import without_watchers
from greedw_p2p.shipping.overlay import Overlay, RestartOverlay
from greedw_p2p.shipping.overlay_commands import CommandPaths
from greedw_p2p.shipping.relocation import ListedEntries, ListedEntry, replace_function

_READ: Final = os.O_RDONLY
_WRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_UPDATE: Final = os.O_RDWR | os.O_CREAT
_MODES: Final = {"r+": os.O_RDWR, "r": _READ, "w": _WRITE, "a": _UPDATE, "x": _UPDATE | os.O_EXCL}

_NATIVE: Final[tuple[tuple[str, str, int, str, int | None], ...]] = (
    ("cv2", "imread", 0, "filename", _READ),
    ("cv2", "imwrite", 0, "filename", _WRITE),
    ("h5py", "File.__init__", 1, "name", None),
    ("huggingface_hub.file_download", "xet_get", 0, "incomplete_path", _UPDATE),
    ("pyarrow", "memory_map", 0, "path", None),
    ("pyarrow", "input_stream", 0, "source", _READ),
    ("pyarrow.csv", "read_csv", 0, "input_file", _READ),
    ("pyarrow.feather", "read_table", 0, "source", _READ),
    ("pyarrow.feather", "write_feather", 1, "dest", _WRITE),
    ("pyarrow.ipc", "RecordBatchFileReader.__init__", 1, "source", _READ),
    ("pyarrow.ipc", "RecordBatchFileWriter.__init__", 1, "sink", _WRITE),
    ("pyarrow.ipc", "RecordBatchStreamReader.__init__", 1, "source", _READ),
    ("pyarrow.ipc", "RecordBatchStreamWriter.__init__", 1, "sink", _WRITE),
    ("pyarrow.json", "read_json", 0, "input_file", _READ),
    ("pyarrow.parquet", "ParquetFile.__init__", 1, "source", _READ),
    ("pyarrow.parquet", "ParquetWriter.__init__", 1, "where", _WRITE),
    ("pyarrow.parquet", "read_table", 0, "source", _READ),
    ("pyarrow.parquet", "write_table", 1, "where", _WRITE),
    ("safetensors", "safe_open", 0, "filename", _READ),
    ("safetensors", "serialize_file", 1, "filename", _WRITE),
    ("sentencepiece", "SentencePieceProcessor.LoadFromFile", 1, "arg", _READ),
    ("soundfile", "SoundFile.__init__", 1, "file", None),
    ("sqlite3", "connect", 0, "database", _UPDATE),
    ("sqlite3", "dbapi2.connect", 0, "database", _UPDATE),
    ("tokenizers", "Tokenizer.from_file", 0, "path", _READ),
    ("tokenizers", "Tokenizer.save", 1, "path", _WRITE),
    ("torch", "jit.load", 0, "f", _READ),
    ("torch", "jit.ScriptModule.save", 1, "f", _WRITE),
    ("torch", "jit.RecursiveScriptModule.save", 1, "f", _WRITE),
    ("torch", "serialization._open_zipfile_writer", 0, "name_or_buffer", _WRITE),
    ("torch", "UntypedStorage.from_file", 0, "filename", _READ),
    ("torchvision.io.image", "read_file", 0, "path", _READ),
)
"""Functions that open a path in native code: the module, the name, the position and name of the
path argument, and the flags. Without flags, the next argument is a mode."""

_CACHE_VARIABLES: Final = (
    "CUDA_CACHE_PATH", "CUPY_CACHE_DIR", "HF_DATASETS_CACHE", "HF_HOME", "HF_HUB_CACHE",
    "HF_MODULES_CACHE", "HF_XET_CACHE", "HUGGINGFACE_HUB_CACHE", "KERAS_HOME", "MODELSCOPE_CACHE",
    "MPLCONFIGDIR", "NLTK_DATA", "NUMBA_CACHE_DIR", "PYTHONPYCACHEPREFIX",
    "SENTENCE_TRANSFORMERS_HOME", "TORCH_EXTENSIONS_DIR", "TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR",
    "TRANSFORMERS_CACHE", "TRITON_CACHE_DIR", "XDG_CACHE_HOME",
)  # fmt: skip
_HOME_CACHES: Final = ("~/.cupy", "~/.keras", "~/.nv", "~/.triton", "~/nltk_data")

_active: Final[list[Overlay]] = []
_directories: Final[dict[tuple[int, int], str]] = {}
"""The path of each directory that has been opened, by device and inode."""


def cache_directories() -> list[str]:
    """Return the directories in which libraries keep downloads and compiled code."""
    named = filter(None, map(os.environ.get, _CACHE_VARIABLES))
    paths = "~/.cache", *filter(os.path.isdir, map(os.path.expanduser, _HOME_CACHES)), *named
    return [os.path.realpath(os.path.expanduser(path)) for path in paths]


def activate(overlay: Overlay) -> None:
    """Make this process, and those that multiprocessing starts, see an overlay."""
    with without_watchers():
        _install()
    _active[:] = [overlay]


@contextmanager
def temporary_overlay(directory: Path) -> Generator[None]:
    """Discard the block's changes outside a directory, unless an overlay is already active."""
    if _is_active():
        yield
        return
    private, own = tempfile.mkdtemp(prefix="greedw-"), tempfile.tempdir
    atexit.register(shutil.rmtree, private, ignore_errors=True)  # the script still uses it
    activate(Overlay(f"{private}/overlay", [private, str(directory), "/dev", *cache_directories()]))
    tempfile.tempdir = private
    try:
        yield
    finally:
        _active.clear()
        tempfile.tempdir = own


def end_restart() -> list[str]:
    """End a restart's overlay in all processes, and return the files that it has kept."""
    overlay = _active[0] if _is_active() else None
    kept = overlay.end() if isinstance(overlay, RestartOverlay) else []
    _is_active()
    return kept


def _is_active() -> bool:
    """Return whether the hooks apply, and release an overlay that has ended."""
    if _active and isinstance(overlay := _active[0], RestartOverlay) and overlay.has_ended:
        overlay.redirect_open_files()
        return False
    return bool(_active)


class _Hook:
    """Replaces a built-in function. Like that, it can be pickled and never becomes a method."""

    def __init__(
        self, function: Callable[..., Any], call: Callable[..., Any], is_active: Callable[[], bool]
    ) -> None:
        update_wrapper(self, function, updated=())
        self._function, self._call, self._is_active = function, call, is_active

    def __call__(self, *args: object, **options: object) -> Any:
        if not self._is_active():
            return self._function(*args, **options)
        try:
            return self._call(self._function, *args, **options)
        except OSError as error:
            error.__traceback__ = None  # the traceback ends in the script, as without the hook
            raise

    def __reduce__(self) -> str:
        return self._function.__name__


def _text(path: Any, dir_fd: int | None = None) -> str:
    """Return a path argument as text, or an empty string if it names no known path."""
    if isinstance(path, int):
        status = posix.fstat(path)
        return _directories.get((status.st_dev, status.st_ino), "")
    if not isinstance(path, str | bytes | os.PathLike):
        return ""
    text = os.fsdecode(path)  # pyright: ignore[reportUnknownArgumentType]
    if dir_fd is None or os.path.isabs(text):
        return text
    return os.path.join(directory, text) if (directory := _text(dir_fd)) else ""


def _entry(path: object, dir_fd: int | None = None) -> str:
    text = _text(path, dir_fd)
    return text and _active[0].resolve(text, follows=False)


# Each of these functions replaces the one that is its first argument.
# ruff: noqa: ANN401


def _read(function: Any, path: Any, *args: object, **options: Any) -> Any:
    text = "" if isinstance(path, int) else _text(path, options.get("dir_fd"))
    follows = options.get("follow_symlinks", function.__name__ not in {"lstat", "readlink"})
    if (location := _active[0].to_read(text, follows=follows)) == text:
        return function(path, *args, **options)
    try:
        return function(
            os.fsencode(location) if isinstance(path, bytes) else location, *args, **options
        )
    except OSError as error:
        error.filename = path
        raise


def _change(function: Any, path: Any, *args: object, **options: Any) -> Any:
    if not isinstance(path, int) and (text := _text(path, options.get("dir_fd"))):
        follows = options.get("follow_symlinks", function.__name__ != "lchown")
        path = _active[0].to_change(_active[0].resolve(text, follows=follows))
    return function(path, *args, **options)


def _open(
    function: Any, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None
) -> int:
    overlay, text = _active[0], _text(path, dir_fd)
    location = overlay.to_open(text, flags)
    try:
        descriptor: int = function(
            path if location == text else location, flags, mode, dir_fd=dir_fd
        )
    except OSError as error:
        error.filename = path
        raise
    if text and stat.S_ISDIR((status := posix.fstat(descriptor)).st_mode):
        _directories[status.st_dev, status.st_ino] = overlay.resolve(text)
    elif isinstance(overlay, RestartOverlay) and flags & (os.O_WRONLY | os.O_RDWR):
        overlay.record_descriptor(descriptor, location)
    return descriptor


def _open_file(opener: Any, function: Any, /, *args: object, **options: object) -> Any:
    if len(args) < 8 and options.get("opener") is None:  # other openers call os.open
        options["opener"] = partial(opener, posix.open, mode=0o666)
    return function(*args, **options)


def _make_directory(function: Any, path: Any, mode: int = 0o777, *, dir_fd: Any = None) -> None:
    if entry := _entry(path, dir_fd):
        _active[0].make_directory(entry, mode)
    else:
        function(path, mode, dir_fd=dir_fd)


def _remove(function: Any, path: Any, *, dir_fd: int | None = None) -> None:
    if entry := _entry(path, dir_fd):
        _active[0].remove(entry, is_directory=function.__name__ == "rmdir")
    else:
        function(path, dir_fd=dir_fd)


def _rename(function: Any, src: Any, dst: Any, **options: Any) -> None:
    source, target = _entry(src, options.get("src_dir_fd")), _entry(dst, options.get("dst_dir_fd"))
    if source and target:
        _active[0].rename(source, target)
    else:
        function(src, dst, **options)


def _link(function: Any, src: Any, dst: Any, *args: object, **options: Any) -> None:
    overlay = _active[0]
    if function.__name__ == "link" and (source := _entry(src, options.get("src_dir_fd"))):
        # A hard link to a protected file would let the script write to it.
        src = overlay.to_change(source) if overlay.protects(source) else src
    if target := _entry(dst, options.get("dst_dir_fd", options.get("dir_fd"))):
        dst = overlay.to_create(
            target, stat.S_IFREG if function.__name__ == "link" else stat.S_IFLNK
        )
    function(src, dst, *args, **options)


def _list(function: Any, path: Any = None) -> Any:
    overlay, text = _active[0], os.curdir if path is None else _text(path)
    resolved = text and overlay.is_used and overlay.resolve(text)
    if not resolved or (entries := overlay.entries(resolved)) is None:
        if not resolved or overlay.to_read(text) == text or isinstance(path, int):
            return function(path)
        entries = list(posix.scandir(overlay.location(resolved)))
    encode: Any = os.fsencode if isinstance(path, bytes) else str
    if function.__name__ == "listdir":
        return [encode(one.name) for one in entries]
    directory = "" if isinstance(path, int) else encode(text)
    return ListedEntries([ListedEntry(one, directory) for one in entries])


def _system(function: Any, command: Any) -> Any:
    return function(CommandPaths(_active[0], os.getcwd()).shell(os.fsdecode(command)))


_CALLS: Final[dict[Callable[..., Any], tuple[str, ...]]] = {
    _read: ("access", "chdir", "getxattr", "listxattr", "lstat", "readlink", "stat", "statvfs"),
    _change: (
        "chmod", "chown", "lchown", "mkfifo", "removexattr", "setxattr", "truncate", "utime",
    ),
    _open: ("open",),
    _make_directory: ("mkdir",),
    _remove: ("remove", "rmdir", "unlink"),
    _rename: ("rename", "replace"),
    _link: ("link", "symlink"),
    _list: ("listdir", "scandir"),
    _system: ("system",),
}  # fmt: skip


def hook_file_functions(
    calls: Mapping[Callable[..., Any], Sequence[str]],
    to_open: Callable[[str, int], str],
    is_active: Callable[[], bool] = lambda: True,
) -> None:
    """Replace the file functions of this process.

    Args:
        calls: the names in ``os`` for each replacement, whose first argument is the original.
        to_open: returns the path that a native library must open with some flags.
        is_active: returns whether the replacements apply.
    """
    open_file: Any = partial(_open_file, next(call for call in calls if "open" in calls[call]))
    hooks: dict[object, object] = {}
    replaced = [(os, name, call) for call, names in calls.items() for name in names]
    for module, name, call in (*replaced, (io, "open", open_file)):
        hook = hooks[getattr(module, name)] = _Hook(getattr(module, name), call, is_active)
        replace_function(module, hook)
    builtins.__dict__["open"] = io.open
    _replace_imported(hooks)
    for module_name in dict.fromkeys(row[0] for row in _NATIVE):
        after_import(module_name, partial(_wrap_native, to_open))


def _to_open(path: str, flags: int) -> str:
    return _active[0].to_open(path, flags) if _is_active() else path


@cache
def _install() -> None:
    hook_file_functions(_CALLS, _to_open, _is_active)
    for package in ("multiprocessing", "multiprocess"):
        after_import(f"{package}.spawn", _wrap_spawn)
    after_import("subprocess", _wrap_popen)
    sys.meta_path.append(_PrivateModules)


class _PrivateModules:
    """Finds the modules that the script has written, because imports bypass ``os``."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _target: object = None) -> Any:
        if not _is_active() or not _active[0].is_used:
            return None
        resolved = (_active[0].resolve(str(one)) for one in (sys.path if path is None else path))
        private = [
            one for one in map(_active[0].private_path, resolved) if posix.access(one, os.F_OK)
        ]
        spec = PathFinder.find_spec(name, private)
        return spec if spec and spec.origin else None  # a directory alone may only hold outputs


def _libraries() -> Iterator[dict[str, Any]]:
    for module in tuple(sys.modules.values()):
        if type(module) is ModuleType and "__file__" in vars(module):
            yield vars(module)


def _replace_imported(hooks: dict[object, object]) -> None:
    """Replace built-in functions in the libraries that have imported them by name."""
    for variables in _libraries():
        for name in [n for n, v in tuple(variables.items()) if type(v) is BuiltinFunctionType]:
            variables[name] = hooks.get(variables[name], variables[name])
    # A named temporary file is deleted through a default argument that holds os.unlink.
    for method in vars(getattr(tempfile, "_TemporaryFileCloser", object)).values():
        if defaults := getattr(method, "__defaults__", None):
            method.__defaults__ = tuple(hooks.get(one, one) for one in defaults)


def _wrap_native(to_open: Callable[[str, int], str], module: ModuleType) -> None:
    for package, name, position, keyword, flags in _NATIVE:
        *owners, attribute = name.split(".")
        if package != module.__name__:
            continue
        with suppress(AttributeError, TypeError):  # another release of the library
            owner = reduce(getattr, owners, module)
            own = getattr(owner, attribute)
            wrapper: Any = _with_location(to_open, own, position, keyword, flags)
            setattr(owner, attribute, wrapper)
            for variables in _libraries() if package == "safetensors" else ():
                if variables.get(attribute) is own and variables["__name__"] != own.__module__:
                    variables[attribute] = wrapper


def _with_location(
    to_open: Callable[[str, int], str], function: Any, position: int, name: str, flags: int | None
) -> object:
    @wraps(function, updated=())
    def call(*args: Any, **options: Any) -> object:
        path = args[position] if position < len(args) else options.get(name)
        text = "" if isinstance(path, int) else _text(path)
        if not text or text.startswith((":memory:", "file:")) or "://" in text:
            return function(*args, **options)
        mode = str(args[position + 1] if position + 1 < len(args) else options.get("mode", "r"))
        by_mode = next((v for start, v in _MODES.items() if mode.startswith(start)), _READ)
        location = to_open(text, by_mode if flags is None else flags)
        if location != text:
            path = Path(location) if isinstance(path, Path) else location
        if position < len(args):
            return function(*args[:position], path, *args[position + 1 :], **options)
        return function(*args, **options | {name: path})

    return call


class _Activation:
    """Activates this process's overlay in the process that unpickles it."""

    def __reduce__(self) -> tuple[object, ...]:
        return _activate_in_child, (_active[0], relocation.job_directory())


def _activate_in_child(overlay: Overlay, directory: Path) -> None:
    activate(overlay)
    relocation.install(directory)


def _wrap_spawn(module: Any) -> None:
    prepare = module.get_preparation_data

    def with_overlay(name: str) -> object:
        # In a restart, each Python process activates the overlay by itself.
        is_inherited = _active and not isinstance(_active[0], RestartOverlay)
        return prepare(name) | ({"greedw_overlay": _Activation()} if is_inherited else {})

    module.get_preparation_data = with_overlay


def _wrap_popen(module: Any) -> None:
    initialize = module.Popen.__init__

    @wraps(initialize)
    def start(process: object, args: Any, *more: object, **options: Any) -> None:
        if _is_active():
            directory = os.path.abspath(os.fsdecode(options.get("cwd") or os.curdir))
            paths = CommandPaths(_active[0], directory)
            if options.get("cwd"):
                options["cwd"] = _active[0].to_read(directory)
            if not isinstance(args, str | bytes | os.PathLike):
                args = [os.fsdecode(word) for word in args]
                args = paths.arguments(args) if args and not options.get("shell") else args
            elif options.get("shell"):
                args = paths.shell(os.fsdecode(args))  # pyright: ignore[reportUnknownArgumentType]
        initialize(process, args, *more, **options)

    module.Popen.__init__ = start
