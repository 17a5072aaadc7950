"""Machine code kept in files, so that later processes need not compile: a help, and never a need.

numba writes and reads the content, but its own cache does not choose the files. There, a damaged
one, a full disk or a folder that was taken away ends the process that meets it, and two processes
that write at a time can leave the code for one set of types under the name of another.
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

from greedw_p2p.kernels.places import SUFFIX, open_trusted, places, writable_place, write

# Four daemons that start together, as in a demo, would otherwise each compile everything.
PATIENCE_S: Final = 120.0
"""How long a process waits for others altogether: one of them may have been stopped."""

_LOOK_S: Final = 0.02


class Turns:
    """This process's turns to compile: rules.

    - Whoever holds the lock of the folder that code is kept in compiles. The kernel frees it when
      its holder ends.
    - A function's compilation may begin that of another one, so that turns nest.
    - Where nothing can be kept, or the file system knows no locks, nobody waits.
    """

    def __init__(self) -> None:
        """Begin without one."""
        self._depth = 0
        self._lock: int | None = None
        self._patience_s = PATIENCE_S

    def take(self) -> None:
        """Wait until no other process compiles, or patience runs out."""
        self._depth += 1
        place = writable_place() if self._depth == 1 else None
        if place is None:
            return
        try:
            self._lock = os.open(place, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            while not _is_locked(self._lock) and self._patience_s > 0:
                time.sleep(_LOOK_S)
                self._patience_s -= _LOOK_S
        except OSError:
            return

    def give(self) -> None:
        """End what ``take`` began."""
        self._depth -= 1
        if self._depth == 0 and self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _is_locked(descriptor: int) -> bool:
    """Try to take the lock."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


_SEAL_BYTES: Final = hashlib.sha256().digest_size

_caching: Final = cast("Any", caching)
_compiler: Final = cast("Any", compiler)
_runtime: Final = cast("Any", rtsys)
_serialize: Final = cast("Any", serialize)
_sigutils: Final = cast("Any", sigutils)

_turns: Final = Turns()

logger = logging.getLogger(__name__)

notices: Final[list[Callable[[bool], None]]] = []
"""Called for each version of a function, with whether it was found compiled; otherwise that is done
now, by this process or by another one that began before."""


class KernelCache:
    """The compiled versions of one function, as numba's dispatcher asks for them: rules.

    - One file holds one version, and is replaced as a whole. Who writes last wins, with equal code.
    - A file ends with a digest of its content and of all that the code depends on. One that was
      cut short, altered, or made from other sources or by other versions is a miss.
    - No error on reading or writing ever reaches the caller.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        """Keep what is made of this function."""
        assert function.__closure__ is None, "what it closes over may change, and is in no file"
        source = Path(function.__code__.co_filename)
        self._name = f"{source.stem}.{function.__qualname__}".replace("<locals>", "local")
        self._origin = b"".join((_toolchain(), _digest_of(source), function.__code__.co_code))

    @property
    def cache_path(self) -> str:
        """The first folder to look in: numba shows it in its statistics."""
        return str(places()[0])

    def load_overload(self, signature: object, target: Any) -> Any:  # noqa: ANN401 - numba has no types
        """Return the version for these types, or None if there is none yet that can be used."""
        # Machine code needs the runtime alone. All that numba compiles with takes 0.2 s to import,
        # and it sees to that itself before it compiles.
        _runtime.initialize(target)
        key = _key(signature, target)
        found = self._found(key, target)
        for notice in notices:
            notice(found is not None)
        if found is None:
            _turns.take()
            found = self._found(key, target)  # another process may have compiled it meanwhile
            if found is not None:
                _turns.give()
        return found

    def save_overload(self, signature: object, result: Any) -> None:  # noqa: ANN401
        """Keep a version in the first folder that takes it."""
        try:
            if not result.library.has_dynamic_globals:  # addresses of this process
                self._keep(_key(signature, result.target_context), result)
        finally:
            _turns.give()

    def flush(self) -> None:
        """Forget nothing: sources that have changed have another digest."""

    def _keep(self, key: bytes, result: Any) -> None:  # noqa: ANN401
        body = cast("bytes", _serialize.dumps(result._reduce()))  # noqa: SLF001 - as numba's cache does
        troubles: list[str] = []
        for place in places():
            try:
                write(place / self._file_name(key), body + self._seal(key, body))
            except OSError as error:
                troubles.append(f"{place}: {error.strerror}")
            else:
                return
        _warn_once("; ".join(troubles))

    def _found(self, key: bytes, target: Any) -> Any:  # noqa: ANN401
        for place in places():
            try:
                with open_trusted(place / self._file_name(key)) as file:
                    content = file.read()
                    if content[-_SEAL_BYTES:] == self._seal(key, content[:-_SEAL_BYTES]):
                        return _rebuilt(file, target)
            except OSError:
                continue
            except Exception as error:  # noqa: BLE001 - whatever it is, compiling anew helps
                logger.warning("a compiled kernel cannot be loaded: %s: %r", self._name, error)
        return None

    def _file_name(self, key: bytes) -> str:
        return f"{self._name}-{hashlib.sha256(key).hexdigest()[:16]}{SUFFIX}"

    def _seal(self, key: bytes, body: bytes) -> bytes:
        return hashlib.sha256(b"".join((self._origin, key, body))).digest()


def _rebuilt(file: BinaryIO, target: Any) -> Any:  # noqa: ANN401
    """Have numba read what it has written, from the open file: none can take its place now."""
    reader = _caching.IndexDataCacheFile("/proc/self/fd", "", None)
    reduced = reader._load_data(str(file.fileno()))  # noqa: SLF001 - as in numba's own cache
    return _compiler.CompileResult._rebuild(target, *reduced)  # noqa: SLF001


@cache
def _warn_once(troubles: str) -> None:
    logger.warning("compiled kernels cannot be kept, each start compiles them anew: %s", troubles)


def _key(signature: object, target: Any) -> bytes:  # noqa: ANN401
    """Return what tells the versions of one function apart: its types, and the processor."""
    types, _ = _sigutils.normalize_signature(signature)
    return repr((types, target.codegen().magic_tuple())).encode()


@cache
def _toolchain() -> bytes:
    """Return the digest of what compiles, and of all kernels: one may contain code of another."""
    versions = (numba.__version__, llvmlite.__version__, sys.implementation.cache_tag, sys.abiflags)
    sources = sorted(Path(__file__).parent.glob("*.py"))
    return hashlib.sha256(repr((versions, *map(_digest_of, sources))).encode()).digest()


@cache
def _digest_of(source: Path) -> bytes:
    return hashlib.sha256(source.read_bytes()).digest()
