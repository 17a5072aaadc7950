"""Parser for delimited text files, which detects the separator and the quoting.

Both are detected from the whole file, because the texts in a table contain commas, semicolons and
quotes themselves. Quotes count as CSV quoting only if every field with a quote is entirely quoted;
a quoted field may then contain separators and line breaks.
"""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Iterator
from importlib.resources.abc import Traversable
from typing import Final
from unicodedata import normalize

from greedw_p2p.data.input_files import memory_limit, stored_size
from greedw_p2p.data.stored_text import Notes, count_lines, malformed, memory_error, texts_of
from greedw_p2p.limits import LINE_BYTES_MAX

TAB: Final = "\t"
ONE_COLUMN: Final = "\x1f"
"""Placeholder separator for a single-column file; this character does not occur in texts."""

_OTHER_SEPARATORS: Final = ",;|"
_SEPARATOR_DIRECTIVE: Final = re.compile(rb"\"?sep=([\t,;|])\"?\n", re.IGNORECASE)
_PROSE_QUOTE: Final = re.compile(rb'(?<!")"[,;|] |[,;|] "(?!")')
_ESCAPED: Final = re.compile(rb'\\([\\"])')
"""Backslash escapes, as written by MySQL, Spark and others. Spreadsheets double a quote instead."""

_SPLIT_FRACTION_MIN: Final = 0.5
"""A separator must split more than this fraction of the lines into columns."""

_BOM: Final = codecs.BOM_UTF8
_ACCENTS: Final = (b"\xcc", b"\xcd")
"""First UTF-8 bytes of combining accents, which macOS writes as separate characters."""

_ACCENTED: Final = re.compile("[^\u0300-\u036f][\u0300-\u036f]+")

Row = tuple[int, list[str]]
"""The number of a row's first line, starting at 1, and the row's fields."""


class Table:
    """A delimited file, held in memory as UTF-8 because that is the most compact form."""

    def __init__(self, file: Traversable, notes: Notes) -> None:
        """Read the file, and detect its separator and quoting.

        Raises:
            DataSetError: the file is unreadable, truncated or not text; the message names the line.
        """
        self.file = file
        self._pieces = _read_pieces(file, notes)
        self.lines = sum(map(count_lines, self._pieces))
        self._has_quotes = any(b'"' in piece for piece in self._pieces)
        directive = _SEPARATOR_DIRECTIVE.match(self._pieces[0]) if self._pieces else None
        if directive:  # a "sep=" line, which Excel reads and hides
            self._pieces[0] = b"\n" + self._pieces[0][directive.end() :]
        self.set_separator(directive[1].decode() if directive else self._detect_separator())
        if self._has_quotes and not self.is_quoted:
            self._try_escapes(directive[1].decode() if directive else None)

    @property
    def is_quoted_like_csv(self) -> bool:
        """Whether fields are quoted as in generated CSV; prose has spaces next to the quotes."""
        return self.is_quoted and not any(map(_PROSE_QUOTE.search, self._pieces))

    def set_separator(self, separator: str) -> None:
        """Override the detected separator."""
        self.separator = separator
        self.is_quoted = self._has_valid_quoting(separator)

    def _try_escapes(self, declared_separator: str | None) -> None:
        """Treat backslash-escaped quotes as doubled quotes, if that makes the quoting valid."""
        if not any(b'\\"' in piece for piece in self._pieces):
            return
        original_pieces, separator = self._pieces, self.separator
        self._pieces = [
            _ESCAPED.sub(lambda found: found[1].replace(b'"', b'""'), piece)
            for piece in original_pieces
        ]
        # Skip the slower separator detection if the quoting is invalid with every separator.
        if any(map(self._has_valid_quoting, TAB + _OTHER_SEPARATORS + ONE_COLUMN)):
            self.set_separator(declared_separator or self._detect_separator())
        if not self.is_quoted:
            self._pieces = original_pieces
            self.set_separator(separator)

    def rows(self) -> Iterator[Row]:
        """Yield the rows that are not blank.

        Raises:
            DataSetError: a field is too long.
        """
        if self.is_quoted:
            yield from self._quoted_rows()
            return
        first = 1
        for text in self._texts():
            lines = text[:-1].split("\n")
            for number, line in enumerate(lines, first):
                if line and not line.isspace():
                    yield number, line.split(self.separator)
            first += len(lines)

    def _texts(self) -> Iterator[str]:
        return (piece.decode() for piece in self._pieces)

    def _detect_separator(self) -> str:
        """Return the separator that splits the most lines into columns, preferring a tab."""
        if self._split_fraction(TAB, any_width=True) >= _SPLIT_FRACTION_MIN:
            return TAB
        fractions = {
            separator: self._split_fraction(separator) for separator in TAB + _OTHER_SEPARATORS
        }
        best = max(fractions, key=lambda separator: fractions[separator])
        return best if fractions[best] > _SPLIT_FRACTION_MIN else ONE_COLUMN

    def _split_fraction(self, separator: str, *, any_width: bool = False) -> float:
        """Return the fraction of rows with the most common column count above 1.

        With ``any_width``, return the fraction of rows that contain the separator at all.
        """
        widths: Counter[int]
        if self._has_quotes and not any_width and self._has_valid_quoting(separator):
            rows = csv.reader(self._lines(), delimiter=separator, skipinitialspace=True)
            widths = Counter(len(row) - 1 for row in rows if row)
        else:
            widths = Counter()
            for text in self._texts():
                lines = text.split("\n")
                widths.update([line.count(separator) for line in lines if line])
        split = [times for width, times in widths.items() if width]
        return (sum(split) if any_width else max(split, default=0)) / max(1, widths.total())

    def _has_valid_quoting(self, separator: str) -> bool:
        """Return whether each field with a quote is entirely quoted, with inner quotes doubled."""
        if not self._has_quotes:
            return False
        between = re.escape(separator)
        plain = rf'[^"\n{between}]*+(?=[\n{between}])'
        field = rf'(?:{plain}| *+"[^"]*+(?:""[^"]*+)*+" *+)'
        rows = re.compile(rf"(?:{field}(?:{between}{field})*+\n)*+")
        rest = ""
        for text in self._texts():
            if rest or '"' in text:
                rest += text
                found = rows.match(rest)
                rest = rest[found.end() if found else 0 :]
                if len(rest) > LINE_BYTES_MAX:
                    return False
        return not rest

    def _lines(self) -> Iterator[str]:
        for text in self._texts():
            # Split only at newlines; ``splitlines`` would also split at other characters.
            yield from io.StringIO(text, newline="\n")

    def _quoted_rows(self) -> Iterator[Row]:
        csv.field_size_limit(LINE_BYTES_MAX)
        reader = csv.reader(self._lines(), delimiter=self.separator, skipinitialspace=True)
        previous_line = 0
        try:
            for row in reader:
                if any(map(str.strip, row)):
                    yield previous_line + 1, row
                previous_line = reader.line_num
        except csv.Error as error:
            raise malformed(self.file, previous_line + 1, str(error)) from error


def _read_pieces(file: Traversable, notes: Notes) -> list[bytes]:
    pieces: list[bytes] = []
    nbytes, stored_bytes, nbytes_max = 0, stored_size(file), memory_limit()
    for text in texts_of(file, notes):
        pieces.append(_normalized(text.encode()))
        nbytes += len(pieces[-1])
        if max(nbytes, stored_bytes) > nbytes_max:
            raise memory_error(file)
    return pieces


def _normalized(piece: bytes) -> bytes:
    """Remove the byte order marks of concatenated files, and compose accented letters (NFC).

    These compositions are the same in every Unicode version, so all nodes get the same text.
    """
    if _BOM in piece:
        piece = piece.removeprefix(_BOM).replace(b"\n" + _BOM, b"\n")
    if any(accent in piece for accent in _ACCENTS):
        piece = _ACCENTED.sub(lambda found: normalize("NFC", found[0]), piece.decode()).encode()
    return piece
