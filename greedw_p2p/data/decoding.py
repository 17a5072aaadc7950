"""Turns the bytes of a user's file into text, for all readers.

A byte order mark selects UTF-16 or UTF-32. Otherwise a line is UTF-8 or, failing that,
Windows-1252: tables are often concatenated from several files. No other encoding is guessed,
because all nodes must read the same text.
"""

import io
import json
from collections.abc import Iterator
from contextlib import suppress
from typing import IO

from greedw_p2p.errors import DataSetError


def utf8_pieces(
    stream: IO[bytes], head: bytes, piece_chars: int, errors: str = "strict"
) -> Iterator[bytes]:
    r"""Yield a stream that starts with ``head`` as UTF-8, with classic Mac line ends as ``\n``.

    The bytes of an 8-bit encoding stay as they are. ``errors`` applies to damaged UTF-16.
    """
    encoding = json.detect_encoding(head)  # knows the Unicode encodings, also without their marks
    start = head.decode(encoding, "ignore")
    newline = None if "\r" in start and "\n" not in start else "\n"
    if encoding == "utf-8" and newline:  # twice as fast for large files of vectors
        yield from iter(lambda: stream.read(piece_chars), b"")
        return
    if encoding.startswith("utf-8"):
        errors = "surrogateescape"
    with io.TextIOWrapper(stream, encoding, errors, newline) as text:
        while piece := text.read(piece_chars):
            yield piece.encode(errors=errors)


def utf8_of(content: bytes) -> bytes:
    r"""Return the ``utf8_pieces`` of a small file as one, in which all lines end with ``\n``."""
    pieces = utf8_pieces(io.BytesIO(content), content, len(content), "replace")
    return b"".join(pieces).replace(b"\r\n", b"\n")


def decode_line(line: bytes) -> str:
    """Decode a part of ``utf8_pieces`` that has one encoding, such as a line or a name."""
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("cp1252", errors="replace")


def decode_lines(piece: bytes, name: str, first_line: int = 1) -> tuple[str, list[int]]:
    """Decode whole lines from ``utf8_pieces``, and list the numbers of those in Windows-1252.

    Raises:
        DataSetError: one of those lines has a byte that Windows-1252 does not define.
    """
    with suppress(UnicodeDecodeError):
        return piece.decode(), []
    lines = piece.split(b"\n")
    texts = list(map(decode_line, lines))
    others = [index for index, line in enumerate(lines) if texts[index].encode() != line]
    for index in others:
        if "\N{REPLACEMENT CHARACTER}" in texts[index]:
            raise DataSetError(
                f"{name}, line {first_line + index:,} is neither UTF-8 nor Windows-1252 text",
                hint=(
                    "save the file as UTF-8, or convert it from its encoding, for example: iconv "
                    "-f SHIFT_JIS -t UTF-8 FILE > NEW_FILE"
                ),
            )
    return "\n".join(texts), [first_line + index for index in others]


def text_in(content: bytes, name: str) -> str:
    """Decode a small file. Raises DataSetError like ``decode_lines``."""
    text, _ = decode_lines(utf8_of(content), name)
    return text
