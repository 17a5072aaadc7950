"""Detect the format of an edge list (separator, columns, direction) from its first lines.

Public data sets, spreadsheets and libraries all use different conventions, and some content is
easily misread as edges: a matrix size line, row numbers, or ``1,000``. Detection decisions are
reported to the user as notes. ``edge_lines.py`` then parses the whole file in the detected format.

Lines at the top that start with a mark such as ``#`` are comments, unless the file has named nodes
and no header. The edges then begin at the first such line that has an edge's form, and whose mark
is part of a word.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib.resources.abc import Traversable
from itertools import islice, takewhile
from typing import Final

from greedw_p2p.data.decoding import decode_line
from greedw_p2p.data.graphs import edge_columns, unsupported_formats
from greedw_p2p.data.graphs.edge_columns import EdgeColumns
from greedw_p2p.data.graphs.edge_lines import EdgeParser, LineLayout
from greedw_p2p.data.graphs.edge_rows import (
    COMMENT,
    COMMENT_MARK,
    SAMPLE_ROWS,
    has_tab_cells,
    is_count,
    true_fraction,
)
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import pieces_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import EDGE_LINE_BYTES_MAX, KIB

HEAD_BYTES: Final = 64 * KIB
"""Number of leading bytes used to detect the format."""

_EDGE_COUNT_COMMENT: Final = re.compile(r"^\s*#.*\bEdges:\s*(\d{1,18})\b", re.MULTILINE)
_DIRECTION: Final = re.compile(r"\b(un|non-?|not\s+)?directed\b", re.IGNORECASE)
_BIPARTITE: Final = re.compile(r"^\s*[#%/]+\s*bipartite\b", re.IGNORECASE | re.MULTILINE)
_KONECT: Final = re.compile(r"%\s*(sym|asym|bip)\b\s*(\w*)", re.IGNORECASE)
_MATRIX: Final = re.compile(r"%%MatrixMarket\s+(\w+)\s+(\w+)\s+(\w+)\s+([\w-]+)", re.IGNORECASE)
_ADJACENCY: Final = re.compile(r"^\s*#\s*GMT (?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)\b", re.MULTILINE)
"""A header comment that networkx writes only for adjacency lists."""

_ARROW: Final = re.compile(r"(?<![-<])->")
_NO_BREAK_SPACES: Final = ("\N{NO-BREAK SPACE}", "\N{NARROW NO-BREAK SPACE}")


_DEFAULT_LAYOUT: Final = LineLayout()


@dataclass(frozen=True, slots=True)
class EdgeFormat:
    """The detected format of an edge list.

    Attributes:
        layout: the columns and special characters of a line.
        first_line: zero-based index of the first line that may hold an edge.
        has_names: whether nodes have names instead of numeric ids.
        weight_key: the key that precedes the weight if each line has an attribute dictionary.
        has_weights: whether the file has edge weights.
        is_undirected: whether the file marks the graph as undirected.
        declared_edges: the edge count that the header declares, or 0. A file with fewer is
            truncated.
        replacements: (old, new) byte substitutions applied to the lines before parsing.
        notes: detection decisions to report to the user.
    """

    layout: LineLayout = _DEFAULT_LAYOUT
    first_line: int = 0
    has_names: bool = False
    weight_key: bytes = b""
    has_weights: bool = False
    is_undirected: bool = False
    declared_edges: int = 0
    replacements: tuple[tuple[bytes, bytes], ...] = ()
    notes: tuple[str, ...] = ()

    def prepare(self, text: bytes) -> bytes:
        """Apply the ``replacements``."""
        for old, new in self.replacements:
            text = text.replace(old, new)
        return text


def detect_file_format(file: Traversable) -> EdgeFormat:
    """Detect a file's format, reading only the start of the file.

    Raises:
        DataSetError: the file cannot be read or is not an edge list.
    """
    head = b""
    for piece in pieces_of(file, piece_bytes=HEAD_BYTES, line_bytes_max=EDGE_LINE_BYTES_MAX):
        head += piece
        if len(head) >= HEAD_BYTES:
            break
    return detect_format(path_text(file), head)


def detect_format(name: str, text: bytes) -> EdgeFormat:
    """Detect a file's format from its first complete lines, using up to ``HEAD_BYTES``.

    Raises:
        DataSetError: the file holds a graph in an unsupported format. The message names the file
            and the cause.
    """
    if len(text) > HEAD_BYTES:
        text = text[: max(text.rfind(b"\n", 0, HEAD_BYTES), text.find(b"\n"))]
    lines = [decode_line(line) for line in text.split(b"\n")]
    top = list(takewhile(lambda line: COMMENT_MARK.match(line) or _is_empty(line), lines))
    head = _FileHead(lines, len(top))
    found = _format_of(name, head)
    if head.rows and (not found.has_names or found.first_line > head.start):
        return found
    parser = EdgeParser(found.layout, has_names=True, weighted=False)
    for index, line in enumerate(top):
        if _is_row(line) and (not head.rows or parser.is_edge(found.prepare(line.encode()))):
            return _format_of(name, _FileHead(lines, index))
    return found


def _is_empty(line: str) -> bool:
    return not line.strip(" \t\r,;|\"'")


def _is_row(line: str) -> bool:
    return not (_is_empty(line) or COMMENT.match(line))


def _format_of(name: str, head: "_FileHead") -> EdgeFormat:
    comments = "\n".join(head.comments)
    declared_edges = _EDGE_COUNT_COMMENT.search(comments)
    edge_format = EdgeFormat(
        first_line=head.start, declared_edges=int(declared_edges[1]) if declared_edges else 0
    )
    if matrix := _MATRIX.match(comments.lstrip()):
        return _matrix_market_format(
            name, edge_format, head, [word.lower() for word in matrix.groups()]
        )
    edge_format, weights = _with_declared_direction(name, edge_format, comments)
    if not head.rows:
        return edge_format
    unsupported_formats.reject_unsupported(name, head.rows)
    if _ADJACENCY.search(comments):
        raise unsupported_formats.adjacency_list_error(name)
    edge_format, rows = _without_arrows(edge_format, head.rows)
    columns = edge_columns.detect_columns(name, rows, head.comments)
    return _with_columns(edge_format, columns, head, weights=weights)


class _FileHead:
    """The first lines of a file: the comments before the index ``start``, and then the rows."""

    def __init__(self, lines: Sequence[str], start: int) -> None:
        self.start: Final = start
        self.comments: Final = [line for line in lines[:start] if not _is_empty(line)]
        indices = (index for index in range(start, len(lines)) if _is_row(lines[index]))
        self.line_indices: Final = list(islice(indices, SAMPLE_ROWS))
        self.rows: Final = [lines[index].rstrip("\r") for index in self.line_indices]


def _with_declared_direction(
    name: str, edge_format: EdgeFormat, comments: str
) -> tuple[EdgeFormat, bool | None]:
    """Apply the direction that the header comments declare.

    Returns:
        The updated format, and whether the header declares weights (None if unspecified).
    """
    if konect := _KONECT.match(comments.lstrip()):
        kind, weights = konect[1].lower(), konect[2].lower()
        if kind == "bip":
            raise unsupported_formats.bipartite_error(name, "its header says bip")
        has_weights = weights.endswith("weighted") and weights != "unweighted"
        return _undirected(
            edge_format
        ) if kind == "sym" else edge_format, has_weights or weights == "positive"
    if _BIPARTITE.search(comments):
        raise unsupported_formats.bipartite_error(name, "its header says so")
    declared = _DIRECTION.search(comments)
    return (_undirected(edge_format) if declared and declared[1] else edge_format), None


def _undirected(edge_format: EdgeFormat) -> EdgeFormat:
    return replace(edge_format, is_undirected=True)


def _matrix_market_format(
    name: str, edge_format: EdgeFormat, head: _FileHead, banner: list[str]
) -> EdgeFormat:
    """Return the format of a sparse Matrix Market file; an entry is a row-to-column edge."""
    object_type, layout, values, symmetry = banner
    if (object_type, layout) != ("matrix", "coordinate"):
        raise DataSetError(
            f"{name} is a Matrix Market {object_type} in {layout} format, not a list of edges",
            hint="write it as a sparse matrix: scipy.io.mmwrite(FILE, scipy.sparse.coo_array(M))",
        )
    sizes = head.rows[0].split() if head.rows else []
    if len(sizes) != 3 or not all(map(is_count, sizes)):
        raise DataSetError(
            f"{name} lacks the size line that must follow a Matrix Market header",
            hint="fetch the file again",
        )
    if sizes[0] != sizes[1]:
        raise unsupported_formats.bipartite_error(
            name, f"a matrix of {sizes[0]} rows and {sizes[1]} columns"
        )
    return replace(
        edge_format,
        first_line=head.line_indices[0] + 1,
        has_weights=values in {"real", "integer", "double"} and symmetry != "skew-symmetric",
        is_undirected=symmetry != "general",
        declared_edges=int(sizes[2]),
    )


def _without_arrows(edge_format: EdgeFormat, rows: list[str]) -> tuple[EdgeFormat, list[str]]:
    """Replace arrows between nodes with tabs, and no-break spaces with plain spaces."""
    replacements: list[tuple[str, str]] = []
    if sum(bool(_ARROW.search(row)) for row in rows) >= max(len(rows) - 1, 1):  # except a header
        replacements.append(("->", "\t"))
    replacements += [
        (space, " ") for space in _NO_BREAK_SPACES if any(space in row for row in rows)
    ]
    for old, new in replacements:
        rows = [row.replace(old, new) for row in rows]
    pairs = tuple((old.encode(), new.encode()) for old, new in replacements)
    return replace(edge_format, replacements=pairs), rows


def _with_columns(
    edge_format: EdgeFormat, columns: EdgeColumns, head: _FileHead, *, weights: bool | None
) -> EdgeFormat:
    table, number_format = columns.table, columns.number_format
    layout = LineLayout(
        columns.source,
        columns.target,
        columns.weight,
        table.separator,
        table.quote,
        number_format.decimal_separator,
        number_format.thousands_separator,
        has_tab_cells=has_tab_cells(head.rows),
        ends_with_weight=true_fraction(len(row) == columns.weight + 1 for row in table.rows) > 0.5,
        width=table.usual_width if columns.has_names and not table.separator else 0,
    )
    first_line, notes = head.start, columns.notes
    if columns.header_rows:
        first_line = head.line_indices[columns.header_rows - 1] + 1
        may_skip_edges = columns.header_rows > 1
    else:
        may_skip_edges = any(columns.has_names or _is_row(line) for line in head.comments)
    if may_skip_edges:
        notes += (f"the edges start at line {first_line + 1:,}; the lines above it are skipped",)
    return replace(
        edge_format,
        layout=layout,
        first_line=first_line,
        has_names=columns.has_names,
        weight_key=columns.weight_key,
        has_weights=columns.has_weights and weights is not False,
        is_undirected=edge_format.is_undirected or columns.is_undirected,
        declared_edges=edge_format.declared_edges or columns.declared_edges,
        notes=notes,
    )
