"""Line reader for text files, with errors that name the file and line.

A line that is not valid UTF-8 is decoded as Windows-1252, provided that the text is plausible in
that encoding. The choice is made per line because tables are often concatenated from several files.
No other encoding is guessed, because all nodes must read the same text.
"""

import io
import re
from collections.abc import Iterator
from importlib.resources.abc import Traversable
from pathlib import Path
from string import ascii_letters
from typing import Final

from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes, count_lines, pieces_in, pieces_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import MIB

_PIECE_BYTES: Final = MIB

_IMPLAUSIBLE_ONE_IN: Final = 5
"""Threshold for rejecting Windows-1252: a file is rejected if at least 1 in 5 letters is non-ASCII,
or if at least 1 in 5 non-UTF-8 lines matches ``_NOT_WINDOWS``."""

_ASCII_LETTERS: Final = ascii_letters.encode()
_ASCII: Final = bytes(range(128))

_NOT_WINDOWS: Final = re.compile(
    # After or between lowercase letters, these bytes are letters in DOS, Mac or Eastern European
    # Windows code pages. In Windows-1252 they would be capitals, opening quotes or symbols.
    rb"[\x81\x8d\x8f\x90\x9d]|[a-z][\x82\x84\x88\x8a-\x8c\x8e\x9f\xa1\xbf]"
    rb"|[a-z][\x80\x83\x86\x87\x89\x91\x93-\x95\x98\x99\x9b\xa2-\xa9\xab\xac\xae\xaf][a-z]"
)
"""Byte sequences that are rare in Windows-1252; a large file may still have a few."""


def texts_of(file: Traversable, notes: Notes) -> Iterator[str]:
    """Yield the text of a file in pieces of whole lines, each ending in a newline.

    Raises:
        DataSetError: the file is unreadable, truncated or not text; the message names the line.
    """
    decoder = _LineDecoder(file)
    for piece in pieces_of(file, notes, piece_bytes=_PIECE_BYTES):
        text = decoder.decode(piece)
        if "\r" in text:
            text = text.replace("\r\n", "\n")
        yield text if text.endswith("\n") else text + "\n"
    notes += decoder.notes()


def text_in(content: bytes, file: Path, notes: Notes) -> str:
    """Decode the content of a small file that has already been read.

    Raises:
        DataSetError: the content is truncated or not text; the message names the file and line.
    """
    decoder = _LineDecoder(file)
    text = "".join(map(decoder.decode, pieces_in(file, io.BytesIO(content).read, notes)))
    notes += decoder.notes()
    return text.replace("\r\n", "\n")


def lines_of(file: Traversable, notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield each line's number, starting at 1, and the line without its newline.

    Raises:
        DataSetError: the file is unreadable, truncated or not text; the message names the line.
    """
    number = 0
    for text in texts_of(file, notes):
        lines = text[:-1].split("\n")
        yield from enumerate(lines, number + 1)
        number += len(lines)


def malformed(file: Traversable, line: int, reason: str, hint: str = "") -> DataSetError:
    """Return the error for a malformed line."""
    return DataSetError(
        f"{path_text(file)}, line {line:,}: {reason}",
        hint=hint or "correct the file, or fetch it again",
    )


class _LineDecoder:
    """Incremental decoder of one file, with statistics for rejecting unknown encodings."""

    def __init__(self, file: Traversable) -> None:
        self._file = file
        self._lines = 0
        self._first_fallback_line = 0
        self._fallback_lines = 0
        self._implausible_lines = 0
        self._letters = 0
        self._non_ascii = 0

    def decode(self, piece: bytes) -> str:
        """Decode a piece that consists of whole lines."""
        before = self._lines
        self._lines += count_lines(piece)
        try:
            return piece.decode()
        except UnicodeDecodeError:
            lines = enumerate(piece.split(b"\n"), before + 1)
            text = "\n".join([self._line(number, line) for number, line in lines])
        is_implausible = _IMPLAUSIBLE_ONE_IN * self._implausible_lines >= self._fallback_lines
        if is_implausible or _IMPLAUSIBLE_ONE_IN * self._non_ascii >= self._letters:
            raise self._unknown_encoding_error(self._first_fallback_line)
        return text

    def notes(self) -> Notes:
        """Return a note about the lines that were decoded as Windows-1252, if any."""
        if not self._fallback_lines:
            return []
        if self._fallback_lines == 1:
            return [f"line {self._first_fallback_line:,} is not UTF-8 and was read as Windows-1252"]
        summary = f"{self._fallback_lines:,} lines are not UTF-8 and were read as Windows-1252"
        return [f"{summary}; the first is line {self._first_fallback_line:,}"]

    def _line(self, number: int, line: bytes) -> str:
        try:
            text = line.decode()
        except UnicodeDecodeError:
            self._first_fallback_line = self._first_fallback_line or number
            self._fallback_lines += 1
            self._implausible_lines += _NOT_WINDOWS.search(line) is not None
            text = line.decode("cp1252", errors="replace")
            non_ascii = len(line.translate(None, _ASCII))
        else:
            if not text.isascii():
                return text
            non_ascii = 0
        self._non_ascii += non_ascii
        self._letters += non_ascii + len(line) - len(line.translate(None, _ASCII_LETTERS))
        return text

    def _unknown_encoding_error(self, line: int) -> DataSetError:
        return DataSetError(
            f"{path_text(self._file)}, line {line:,} is neither UTF-8 nor Windows-1252 text",
            hint=(
                "save the file as UTF-8, or convert it from its encoding, for example: iconv -f "
                "CP1251 -t UTF-8 FILE > NEW_FILE"
            ),
        )
