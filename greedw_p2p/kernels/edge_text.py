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
from greedw_p2p.kernels.edge_layout import ID_MAX, NOTHING, LineLayout

Text = NDArray[np.uint8]

_SHORT_DIGITS: Final = 18
"""Any number with at most this many digits fits in an int64."""

_MANTISSA_MAX: Final = 10**17
"""Mantissa at which further digits are dropped, since they exceed float64 precision."""

_PLAIN_DIGITS: Final = 17
"""Maximum length of a weight on the fast path, which never drops digits."""

_POWER_MAX: Final = 99
"""Maximum magnitude of the decimal exponent written after the "e"."""

_SCALE_MAX: Final = 2 * _POWER_MAX
"""Maximum magnitude of a weight's total decimal exponent, so that 1e9 weights have a finite sum."""

_TAB, _NEWLINE, _RETURN, _SPACE = 9, 10, 13, 32
_HASH, _PERCENT, _SLASH = 35, 37, 47
_PLUS, _MINUS, _ZERO = 43, 45, 48
_COMMA, _BRACE = 44, 125
_LOWER_E, _UPPER_E = 101, 69

_ENTRIES: Final = LineLayout(separator=_COMMA, quote=_BRACE)
"""Layout for the entries of a Python dictionary: a value ends at a comma or a closing brace."""


class BadLine(IntEnum):
    """The error in the last line parsed."""

    NONE = 0
    NO_EDGE = 1
    NO_WEIGHT = 2


# -- fields --------------------------------------------------------------------------------------


def _is_end(text: Text, at: int, layout: LineLayout) -> bool:
    """Return whether an unquoted field may end at offset ``at``."""
    if at >= text.shape[0]:
        return True
    byte = int(np.int64(text[at]))
    if byte in (_SPACE, _TAB, _NEWLINE, _RETURN):
        return True
    return byte in (layout.separator, layout.quote)


_is_end = compiled(_is_end)


def _skip_blanks(text: Text, at: int, layout: LineLayout) -> int:
    while at < text.shape[0]:
        byte = int(np.int64(text[at]))
        if byte not in (_SPACE, _TAB, _RETURN) or byte == layout.separator:
            break
        at += 1
    return at


_skip_blanks = compiled(_skip_blanks)


def _next_field(text: Text, at: int, layout: LineLayout) -> int:
    """Return the start of the next field, given the end of the current one."""
    at = _skip_blanks(text, at, layout)
    if layout.separator >= 0 and at < text.shape[0] and text[at] == layout.separator:
        at = _skip_blanks(text, at + 1, layout)
    return at


_next_field = compiled(_next_field)


def _field(text: Text, at: int, layout: LineLayout) -> tuple[int, int, int]:
    """Return the start and end of a field's content, and the offset after the field."""
    size = text.shape[0]
    if at < size and text[at] == layout.quote:
        first = at = at + 1
        while at < size and text[at] != _NEWLINE:
            if text[at] == layout.quote:
                if at + 1 >= size or text[at + 1] != layout.quote:
                    return first, at, at + 1
                at += 1  # a doubled quote is an escaped quote
            at += 1
        return first, first, at
    first = stop = at
    while at < size and text[at] != _NEWLINE and text[at] != layout.separator:
        is_blank = text[at] in (_SPACE, _TAB, _RETURN)
        if is_blank and layout.separator < 0:
            break
        at += 1
        if not is_blank:
            stop = at
    return first, stop, at


_field = compiled(_field)


def _skip_fields(text: Text, at: int, count: int, layout: LineLayout) -> int:
    for _ in range(count):
        _, _, at = _field(text, at, layout)
        at = _next_field(text, at, layout)
    return at


_skip_fields = compiled(_skip_fields)


def _is_empty(text: Text, at: int, layout: LineLayout) -> bool:
    """Return whether all fields of a line are empty, as in a spreadsheet's blank row."""
    while at < text.shape[0] and text[at] != _NEWLINE:
        if not _is_end(text, at, layout):
            return False
        at += 1
    return True


_is_empty = compiled(_is_empty)


# -- numbers -------------------------------------------------------------------------------------


def _groups(text: Text, at: int, group: int) -> bool:
    """Return whether the byte at ``at`` is a thousands separator before exactly 3 digits."""
    if text[at] != group or at + 3 >= text.shape[0]:
        return False
    for place in range(at + 1, at + 4):
        if not _ZERO <= text[place] < _ZERO + 10:
            return False
    return at + 4 >= text.shape[0] or not _ZERO <= text[at + 4] < _ZERO + 10


_groups = compiled(_groups)


def _group_of(layout: LineLayout, is_quoted: bool) -> int:  # noqa: FBT001 - compiled
    """Return the thousands separator. If it also separates fields, it needs quotes."""
    return layout.group if is_quoted or layout.group != layout.separator else NOTHING


_group_of = compiled(_group_of)


def _power(text: Text, at: int) -> tuple[int, int]:
    """Parse an optional exponent such as e-5; return it and the offset after it."""
    if at >= text.shape[0] or (text[at] != _LOWER_E and text[at] != _UPPER_E):
        return 0, at
    at += 1
    sign = 1
    if at < text.shape[0] and (text[at] == _MINUS or text[at] == _PLUS):
        sign = -1 if text[at] == _MINUS else 1
        at += 1
    first, power = at, 0
    while at < text.shape[0] and _ZERO <= text[at] < _ZERO + 10:
        power = min(10 * power + int(np.int64(text[at])) - _ZERO, _POWER_MAX + 1)
        at += 1
    # Report an exponent without digits as out of range, so that the caller rejects it.
    return (sign * power if at > first else _POWER_MAX + 1), at


_power = compiled(_power)


def _shifted(value: int, places: int, digit: int) -> int:
    """Return ``value * 10**places + digit``, or -1 if that exceeds ``ID_MAX``."""
    for place in range(places):
        last = digit if place == places - 1 else 0
        if value < 0 or value > (ID_MAX - last) // 10:
            return -1
        value = 10 * value + last
    return value


_shifted = compiled(_shifted)


def _written_otherwise(text: Text, at: int, layout: LineLayout, group: int) -> tuple[int, int]:
    """Parse an integer such as 1.0, 1.5e+01 or 1,000; return it (or -1) and its end offset."""
    value, digits, zeros, behind = 0, 0, 0, 0
    has_point = False
    while at < text.shape[0]:
        byte = int(np.int64(text[at]))
        if _ZERO <= byte < _ZERO + 10:
            digits += 1
            behind += has_point
            zeros += 1
            if byte > _ZERO:
                value = _shifted(value, zeros, byte - _ZERO)
                zeros = 0
        elif byte == layout.point and not has_point:
            has_point = True
        elif has_point or value == 0 or not _groups(text, at, group):
            break  # in 0,123 the comma cannot be a thousands separator
        at += 1
    power, at = _power(text, at)
    places = zeros - behind + power
    if digits == 0 or value < 0 or abs(power) > _POWER_MAX or not _is_end(text, at, layout):
        return -1, at
    if value == 0:
        return 0, at
    return (_shifted(value, places, 0) if places >= 0 else -1), at


_written_otherwise = compiled(_written_otherwise)


def _whole_number(text: Text, at: int, layout: LineLayout) -> tuple[int, int]:
    """Parse a node id; return it (-1 if invalid or too large) and the end of its field."""
    is_quoted = at < text.shape[0] and text[at] == layout.quote
    group = _group_of(layout, is_quoted)
    value, at = _written_otherwise(text, at + is_quoted, layout, group)
    return value, at + is_quoted


_whole_number = compiled(_whole_number)


def _digits(text: Text, at: int) -> tuple[int, int]:
    """Parse a run of digits; return its value (-1 if empty or too long) and its end offset."""
    first, value = at, 0
    digit = int(np.int64(text[at])) - _ZERO
    while 0 <= digit < 10:
        value = 10 * value + digit
        at += 1
        digit = int(np.int64(text[at])) - _ZERO
    return (value if 0 < at - first <= _SHORT_DIGITS else -1), at


_digits = compiled(_digits)


def _plain_edge(text: Text, at: int, separator: int) -> tuple[int, int, int]:
    """Parse two plain integers at the start of a line; return both and the end offset.

    This is the fast path for nearly all lines; the general parser takes three times as long. The
    source is -1 if the line needs the general parser. The line must end in a newline, because there
    are no bounds checks.
    """
    source, at = _digits(text, at)
    if separator < 0:
        while text[at] == _TAB or text[at] == _SPACE:
            at += 1
    elif text[at] == separator:
        at += 1
    else:
        return -1, -1, at
    target, at = _digits(text, at)
    byte = int(np.int64(text[at]))
    is_end = byte in (_NEWLINE, separator, _RETURN)
    if not is_end and separator < 0:
        is_end = byte in (_TAB, _SPACE)
    return (source if is_end and target >= 0 else -1), target, at


_plain_edge = compiled(_plain_edge)


def _scaled(mantissa: int, exponent: int) -> float:
    """Return ``mantissa * 10**exponent``, using a fixed sequence of float operations.

    The result is bit-identical on all hosts, but is not always the nearest float64.
    """
    scale = 1.0
    for _ in range(abs(exponent)):
        scale *= 10.0
    return mantissa * scale if exponent > 0 else mantissa / scale


_scaled = compiled(_scaled)


def _weight(text: Text, at: int, layout: LineLayout) -> tuple[float, int]:
    """Parse a positive decimal such as 3, 0.25 or 1e-5; return it and the end of its field.

    The value is 0 if the field is invalid.
    """
    mantissa, exponent, digits = 0, 0, 0
    has_point = False
    is_quoted = at < text.shape[0] and text[at] == layout.quote
    at += is_quoted
    group = _group_of(layout, is_quoted)
    while at < text.shape[0]:
        # Cast through int64: numba's int() keeps a value unsigned, and mixing signed with unsigned
        # integers yields floats.
        byte = int(np.int64(text[at]))
        if byte == layout.point and not has_point:
            has_point = True
        elif _ZERO <= byte < _ZERO + 10:
            digits += 1
            if mantissa < _MANTISSA_MAX:
                mantissa = 10 * mantissa + byte - _ZERO
                exponent -= has_point
            else:
                exponent += not has_point
        elif has_point or mantissa == 0 or not _groups(text, at, group):
            break
        at += 1
    power, at = _power(text, at)
    exponent += power
    if digits == 0 or not _is_end(text, at, layout):
        return 0.0, at
    if abs(power) > _POWER_MAX or abs(exponent) > _SCALE_MAX:
        return 0.0, at
    return _scaled(mantissa, exponent), at + is_quoted


_weight = compiled(_weight)


def _plain_weight(text: Text, at: int, layout: LineLayout) -> float:
    """Parse digits with an optional decimal point; return 0 for anything else.

    This is the fast path of ``_weight`` and returns the same value. The line must end in a newline.
    """
    if layout.separator < 0:
        while text[at] == _TAB or text[at] == _SPACE:
            at += 1
    elif text[at] == layout.separator:
        at += 1
    mantissa, behind, first = 0, 0, at
    while True:
        digit = int(np.int64(text[at])) - _ZERO
        if 0 <= digit < 10:
            mantissa = 10 * mantissa + digit
        elif digit + _ZERO == layout.point and not behind:
            behind = at + 1
        else:
            break
        at += 1
    if at - first > _PLAIN_DIGITS or not _is_end(text, at, layout):
        return 0.0
    return _scaled(mantissa, behind - at if behind else 0)


_plain_weight = compiled(_plain_weight)


def _entry(text: Text, at: int, key: Text) -> int:
    """Return the offset of the value that follows ``key`` in the current line."""
    while at + key.shape[0] < text.shape[0] and text[at] != _NEWLINE:
        length = 0
        while length < key.shape[0] and text[at + length] == key[length]:
            length += 1
        at += 1
        if length == key.shape[0]:
            at += length - 1
            while text[at] == _SPACE:
                at += 1
            break
    return at


_entry = compiled(_entry)


# -- lines ---------------------------------------------------------------------------------------


def _is_comment(text: Text, at: int) -> bool:
    byte = int(np.int64(text[at]))
    following = int(np.int64(text[at + 1])) if at + 1 < text.shape[0] else 0
    return byte in (_HASH, _PERCENT) or byte == following == _SLASH


_is_comment = compiled(_is_comment)


def _read_line(
    text: Text,
    at: int,
    layout: LineLayout,
    key: Text,
    entries: LineLayout,
    row: int,
    ends: NDArray[np.int64],
    stops: NDArray[np.int64],
    weights: NDArray[np.float64],
) -> int:
    """Parse one line field by field into row ``row``; return a ``BadLine`` value."""
    has_weight = weights.shape[0] > 0 and not key.shape[0]
    last = max(layout.source, layout.target, layout.weight if has_weight else 0)
    for column in range(last + 1):
        if column > 0:
            at = _next_field(text, at, layout)
        side = 0 if column == layout.source else 1
        if column == layout.weight and has_weight:
            weights[row], at = _weight(text, at, layout)
            if not weights[row] > 0:
                return 2
        elif column in (layout.source, layout.target) and not stops.shape[0]:
            ends[row, side], at = _whole_number(text, at, layout)
            if ends[row, side] < 0:
                return 1
        else:
            first, stop, at = _field(text, at, layout)
            if stops.shape[0] and column in (layout.source, layout.target):
                ends[row, side], stops[row, side] = first, stop
                if first == stop:
                    return 1
    if weights.shape[0] and key.shape[0]:
        weights[row], at = _weight(text, _entry(text, at, key), entries)
        if not weights[row] > 0:
            return 2
    return 0


_read_line = compiled(_read_line)


def _read_edges(
    text: Text,
    layout: LineLayout,
    key: Text,
    entries: LineLayout,
    ends: NDArray[np.int64],
    stops: NDArray[np.int64],
    weights: NDArray[np.float64],
) -> tuple[int, int, int]:
    is_plain = layout.source == 0 and layout.target == 1 and layout.group != _SPACE
    if stops.shape[0] or (weights.shape[0] and (key.shape[0] or layout.weight != 2)):
        is_plain = False
    last_end = text.shape[0] - 1
    while last_end >= 0 and text[last_end] != _NEWLINE:
        last_end -= 1
    at = edges = lines = 0
    while at < text.shape[0]:
        lines += 1
        begin, source = at, -1
        if is_plain and at < last_end:
            source, target, at = _plain_edge(text, at, layout.separator)
            ends[edges, 0], ends[edges, 1] = source, target
            if weights.shape[0] and source >= 0:
                weights[edges] = _plain_weight(text, at, layout)
                source = source if weights[edges] > 0 else -1
            edges += source >= 0
        if source < 0:
            at = _skip_blanks(text, begin, layout)
            if at < text.shape[0] and text[at] != _NEWLINE and not _is_comment(text, at):
                fault = _read_line(text, at, layout, key, entries, edges, ends, stops, weights)
                if fault and not _is_empty(text, at, layout):
                    return edges, lines, fault
                edges += not fault
        while at < text.shape[0] and text[at] != _NEWLINE:
            at += 1
        at += 1
    return edges, lines, 0


_compiled_read_edges = compiled(_read_edges)


def read_edges(
    text: Text,
    layout: LineLayout,
    ends: NDArray[np.int64],
    stops: NDArray[np.int64],
    weights: NDArray[np.float64],
    key: bytes = b"",
) -> tuple[int, int, BadLine]:
    """Parse complete lines up to the first error; return edge count, line count and error.

    Blank lines and lines that begin with ``#``, ``%`` or ``//`` are skipped. Extra columns are
    ignored.

    Args:
        text: the lines; the last one may lack its newline.
        layout: the columns and special characters of a line.
        ends: output of shape (n, 2), with a row per line, for the source and target of each edge.
            If nodes have names, it receives the start offsets of the names in ``text``.
        stops: shape (0, 2) if nodes have numeric ids. Otherwise an output shaped like ``ends``, for
            the end offsets of the names.
        weights: output of shape (n,) for the edge weights, or shape (0,) to ignore weights.
        key: the text that precedes the weight if each line has a dictionary, such as ``'weight':``.
    """
    assert ends.shape[1:] == stops.shape[1:] == (2,)
    assert {len(stops), len(weights)} <= {0, len(ends)}
    assert layout.source != layout.target
    name = np.frombuffer(key, np.uint8)
    edges, lines, fault = _compiled_read_edges(text, layout, name, _ENTRIES, ends, stops, weights)
    return edges, lines, BadLine(fault)
