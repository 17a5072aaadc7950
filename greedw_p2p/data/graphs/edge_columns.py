"""Detect the source, target and weight columns of an edge list from a sample of rows."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from greedw_p2p.data.graphs.edge_rows import (
    BLANKS,
    NUMERALS,
    SEPARATORS,
    EdgeTable,
    Numerals,
    Row,
    is_id,
    is_like_a_number,
    number_of,
    share,
    table_of,
)
from greedw_p2p.data.graphs.foreign_graphs import adjacency_list, has_neighbours, is_adjacency_list
from greedw_p2p.errors import DataSetError

_PAIRS: Final = (
    ("source", "target"),
    ("src", "dst"),
    ("src", "dest"),
    ("src", "tgt"),
    ("source", "destination"),
    ("from", "to"),
    ("start", "end"),
    ("origin", "destination"),
    ("subject", "object"),
    ("citing", "cited"),
    ("follower", "followee"),
    ("follower", "followed"),
    ("sender", "receiver"),
    ("sender", "recipient"),
    ("parent", "child"),
    ("node1", "node2"),
    ("nodea", "nodeb"),
    ("id1", "id2"),
    ("quelle", "ziel"),
    ("von", "nach"),
    ("origen", "destino"),
    ("origem", "destino"),
)
"""Known (source, target) header names, ignoring case, punctuation and affixes such as "id"."""

_OF_NODES: Final = re.compile(r"(?:node|vertex|id|name|label)+$|^(?:node|vertex|id)(?=[a-z]{2})")
_WEIGHTS: Final = frozenset(
    {"weight", "weights", "w", "value", "strength", "gewicht", "poids", "peso"}
)
_ROW_NUMBERS: Final = frozenset({"", "unnamed0", "index"})

_DICTIONARY: Final = re.compile(r"[\s,;|]+\{.*\}\s*$")
_WEIGHT_ENTRY: Final = re.compile(r"""(['"]weight['"]\s*:)\s*[0-9]""")
_REMARK: Final = re.compile(r"\s+(?:#|//).*$")

_SHOWN_CHARS: Final = 40
_TITLE_ROWS: Final = 10
"""Number of leading rows searched for the header, which may follow a title."""

_TIMES_FROM: Final = 10**8
"""A column with no weight header holds Unix timestamps if all values are at least this large."""


@dataclass(frozen=True, slots=True)
class EdgeColumns:
    """The detected columns of an edge list, and other properties inferred from its rows."""

    table: EdgeTable
    source: int = 0
    target: int = 1
    weight: int = 2
    numerals: Numerals = NUMERALS[0]
    heading_rows: int = 0
    has_names: bool = False
    has_weights: bool = False
    weight_key: bytes = b""
    is_undirected: bool = False
    announced: int = 0
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Body:
    """A table without its header rows. ``names`` holds the column names, if there are any."""

    table: EdgeTable
    names: Sequence[str] = ()
    source: int = 0
    target: int = 1
    heading_rows: int = 0
    announced: int = 0
    notes: tuple[str, ...] = ()

    def share_of_numbers(self, numerals: Numerals) -> float:
        """Return the fraction of rows in which both source and target are numeric ids."""
        ends = [self.table.column(self.source), self.table.column(self.target)]
        if numerals.group:
            # Thousands separators in only one column suggest an adjacency list: 1<TAB>200,300.
            grouped = {any(numerals.group in field for field in column) for column in ends}
            if len(grouped) == 2:
                return 0.0
        return share(
            is_id(one, numerals) and is_id(two, numerals) for one, two in zip(*ends, strict=True)
        )


def columns_of(name: str, rows: Sequence[str], comments: Sequence[str]) -> EdgeColumns:
    """Detect the columns from a file's first rows and the comments that precede them.

    Raises:
        DataSetError: the rows are not an edge list. The message names the file and the cause.
    """
    entries = [match for row in rows if (match := _DICTIONARY.search(row))]
    keys = {entry[1] if (entry := _WEIGHT_ENTRY.search(one[0])) else "" for one in entries}
    key = keys.pop().encode() if len(keys) == 1 else b""
    rows = [_DICTIONARY.sub("", row) for row in rows]
    plain = [_REMARK.sub("", row) for row in rows]
    few = rows if len(rows) <= _TITLE_ROWS else ()
    if few and any(_heading(table_of(few, one).rows)[0] == len(few) for one in SEPARATORS):
        return EdgeColumns(table_of(rows, BLANKS), heading_rows=len(rows))  # header only
    found = _with_numbers(name, plain, comments) or _with_names(name, rows, comments)
    if found is None:
        if is_adjacency_list(plain):
            raise adjacency_list(name)
        return EdgeColumns(table_of(rows, BLANKS))  # the reader reports the invalid line
    columns = _with_direction(name, found)
    return replace(columns, weight_key=key, has_weights=True) if key else columns


# -- nodes ---------------------------------------------------------------------------------------


def _with_numbers(name: str, rows: Sequence[str], comments: Sequence[str]) -> EdgeColumns | None:
    """Return the columns if most rows have two numeric node ids, otherwise None."""
    best, chosen = 0.0, None
    for separator in _separators(rows):
        body = _body_of(table_of(rows, separator), comments)
        for numerals in NUMERALS:
            found = body.share_of_numbers(numerals)
            weights = _weight_of(body, numerals)
            # If two number formats parse the ids, prefer the one that also parses the weights.
            score = found + (0.1 * found if weights[1] else 0.0)
            if found > 0.5 and score > best + 1e-9:
                best, chosen = score, (body, numerals, found, weights)
            if score >= 1 and (weights[1] or body.table.widths == {2}):
                break
        if best >= 1:
            break
    if chosen is None:
        return None
    body, numerals, found, (weight, has_weights) = chosen
    count = len(body.table.rows)
    wrong = round((1 - found) * count)
    if (wrong and is_adjacency_list(rows)) or (not body.names and has_neighbours(body.table.rows)):
        raise adjacency_list(name)
    if wrong >= max(3, count / 20):
        return None  # the nodes have names, some of which are numeric
    notes = body.notes
    if numerals.group:
        for place in (body.source, weight):
            grouped = (field for field in body.table.column(place) if numerals.group in field)
            if one := next(grouped, ""):
                notes += (f"{one} is read as {number_of(one, numerals)}",)
    elif thousands := [one for one in body.table.column(body.source) if one.endswith(".000")]:
        notes += (f"{thousands[0]} is read as {thousands[0][:-4]}",)
    return EdgeColumns(
        body.table,
        body.source,
        body.target,
        weight,
        numerals,
        body.heading_rows,
        has_weights=has_weights,
        announced=body.announced,
        notes=notes,
    )


def _with_names(name: str, rows: Sequence[str], comments: Sequence[str]) -> EdgeColumns | None:
    """Return the columns if the rows have two node names each, otherwise None."""
    for separator in (*SEPARATORS[1:-1], BLANKS):
        body = _body_of(table_of(rows, separator), comments)
        table = body.table
        width, _ = Counter(map(len, table.rows)).most_common(1)[0]
        ends = [table.column(body.source), table.column(body.target)]
        pairs = zip(table.rows, *ends, strict=True)
        right = [len(row) == width and bool(one and other) for row, one, other in pairs]
        wrong = right.count(False)
        # Tolerate up to two irregular rows, since the reader reports a missing node. Tolerate none
        # with whitespace separators: the reader would silently split a two-word name.
        if width < 2 or 2 * wrong >= len(right) or wrong > (0 if separator == BLANKS else 2):
            continue
        if max(table.widths) > width and is_adjacency_list(rows[body.heading_rows :]):
            raise adjacency_list(name)
        numbers = [share(map(is_like_a_number, column)) for column in ends]
        if sorted(numbers) == [0.0, 1.0] and len(table.rows) > 1:
            raise DataSetError(
                f"{name} has numbers in one column and names in the other: it is a table of names "
                "or a bipartite graph, not a list of edges",
                hint=(
                    "each line must hold a source and a target node, either both numbers or both "
                    "names"
                ),
            )
        weight, has_weights = _weight_of(body, NUMERALS[0])
        numerals = NUMERALS[0]
        if not has_weights and _weight_of(body, NUMERALS[-1])[1]:
            numerals, has_weights = NUMERALS[-1], True
        notes = (*body.notes, "nodes have names")
        if not body.names:
            # Report the first edge, so that the user notices if it is an unrecognized header.
            first = " to ".join(repr(column[0][:_SHOWN_CHARS]) for column in ends)
            notes = (*body.notes, f"nodes have names; the first edge is from {first}")
        return EdgeColumns(
            table,
            body.source,
            body.target,
            weight,
            numerals,
            body.heading_rows,
            has_names=True,
            has_weights=has_weights,
            notes=notes,
        )
    return None


def _separators(rows: Sequence[str]) -> Sequence[str]:
    """Return the candidate separators, most likely first.

    Whitespace is excluded if spaces group thousands: 1 000<TAB>2 000 has two fields, not four.
    """
    spaced = re.compile(r"\s*\d{1,3}(?: \d{3})+\s*\t\s*\d{1,3}(?: \d{3})+\s*(?:\t.*)?")
    is_spaced = 2 * sum(bool(spaced.fullmatch(row)) for row in rows) >= len(rows)
    return SEPARATORS[1:] if is_spaced else SEPARATORS


# -- headers and row numbers ---------------------------------------------------------------------


def _body_of(table: EdgeTable, comments: Sequence[str]) -> _Body:
    """Strip the rows before the first edge, and locate the source and target columns."""
    rows = table.rows
    heading_rows, names = _heading(rows)
    body = EdgeTable(table.separator, table.quote, rows[heading_rows:])
    width = max(map(len, body.rows), default=0)
    if names and len(names) == width - 1:
        names = ["", *names]  # R writes no header for the column of row names
    if not names:
        names = _heading_in(comments, width, table)
    body_of = _Body(body, names, heading_rows=heading_rows)
    ends = _ends_by(names)
    if ends is not None:
        return replace(body_of, source=ends[0], target=ends[1])
    if names and _plain(names[0]) in _ROW_NUMBERS and width > 2:
        return replace(body_of, source=1, target=2)
    if names:
        return body_of
    if _is_size_line(rows):
        return replace(
            body_of,
            table=EdgeTable(table.separator, table.quote, rows[1:]),
            heading_rows=1,
            announced=int(rows[0][2]),
            notes=("the first line holds the matrix size and is skipped",),
        )
    return _without_row_numbers(body_of)


def _heading(rows: Sequence[Row]) -> tuple[int, Row]:
    """Return the number of rows before the first edge, and the column names, if any."""
    for place, row in enumerate(rows[:_TITLE_ROWS]):
        if (ends := _ends_by(row)) is not None:
            # A name that recurs in later rows is a node, not a column: node1 node2, node2 node3.
            later = {field for other in rows[place + 1 :] for field in other}
            return (0, []) if later & {row[end] for end in ends} else (place + 1, row)
    first, others = rows[0], rows[1:]
    if first[0] == "" and first[1:] == [str(number) for number in range(len(first) - 1)]:
        return 1, first  # pandas' header for unnamed columns
    if any(map(is_like_a_number, first)) or not any(first):
        return 0, []
    columns = zip(*(row[: len(first)] for row in others if len(row) >= len(first)), strict=False)
    has_numbers = any(share(map(is_like_a_number, column)) > 0.5 for column in columns)
    return (1, first) if has_numbers else (0, [])


def _heading_in(comments: Sequence[str], width: int, table: EdgeTable) -> Row:
    """Return the column names from the last comment that is a header of ``width`` columns."""
    for comment in reversed(comments):
        text = comment.strip().lstrip("#%/").strip()
        for separator in (table.separator, BLANKS):
            names = table_of([text], separator).rows[0]
            if len(names) == width and _ends_by(names) is not None:
                return names
    return []


def _plain(name: str) -> str:
    return re.sub(r"[\W_]", "", name.casefold())


def _ends_by(names: Sequence[str]) -> tuple[int, int] | None:
    """Return the source and target column indices, or None if the names are not recognized."""
    plain = [_plain(name) for name in names]
    short = [_OF_NODES.sub("", name) or name for name in plain]
    for known in (plain, short):
        for source, target in _PAIRS:
            if source in known and target in known:
                return known.index(source), known.index(target)
        if "head" in known and "tail" in known:  # conventions differ, so use the column order
            first, second = sorted((known.index("head"), known.index("tail")))
            return first, second
    return None


def _is_size_line(rows: Sequence[Row]) -> bool:
    """Return whether the first row is the size line of a Matrix Market file with no banner."""
    if len(rows) < 2 or len(rows[0]) != 3 or {len(row) for row in rows[1:]} != {2}:
        return False
    return all(field.isdigit() for field in rows[0]) and int(rows[0][2]) >= len(rows) - 1


def _without_row_numbers(body: _Body) -> _Body:
    """Skip the first column if it holds row numbers, as pandas writes them."""
    if min(body.table.widths) < 3 or not _counts_up(body.table.column(0)):
        return body
    ones, others = body.table.column(1), body.table.column(2)
    shifted = replace(
        body, source=1, target=2, notes=("the first column holds row numbers and is skipped",)
    )
    if not any(map(is_like_a_number, (*ones, *others))):
        return shifted  # a row number followed by two names
    are_alike = {"." in one for one in ones} == {"." in other for other in others}
    if not are_alike or not all(map(is_id, (*ones, *others))):
        return body
    # The rows could also be source, target and weight, with one edge per source. Unlike weights,
    # node ids occur in both of the other columns, and some repeat within a column.
    one, other = set(ones), set(others)
    is_shared = 2 * len(one & other) >= min(len(one), len(other))
    if len(one) < len(ones) and len(other) > 2 and is_shared and not _counts_up(ones, most=2):
        return shifted
    note = "the first column counts up by one: if it holds row numbers, remove it"
    return replace(body, notes=(note,))


def _counts_up(fields: Sequence[str], most: int = 1) -> bool:
    """Return whether the fields are consecutive integers that start at ``most`` or below."""
    if len(fields) < 3 or not all(field.isdigit() for field in fields) or int(fields[0]) > most:
        return False
    return all(int(field) == int(fields[0]) + place for place, field in enumerate(fields))


# -- weights and direction -----------------------------------------------------------------------


def _weight_of(body: _Body, numerals: Numerals) -> tuple[int, bool]:
    """Return the index of the candidate weight column, and whether it holds weights."""
    names = [_plain(name) for name in body.names]
    called = [place for place, name in enumerate(names) if name in _WEIGHTS]
    place = called[0] if called else max(body.source, body.target) + 1
    values = [number_of(field.lstrip("-"), numerals) for field in body.table.column(place)]
    numbers = [value for value in values if value is not None]
    are_times = not called and min(numbers, default=0) >= _TIMES_FROM
    has_weights = len(numbers) == len(values) and not are_times and (bool(called) or not names)
    return place, has_weights


def _with_direction(name: str, columns: EdgeColumns) -> EdgeColumns:
    """Apply a column that marks each edge as directed or undirected, as Gephi writes it."""
    for place in range(min(columns.table.widths)):
        told = {field.casefold() for field in columns.table.column(place)}
        if told == {"undirected"}:
            return replace(columns, is_undirected=True)
        if told == {"directed", "undirected"}:
            raise DataSetError(
                f"{name} mixes directed and undirected edges",
                hint=(
                    "list each undirected edge twice, once per direction, and remove the "
                    "direction column"
                ),
            )
    return columns
