"""Split sample rows of an edge list into fields, and parse numbers in several locales.

This module serves format detection only. ``edge_lines.py`` parses whole files in the detected
format.
"""

import csv
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from statistics import mode
from typing import Final, NamedTuple

from greedw_p2p.limits import NUMBER_DIGITS_MAX

ID_MAX: Final = 2**63 - 1
"""The largest valid node id."""

SAMPLE_ROWS: Final = 1000

WHITESPACE: Final = ""
"""The separator value that means any run of spaces and tabs."""

SEPARATORS: Final = (WHITESPACE, "\t", ";", ",")

COMMENT_MARK: Final = re.compile(r"\s*(?:[#%]|//)")
"""The start of a comment, but also of a name such as a hashtag or a percent-encoded title."""

COMMENT: Final = re.compile(r"[ \t]*(?:[#%]|//)[-#%/=*]*+(?![^ \t\r\n])")
"""The start of a line whose mark is not part of a word."""

Row = list[str]


class NumberSyntax(NamedTuple):
    """The separator characters of a locale's numbers. An empty string means no separator."""

    decimal_separator: str = "."
    thousands_separator: str = ""


NUMBER_FORMATS: Final = (
    NumberSyntax(),
    NumberSyntax(thousands_separator=","),
    NumberSyntax(thousands_separator=" "),
    NumberSyntax(thousands_separator="'"),
    NumberSyntax(",", "."),
    NumberSyntax(",", " "),
    NumberSyntax(","),
)


@dataclass(frozen=True, slots=True)
class EdgeTable:
    """Rows split into fields. ``quote`` is the quote character; if empty, quotes are literal."""

    separator: str
    quote: str
    rows: Sequence[Row]

    def column(self, index: int) -> list[str]:
        """Return a column's fields, with "" for rows that are too short."""
        return [row[index] if index < len(row) else "" for row in self.rows]

    @property
    def widths(self) -> set[int]:
        """The distinct field counts of the rows."""
        return {len(row) for row in self.rows}

    @property
    def usual_width(self) -> int:
        """The most common field count."""
        return mode(map(len, self.rows))


def split_table(lines: Sequence[str], separator: str) -> EdgeTable:
    """Split lines into fields at a separator, detecting the quote character."""
    quote = _detect_quote(lines, separator)
    if quote or separator:
        rows = [_fields(line, separator, quote) for line in lines]
    else:
        rows = [line.split() for line in lines]
    return EdgeTable(separator, quote, rows)


def has_tab_cells(lines: Sequence[str]) -> bool:
    """Return whether tabs end the first two fields of most lines."""
    pairs = ((line.split("\t")[:2], line.split()[:2]) for line in lines)
    return true_fraction(list(map(str.strip, cells)) == fields for cells, fields in pairs) > 0.5


def _fields(line: str, separator: str, quote: str) -> Row:
    if not separator:
        if quote not in line:
            return line.split()
        line, separator = " ".join(line.split()), " "
    if quote in line and quote:
        line = line.replace("\r", " ")  # a blank to the parser, but an error to csv
        fields = next(
            csv.reader([line], delimiter=separator, quotechar=quote, skipinitialspace=True)
        )
    else:
        fields = line.split(separator)
    return [field.strip() for field in fields]


def _detect_quote(lines: Sequence[str], separator: str) -> str:
    """Return the quote character if it only ever encloses whole fields, otherwise "".

    With a non-whitespace separator, the default is the double quote even if the sample has none,
    because a later field may need quoting.
    """
    delimiter = re.escape(separator) if separator else r"\s"
    for quote in "\"'":
        quoted_lines = [_with_single_blanks(line) for line in lines if quote in line]
        quoted_field = re.compile(
            rf"(?:^|(?<={delimiter}))\s*{quote}(?:[^{quote}]|{quote}{quote})*{quote}\s*(?={delimiter}|$)"
        )
        if quoted_lines and all(quote not in quoted_field.sub("", line) for line in quoted_lines):
            return quote
        if quoted_lines and quote == '"':
            return ""
    return '"' if separator else ""


def _with_single_blanks(line: str) -> str:
    """Shorten each run of blanks, which a search would otherwise read once for each of them."""
    return re.sub(r"\s{2,}", lambda run: "\t" if "\t" in run[0] else " ", line)


# -- numbers -------------------------------------------------------------------------------------


@cache
def _pattern(number_format: NumberSyntax) -> re.Pattern[str]:
    decimal_separator, thousands_separator = map(re.escape, number_format)
    thousands = (
        rf"|[1-9][0-9]{{0,2}}(?:{thousands_separator}[0-9]{{3}})+" if thousands_separator else ""
    )
    # "1." is a number, but "1," is a number followed by a comma.
    decimals = (
        rf"(?:{decimal_separator}[0-9]{'*' if number_format.decimal_separator == '.' else '+'})?"
    )
    return re.compile(rf"(?:[0-9]+{thousands}){decimals}(?:[eE][+-]?[0-9]{{1,2}})?")


def parse_number(field: str, number_format: NumberSyntax = NUMBER_FORMATS[0]) -> Decimal | None:
    """Parse a field as a non-negative number; return None if it is not one."""
    if not _pattern(number_format).fullmatch(field):
        return None
    if number_format.thousands_separator:
        field = field.replace(number_format.thousands_separator, "")
    return Decimal(field.replace(number_format.decimal_separator, "."))


def is_id(field: str, number_format: NumberSyntax = NUMBER_FORMATS[0]) -> bool:
    """Return whether a field is a valid numeric node id."""
    if field.isascii() and field.isdigit() and len(field) < 19:
        return True
    value = parse_number(field, number_format)
    return value is not None and value == value.to_integral_value() and value <= ID_MAX


def is_count(field: str) -> bool:
    """Return whether a field has only digits, and is short enough for ``int``."""
    return field.isdecimal() and len(field) <= NUMBER_DIGITS_MAX


def is_numeric(field: str) -> bool:
    """Return whether a field is a number, possibly signed, in any supported format."""
    return any(
        _pattern(number_format).fullmatch(field.lstrip("+-")) for number_format in NUMBER_FORMATS
    )


def true_fraction(flags: Iterable[bool]) -> float:
    """Return the fraction of values that are true, or 0 if there are none."""
    values = list(flags)
    return sum(values) / len(values) if values else 0.0
