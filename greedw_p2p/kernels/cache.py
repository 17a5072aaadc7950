"""Best-effort disk cache of compiled kernels, which saves later processes from compiling.

numba serializes and deserializes the machine code, but this module manages the files. With numba's
own cache, a corrupt file, a full disk or a deleted directory crashes the process, and two
concurrent writers can store the code for one signature under the name of another.
"""

import fcntl
import hashlib
import logging
import os
import sys
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import llvmlite
import numba
from numba.core import caching, compiler, serialize, sigutils
from numba.core.runtime.nrt import rtsys

from greedw_p2p.kernels.cache_dirs import (
    SUFFIX,
    cache_directories,
    open_trusted,
    writable_directory,
    write,
)

# Without the lock, daemons that start together (four in a demo) would each compile everything.
LOCK_WAIT_MAX_S: Final = 120.0
"""Total time that a process waits for the compile lock, because the holder may be suspended."""

_POLL_INTERVAL_S: Final = 0.02


class CompileLock:
    """Reentrant inter-process lock that lets one process compile at a time.

    - The lock is an ``flock`` on the cache directory. The operating system releases it when the
      holder exits.
    - Compiling one function may trigger the compilation of another, so acquisitions nest.
    - If no cache directory is writable, or the file system does not support locks, no process
      waits.
    """

    def __init__(self) -> None:
        """Start with the lock not held."""
        self._depth = 0
        self._lock: int | None = None
        self._wait_left_s = LOCK_WAIT_MAX_S

    def acquire(self) -> None:
        """Acquire the lock, or continue without it once the wait budget is exhausted."""
        self._depth += 1
        directory = writable_directory() if self._depth == 1 else None
        if directory is None:
            return
        try:
            self._lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            while not _try_lock(self._lock) and self._wait_left_s > 0:
                time.sleep(_POLL_INTERVAL_S)
                self._wait_left_s -= _POLL_INTERVAL_S
        except OSError:
            return

    def release(self) -> None:
        """Undo one call of ``acquire``; the outermost call releases the lock."""
        self._depth -= 1
        if self._depth == 0 and self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _try_lock(descriptor: int) -> bool:
    """Try to acquire the lock without blocking, and return whether that succeeded."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


_DIGEST_BYTES: Final = hashlib.sha256().digest_size

_caching: Final = cast("Any", caching)
_compiler: Final = cast("Any", compiler)
_runtime: Final = cast("Any", rtsys)
_serialize: Final = cast("Any", serialize)
_sigutils: Final = cast("Any", sigutils)

_compile_lock: Final = CompileLock()

logger = logging.getLogger(__name__)

lookup_callbacks: Final[list[Callable[[bool], None]]] = []
"""Callbacks invoked at each lookup of a kernel specialization, with True for a cache hit. After a
miss, this process compiles the kernel or waits for another process that is already compiling."""


class KernelCache:
    """Cache of one function's specializations, with the interface of numba's dispatcher.

    - Each file holds one specialization and is replaced atomically. The last writer wins; all
      writers produce the same code.
    - A file ends with a digest of its content and of everything that the code depends on. A file
      that is truncated, modified, or built from other sources or toolchain versions is a cache
      miss.
    - Read and write errors never reach the caller.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        """Create the cache for ``function``, which must not be a closure."""
        assert function.__closure__ is None, (
            "cannot cache a closure: captured values may change and are in no source file"
        )
        source = Path(function.__code__.co_filename)
        self._name = f"{source.stem}.{function.__qualname__}".replace("<locals>", "local")
        self._source_fingerprint = b"".join(
            (_toolchain(), _digest_of(source), function.__code__.co_code)
        )

    @property
    def cache_path(self) -> str:
        """The first directory that is searched; numba shows it in its statistics."""
        return str(cache_directories()[0])

    def load_overload(self, signature: object, target: Any) -> Any:  # noqa: ANN401 - numba has no types
        """Return the cached specialization for ``signature``, or None on a cache miss.

        After a miss this process holds the compile lock until ``save_overload`` is called.
        """
        # Loading machine code needs only numba's runtime. The compiler modules take 0.2 s to
        # import, and numba imports them itself before it compiles.
        _runtime.initialize(target)
        key = _key(signature, target)
        compile_result = self._load(key, target)
        for callback in lookup_callbacks:
            callback(compile_result is not None)
        if compile_result is None:
            _compile_lock.acquire()
            compile_result = self._load(
                key, target
            )  # another process may have compiled it meanwhile
            if compile_result is not None:
                _compile_lock.release()
        return compile_result

    def save_overload(self, signature: object, result: Any) -> None:  # noqa: ANN401
        """Store a specialization in the first writable directory and release the lock."""
        try:
            if not result.library.has_dynamic_globals:  # addresses valid only in this process
                self._store(_key(signature, result.target_context), result)
        finally:
            _compile_lock.release()

    def flush(self) -> None:
        """Do nothing: changed sources have a different digest, so stale files are misses."""

    def _store(self, key: bytes, result: Any) -> None:  # noqa: ANN401
        body = cast("bytes", _serialize.dumps(result._reduce()))  # noqa: SLF001 - as numba's cache does
        errors: list[str] = []
        for directory in cache_directories():
            try:
                write(directory / self._file_name(key), body + self._digest(key, body))
            except OSError as error:
                errors.append(f"{directory}: {error.strerror}")
            else:
                return
        _warn_once("; ".join(errors))

    def _load(self, key: bytes, target: Any) -> Any:  # noqa: ANN401
        for directory in cache_directories():
            try:
                with open_trusted(directory / self._file_name(key)) as file:
                    content = file.read()
                    if content[-_DIGEST_BYTES:] == self._digest(key, content[:-_DIGEST_BYTES]):
                        return _deserialize(file, target)
            except OSError:
                continue
            except Exception as error:  # noqa: BLE001 - after any error, recompiling helps
                logger.warning("a compiled kernel cannot be loaded: %s: %r", self._name, error)
        return None

    def _file_name(self, key: bytes) -> str:
        return f"{self._name}-{hashlib.sha256(key).hexdigest()[:16]}{SUFFIX}"

    def _digest(self, key: bytes, body: bytes) -> bytes:
        return hashlib.sha256(b"".join((self._source_fingerprint, key, body))).digest()


def _deserialize(file: BinaryIO, target: Any) -> Any:  # noqa: ANN401
    """Deserialize a kernel from the open descriptor, so the path cannot be swapped."""
    reader = _caching.IndexDataCacheFile("/proc/self/fd", "", None)
    reduced = reader._load_data(str(file.fileno()))  # noqa: SLF001 - as in numba's own cache
    return _compiler.CompileResult._rebuild(target, *reduced)  # noqa: SLF001


@cache
def _warn_once(errors: str) -> None:
    logger.warning(
        "compiled kernels cannot be cached, so every start compiles them again: %s", errors
    )


def _key(signature: object, target: Any) -> bytes:  # noqa: ANN401
    """Return the cache key of a specialization: its argument types and the target CPU."""
    types, _ = _sigutils.normalize_signature(signature)
    return repr((types, target.codegen().magic_tuple())).encode()


@cache
def _toolchain() -> bytes:
    """Hash the toolchain versions and all kernel sources; kernels can inline each other."""
    versions = (numba.__version__, llvmlite.__version__, sys.implementation.cache_tag, sys.abiflags)
    sources = sorted(Path(__file__).parent.glob("*.py"))
    return hashlib.sha256(repr((versions, *map(_digest_of, sources))).encode()).digest()


@cache
def _digest_of(source: Path) -> bytes:
    return hashlib.sha256(source.read_bytes()).digest()
