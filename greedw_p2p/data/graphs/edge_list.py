"""Read edge lists as written by public data sets, spreadsheets and libraries.

The file is streamed, so only one piece of its text is in memory at a time. The format is detected
from the first lines (``edge_format.py``). If the header declares the edge count, as in SNAP and
Matrix Market files, truncation is detected.
"""

import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from importlib.resources.abc import Traversable
from itertools import accumulate
from typing import Final
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.decoding import decode_line
from greedw_p2p.data.graphs.edge_format import HEAD_BYTES, EdgeFormat, detect_format
from greedw_p2p.data.graphs.edge_lines import EdgeParser, InvalidLineError
from greedw_p2p.data.graphs.edge_rows import COMMENT, COMMENT_MARK
from greedw_p2p.data.input_files import memory_limit, stored_size
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes, count_lines, pieces_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import EDGE_LINE_BYTES_MAX, EDGE_MEMORY_BYTES, EDGES_MAX, MIB
from greedw_p2p.sizes import format_size

PIECE_BYTES: Final = 4 * MIB
_EDGES_PER_STORED_BYTE: Final = 4
"""Real compressed files stay below this, so a smaller file is not worth counting in advance."""

_SHOWN_CHARS: Final = 60
_LONE_RETURN: Final = re.compile(rb"\r(?![\r\n])")
"""A line end among those of another system. The edge after it would pass for extra columns."""

_DEFAULT_FORMAT: Final = EdgeFormat()

_EDGE_HINT: Final = (
    "each line must hold one edge, FromNodeId and ToNodeId, separated by a tab, a comma or "
    "spaces, in the same format; comments belong at the top, and begin with # and a space"
)
_WEIGHT_HINT: Final = (
    "each line must have a weight above 0 in the same column; without --weighted, weights are "
    "ignored"
)


@dataclass(frozen=True, slots=True)
class EdgeList:
    """The edges of a file, in file order.

    ``endpoints`` has shape (edges, 2): source and target. ``weights`` has shape (edges,), or (0,)
    if weights were not requested. If nodes have names, ``names`` lists them in sorted order and
    ``endpoints`` holds indices into that list.
    """

    endpoints: NDArray[np.int64]
    weights: NDArray[np.float64]
    names: tuple[str, ...]
    edge_format: EdgeFormat
    notes: tuple[str, ...]


def read_edge_list(file: Traversable, *, weighted: bool | None) -> EdgeList:
    """Read a plain or compressed edge list.

    Args:
        file: the edge list.
        weighted: whether to read weights; None reads them if the file has any.

    Raises:
        DataSetError: the file is unreadable, truncated, empty, too large or not an edge list. The
            message names the file and, if applicable, the line.
    """
    edges_max = min(EDGES_MAX, memory_limit() // EDGE_MEMORY_BYTES)
    if _EDGES_PER_STORED_BYTE * stored_size(file) > edges_max:
        # Counting is many times as fast as parsing, and needs no memory.
        for lines in accumulate(map(count_lines, _pieces(file))):
            _check_count(file, lines, edges_max)
    reader = _EdgeListReader(file, weighted, edges_max)
    reader.read_all(_pieces(file))
    return reader.result()


def _pieces(file: Traversable) -> Iterator[bytes]:
    pieces = pieces_of(file, piece_bytes=PIECE_BYTES, line_bytes_max=EDGE_LINE_BYTES_MAX)
    return (_LONE_RETURN.sub(b"\n", piece) for piece in pieces)


def _shown(line: bytes) -> str:
    return repr(decode_line(line).strip()[:_SHOWN_CHARS])


def _check_count(file: Traversable, edges: int, edges_max: int) -> None:
    if edges > edges_max:
        limit, hint = f"{edges_max:,}", "rank a part of the graph"
        if edges_max < EDGES_MAX:
            limit += f" with {format_size(memory_limit())} of memory"
            hint += ", or use a machine with more memory"
        raise DataSetError(f"{path_text(file)} has too many edges; the limit is {limit}", hint=hint)


@dataclass(slots=True)
class _EdgeListReader:
    """Incremental parser state for one edge list."""

    file: Traversable
    weighted: bool | None
    edges_max: int
    edge_format: EdgeFormat = _DEFAULT_FORMAT
    lines: int = 0
    header: bytes = b""
    """The line with the columns' names, if it could pass for an edge."""

    endpoints: list[NDArray[np.int64]] = field(default_factory=list[NDArray[np.int64]])
    weights: list[NDArray[np.float64]] = field(default_factory=list[NDArray[np.float64]])
    parser: EdgeParser = field(init=False)

    def read_all(self, pieces: Iterable[bytes]) -> None:
        """Parse all pieces of the file, each of which consists of complete lines."""
        head, has_format = b"", False
        for piece in pieces:
            if has_format:
                self._parse(piece)
                continue
            head += piece
            if len(head) >= HEAD_BYTES:
                self._parse_head(head)
                has_format = True
        if not has_format:
            self._parse_head(head)

    def result(self) -> EdgeList:
        """Check that the file is neither truncated nor empty, and return its edges."""
        notes: Notes = []
        endpoints = np.concatenate(self.endpoints) if self.endpoints else np.empty((0, 2), np.int64)
        declared_edges = self.edge_format.declared_edges
        if len(endpoints) < declared_edges:
            raise DataSetError(
                f"{path_text(self.file)} is truncated: its header declares {declared_edges:,} "
                "edges, "
                f"but it holds only {len(endpoints):,} and ends at line {self.lines:,}",
                hint="fetch the file again, or correct the edge count in its header",
            )
        if not len(endpoints):
            raise DataSetError(f"{path_text(self.file)} holds no edges", hint=_EDGE_HINT)
        if (
            len(endpoints) > 3
            and endpoints[0, 1] == len(endpoints) - 1 > endpoints[1:].max() <= endpoints[0, 0]
        ):
            notes.append(
                "the first line is read as an edge; if it holds the node and edge counts, remove it"
            )
        if comments := self.parser.comments:
            notes.append(
                f"skipped {comments:,} comment{'s' * (comments > 1)} among the edges; the first is "
                f"{_shown(self.parser.first_comment)}"
            )
        names: tuple[str, ...] = ()
        if self.edge_format.has_names:
            names, indices = self._sorted_names(notes)
            endpoints = indices[endpoints]
        return EdgeList(
            endpoints,
            np.concatenate(self.weights),
            names,
            self.edge_format,
            (*notes, *self.edge_format.notes),
        )

    def _parse_head(self, text: bytes) -> None:
        """Detect the format from the start of the file, then parse the lines after the header."""
        self.edge_format = detect_format(path_text(self.file), text)
        _check_count(self.file, self.edge_format.declared_edges, self.edges_max)
        if self.weighted is None:
            self.weighted = self.edge_format.has_weights
        self.parser = self._new_parser(weighted=self.weighted)
        self.lines = self.edge_format.first_line
        lines = text.split(b"\n", self.lines)
        header = next((line for line in reversed(lines[: self.lines]) if line.strip()), b"")
        if self.edge_format.has_names and not COMMENT.match(decode_line(header)):
            self.header = header.strip()
        self._parse(b"".join(lines[self.lines :]))

    def _parse(self, text: bytes) -> None:
        if not text:
            return
        self._refuse_header(text)
        text = self.edge_format.prepare(text)
        try:
            endpoints, weights = self.parser.parse(text)
        except InvalidLineError as error:
            line = text.split(b"\n", error.index + 1)[error.index]
            raise self._line_error(line, self.lines + error.index + 1) from None
        self.lines += text.count(b"\n") + (not text.endswith(b"\n"))
        _check_count(self.file, self.lines, self.edges_max)
        self.endpoints.append(endpoints)
        self.weights.append(weights)

    def _refuse_header(self, text: bytes) -> None:
        """Refuse the header of a further file that was appended to this one."""
        if not (self.header and self.header in text):
            return
        for number, line in enumerate(text.split(b"\n"), self.lines + 1):
            if line.removeprefix(BOM_UTF8).strip() == self.header:
                raise DataSetError(
                    f"{path_text(self.file)}, line {number:,} repeats the header: {_shown(line)}",
                    hint="delete that line; if it is an edge, give the columns other names",
                )

    def _new_parser(self, *, weighted: bool) -> EdgeParser:
        found = self.edge_format
        return EdgeParser(
            found.layout, has_names=found.has_names, weighted=weighted, weight_key=found.weight_key
        )

    def _line_error(self, line: bytes, number: int) -> DataSetError:
        """Describe an invalid line. The weight is at fault if the line is valid without it."""
        expected, hint = "edge with a weight above 0", _WEIGHT_HINT
        try:
            self._new_parser(weighted=False).parse(line)
        except InvalidLineError:
            expected, hint = "edge", _EDGE_HINT
        location = f"{path_text(self.file)}, line {number:,}"
        return DataSetError(f"{location} is not a valid {expected}: {_shown(line)}", hint=hint)

    def _sorted_names(self, notes: Notes) -> tuple[tuple[str, ...], NDArray[np.int64]]:
        """Return the sorted names, and an array that maps the parser's numbers to their indices."""
        names = self.parser.names
        try:
            decoded_names = [name.decode() for name in names]
        except UnicodeDecodeError:
            decoded_names = [decode_line(name) for name in names]
            notes.append("names that are not UTF-8 were read as Windows-1252")
        if quote := self.edge_format.layout.quote:
            decoded_names = [name.replace(2 * quote, quote) for name in decoded_names]
        # Merge the decomposed accents that macOS writes with their precomposed equivalents.
        decoded_names = [normalize("NFC", name) for name in decoded_names]
        ordered = sorted(set(decoded_names))
        if marked := next(filter(COMMENT_MARK.match, ordered), None):
            notes.append(f"names such as {marked[:_SHOWN_CHARS]!r} are nodes, not comments")
        indices = {name: index for index, name in enumerate(ordered)}
        return tuple(ordered), np.array([indices[name] for name in decoded_names], np.int64)
