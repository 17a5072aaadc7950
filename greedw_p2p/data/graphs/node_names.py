"""Read node names. Line i + 1 names node i, unless the file has a column of node ids."""

import re
from collections.abc import Iterable, Iterator, Sequence
from importlib import resources
from importlib.resources.abc import Traversable
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_p2p.data.language.columns import HEADER_SEARCH_ROWS, is_blank, normalize_column_name
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes, malformed
from greedw_p2p.data.table import ONE_COLUMN, Row, Table
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import MIB

EMBEDDED_GRAPH_DIR: Final = "stdlib-imports"
"""The directory of the embedded graph: ``edges.gz``, and ``nodes.gz`` with the node names."""

_ID_HEADERS: Final = ("id", "node id", "nodeid", "node", "vertex", "index")
_NAME_HEADERS: Final = ("label", "name", "names", "node name", "title", "node label")
_SINGLE_COLUMN_HEADERS: Final = ("name", "names", "label", "node name")
"""Headers recognized in a single-column file. Other headers, such as "title", could name a node."""

_ID: Final = re.compile(r"(\d{1,19})(?:\.0*)?", re.ASCII)
_SHOWN_CHARS: Final = 60
_UNNAMED_IDS_MAX: Final = 16 * MIB
"""Maximum number of ids below the highest id that have no name. Each one costs 8 bytes."""


def read_names(path: str, notes: Notes | None = None) -> tuple[str, ...]:
    """Read a file of node names, or the embedded graph's names if ``path`` is empty.

    Args:
        path: the file. If it has an id column, that column assigns the names to nodes.
        notes: receives notes for the user on how the file was interpreted.

    Raises:
        DataSetError: the file is unreadable, is not text, or names a node twice.
    """
    file: Traversable = Path(path)
    if not path:
        file = resources.files("greedw_p2p.data") / EMBEDDED_GRAPH_DIR / "nodes.gz"
    notes = [] if notes is None else notes
    table = Table(file, notes)
    columns = _detect_columns(table, notes)
    if columns is not None:
        return _names_by_id(table, table.rows(), *columns, notes)
    table.set_separator(ONE_COLUMN)
    if _has_leading_ids(table):
        notes.append("each line holds a node id followed by the node's name")
        return _names_by_id(table, _split_at_whitespace(table), 0, 1, 0, notes)
    names: list[str] = []
    first = 1
    for number, (name,) in table.rows():
        if not names and normalize_column_name(name) in _SINGLE_COLUMN_HEADERS:
            notes.append(
                f"line {number:,}, {name.strip()!r}, is read as a header, not as a node name"
            )
            first = number + 1
            continue
        names += [""] * (number - first - len(names))  # lines without a name
        names.append(" ".join(name.split("\t")).strip())
    names += [""] * (table.lines + 1 - first - len(names))
    return tuple(names)


def name_of(names: Sequence[str], node: int) -> str:
    """Return a node's name.

    Raises:
        DataSetError: the id is out of range, so the names belong to a different graph.
    """
    if node >= len(names):
        raise DataSetError(
            f"there are names for nodes 0 to {len(names) - 1:,}, but none for node {node:,}",
            hint=(
                "line i + 1 of the names file must hold the name of node i, or a column called id "
                "must give the node of each name"
            ),
        )
    return names[node]


def _detect_columns(table: Table, notes: Notes) -> tuple[int, int, int] | None:
    """Return the id column, the name column and the header's line number (0 if none).

    Return None if the table has no id column.
    """
    if table.separator == ONE_COLUMN:
        return None
    for number, row in islice(table.rows(), HEADER_SEARCH_ROWS):
        header = [normalize_column_name(cell) for cell in row]
        ids = next((header.index(name) for name in _ID_HEADERS if name in header), None)
        names = next((header.index(name) for name in _NAME_HEADERS if name in header), None)
        if ids is not None and names is not None:
            if number > next(table.rows())[0]:
                notes.append(f"line {number:,} is the header; the lines above it are ignored")
            return ids, names, number
    for column in (0, 1):
        parsed_ids = [_parse_id(row[column]) if len(row) > 1 else -1 for _, row in table.rows()]
        valid_ids = [node for node in parsed_ids if node >= 0]
        # A majority is enough: ``_names_by_id`` reports the first line without an id.
        if 2 * len(valid_ids) > len(parsed_ids) and len(set(valid_ids)) == len(valid_ids):
            notes.append(
                f"column {column + 1} holds the node ids, and the other column their names"
            )
            return column, 1 - column, 0
    return None


def _has_leading_ids(table: Table) -> bool:
    """Return whether each line holds a unique id, whitespace and a name."""
    seen_ids = set[int]()
    for count, (_, row) in enumerate(_split_at_whitespace(table), 1):
        seen_ids.add(_parse_id(row[0]))
        if len(row) < 2 or -1 in seen_ids or len(seen_ids) < count:
            return False
    return len(seen_ids) > 1


def _split_at_whitespace(table: Table) -> Iterator[Row]:
    return ((number, row[0].split(None, 1)) for number, row in table.rows())


def _names_by_id(
    table: Table,
    rows: Iterable[Row],
    id_column: int,
    name_column: int,
    header_line: int,
    notes: Notes,
) -> tuple[str, ...]:
    """Return the names, indexed by node id, from a table with an id column."""
    name_by_id: dict[int, str] = {}
    for number, row in rows:
        if number <= header_line or is_blank(row):
            continue
        node = _parse_id(row[id_column]) if len(row) > max(id_column, name_column) else -1
        if node < 0:
            reason = f"expected an integer node id and a name: {' '.join(row)[:_SHOWN_CHARS]!r}"
            raise malformed(table.file, number, reason, "use the node ids of the graph")
        if node in name_by_id:
            raise malformed(table.file, number, f"node {node} already has a name")
        name_by_id[node] = row[name_column].strip()
    highest = max(name_by_id, default=-1)
    if highest > len(name_by_id) + _UNNAMED_IDS_MAX:
        raise DataSetError(
            f"{path_text(table.file)} has {len(name_by_id):,} names for nodes up to {highest:,}",
            hint="number the nodes consecutively from 0, both here and in the graph",
        )
    if missing := highest + 1 - len(name_by_id):
        notes.append(f"{missing:,} nodes up to {highest:,} have no name")
    return tuple(name_by_id.get(node, "") for node in range(highest + 1))


def _parse_id(text: str) -> int:
    """Parse an integer id, to which spreadsheets may append .0; return -1 if invalid."""
    found = _ID.fullmatch(text.strip())
    return int(found[1]) if found else -1
