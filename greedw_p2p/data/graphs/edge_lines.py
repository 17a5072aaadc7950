"""Parse the lines of an edge list in a known layout, with one regular expression per layout.

Lines without any content in their fields are skipped. A mark such as ``#`` starts a comment only if
a blank follows, because it may also start a name. A comment that could be an edge is an error.
Extra columns are ignored. A number must fill its cell, so ``1 200`` and ``3 kg`` are never read as
their first part.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import count, filterfalse, takewhile
from operator import itemgetter
from typing import Final, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.graphs.edge_rows import COMMENT, ID_MAX
from greedw_p2p.limits import KIB, MIB

BATCH_BYTES: Final = 128 * KIB
"""Amount of text whose fields exist as Python objects at the same time."""

_INT64_DIGITS: Final = 18
"""Any number with at most this many digits fits in an int64. Weights drop further digits."""

_SCALE_MAX: Final = 198
"""Maximum magnitude of a weight's total decimal exponent, so that 1e9 weights have a finite sum."""

_SCALES: Final = np.cumprod([1.0] + [10.0] * _SCALE_MAX)
"""Powers of ten, rounded after each multiplication. Graph digests depend on this rounding."""

_SHORT_NUMBERS: Final = re.compile(rb"(?>[0-9.]{1,15}0*(?:e\+?[0-9]+)?\n)*")
"""Numbers with at most 15 significant digits, such as the ids that ``numpy.savetxt`` writes. Below
2**53, their float64 is exact if they are integers, and otherwise not an integer."""

_BLANKS: Final = " \t\r"
_INVALID: Final = -1


class LineLayout(NamedTuple):
    """The column indices and special characters of a line. An unused character is empty.

    Without a ``separator``, any run of spaces and tabs separates fields. ``quote`` may enclose a
    field, and is escaped by doubling. ``has_tab_cells`` marks a file without a ``separator`` whose
    cells usually end at tabs, and ``ends_with_weight`` one that usually has no later column. If
    ``width`` is not 0, a further column is an error, because it may be the rest of a name.
    """

    source: int = 0
    target: int = 1
    weight: int = 2
    separator: str = ""
    quote: str = ""
    decimal_separator: str = "."
    thousands_separator: str = ""
    has_tab_cells: bool = False
    ends_with_weight: bool = False
    width: int = 0

    @property
    def cell_separator(self) -> str:
        """The character that ends a cell, in which a space is no separator; empty if none."""
        return self.separator or "\t" * self.has_tab_cells


_DICTIONARY_LAYOUT: Final = LineLayout(separator=",", quote="}")
"""Layout for the entries of a Python dictionary: a value ends at a comma or a closing brace."""


class InvalidLineError(Exception):
    """A line is not an edge. ``index`` counts the lines of the parsed text from 0."""

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index: Final = index


class EdgeParser:
    """Parses the text of one file, piece by piece.

    Attributes:
        names: the number of each node name that has occurred, in order of these numbers.
        comments: the number of skipped comments, of which ``first_comment`` is the first.
    """

    def __init__(
        self, layout: LineLayout, *, has_names: bool, weighted: bool, weight_key: bytes = b""
    ) -> None:
        """Prepare the layout's pattern.

        Args:
            layout: the columns and special characters of a line.
            has_names: whether nodes have names instead of numeric ids.
            weighted: whether to read weights.
            weight_key: the text before the weight if each line has a dictionary, as ``'weight':``.
        """
        self.names: Final = defaultdict[bytes, int](count().__next__)
        self.comments, self.first_comment = 0, b""
        self._layout, self._has_names, self._weighted = layout, has_names, weighted
        self._weight_layout = _DICTIONARY_LAYOUT if weight_key else layout
        edge = _edge_pattern(layout, weight_key, has_names=has_names, weighted=weighted)
        empty = rf"[{_field_ends(layout)}]*+(?![^\n])"
        line = rf"{_blanks(layout)}(?:(?!{COMMENT.pattern}){edge}|{empty}|(?P<other>.+)).*+\n?"
        self._pattern = re.compile(line.encode("latin-1"))
        self._comment = re.compile(f"(?!{edge}){COMMENT.pattern}".encode("latin-1"))

    def parse(self, text: bytes) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Return the endpoints, of shape (n, 2), and the weights, which are empty if not read.

        ``text`` consists of complete lines, of which the last may lack its newline. The endpoints
        of named nodes are their numbers in ``names``.

        Raises:
            InvalidLineError: for the first line that is neither an edge nor skipped.
        """
        endpoints, weights = [np.empty((0, 2), np.int64)], [np.empty(0)]
        start = lines = 0
        while start < len(text):
            stop = text.find(b"\n", start + BATCH_BYTES) + 1 or len(text)
            rows: list[tuple[bytes, ...]] = self._pattern.findall(text, start, stop)
            batch_endpoints, batch_weights = self._convert(rows, lines)
            endpoints.append(batch_endpoints)
            weights.append(batch_weights)
            start, lines = stop, lines + text.count(b"\n", start, stop)
        return np.concatenate(endpoints), np.concatenate(weights)

    def is_edge(self, line: bytes) -> bool:
        """Return whether a line has the form of an edge."""
        found = self._pattern.match(line)
        return found is not None and bool(found["source"])

    def _convert(
        self, rows: Sequence[tuple[bytes, ...]], first_line: int
    ) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Convert the pattern's groups, which have a row for each line."""
        group: dict[str, Callable[[tuple[bytes, ...]], bytes]] = {
            name: itemgetter(index - 1) for name, index in self._pattern.groupindex.items()
        }
        edges = list(filter(group["source"], rows))
        nodes = [*map(group["source"], edges), *map(group["target"], edges)]
        if self._has_names:
            ids = np.fromiter(map(self.names.__getitem__, nodes), np.int64, len(nodes))
        else:
            ids = _node_ids(nodes, self._layout)
        endpoints, weights = np.column_stack(np.split(ids, 2)), np.empty(0)
        is_invalid = (endpoints[:, 0] < 0) | (endpoints[:, 1] < 0)
        if self._weighted:
            weights = _weights(list(map(group["weight"], edges)), self._weight_layout)
            is_invalid |= weights <= 0
        others: list[bytes] = [one for one in map(group["other"], rows) if one]
        invalid = set(filterfalse(self._comment.match, others))
        if invalid or is_invalid.any():
            is_invalid_row = np.array([group["other"](row) in invalid for row in rows])
            is_invalid_row[[bool(group["source"](row)) for row in rows]] = is_invalid
            raise InvalidLineError(first_line + int(is_invalid_row.argmax()))
        if others:
            self.comments += len(others)
            self.first_comment = self.first_comment or others[0]
        return endpoints, weights


# -- patterns ------------------------------------------------------------------------------------
# All repetitions are possessive or atomic. Backtracking would split one field into two.


def _edge_pattern(layout: LineLayout, weight_key: bytes, *, has_names: bool, weighted: bool) -> str:
    """Return the pattern of an edge, with the groups ``source``, ``target`` and ``weight``."""
    node = _name_pattern if has_names else _id_pattern
    fields = {layout.source: node("source", layout), layout.target: node("target", layout)}
    suffix = ""
    if weighted and weight_key:
        key = re.escape(weight_key.decode("latin-1"))
        suffix = f"(?>.*?{key}) *+{_number_pattern('weight', _DICTIONARY_LAYOUT)}"
    elif weighted and layout.weight in fields:
        suffix = "(?P<weight>(?!))"  # a column of nodes holds no weights
    elif weighted:
        fields[layout.weight] = _number_pattern("weight", layout) + _cell_end(layout)
        if layout.ends_with_weight and layout.separator == ",":
            fields[layout.weight] += r"(?!,\d)"  # 1,200 or 0,5 without the quotes that it needs
    gap, ignored = _blanks(layout), rf"[^\n{re.escape(layout.separator or _BLANKS)}]*+"
    if layout.separator:
        gap += f"(?>{re.escape(layout.separator)}{gap}|)"
    if layout.quote:
        ignored = f"(?>{layout.quote}{_quoted_text(layout)}{layout.quote}?|{ignored})"
    if layout.width:
        suffix = rf"(?={gap}(?![^\n{{])){suffix}"
    columns = range(max(max(fields) + 1, layout.width))
    edge = gap.join(fields.get(column, ignored) for column in columns) + suffix
    if separator := re.escape(layout.cell_separator):
        return rf"(?>(?=[^\n{separator}]*+{separator})(?P<has_cells>)|){edge}"
    return edge


def _cell_end(layout: LineLayout) -> str:
    """Return a lookahead that refuses more text in a number's cell, if the line has cells.

    A comment, a dictionary or a long number, such as a timestamp, may follow.
    """
    if not layout.cell_separator:
        return ""
    return rf"(?(has_cells)(?! ++(?![\n#{{{_field_ends(layout)}]|//|\d{{4}}|\Z)))"


def _name_pattern(group: str, layout: LineLayout) -> str:
    """Return the pattern of a name that is not empty. Blanks count only inside quotes."""
    plain = rf"[^\n{_BLANKS}]++"
    if separator := re.escape(layout.separator):
        plain = rf"(?>[^\n{separator}]*[^\n{separator}{_BLANKS}])"
    quote = re.escape(layout.quote)
    quoted = f"(?!{quote}(?!{quote})){_quoted_text(layout)}"
    return _field_pattern(group, layout, plain, quoted, quote)


def _id_pattern(group: str, layout: LineLayout) -> str:
    # Outside quotes, an id ends at the field separator: 1,0 is an edge, not the number 1.0.
    is_ambiguous = layout.decimal_separator == layout.separator
    closing, quote = "", re.escape(layout.quote)
    if getattr(layout, group) == 0:  # spreadsheets may quote a whole line: "1,2"
        closing = rf"(?=[^\n{quote}]*+{quote}[{_field_ends(layout)}]*+(?![^\n]))."
    number = _number_pattern(group, layout, closing, has_plain_fraction=not is_ambiguous)
    return number + _cell_end(layout)


def _number_pattern(
    group: str, layout: LineLayout, closing: str = "", *, has_plain_fraction: bool = True
) -> str:
    """Return the pattern of a number such as 3, 0.25, 1.5e+01 or 1,000, with exponents to 99.

    A quoted number ends at its second quote, or else at ``closing``.
    """

    def number(thousands: str, point: str) -> str:
        # In 0,123 the comma cannot be a thousands separator.
        grouped = rf"(?>0*+[1-9]\d{{0,2}}(?:{re.escape(thousands)}\d{{3}}(?!\d))++|\d*+)"
        whole = grouped if thousands else r"\d*+"
        digits = rf"(?=[{point}]?\d){whole}(?>[{point}]\d*|)" if point else rf"(?=\d){whole}"
        return rf"{digits}(?>[eE][+-]?0*\d\d?|)(?![^\n{_field_ends(layout)}])"

    thousands, point = layout.thousands_separator, layout.decimal_separator
    plain = number(
        "" if thousands == layout.separator else thousands, point if has_plain_fraction else ""
    )
    quote = re.escape(layout.quote)
    if quote:
        plain += rf"(?!{quote}\d)"
    closing = f"(?: *+{quote}|{closing})" if closing else f" *+{quote}"
    return _field_pattern(group, layout, plain, number(thousands, point), closing)


def _field_pattern(group: str, layout: LineLayout, plain: str, quoted: str, closing: str) -> str:
    """Return a pattern that captures a field's content, with or without quotes."""
    if not layout.quote:
        return f"(?P<{group}>{plain})"
    flag = f"{group}_quote"
    opening = f"(?>(?P<{flag}>{re.escape(layout.quote)})|)"
    return f"{opening}(?P<{group}>(?({flag}){quoted}|{plain}))(?({flag}){closing})"


def _quoted_text(layout: LineLayout) -> str:
    quote = re.escape(layout.quote)
    return rf"(?>(?:[^\n{quote}]++|{quote}{quote})*)"


def _blanks(layout: LineLayout) -> str:
    return f"[{_BLANKS.replace(layout.separator, '')}]*+"


def _field_ends(layout: LineLayout) -> str:
    return re.escape(_BLANKS + layout.separator + layout.quote)


# -- numbers -------------------------------------------------------------------------------------


def _node_ids(fields: Sequence[bytes], layout: LineLayout) -> NDArray[np.int64]:
    """Return the ids, with ``_INVALID`` for each number that is a fraction or too large."""
    if b"".join(fields).isdigit() and max(map(len, fields)) <= _INT64_DIGITS:
        return np.fromiter(map(int, fields), np.int64, len(fields))
    text = _normalized(fields, layout)
    if _SHORT_NUMBERS.fullmatch(text):
        floats = np.fromiter(map(float, text.split()), np.float64, len(fields))
        if (floats < 2**53).all():
            return np.where(floats == np.floor(floats), floats, _INVALID).astype(np.int64)
    ids = np.empty(len(fields), np.int64)
    for part, digits, exponents in _decimals(text.split()):
        significant = np.strings.rstrip(digits, b"0")
        whole_digits = np.strings.str_len(digits) + exponents
        zeros = whole_digits - np.strings.str_len(significant)
        scales = 10 ** np.clip(zeros, 0, _INT64_DIGITS).astype(np.uint64)
        values = _integers(significant, _INT64_DIGITS + 1) * scales
        is_valid = (zeros >= 0) & (whole_digits <= _INT64_DIGITS + 1) & (values <= ID_MAX)
        ids[part] = np.where(is_valid | (digits == b""), values.astype(np.int64), _INVALID)
    return ids


def _weights(fields: Sequence[bytes], layout: LineLayout) -> NDArray[np.float64]:
    """Return the weights, with 0 for each one that is out of range.

    A weight is bit-identical on all hosts, but is not always the nearest float64. ``float()`` would
    change the digests of graphs, and thereby prevent their jobs from resuming.
    """
    weights = np.empty(len(fields), np.float64)
    for part, digits, exponents in _decimals(_normalized(fields, layout).split()):
        mantissas = _integers(digits, _INT64_DIGITS).astype(np.float64)
        powers = exponents + np.maximum(np.strings.str_len(digits) - _INT64_DIGITS, 0)
        scales = _SCALES[np.minimum(np.abs(powers), _SCALE_MAX)]
        values = np.where(powers > 0, mantissas * scales, mantissas / scales)
        weights[part] = np.where(np.abs(powers) <= _SCALE_MAX, values, 0.0)
    return weights


def _normalized(fields: Sequence[bytes], layout: LineLayout) -> bytes:
    """Return a line per number, with a decimal point, a lowercase "e" and no other separators."""
    table = bytes.maketrans(f"{layout.decimal_separator}E".encode(), b".e")
    return b"\n".join([*fields, b""]).translate(table, layout.thousands_separator.encode())


def _decimals(
    numbers: Sequence[bytes],
) -> Iterator[tuple[slice, NDArray[np.bytes_], NDArray[np.int64]]]:
    """Yield slices of the numbers, their digits without leading zeros, and their exponents."""
    # An array pads all numbers to the longest one, which may fill a line.
    step = max(MIB // max(map(len, numbers), default=1), 1)
    for start in range(0, len(numbers), step):
        part = slice(start, start + step)
        # If a piece is empty in all numbers, numpy's partition returns an array of width 0, from
        # which other functions read uninitialized memory. An extra number has every piece.
        padded = np.array([*numbers[part], b"0.0e0"], np.bytes_)
        mantissas, _, written = np.strings.partition(padded, b"e")
        wholes, _, fractions = np.strings.partition(mantissas, b".")
        powers = _integers(np.strings.lstrip(written, b"+-0"), 2).astype(np.int64)
        powers[np.strings.startswith(written, b"-")] *= -1
        joined = cast("NDArray[np.bytes_]", np.strings.add(wholes, fractions))
        digits = np.strings.lstrip(joined, b"0")
        yield part, digits[:-1], (powers - np.strings.str_len(fractions))[:-1]


def _integers(digits: NDArray[np.bytes_], width: int) -> NDArray[np.uint64]:
    """Return the value of each string's first ``width`` digits, or 0 for an empty string."""
    values = np.zeros(len(digits), np.uint64)
    columns = digits.astype(f"S{width}").view(np.uint8).reshape(-1, width).T
    for column in takewhile(np.any, columns):
        values = np.where(column, 10 * values + (column - ord("0")), values)
    return values
