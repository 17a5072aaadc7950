"""Program bundles: collecting a program's files, packing them, and unpacking them safely.

Only source files are sent, never pickled objects, so machines with the same files have the same
program. A bundle holds the main file, the files that it imports from its own directory, and small
data files. Of the other data files, it holds only a list (``manifest.py``).

The packed form is a compressed sequence of msgpack values: the format version, the main file's
name, then the name and content of each file. The same files always give the same bytes, and
therefore the same digest.
"""

import ast
import errno
import hashlib
import os
import sys
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, Final

import msgpack as _msgpack

from greedw_p2p.compute.program_errors import ProgramError, format_name, format_syntax_error
from greedw_p2p.compute.shipping.imports import files_of, imports_of
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import (
    JOB_PATH_BYTES_MAX,
    JOB_PATH_DEPTH_MAX,
    JOB_SOURCE_FILES_MAX,
    KIB,
    MIB,
    SOURCE_BYTES_MAX,
)
from greedw_p2p.record import DIGEST_BYTES

msgpack: Any = _msgpack
"""Typed as ``Any`` because msgpack has no type stubs."""

PACKED_BYTES_MAX: Final = 128 * MIB
"""Maximum size of a packed program. Source code takes a few KB, and large files travel through the
data store, so only the list of ``DATA_FILES_MAX`` files comes near it."""

UNPACKED_BYTES_MAX: Final = 384 * MIB
"""Maximum total size of a bundle's files. It guards against decompression bombs, and fits that list
with paths of 150 bytes."""

_SIZE_HINT: Final = "move data out of the source files, and install large libraries on each machine"
_FORMAT: Final = 1
_BEST_COMPRESSION_BYTES_MAX: Final = 512 * KIB
"""A larger bundle is mostly a list of digests, on which a higher level only takes longer."""

_GENERATED_FILES: Final = 5
"""Files that greedw adds to the user's: the package list, the launch settings, the manifest, the
file layout and a script's description."""


@dataclass(frozen=True, slots=True)
class Bundle:
    """A program's files, keyed by path relative to its directory. ``main`` is the entry file."""

    main: str
    files: Mapping[str, bytes]

    @property
    def nbytes(self) -> int:
        """Total size of the files."""
        return sum(map(len, self.files.values()))


def collect(path: Path) -> Bundle:
    """Read a program's main file and its imports from the same directory.

    Raises:
        ProgramError: a file is unreadable or is not valid Python, or the files exceed the size
            limit.
    """
    path = Path(os.path.abspath(path))
    directory = path.parent
    files: dict[str, bytes] = {}
    pending = [path]
    while pending:
        file = pending.pop(0)
        name = file.relative_to(directory).as_posix()
        if name in files:
            continue
        files[name] = read_file(file, name)
        pending.extend(_imported_files(file, name, files[name], directory))
        _check_size(files)
    return Bundle(path.name, files)


def pack(bundle: Bundle) -> bytes:
    """Serialize a program. The same files always give the same bytes.

    Raises:
        ProgramError: the files or the result exceed their size limit.
    """
    values: list[int | str | bytes] = [_FORMAT, bundle.main]
    for name, content in sorted(bundle.files.items()):
        values += name, content
    packer = msgpack.Packer(unicode_errors="surrogateescape")
    is_small = bundle.nbytes <= _BEST_COMPRESSION_BYTES_MAX
    level = zlib.Z_BEST_COMPRESSION if is_small else zlib.Z_BEST_SPEED
    packed = zlib.compress(b"".join(map(packer.pack, values)), level)
    if len(packed) > PACKED_BYTES_MAX or bundle.nbytes > UNPACKED_BYTES_MAX:
        raise ProgramError(
            f"the program's source and the list of its data files take {bundle.nbytes / MIB:.1f} "
            f"MiB, and {len(packed) / MIB:.1f} MiB when packed. The limits are "
            f"{UNPACKED_BYTES_MAX // MIB} and {PACKED_BYTES_MAX // MIB} MiB",
            hint="move data out of the source files, and combine small data files into archives",
        )
    return packed


def digest_of(packed: bytes) -> ContentDigest:
    """Return the collision-resistant digest that identifies a packed program."""
    return ContentDigest(hashlib.blake2b(packed, digest_size=DIGEST_BYTES).digest())


def unpack(packed: bytes) -> Bundle:
    """Decode and validate a packed program received from a peer or read from disk.

    Raises:
        MalformedMessageError: the program is damaged or too large, or a file name escapes its
            directory.
    """
    if len(packed) > PACKED_BYTES_MAX:
        raise MalformedMessageError(f"a packed program of {len(packed)} bytes is too large")
    try:
        bundle = _parse(_decompress(packed))
    except (ValueError, msgpack.UnpackException, zlib.error) as error:
        raise MalformedMessageError(f"not a packed program: {error}") from error
    if bundle.main not in bundle.files:
        raise MalformedMessageError(f"the packed program lacks its main file {bundle.main!r}")
    directories = {directory for name in bundle.files for directory in PurePosixPath(name).parents}
    for name in bundle.files:
        if not is_valid_name(name):
            raise MalformedMessageError(
                f"the packed program has an invalid file name {name[:80]!r}"
            )
        if PurePosixPath(name) in directories:
            raise MalformedMessageError(
                f"the packed program has both a file and a directory named {name!r}"
            )
    return bundle


def write(bundle: Bundle, directory: Path) -> Path:
    """Write the files that are missing or differ in a directory; return the main file's path.

    Raises:
        OSError: the directory cannot be written.
    """
    for name, content in bundle.files.items():
        target = directory / name
        is_same_size = target.is_file() and target.stat().st_size == len(content)
        if not is_same_size or target.read_bytes() != content:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.unlink(missing_ok=True)
            target.write_bytes(content)
    return directory / bundle.main


def is_valid_name(name: str) -> bool:
    """Return whether a name is a plain relative path within the limits."""
    parts = name.split("/")
    is_plain = "\0" not in name and {"", ".", ".."}.isdisjoint(parts)
    return (
        is_plain
        and len(parts) <= JOB_PATH_DEPTH_MAX
        and len(os.fsencode(name)) <= JOB_PATH_BYTES_MAX
    )


# -- collecting -----------------------------------------------------------------------------------


def _imported_files(file: Path, name: str, source: bytes, directory: Path) -> Iterator[Path]:
    """Yield the files in the program's directory that ``file`` imports."""
    if file.suffix != ".py":
        raise ProgramError(f"{name} is not a Python file", hint="its name must end with .py")
    try:
        tree = ast.parse(source, str(file))
    except SyntaxError as error:
        raise ProgramError(format_syntax_error(error, directory)) from error
    except ValueError as error:  # null bytes
        raise ProgramError(f"{name} is not Python source: {error}") from error
    except (RecursionError, MemoryError) as error:
        raise ProgramError(f"{name} is nested too deeply for Python's parser") from error
    for imported in imports_of(tree):
        for imported_file in files_of(imported, file, directory):
            if imported_file == file and imported.level == 0 and imported.parts == (file.stem,):
                raise ProgramError(
                    f"{name} imports {file.stem}, which is itself", hint="give it another name"
                )
            top = imported_file.relative_to(directory).parts[0].removesuffix(".py")
            if top in sys.stdlib_module_names:
                raise ProgramError(
                    f"{name} imports {top}, which names both a standard library module and one of "
                    "the program's",
                    hint=f"give {imported_file.relative_to(directory).as_posix()} another name",
                )
            yield imported_file


def read_file(file: Path, name: str) -> bytes:
    """Return the content of a file for a bundle; raises ProgramError."""
    try:
        return read_regular(file, SOURCE_BYTES_MAX)
    except OSError as error:
        hint = _SIZE_HINT if error.errno == errno.EFBIG else ""
        raise ProgramError(
            f"{format_name(name)} cannot be read: {error.strerror}", hint=hint
        ) from error


def _check_size(files: Mapping[str, bytes]) -> None:
    nbytes = sum(map(len, files.values()))
    if nbytes > SOURCE_BYTES_MAX or len(files) > JOB_SOURCE_FILES_MAX:
        raise ProgramError(
            f"{len(files)} files of {nbytes / MIB:.1f} MiB are too many to be sent: the limit is "
            f"{JOB_SOURCE_FILES_MAX} files and {SOURCE_BYTES_MAX // MIB} MiB",
            hint=_SIZE_HINT,
        )


# -- unpacking ------------------------------------------------------------------------------------


def _decompress(packed: bytes) -> bytes:
    """Decompress a program, stopping at the maximum size of a valid one."""
    limit = UNPACKED_BYTES_MAX + JOB_SOURCE_FILES_MAX * (JOB_PATH_BYTES_MAX + 16)
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(packed, limit)
    if decompressor.unconsumed_tail or decompressor.unused_data or not decompressor.eof:
        raise ValueError("too long, truncated, or followed by extra data")
    return content


def _parse(content: bytes) -> Bundle:
    """Parse a flat sequence of values. Arrays and maps are rejected, which rules out nesting."""
    values = msgpack.Unpacker(
        max_buffer_size=len(content) or 1,
        max_str_len=JOB_PATH_BYTES_MAX,
        max_bin_len=UNPACKED_BYTES_MAX,
        max_array_len=0,
        max_map_len=0,
        max_ext_len=0,
        unicode_errors="surrogateescape",
    )
    values.feed(content)
    if (version := values.unpack()) != _FORMAT:
        raise ValueError(f"its format is {version!r}; this greedw supports {_FORMAT}")
    main, *rest = islice(values, 1 + 2 * (JOB_SOURCE_FILES_MAX + _GENERATED_FILES))
    names, contents = rest[::2], rest[1::2]
    if values.tell() != len(content) or not len(set(names)) == len(names) == len(contents):
        raise ValueError("it is truncated, or has a duplicate file or too many files")
    if not all(isinstance(name, str) for name in (main, *names)):
        raise ValueError("a file name is not a string")
    if not all(isinstance(one, bytes) for one in contents):
        raise ValueError("a file's content is not bytes")
    return Bundle(main, dict(zip(names, contents, strict=True)))
