"""Compiled parser for edge lists: one edge per line, in columns given by a ``LineLayout``.

Edge lists have millions of lines. On 2 million edges, reading with ``numpy.loadtxt``, ``csv`` and a
``dict`` takes about 1.4 to 1.5 times as long as with this parser and ``name_table.py``. In
addition, ``loadtxt`` rounds 17-digit weights differently, which would change graph digests.
"""

from enum import IntEnum
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.edge_layout import ID_MAX, NO_BYTE, LineLayout

Text = NDArray[np.uint8]

_INT64_DIGITS: Final = 18
"""Any number with at most this many digits fits in an int64."""

_MANTISSA_MAX: Final = 10**17
"""Mantissa at which further digits are dropped, since they exceed float64 precision."""

_FAST_WEIGHT_CHARS: Final = 17
"""Maximum length of a weight on the fast path, which never drops digits."""

_EXPONENT_MAX: Final = 99
"""Maximum magnitude of the decimal exponent written after the "e"."""

_SCALE_MAX: Final = 2 * _EXPONENT_MAX
"""Maximum magnitude of a weight's total decimal exponent, so that 1e9 weights have a finite sum."""

_TAB, _NEWLINE, _RETURN, _SPACE = 9, 10, 13, 32
_HASH, _PERCENT, _SLASH = 35, 37, 47
_PLUS, _MINUS, _ZERO = 43, 45, 48
_COMMA, _BRACE = 44, 125
_LOWER_E, _UPPER_E = 101, 69

_DICTIONARY_LAYOUT: Final = LineLayout(separator=_COMMA, quote=_BRACE)
"""Layout for the entries of a Python dictionary: a value ends at a comma or a closing brace."""


class LineError(IntEnum):
    """The error in the last line parsed."""

    NONE = 0
    NO_EDGE = 1
    NO_WEIGHT = 2


# -- fields --------------------------------------------------------------------------------------


def _is_field_end(text: Text, offset: int, layout: LineLayout) -> bool:
    """Return whether an unquoted field may end at ``offset``."""
    if offset >= text.shape[0]:
        return True
    byte = int(np.int64(text[offset]))
    if byte in (_SPACE, _TAB, _NEWLINE, _RETURN):
        return True
    return byte in (layout.separator, layout.quote)


_is_field_end = compiled(_is_field_end)


def _skip_blanks(text: Text, offset: int, layout: LineLayout) -> int:
    while offset < text.shape[0]:
        byte = int(np.int64(text[offset]))
        if byte not in (_SPACE, _TAB, _RETURN) or byte == layout.separator:
            break
        offset += 1
    return offset


_skip_blanks = compiled(_skip_blanks)


def _next_field(text: Text, offset: int, layout: LineLayout) -> int:
    """Return the start of the next field, given the end of the current one."""
    offset = _skip_blanks(text, offset, layout)
    if layout.separator >= 0 and offset < text.shape[0] and text[offset] == layout.separator:
        offset = _skip_blanks(text, offset + 1, layout)
    return offset


_next_field = compiled(_next_field)


def _parse_field(text: Text, offset: int, layout: LineLayout) -> tuple[int, int, int]:
    """Return the start and end of a field's content, and the offset after the field."""
    size = text.shape[0]
    if offset < size and text[offset] == layout.quote:
        first = offset = offset + 1
        while offset < size and text[offset] != _NEWLINE:
            if text[offset] == layout.quote:
                if offset + 1 >= size or text[offset + 1] != layout.quote:
                    return first, offset, offset + 1
                offset += 1  # a doubled quote is an escaped quote
            offset += 1
        return first, first, offset
    first = stop = offset
    while offset < size and text[offset] != _NEWLINE and text[offset] != layout.separator:
        is_blank = text[offset] in (_SPACE, _TAB, _RETURN)
        if is_blank and layout.separator < 0:
            break
        offset += 1
        if not is_blank:
            stop = offset
    return first, stop, offset


_parse_field = compiled(_parse_field)


def _skip_fields(text: Text, offset: int, count: int, layout: LineLayout) -> int:
    for _ in range(count):
        _, _, offset = _parse_field(text, offset, layout)
        offset = _next_field(text, offset, layout)
    return offset


_skip_fields = compiled(_skip_fields)


def _is_empty(text: Text, offset: int, layout: LineLayout) -> bool:
    """Return whether all fields of a line are empty, as in a spreadsheet's blank row."""
    while offset < text.shape[0] and text[offset] != _NEWLINE:
        if not _is_field_end(text, offset, layout):
            return False
        offset += 1
    return True


_is_empty = compiled(_is_empty)


# -- numbers -------------------------------------------------------------------------------------


def _is_thousands_separator(text: Text, offset: int, thousands_separator: int) -> bool:
    """Return whether the byte at ``offset`` is a thousands separator before exactly 3 digits."""
    if text[offset] != thousands_separator or offset + 3 >= text.shape[0]:
        return False
    for place in range(offset + 1, offset + 4):
        if not _ZERO <= text[place] < _ZERO + 10:
            return False
    return offset + 4 >= text.shape[0] or not _ZERO <= text[offset + 4] < _ZERO + 10


_is_thousands_separator = compiled(_is_thousands_separator)


def _thousands_separator(layout: LineLayout, is_quoted: bool) -> int:  # noqa: FBT001 - compiled
    """Return a field's thousands separator, or ``NO_BYTE`` if there is none.

    A character that also separates fields counts only inside quotes.
    """
    return (
        layout.thousands_separator
        if is_quoted or layout.thousands_separator != layout.separator
        else NO_BYTE
    )


_thousands_separator = compiled(_thousands_separator)


def _parse_exponent(text: Text, offset: int) -> tuple[int, int]:
    """Parse an optional exponent such as e-5; return it and the offset after it."""
    if offset >= text.shape[0] or (text[offset] != _LOWER_E and text[offset] != _UPPER_E):
        return 0, offset
    offset += 1
    sign = 1
    if offset < text.shape[0] and (text[offset] == _MINUS or text[offset] == _PLUS):
        sign = -1 if text[offset] == _MINUS else 1
        offset += 1
    first, power = offset, 0
    while offset < text.shape[0] and _ZERO <= text[offset] < _ZERO + 10:
        power = min(10 * power + int(np.int64(text[offset])) - _ZERO, _EXPONENT_MAX + 1)
        offset += 1
    # Report an exponent without digits as out of range, so that the caller rejects it.
    return (sign * power if offset > first else _EXPONENT_MAX + 1), offset


_parse_exponent = compiled(_parse_exponent)


def _append_digits(value: int, places: int, digit: int) -> int:
    """Return ``value * 10**places + digit``, or -1 if that exceeds ``ID_MAX``."""
    for place in range(places):
        last = digit if place == places - 1 else 0
        if value < 0 or value > (ID_MAX - last) // 10:
            return -1
        value = 10 * value + last
    return value


_append_digits = compiled(_append_digits)


def _parse_formatted_integer(
    text: Text, offset: int, layout: LineLayout, thousands_separator: int
) -> tuple[int, int]:
    """Parse an integer such as 1.0, 1.5e+01 or 1,000; return it (or -1) and its end offset."""
    value, digits, zeros, fraction_digits = 0, 0, 0, 0
    has_point = False
    while offset < text.shape[0]:
        byte = int(np.int64(text[offset]))
        if _ZERO <= byte < _ZERO + 10:
            digits += 1
            fraction_digits += has_point
            zeros += 1
            if byte > _ZERO:
                value = _append_digits(value, zeros, byte - _ZERO)
                zeros = 0
        elif byte == layout.decimal_separator and not has_point:
            has_point = True
        elif (
            has_point
            or value == 0
            or not _is_thousands_separator(text, offset, thousands_separator)
        ):
            break  # in 0,123 the comma cannot be a thousands separator
        offset += 1
    power, offset = _parse_exponent(text, offset)
    places = zeros - fraction_digits + power
    if (
        digits == 0
        or value < 0
        or abs(power) > _EXPONENT_MAX
        or not _is_field_end(text, offset, layout)
    ):
        return -1, offset
    if value == 0:
        return 0, offset
    return (_append_digits(value, places, 0) if places >= 0 else -1), offset


_parse_formatted_integer = compiled(_parse_formatted_integer)


def _parse_node_id(text: Text, offset: int, layout: LineLayout) -> tuple[int, int]:
    """Parse a node id; return it (-1 if invalid or too large) and the end of its field."""
    is_quoted = offset < text.shape[0] and text[offset] == layout.quote
    thousands_separator = _thousands_separator(layout, is_quoted)
    value, offset = _parse_formatted_integer(text, offset + is_quoted, layout, thousands_separator)
    return value, offset + is_quoted


_parse_node_id = compiled(_parse_node_id)


def _parse_digits(text: Text, offset: int) -> tuple[int, int]:
    """Parse a run of digits; return its value (-1 if empty or too long) and its end offset."""
    first, value = offset, 0
    digit = int(np.int64(text[offset])) - _ZERO
    while 0 <= digit < 10:
        value = 10 * value + digit
        offset += 1
        digit = int(np.int64(text[offset])) - _ZERO
    return (value if 0 < offset - first <= _INT64_DIGITS else -1), offset


_parse_digits = compiled(_parse_digits)


def _parse_edge_fast(text: Text, offset: int, separator: int) -> tuple[int, int, int]:
    """Parse two plain integers at the start of a line; return both and the end offset.

    This is the fast path for nearly all lines; the general parser takes three times as long. The
    source is -1 if the line needs the general parser. The line must end in a newline, because there
    are no bounds checks.
    """
    source, offset = _parse_digits(text, offset)
    if separator < 0:
        while text[offset] == _TAB or text[offset] == _SPACE:
            offset += 1
    elif text[offset] == separator:
        offset += 1
    else:
        return -1, -1, offset
    target, offset = _parse_digits(text, offset)
    byte = int(np.int64(text[offset]))
    is_end = byte in (_NEWLINE, separator, _RETURN)
    if not is_end and separator < 0:
        is_end = byte in (_TAB, _SPACE)
    return (source if is_end and target >= 0 else -1), target, offset


_parse_edge_fast = compiled(_parse_edge_fast)


def _scaled(mantissa: int, exponent: int) -> float:
    """Return ``mantissa * 10**exponent``, using a fixed sequence of float operations.

    The result is bit-identical on all hosts, but is not always the nearest float64.
    """
    scale = 1.0
    for _ in range(abs(exponent)):
        scale *= 10.0
    return mantissa * scale if exponent > 0 else mantissa / scale


_scaled = compiled(_scaled)


def _parse_weight(text: Text, offset: int, layout: LineLayout) -> tuple[float, int]:
    """Parse a positive decimal such as 3, 0.25 or 1e-5; return it and the end of its field.

    The value is 0 if the field is invalid.
    """
    mantissa, exponent, digits = 0, 0, 0
    has_point = False
    is_quoted = offset < text.shape[0] and text[offset] == layout.quote
    offset += is_quoted
    thousands_separator = _thousands_separator(layout, is_quoted)
    while offset < text.shape[0]:
        # Cast through int64: numba's int() keeps a value unsigned, and mixing signed with unsigned
        # integers yields floats.
        byte = int(np.int64(text[offset]))
        if byte == layout.decimal_separator and not has_point:
            has_point = True
        elif _ZERO <= byte < _ZERO + 10:
            digits += 1
            if mantissa < _MANTISSA_MAX:
                mantissa = 10 * mantissa + byte - _ZERO
                exponent -= has_point
            else:
                exponent += not has_point
        elif (
            has_point
            or mantissa == 0
            or not _is_thousands_separator(text, offset, thousands_separator)
        ):
            break
        offset += 1
    power, offset = _parse_exponent(text, offset)
    exponent += power
    if digits == 0 or not _is_field_end(text, offset, layout):
        return 0.0, offset
    if abs(power) > _EXPONENT_MAX or abs(exponent) > _SCALE_MAX:
        return 0.0, offset
    return _scaled(mantissa, exponent), offset + is_quoted


_parse_weight = compiled(_parse_weight)


def _parse_weight_fast(text: Text, offset: int, layout: LineLayout) -> float:
    """Parse digits with an optional decimal point; return 0 for anything else.

    This is the fast path of ``_parse_weight`` and returns the same value. The line must end in a
    newline.
    """
    if layout.separator < 0:
        while text[offset] == _TAB or text[offset] == _SPACE:
            offset += 1
    elif text[offset] == layout.separator:
        offset += 1
    mantissa, fraction_start, first = 0, 0, offset
    while True:
        digit = int(np.int64(text[offset])) - _ZERO
        if 0 <= digit < 10:
            mantissa = 10 * mantissa + digit
        elif digit + _ZERO == layout.decimal_separator and not fraction_start:
            fraction_start = offset + 1
        else:
            break
        offset += 1
    if offset - first > _FAST_WEIGHT_CHARS or not _is_field_end(text, offset, layout):
        return 0.0
    return _scaled(mantissa, fraction_start - offset if fraction_start else 0)


_parse_weight_fast = compiled(_parse_weight_fast)


def _find_value(text: Text, offset: int, key: Text) -> int:
    """Return the offset of the value that follows ``key`` in the current line."""
    while offset + key.shape[0] < text.shape[0] and text[offset] != _NEWLINE:
        length = 0
        while length < key.shape[0] and text[offset + length] == key[length]:
            length += 1
        offset += 1
        if length == key.shape[0]:
            offset += length - 1
            while text[offset] == _SPACE:
                offset += 1
            break
    return offset


_find_value = compiled(_find_value)


# -- lines ---------------------------------------------------------------------------------------


def _is_comment(text: Text, offset: int) -> bool:
    byte = int(np.int64(text[offset]))
    following = int(np.int64(text[offset + 1])) if offset + 1 < text.shape[0] else 0
    return byte in (_HASH, _PERCENT) or byte == following == _SLASH


_is_comment = compiled(_is_comment)


def _read_line(
    text: Text,
    offset: int,
    layout: LineLayout,
    key: Text,
    dictionary_layout: LineLayout,
    row: int,
    endpoints: NDArray[np.int64],
    name_ends: NDArray[np.int64],
    weights: NDArray[np.float64],
) -> int:
    """Parse one line field by field into row ``row``; return a ``LineError`` value."""
    has_weight = weights.shape[0] > 0 and not key.shape[0]
    last = max(layout.source, layout.target, layout.weight if has_weight else 0)
    for column in range(last + 1):
        if column > 0:
            offset = _next_field(text, offset, layout)
        side = 0 if column == layout.source else 1
        if column == layout.weight and has_weight:
            weights[row], offset = _parse_weight(text, offset, layout)
            if not weights[row] > 0:
                return 2
        elif column in (layout.source, layout.target) and not name_ends.shape[0]:
            endpoints[row, side], offset = _parse_node_id(text, offset, layout)
            if endpoints[row, side] < 0:
                return 1
        else:
            first, stop, offset = _parse_field(text, offset, layout)
            if name_ends.shape[0] and column in (layout.source, layout.target):
                endpoints[row, side], name_ends[row, side] = first, stop
                if first == stop:
                    return 1
    if weights.shape[0] and key.shape[0]:
        weights[row], offset = _parse_weight(
            text, _find_value(text, offset, key), dictionary_layout
        )
        if not weights[row] > 0:
            return 2
    return 0


_read_line = compiled(_read_line)


def _read_edges(
    text: Text,
    layout: LineLayout,
    key: Text,
    dictionary_layout: LineLayout,
    endpoints: NDArray[np.int64],
    name_ends: NDArray[np.int64],
    weights: NDArray[np.float64],
) -> tuple[int, int, int]:
    use_fast_path = (
        layout.source == 0 and layout.target == 1 and layout.thousands_separator != _SPACE
    )
    if name_ends.shape[0] or (weights.shape[0] and (key.shape[0] or layout.weight != 2)):
        use_fast_path = False
    last_newline = text.shape[0] - 1
    while last_newline >= 0 and text[last_newline] != _NEWLINE:
        last_newline -= 1
    offset = edges = lines = 0
    while offset < text.shape[0]:
        lines += 1
        begin, source = offset, -1
        if use_fast_path and offset < last_newline:
            source, target, offset = _parse_edge_fast(text, offset, layout.separator)
            endpoints[edges, 0], endpoints[edges, 1] = source, target
            if weights.shape[0] and source >= 0:
                weights[edges] = _parse_weight_fast(text, offset, layout)
                source = source if weights[edges] > 0 else -1
            edges += source >= 0
        if source < 0:
            offset = _skip_blanks(text, begin, layout)
            if (
                offset < text.shape[0]
                and text[offset] != _NEWLINE
                and not _is_comment(text, offset)
            ):
                error = _read_line(
                    text,
                    offset,
                    layout,
                    key,
                    dictionary_layout,
                    edges,
                    endpoints,
                    name_ends,
                    weights,
                )
                if error and not _is_empty(text, offset, layout):
                    return edges, lines, error
                edges += not error
        while offset < text.shape[0] and text[offset] != _NEWLINE:
            offset += 1
        offset += 1
    return edges, lines, 0


_compiled_read_edges = compiled(_read_edges)


def read_edges(
    text: Text,
    layout: LineLayout,
    endpoints: NDArray[np.int64],
    name_ends: NDArray[np.int64],
    weights: NDArray[np.float64],
    key: bytes = b"",
) -> tuple[int, int, LineError]:
    """Parse complete lines up to the first error; return edge count, line count and error.

    Blank lines and lines that begin with ``#``, ``%`` or ``//`` are skipped. Extra columns are
    ignored.

    Args:
        text: the lines; the last one may lack its newline.
        layout: the columns and special characters of a line.
        endpoints: output of shape (n, 2), with a row per line, for the source and target of each
            edge. If nodes have names, it receives the start offsets of the names in ``text``.
        name_ends: shape (0, 2) if nodes have numeric ids. Otherwise an output shaped like
            ``endpoints``, for the end offsets of the names.
        weights: output of shape (n,) for the edge weights, or shape (0,) to ignore weights.
        key: the text that precedes the weight if each line has a dictionary, such as ``'weight':``.
    """
    assert endpoints.shape[1:] == name_ends.shape[1:] == (2,)
    assert {len(name_ends), len(weights)} <= {0, len(endpoints)}
    assert layout.source != layout.target
    key_bytes = np.frombuffer(key, np.uint8)
    edges, lines, error = _compiled_read_edges(
        text, layout, key_bytes, _DICTIONARY_LAYOUT, endpoints, name_ends, weights
    )
    return edges, lines, LineError(error)
