"""Streams a plain or compressed data file as text, within the limits on lines and expansion.

The compression is detected from the first bytes, never from the file name, so all nodes read a
file the same way.
"""

import io
from collections.abc import Iterator
from importlib.resources.abc import Traversable
from typing import IO, Final

from greedw_p2p.data.decoding import decode_lines, utf8_pieces
from greedw_p2p.data.file_kinds import reject_unsupported_type
from greedw_p2p.data.input_files import memory_limit, open_stream
from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import (
    ANY_EXPANSION_BYTES_MAX,
    COMPRESSION_LAYERS_MAX,
    EXPANSION_MAX,
    KIB,
    LINE_BYTES_MAX,
    MIB,
)
from greedw_p2p.sizes import format_limit, format_size

Notes = list[str]
"""Human-readable messages about how a file was read; readers append to the list."""

PIECE_BYTES: Final = 4 * MIB

_HEAD_BYTES: Final = 64 * KIB
"""Number of leading bytes used to detect the encoding and the line endings."""

_READ_AHEAD_BYTES: Final = 512 * KIB
"""How much a decompressor may have read beyond the content that it has returned."""


def texts_of(file: Traversable, notes: Notes) -> Iterator[str]:
    """Yield the text of a file in pieces of whole lines, each ending in a newline.

    Raises:
        DataSetError: the file is unreadable, truncated or not text.
    """
    lines = first_windows_line = windows_lines = 0
    for piece in pieces_of(file, piece_bytes=MIB):
        text, numbers = decode_lines(piece, path_text(file), lines + 1)
        lines += count_lines(piece)
        first_windows_line = first_windows_line or min(numbers, default=0)
        windows_lines += len(numbers)
        yield text.replace("\r\n", "\n").removesuffix("\n") + "\n"
    if windows_lines == 1:
        notes.append(f"line {first_windows_line:,} is not UTF-8 and was read as Windows-1252")
    elif windows_lines:
        summary = f"{windows_lines:,} lines are not UTF-8 and were read as Windows-1252"
        notes.append(f"{summary}; the first is line {first_windows_line:,}")


def pieces_of(
    file: Traversable, *, piece_bytes: int = PIECE_BYTES, line_bytes_max: int = LINE_BYTES_MAX
) -> Iterator[bytes]:
    r"""Yield a file's ``utf8_pieces`` as whole lines; the last may lack a newline.

    Lines end with ``\n`` or ``\r\n``. Readers of large files of numbers decode only their words.

    Raises:
        DataSetError: the file is unreadable, truncated, or of a known non-text type.
    """
    lines, rest = 0, b""
    for piece in _content_of(file, piece_bytes):
        text = rest + piece
        if not lines:
            reject_unsupported_type(file, text)
        if (start := _first_long_line(text, line_bytes_max)) is not None:
            raise DataSetError(
                f"{path_text(file)}, line {lines + count_lines(text[:start]) + 1:,} is too long; "
                f"the limit is {format_limit(line_bytes_max)}",
                hint="pass a text file with one line per item",
            )
        end = text.rfind(b"\n") + 1
        whole, rest = text[:end], text[end:]
        if whole:
            yield whole
            lines += count_lines(whole)
    if rest:
        yield rest


def malformed(file: Traversable, line: int, reason: str, hint: str = "") -> DataSetError:
    """Return the error for a malformed line."""
    return DataSetError(
        f"{path_text(file)}, line {line:,}: {reason}",
        hint=hint or "correct the file, or fetch it again",
    )


def memory_error(file: Traversable) -> DataSetError:
    """Return the error for a file whose content does not fit into memory."""
    return DataSetError(
        f"{path_text(file)} is too large for the memory; the limit is "
        f"{format_size(memory_limit())} here",
        hint="use a smaller file, or a machine with more memory",
    )


def expansion_error(file: Traversable) -> DataSetError:
    """Return the error for a file whose content is far larger than that of any real data."""
    return DataSetError(
        f"{path_text(file)} expands too much; the limit is {EXPANSION_MAX} times its size",
        hint="if its content is really so repetitive, unpack it first",
    )


def count_lines(text: bytes) -> int:
    """Return the number of newlines in ``text``."""
    return text.count(b"\n")


class _CountedStream(io.RawIOBase):
    """Counts the bytes that are read from a stream, and hides its file name from ``xopen``."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self.position = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        piece = self._stream.read(len(buffer))
        buffer[: len(piece)] = piece
        self.position += len(piece)
        return len(piece)


def _content_of(file: Traversable, piece_bytes: int) -> Iterator[bytes]:
    try:
        with open_stream(file) as raw:
            stored = _CountedStream(raw)
            content = _decompressed(file, stored)
            head = content.peek(_HEAD_BYTES)
            reject_unsupported_type(file, head)
            yield from _within_expansion(file, utf8_pieces(content, head, piece_bytes), stored)
    except DataSetError:
        raise
    except MemoryError as error:  # the header of xz can ask for 4 GB
        raise memory_error(file) from error
    except Exception as error:  # each decompressor has its own errors
        if isinstance(error, OSError) and error.errno is not None:
            raise DataSetError(
                f"cannot read {path_text(file)}: {error.strerror}",
                hint="check that the file exists and that the daemon's user may read it",
            ) from error
        raise DataSetError(
            f"{path_text(file)} is truncated or damaged ({error})",
            hint="fetch the file again, or save it again",
        ) from error


def _decompressed(file: Traversable, stored: _CountedStream) -> "io.BufferedReader[_CountedStream]":
    import xopen  # noqa: PLC0415 - 25 ms, which the importers of the errors do not need

    stream = io.BufferedReader(stored, _HEAD_BYTES)
    for _ in range(COMPRESSION_LAYERS_MAX + 1):
        content = xopen.xopen(stream, "rb", threads=0)  # pyright: ignore[reportUnknownMemberType]
        if content is stream:
            return stream
        stream = io.BufferedReader(_CountedStream(content), _HEAD_BYTES)
    raise DataSetError(
        f"{path_text(file)} is compressed too many times; the limit is "
        f"{COMPRESSION_LAYERS_MAX} layers",
        hint="unpack it",
    )


def _within_expansion(
    file: Traversable, pieces: Iterator[bytes], stored: _CountedStream
) -> Iterator[bytes]:
    """Hold pieces back while the content exceeds its ratio, so that no time goes into parsing."""
    held: list[bytes] = []
    expanded = released = 0
    for piece in pieces:
        held.append(piece)
        expanded += len(piece)
        if expanded <= EXPANSION_MAX * (stored.position - _READ_AHEAD_BYTES):
            yield from held
            held, released = [], expanded
        elif expanded > max(EXPANSION_MAX * stored.position, released + ANY_EXPANSION_BYTES_MAX):
            raise expansion_error(file)
    yield from held


def _first_long_line(text: bytes, nbytes_max: int) -> int | None:
    """Return the start of the first line above the limit, with one search for many short lines."""
    start = 0
    while len(text) - start > nbytes_max:
        end = text.rfind(b"\n", start, start + nbytes_max + 1)
        if end < 0:
            return start
        start = end + 1
    return None
