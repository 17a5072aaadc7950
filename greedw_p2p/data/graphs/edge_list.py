"""Read edge lists as written by public data sets, spreadsheets and libraries.

The file is streamed, so only one piece of its text is in memory at a time. The format is detected
from the first lines (``edge_form.py``). If the header declares the edge count, as in SNAP and
Matrix Market files, truncation is detected.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from importlib.resources.abc import Traversable
from typing import Final
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.graphs.edge_form import HEAD_BYTES, EdgeForm, decoded, form_of
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes, pieces_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.kernels.edge_text import BadLine, read_edges
from greedw_p2p.kernels.name_table import NameTable
from greedw_p2p.limits import KIB, MIB

PIECE_BYTES: Final = 4 * MIB
LINE_BYTES_MAX: Final = 64 * KIB
"""Maximum line length. No comment is this long, so a longer line means that the file is binary."""

_SHOWN_CHARS: Final = 60

_UNKNOWN: Final = EdgeForm()

_HINT: Final = {
    BadLine.NO_EDGE: (
        "each line must hold one edge, FromNodeId and ToNodeId, in the same format; comments "
        "begin with #"
    ),
    BadLine.NO_WEIGHT: (
        "each line must have a weight above 0 in the same column; without --weighted, weights are "
        "ignored"
    ),
}


@dataclass(frozen=True, slots=True)
class EdgeList:
    """The edges of a file, in file order.

    ``ends`` has shape (edges, 2): source and target. ``weights`` has shape (edges,), or (0,) if
    weights were not requested. If nodes have names, ``names`` lists them in sorted order and
    ``ends`` holds indices into that list.
    """

    ends: NDArray[np.int64]
    weights: NDArray[np.float64]
    names: tuple[str, ...]
    form: EdgeForm
    notes: tuple[str, ...]


def read_edge_list(file: Traversable, *, weighted: bool | None) -> EdgeList:
    """Read a plain or compressed edge list.

    Args:
        file: the edge list.
        weighted: whether to read weights; None reads them if the file has any.

    Raises:
        DataSetError: the file is unreadable, truncated, empty or not an edge list. The message
            names the file and, if applicable, the line.
    """
    notes: Notes = []
    reading = _Reading(file, weighted)
    reading.read_all(pieces_of(file, notes, piece_bytes=PIECE_BYTES, line_bytes_max=LINE_BYTES_MAX))
    return reading.result(notes)


@dataclass(slots=True)
class _Reading:
    """Incremental parser state for one edge list."""

    file: Traversable
    weighted: bool | None
    form: EdgeForm = _UNKNOWN
    lines: int = 0
    ends: list[NDArray[np.int64]] = field(default_factory=list[NDArray[np.int64]])
    weights: list[NDArray[np.float64]] = field(default_factory=list[NDArray[np.float64]])
    names: NameTable = field(default_factory=NameTable)

    def read_all(self, pieces: Iterable[bytes]) -> None:
        """Parse all pieces of the file, each of which consists of complete lines."""
        head, has_begun = b"", False
        for piece in pieces:
            if has_begun:
                self._take(piece)
                continue
            head += piece
            if len(head) >= HEAD_BYTES:
                self._begin(head)
                has_begun = True
        if not has_begun:
            self._begin(head)

    def result(self, notes: Notes) -> EdgeList:
        """Check that the file is neither truncated nor empty, and return its edges."""
        ends = np.concatenate(self.ends) if self.ends else np.empty((0, 2), np.int64)
        announced = self.form.announced
        if len(ends) < announced:
            raise DataSetError(
                f"{path_text(self.file)} is truncated: its header declares {announced:,} edges, "
                f"but it holds only {len(ends):,} and ends at line {self.lines:,}",
                hint="fetch the file again, or correct the edge count in its header",
            )
        if not len(ends):
            raise DataSetError(
                f"{path_text(self.file)} holds no edges", hint=_HINT[BadLine.NO_EDGE]
            )
        if len(ends) > 3 and ends[0, 1] == len(ends) - 1 > ends[1:].max() <= ends[0, 0]:
            notes.append(
                "the first line is read as an edge; if it holds the node and edge counts, remove it"
            )
        names: tuple[str, ...] = ()
        if self.form.has_names:
            names, places = self._sorted_names(notes)
            ends = places[ends]
        return EdgeList(
            ends, np.concatenate(self.weights), names, self.form, (*notes, *self.form.notes)
        )

    def _begin(self, text: bytes) -> None:
        """Detect the format from the start of the file, then parse the lines after the header."""
        self.form = form_of(path_text(self.file), text)
        if self.weighted is None:
            self.weighted = self.form.has_weights
        at = 0
        for _ in range(self.form.first_line):
            at = text.find(b"\n", at) + 1
        self.lines = self.form.first_line
        self._take(text[at:])

    def _take(self, text: bytes) -> None:
        if not text:
            return
        form = self.form
        for old, new in form.replaced:
            text = text.replace(old, new)
        characters = np.frombuffer(text, np.uint8)
        rows = int(np.count_nonzero(characters == ord("\n"))) + 1
        ends = np.empty((rows, 2), np.int64)
        stops = np.empty((rows if form.has_names else 0, 2), np.int64)
        weights = np.empty(rows if self.weighted else 0, np.float64)
        edges, lines, fault = read_edges(
            characters, form.layout, ends, stops, weights, form.weight_key
        )
        self.lines += lines
        if fault is not BadLine.NONE:
            shown = text.split(b"\n", lines)[lines - 1].decode(errors="replace").strip()
            what = "edge" if fault is BadLine.NO_EDGE else "edge with a weight above 0"
            where = f"{path_text(self.file)}, line {self.lines:,}"
            raise DataSetError(
                f"{where} is not a valid {what}: {shown[:_SHOWN_CHARS]!r}",
                hint=_HINT[fault],
            )
        if form.has_names:
            self.names.number(characters, ends[:edges], stops[:edges])
        self.ends.append(ends[:edges])
        self.weights.append(weights[:edges])

    def _sorted_names(self, notes: Notes) -> tuple[tuple[str, ...], NDArray[np.int64]]:
        """Return the sorted names, and an array that maps name table ids to sorted indices."""
        names = self.names.names()
        try:
            found = [name.decode() for name in names]
        except UnicodeDecodeError:
            found = [decoded(name) for name in names]
            notes.append("names that are not UTF-8 were read as Windows-1252")
        if quote := self.form.quote:
            found = [name.replace(2 * quote, quote) for name in found]
        # Merge the decomposed accents that macOS writes with their precomposed equivalents.
        found = [normalize("NFC", name) for name in found]
        ordered = sorted(set(found))
        places = {name: place for place, name in enumerate(ordered)}
        return tuple(ordered), np.array([places[name] for name in found], np.int64)
