"""A program on its way to other machines: which files it is, packed, and unpacked with care.

What travels is source, never an object: whoever has the same files has the same program. They are
the file that was given, what it imports from its own folder, and any that the user adds.

Packed they are a compressed sequence of msgpack values: the format, the main file's name, then the
name and the content of each file. The same files have the same bytes, and so the same digest.
"""

import ast
import errno
import hashlib
import os
import stat
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, Final

import msgpack as _msgpack

from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.programs.faults import ProgramError, syntax_text
from greedw_p2p.programs.imports import files_of, imports_of
from greedw_p2p.record import DIGEST_BYTES

msgpack: Any = _msgpack
"""It has no types."""

PACKED_BYTES_MAX: Final = 16 * MIB
"""A packed program: each member holds it in memory to send it on. Source has some KB; larger files
are data, which belongs on the machines."""

FILES_BYTES_MAX: Final = 64 * MIB
"""All files of a program: what a few KB that were made to unpack into gigabytes cannot exceed."""

FILES_MAX: Final = 2048
NAME_BYTES_MAX: Final = 1 * KIB
DEPTH_MAX: Final = 16
"""Folders above a file."""

_FORMAT: Final = 1
_LEVEL: Final = 9
_SKIPPED: Final = {"__pycache__"}


@dataclass(frozen=True, slots=True)
class Bundle:
    """The files of a program by their names below its folder; ``main`` is the one that is run."""

    main: str
    files: Mapping[str, bytes]

    @property
    def nbytes(self) -> int:
        """Bytes of all files."""
        return sum(map(len, self.files.values()))


def collect(path: Path, extra: Iterable[Path] = ()) -> Bundle:
    """Read a program: its file, what that imports from its folder, and the ``extra`` files.

    Of an extra folder everything is taken but what is hidden. Symbolic links are followed.

    Raises:
        ProgramError: a file cannot be read, is none of Python, or is not below the folder; or all
            together are too large.
    """
    path = Path(os.path.abspath(path))
    folder = path.parent
    files: dict[str, bytes] = {}
    waiting = [path]
    while waiting:
        file = waiting.pop(0)
        name = file.relative_to(folder).as_posix()
        if name in files:
            continue
        files[name] = _read(file, name)
        waiting.extend(_imported(file, name, files[name], folder))
        _check_size(files)
    for given in extra:
        for file in _below(Path(os.path.abspath(given))):
            if not file.is_relative_to(folder):
                raise ProgramError(
                    f"{given} is not in the program's folder {folder}",
                    hint="put it there, or at the same path on every member and leave it out here",
                )
            name = file.relative_to(folder).as_posix()
            files.setdefault(name, _read(file, name))
            _check_size(files)
    return Bundle(path.name, files)


def pack(bundle: Bundle) -> bytes:
    """Return a program's bytes: the same files always give the same ones.

    Raises:
        ProgramError: they are too many.
    """
    values: list[int | str | bytes] = [_FORMAT, bundle.main]
    for name, content in sorted(bundle.files.items()):
        values += name, content
    packer = msgpack.Packer(unicode_errors="surrogateescape")
    packed = zlib.compress(b"".join(map(packer.pack, values)), _LEVEL)
    if len(packed) > PACKED_BYTES_MAX:
        raise ProgramError(
            f"the program has {len(packed) / MIB:.1f} MiB when packed, more than the"
            f" {PACKED_BYTES_MAX // MIB} MiB that are sent",
            hint="put large files at the same path on every member, and read them there",
        )
    return packed


def digest_of(packed: bytes) -> ContentDigest:
    """Return the digest that names a packed program. Nobody can make another one that has it."""
    return ContentDigest(hashlib.blake2b(packed, digest_size=DIGEST_BYTES).digest())


def unpack(packed: bytes) -> Bundle:
    """Return the program in bytes from a peer or a disk: whatever is not one is refused.

    Raises:
        MalformedMessageError: it is damaged, too large, or has names that leave its folder.
    """
    if len(packed) > PACKED_BYTES_MAX:
        raise MalformedMessageError(f"a packed program of {len(packed)} bytes is too large")
    try:
        bundle = _parsed(_decompressed(packed))
    except (ValueError, msgpack.UnpackException, zlib.error) as error:
        raise MalformedMessageError(f"not a packed program: {error}") from error
    if bundle.main not in bundle.files:
        raise MalformedMessageError(f"a program without its file {bundle.main!r}")
    folders = {folder for name in bundle.files for folder in PurePosixPath(name).parents}
    for name in bundle.files:
        _check_name(name)
        if PurePosixPath(name) in folders:
            raise MalformedMessageError(f"a program with a file and a folder {name!r}")
    return bundle


def write(bundle: Bundle, folder: Path) -> Path:
    """Write a program into a new or empty folder, and return the path of its main file.

    Raises:
        OSError: the folder has something in it, or cannot be written.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise FileExistsError(errno.EEXIST, "a program needs an empty folder", str(folder))
    for name, content in bundle.files.items():
        place = folder / name
        place.parent.mkdir(parents=True, exist_ok=True)
        with place.open("xb") as file:
            file.write(content)
    return folder / bundle.main


# -- collecting -----------------------------------------------------------------------------------


def _imported(file: Path, name: str, source: bytes, folder: Path) -> Iterator[Path]:
    """Yield the program's own files that one of them imports."""
    if file.suffix != ".py":
        raise ProgramError(f"{name} is no Python file", hint="its name must end with .py")
    try:
        tree = ast.parse(source, str(file))
    except SyntaxError as error:
        raise ProgramError(syntax_text(error, folder)) from error
    except ValueError as error:  # null bytes
        raise ProgramError(f"{name} is no Python source: {error}") from error
    for imported in imports_of(tree):
        for found in files_of(imported, file, folder):
            if found == file and imported.level == 0 and imported.parts == (file.stem,):
                raise ProgramError(
                    f"{name} imports {file.stem}, which is itself", hint="give it another name"
                )
            top = found.relative_to(folder).parts[0].removesuffix(".py")
            if top in sys.stdlib_module_names:
                raise ProgramError(
                    f"{name} imports {top}, which is a module of Python's own as well as here",
                    hint=f"give {found.relative_to(folder).as_posix()} another name",
                )
            yield found


def _below(given: Path, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the files of a folder, following symbolic links; ``above`` are its real parents."""
    if not given.is_dir():
        yield given
        return
    if (real := given.resolve()) in above:
        raise ProgramError(
            f"{given} is a link to a folder that contains it", hint="remove the link"
        )
    try:
        inside = sorted(given.iterdir())
    except OSError as error:
        raise ProgramError(f"{given} cannot be read: {error.strerror}") from error
    for path in inside:
        if path.name not in _SKIPPED and not path.name.startswith("."):
            yield from _below(path, (*above, real))


def _read(file: Path, name: str) -> bytes:
    try:
        if not stat.S_ISREG(file.stat().st_mode):
            raise ProgramError(f"{name} is not a regular file", hint="move it out of the folder")
        with file.open("rb") as content:
            return content.read(FILES_BYTES_MAX + 1)  # enough for _check_size to refuse it
    except OSError as error:
        raise ProgramError(f"{name} cannot be read: {error.strerror}") from error


def _check_size(files: Mapping[str, bytes]) -> None:
    nbytes = sum(map(len, files.values()))
    if nbytes > FILES_BYTES_MAX or len(files) > FILES_MAX:
        raise ProgramError(
            f"{len(files)} files of {nbytes / MIB:.1f} MiB are too many to be sent: up to"
            f" {FILES_MAX} of {FILES_BYTES_MAX // MIB} MiB are",
            hint="put data at the same path on every member, and read it there",
        )


# -- unpacking ------------------------------------------------------------------------------------


def _decompressed(packed: bytes) -> bytes:
    """Return what was compressed; a longer one than any program is never made."""
    limit = FILES_BYTES_MAX + FILES_MAX * (NAME_BYTES_MAX + 16)
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(packed, limit)
    if decompressor.unconsumed_tail or decompressor.unused_data or not decompressor.eof:
        raise ValueError("too long, cut short, or followed by something else")
    return content


def _parsed(content: bytes) -> Bundle:
    """Parse value by value: none may nest, so nothing is ever deep, whatever the bytes say."""
    values = msgpack.Unpacker(
        max_buffer_size=len(content) or 1,
        max_str_len=NAME_BYTES_MAX,
        max_bin_len=FILES_BYTES_MAX,
        max_array_len=0,
        max_map_len=0,
        max_ext_len=0,
        unicode_errors="surrogateescape",
    )
    values.feed(content)
    if (version := values.unpack()) != _FORMAT:
        raise ValueError(f"its format is {version!r}; this greedw knows {_FORMAT}")
    # Two more than users may send: the list of packages, and the arguments.
    main, *rest = islice(values, 1 + 2 * (FILES_MAX + 2))
    names, contents = rest[::2], rest[1::2]
    if values.tell() != len(content) or not len(set(names)) == len(names) == len(contents):
        raise ValueError("it is cut short, or has a file twice, or too many")
    if not all(isinstance(name, str) for name in (main, *names)):
        raise ValueError("a name is no text")
    if not all(isinstance(one, bytes) for one in contents):
        raise ValueError("a file is no bytes")
    return Bundle(main, dict(zip(names, contents, strict=True)))


def _check_name(name: str) -> None:
    """Refuse a name that is none of a file below a folder."""
    parts = name.split("/")
    is_plain = all(part not in {"", ".", ".."} and "\0" not in part for part in parts)
    if not is_plain or len(parts) > DEPTH_MAX or len(os.fsencode(name)) > NAME_BYTES_MAX:
        raise MalformedMessageError(f"a program with a file {name[:80]!r}")
