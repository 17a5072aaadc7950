"""Decompression and decoding of data files into UTF-8 text, shared by all readers.

The storage format is detected from the first bytes, never from the file name, so all nodes read a
file the same way. A file may be plain or compressed, have a byte order mark, be in UTF-16, or use
classic Mac (CR) line endings.
"""

import bz2
import codecs
import gzip
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from importlib.resources.abc import Traversable
from typing import IO, Final, cast

from greedw_p2p.data.file_kinds import reject_unsupported_type
from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import KIB, MIB

Notes = list[str]
"""Human-readable messages about how a file was read; readers append to the list."""

PIECE_BYTES: Final = 4 * MIB
LINE_BYTES_MAX: Final = MIB
"""Maximum line length. Without a limit, a file with no line endings could exhaust the memory."""

_HEAD_BYTES: Final = 64 * KIB
"""Number of leading bytes used to detect the encoding and the line endings."""

_LAYERS_MAX: Final = 3
"""Maximum number of nested compression layers. Some servers compress a file twice; unbounded
nesting is malicious."""

_Read = Callable[[int], bytes]

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark is a prefix
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class _PeekableStream:
    """A stream with lookahead, which also works on pipes that cannot seek."""

    def __init__(self, read: _Read) -> None:
        self._read = read
        self._head = b""

    def peek(self, size: int) -> bytes:
        """Return the next ``size`` bytes without consuming them; fewer only at end of stream."""
        while len(self._head) < size and (piece := self._read(size - len(self._head))):
            self._head += piece
        return self._head[:size]

    def read(self, size: int) -> bytes:
        """Read up to ``size`` bytes; the result is empty only at end of stream."""
        if not self._head:
            return self._read(size)
        piece, self._head = self._head[:size], self._head[size:]
        return piece


_Decompressor = Callable[[IO[bytes]], gzip.GzipFile | bz2.BZ2File | lzma.LZMAFile]
_COMPRESSIONS: Final[tuple[tuple[re.Pattern[bytes], str, _Decompressor], ...]] = (
    (re.compile(rb"\x1f\x8b"), "gzip", gzip.open),
    (re.compile(rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)"), "bzip2", bz2.open),
    (re.compile(rb"\xfd7zXZ\0"), "xz", lzma.open),
)


def pieces_of(
    file: Traversable,
    notes: Notes,
    *,
    piece_bytes: int = PIECE_BYTES,
    line_bytes_max: int = LINE_BYTES_MAX,
) -> Iterator[bytes]:
    r"""Yield a file's text as UTF-8, in pieces of whole lines; the last may lack a newline.

    Lines end with ``\n`` or ``\r\n``. A file that is neither UTF-8 nor detected as another encoding
    is passed through unchanged: ``lines.py`` handles Windows-1252, and readers of numbers do not
    depend on the encoding.

    Raises:
        DataSetError: the file is unreadable, truncated, or of a known non-text type. The message
            names the file and, if there is one, its last intact line.
    """
    try:
        with file.open("rb") as raw:
            yield from pieces_in(
                file, raw.read, notes, piece_bytes=piece_bytes, line_bytes_max=line_bytes_max
            )
    except OSError as error:
        raise DataSetError(
            f"cannot read {path_text(file)}: {error.strerror or error}",
            hint="check that the file exists and that the daemon's user may read it",
        ) from error


def pieces_in(
    file: Traversable,
    read: _Read,
    notes: Notes,
    *,
    piece_bytes: int = PIECE_BYTES,
    line_bytes_max: int = LINE_BYTES_MAX,
) -> Iterator[bytes]:
    """Like ``pieces_of``, for a file that is already open.

    Raises:
        OSError: the file cannot be read.
        DataSetError: the file is truncated or not text; the message names its last intact line.
    """
    lines, rest, compression = 0, b"", "compressed"
    try:
        stream, compression = _decompressed(read)
        for piece in _decoded(file, stream, piece_bytes, notes):
            text = rest + piece
            end = text.rfind(b"\n") + 1
            whole, rest = text[:end], text[end:]
            if len(rest) > line_bytes_max:
                line = lines + count_lines(whole) + 1
                raise DataSetError(
                    f"{path_text(file)}, line {line:,} is too long: this is not a text file",
                    hint="pass a text file with one line per item",
                )
            if whole:
                yield whole
                lines += count_lines(whole)
        if rest:
            yield rest
    except (EOFError, zlib.error, lzma.LZMAError) as error:
        raise _corrupt_stream_error(file, compression, lines, error) from error
    except OSError as error:
        if compression and error.errno is None:  # how gzip and bz2 report corrupt data
            raise _corrupt_stream_error(file, compression, lines, error) from error
        raise


def count_lines(text: bytes) -> int:
    """Return the number of newlines in ``text``."""
    return text.count(b"\n")


def _decompressed(read: _Read) -> tuple[_PeekableStream, str]:
    """Return the decompressed stream and the compression's name, empty if there is none."""
    stream, name = _PeekableStream(read), ""
    for _ in range(_LAYERS_MAX):
        head = stream.peek(16)
        found = next((kind for kind in _COMPRESSIONS if kind[0].match(head)), None)
        if found is None:
            break
        _, name, decompress = found
        # Use read1, because read would discard the data that precedes a corrupt part of the stream.
        stream = _PeekableStream(decompress(cast("IO[bytes]", stream)).read1)
    return stream, name


def _decoded(
    file: Traversable, stream: _PeekableStream, piece_bytes: int, notes: Notes
) -> Iterator[bytes]:
    r"""Yield the content as UTF-8, without a byte order mark and with CR endings as ``\n``."""
    head = stream.peek(_HEAD_BYTES)
    mark, encoding = next((one for one in _BYTE_ORDER_MARKS if head.startswith(one[0])), (b"", ""))
    if not mark and (encoding := _detect_utf16(head)):
        notes.append(f"read as {encoding[:6].upper()}, although it has no byte order mark")
    stream.read(len(mark))
    head, pieces = head[len(mark) :], _fixed_size_pieces(stream.read, piece_bytes)
    if encoding.startswith(("utf-16", "utf-32")):
        head = head.decode(encoding, errors="ignore").encode()
        pieces = _transcoded(file, pieces, encoding)
    reject_unsupported_type(file, head)
    if b"\r" in head and b"\n" not in head:
        pieces = (piece.replace(b"\r", b"\n") for piece in pieces)
    yield from pieces


def _detect_utf16(head: bytes) -> str:
    """Detect UTF-16 without a byte order mark, in which every other byte is mostly 0.

    Return the encoding's name, or an empty string for other content.
    """
    zeros = [head[first::2].count(0) for first in (0, 1)]
    if 4 * max(zeros) < len(head) or max(zeros) < 8 * min(zeros) + 1:
        return ""
    return "utf-16-be" if zeros[0] > zeros[1] else "utf-16-le"


def _transcoded(file: Traversable, pieces: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)()
    lines = 0
    try:
        for piece in pieces:
            text = decoder.decode(piece).encode()
            lines += count_lines(text)
            yield text
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise DataSetError(
            f"{path_text(file)} is truncated or damaged: it is not valid {encoding[:6].upper()} "
            f"after line {lines:,} ({error.reason})",
            hint="save it again, as UTF-8",
        ) from error


def _fixed_size_pieces(read: _Read, size: int) -> Iterator[bytes]:
    """Yield pieces of ``size`` bytes and then the remainder, even if the stream is corrupt."""
    parts: list[bytes] = []
    missing = size
    try:
        while part := read(missing):
            parts.append(part)
            missing -= len(part)
            if not missing:
                yield b"".join(parts)
                parts, missing = [], size
    except (EOFError, OSError, zlib.error, lzma.LZMAError):
        yield b"".join(parts)
        raise
    yield b"".join(parts)


def _corrupt_stream_error(
    file: Traversable, compression: str, lines: int, error: Exception
) -> DataSetError:
    return DataSetError(
        f"{path_text(file)} is truncated or damaged: its {compression} stream fails after line "
        f"{lines:,} ({error})",
        hint="fetch the file again",
    )
