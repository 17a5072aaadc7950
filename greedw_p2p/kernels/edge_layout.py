"""The line layout of an edge list, as passed to the parser in ``edge_parser.py``.

This module compiles no kernels, so commands can detect a file's format without waiting for numba.
"""

from typing import Final, NamedTuple

ID_MAX: Final = 2**63 - 1
"""The largest valid node id."""

NO_BYTE: Final = -1
"""Marks a special character that the format does not use."""


class LineLayout(NamedTuple):
    """The column indices and special characters of a line. A character may be ``NO_BYTE``.

    Without a ``separator``, any run of spaces and tabs separates fields. ``quote`` may enclose a
    field.
    """

    source: int = 0
    target: int = 1
    weight: int = 2
    separator: int = NO_BYTE
    quote: int = NO_BYTE
    decimal_separator: int = ord(".")
    thousands_separator: int = NO_BYTE
