"""Detect the source, target and weight columns of an edge list from a sample of rows."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from statistics import mode
from typing import Final

from greedw_p2p.data.graphs.edge_rows import (
    NUMBER_FORMATS,
    SEPARATORS,
    WHITESPACE,
    EdgeTable,
    NumberSyntax,
    Row,
    has_tab_cells,
    is_count,
    is_id,
    is_numeric,
    parse_number,
    split_table,
    true_fraction,
)
from greedw_p2p.data.graphs.unsupported_formats import (
    adjacency_list_error,
    is_adjacency_list,
    is_adjacency_table,
)
from greedw_p2p.errors import DataSetError

_ENDPOINT_HEADERS: Final = (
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

_NODE_AFFIXES: Final = re.compile(
    r"(?:node|vertex|id|name|label)+$|^(?:node|vertex|id)(?=[a-z]{2})"
)
_WEIGHT_HEADERS: Final = frozenset(
    {"weight", "weights", "w", "value", "strength", "gewicht", "poids", "peso"}
)
_ROW_NUMBER_HEADERS: Final = frozenset({"", "unnamed0", "index"})

# A search that could start anywhere in a run of blanks would take quadratic time.
_DICTIONARY_START: Final = re.compile(r"(?<![\s,;|])[\s,;|]++\{")
_WEIGHT_ENTRY: Final = re.compile(r"""(['"]weight['"]\s*:)\s*[0-9]""")
_TRAILING_COMMENT: Final = re.compile(r"(?<!\s)\s++(?:#|//).*$")
_SPACED_NUMBER: Final = re.compile(r"\d{1,3}(?: \d{3})+(?:[.,]\d+)?")

_OTHER_SEPARATOR: Final = re.compile(r"[|→↔]|--|[-=]>|:\s|\s[-\u2013\u2014]\s++[^\W\d]")
"""Spaces would split rows with these separators at the wrong places, so they are no edges."""

_STRAY_PUNCTUATION: Final = re.compile(
    r"^[!-/:-@\[-`{-~\u2010-\u2027\u2190-\u21ff\u27f0-\u27ff]++$|[:;,=]$|^[(\[{<][^)\]}>]*+$"
)
"""A field of punctuation, or with a separator at its end or an open bracket at its start. If most
rows have such a node, they are in another notation: ``Ann > Bob``, ``a b;`` or ``(4, 3)``."""

_COLUMNS_MAX: Final = 4
"""A source, a target, a weight and a time. A wider table needs a header that names its nodes."""

_SHOWN_CHARS: Final = 40
_HEADER_CHARS: Final = 64
"""More than any known header has. The search for affixes is quadratic in a name's length."""

_HEADER_SEARCH_ROWS: Final = 10
"""Number of leading rows searched for the header, which may follow a title."""

_TIMESTAMP_MIN: Final = 10**8
"""A column with no weight header holds Unix timestamps if all values are at least this large."""


@dataclass(frozen=True, slots=True)
class EdgeColumns:
    """The detected columns of an edge list, and other properties inferred from its rows.

    ``is_doubtful`` marks what may be a table of other data: its header names no source and target,
    and it has unused columns, a column of row ids, or no node that is both a source and a target.
    """

    table: EdgeTable
    names: Sequence[str] = ()
    source: int = 0
    target: int = 1
    weight: int = 2
    number_format: NumberSyntax = NUMBER_FORMATS[0]
    header_rows: int = 0
    has_names: bool = False
    has_weights: bool = False
    weight_key: bytes = b""
    is_undirected: bool = False
    is_doubtful: bool = False
    declared_edges: int = 0
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _TableBody:
    """A table without its header rows. ``names`` holds the column names, if there are any."""

    table: EdgeTable
    names: Sequence[str] = ()
    source: int = 0
    target: int = 1
    header_rows: int = 0
    declared_edges: int = 0
    notes: tuple[str, ...] = ()

    def numeric_id_fraction(self, number_format: NumberSyntax) -> float:
        """Return the fraction of rows in which both source and target are numeric ids."""
        endpoints = [self.table.column(self.source), self.table.column(self.target)]
        if number_format.thousands_separator:
            # Thousands separators in only one column suggest an adjacency list: 1<TAB>200,300.
            grouped = {
                any(number_format.thousands_separator in field for field in column)
                for column in endpoints
            }
            if len(grouped) == 2:
                return 0.0
        return true_fraction(
            is_id(one, number_format) and is_id(two, number_format)
            for one, two in zip(*endpoints, strict=True)
        )


def detect_columns(name: str, rows: Sequence[str], comments: Sequence[str]) -> EdgeColumns:
    """Detect the columns from a file's first rows and the comments that precede them.

    Raises:
        DataSetError: the rows are not an edge list. The message names the file and the cause.
    """
    parts = list(map(_split_dictionary, rows))
    entries = [dictionary for _, dictionary in parts if dictionary]
    keys = {entry[1] if (entry := _WEIGHT_ENTRY.search(one)) else "" for one in entries}
    key = keys.pop().encode() if len(keys) == 1 else b""
    rows = [row for row, _ in parts]
    # Disabled edges such as "#1 2" must not turn numeric ids into names.
    uncommented_rows = [_TRAILING_COMMENT.sub("", row).lstrip("#%/") or row for row in rows]
    short_sample = rows if len(rows) <= _HEADER_SEARCH_ROWS else ()
    if short_sample and any(
        _find_header(split_table(short_sample, one).rows)[0] == len(short_sample)
        for one in SEPARATORS
    ):
        return EdgeColumns(split_table(rows, WHITESPACE), header_rows=len(rows))  # header only
    detected = _detect_numeric_ids(name, uncommented_rows, comments) or _detect_named_nodes(
        name, rows, comments
    )
    if detected is None:
        if is_adjacency_list(uncommented_rows):
            raise adjacency_list_error(name)
        return EdgeColumns(split_table(rows, WHITESPACE))  # the parser reports the invalid line
    columns = _with_unused_columns(name, _with_direction(name, detected), uncommented_rows)
    return replace(columns, weight_key=key, has_weights=True) if key else columns


def _split_dictionary(row: str) -> tuple[str, str]:
    """Split a row before the attributes that networkx writes at its end, if it has any."""
    start = _DICTIONARY_START.search(row) if row.rstrip().endswith("}") else None
    return (row, "") if start is None else (row[: start.start()], row[start.start() :])


# -- nodes ---------------------------------------------------------------------------------------


def _detect_numeric_ids(
    name: str, rows: Sequence[str], comments: Sequence[str]
) -> EdgeColumns | None:
    """Return the columns if most rows have two numeric node ids, otherwise None."""
    best_score, best_candidate = 0.0, None
    for separator in _separators(rows):
        body = _strip_header(split_table(rows, separator), comments)
        for number_format in NUMBER_FORMATS:
            id_fraction = body.numeric_id_fraction(number_format)
            weights = _weight_column(body, number_format)
            # If two number formats parse the ids, prefer the one that parses more weights.
            score = id_fraction * (1 + 0.1 * _parsed_fraction(body, weights[0], number_format))
            if id_fraction > 0.5 and score > best_score + 1e-9:
                best_score, best_candidate = score, (body, number_format, id_fraction, weights)
            if score >= 1 and (weights[1] or body.table.widths == {2}):
                break
        if best_score >= 1:
            break
    if best_candidate is None:
        return None
    body, number_format, id_fraction, (weight, has_weights) = best_candidate
    count = len(body.table.rows)
    invalid_rows = round((1 - id_fraction) * count)
    if (invalid_rows and is_adjacency_list(rows)) or (
        not body.names and is_adjacency_table(body.table.rows)
    ):
        raise adjacency_list_error(name)
    if invalid_rows >= max(3, count / 20):
        return None  # the nodes have names, some of which are numeric
    notes = body.notes
    if number_format.thousands_separator:
        for index in (body.source, weight):
            notes += _number_note(body, index, number_format, number_format.thousands_separator)
    elif thousands := [one for one in body.table.column(body.source) if one.endswith(".000")]:
        notes += (f"{thousands[0]} is read as {thousands[0][:-4]}",)
    return EdgeColumns(
        body.table,
        body.names,
        body.source,
        body.target,
        weight,
        number_format,
        body.header_rows,
        has_weights=has_weights,
        declared_edges=body.declared_edges,
        notes=notes,
    )


def _detect_named_nodes(
    name: str, rows: Sequence[str], comments: Sequence[str]
) -> EdgeColumns | None:
    """Return the columns if the rows have two node names each, otherwise None."""
    for separator in (*SEPARATORS[1:], WHITESPACE):
        body = _strip_header(split_table(rows, separator), comments)
        if separator == WHITESPACE and all(map(_OTHER_SEPARATOR.search, rows[body.header_rows :])):
            return None
        table = body.table
        width = table.usual_width
        endpoints = [table.column(body.source), table.column(body.target)]
        pairs = zip(table.rows, *endpoints, strict=True)
        valid = [len(row) == width and bool(one and other) for row, one, other in pairs]
        invalid_rows = valid.count(False)
        # Tolerate up to two irregular rows, since the parser later reports any row that lacks a
        # node. Tolerate none with whitespace separators: the parser would silently split a
        # two-word name.
        if (
            width < 2
            or 2 * invalid_rows >= len(valid)
            or invalid_rows > (0 if separator == WHITESPACE else 2)
        ):
            continue
        if _is_other_notation(body):
            return None
        if max(table.widths) > width and is_adjacency_list(rows[body.header_rows :]):
            raise adjacency_list_error(name)
        numeric_fractions = [true_fraction(map(is_numeric, column)) for column in endpoints]
        if sorted(numeric_fractions) == [0.0, 1.0] and len(table.rows) > 1:
            raise DataSetError(
                f"{name} has numbers in one column and names in the other: it is a table of names "
                "or a bipartite graph, not a list of edges",
                hint=(
                    "each line must hold a source and a target node, either both numbers or both "
                    "names"
                ),
            )
        number_format = _weight_format(body)
        weight, has_weights = _weight_column(body, number_format)
        notes = (*body.notes, "nodes have names")
        if not body.names:
            # Report the first edge, so that the user notices if it is an unrecognized header.
            first = " to ".join(repr(column[0][:_SHOWN_CHARS]) for column in endpoints)
            notes = (*body.notes, f"nodes have names; the first edge is from {first}")
        if has_weights:
            notes += _number_note(body, weight, number_format, ",")
        return EdgeColumns(
            table,
            body.names,
            body.source,
            body.target,
            weight,
            number_format,
            body.header_rows,
            has_names=True,
            has_weights=has_weights,
            notes=notes,
        )
    return None


def _is_other_notation(body: _TableBody) -> bool:
    """Return whether most nodes have stray punctuation, or a relation stands between the nodes."""
    sources, targets = body.table.column(body.source), body.table.column(body.target)
    nodes = set(sources) - {""}
    later = (one for one in body.table.column(body.target + 1) if not is_numeric(one))
    if not body.names and nodes.isdisjoint(targets) and not nodes.isdisjoint(later):
        return True
    pairs = zip(sources, targets, strict=True)
    return true_fraction(any(map(_STRAY_PUNCTUATION.search, pair)) for pair in pairs) > 0.5


def _separators(rows: Sequence[str]) -> Sequence[str]:
    """Return the candidate separators, most likely first.

    Whitespace is excluded if spaces group thousands: 1 000<TAB>2 000 has two fields, not four.
    """
    spaced = re.compile(r"\s*\d{1,3}(?: \d{3})+[^\S\t]*+\t\s*+\d{1,3}(?: \d{3})+\s*(?:\t.*)?")
    is_spaced = 2 * sum(bool(spaced.fullmatch(row)) for row in rows) >= len(rows)
    cells = (cell.strip() for row in rows for cell in row.split("\t"))
    is_spaced |= has_tab_cells(rows) and any(map(_SPACED_NUMBER.fullmatch, cells))
    return SEPARATORS[1:] if is_spaced else SEPARATORS


# -- headers and row numbers ---------------------------------------------------------------------


def has_edge_header(rows: Sequence[str]) -> bool:
    """Return whether the reader finds a header that names the source and the target."""
    for separator in SEPARATORS:
        _, names = _find_header(split_table(rows, separator).rows)
        is_prose = separator == WHITESPACE and len(names) > 3  # it goes from here to there
        if _endpoint_columns(names) is not None and not is_prose:
            return True
    return False


def _strip_header(table: EdgeTable, comments: Sequence[str]) -> _TableBody:
    """Strip the rows before the first edge, and locate the source and target columns."""
    rows = table.rows
    header_rows, names = _find_header(rows)
    body = EdgeTable(table.separator, table.quote, rows[header_rows:])
    width = max(map(len, body.rows), default=0)
    if names and true_fraction(len(row) == len(names) + 1 for row in body.rows) > 0.5:
        names = ["", *names]  # R writes no header for the column of row names
    if not names:
        names = _header_from_comments(comments, width, table)
    stripped = _TableBody(body, names, header_rows=header_rows)
    endpoints = _endpoint_columns(names)
    if endpoints is not None:
        return replace(stripped, source=endpoints[0], target=endpoints[1])
    if names and _normalized(names[0]) in _ROW_NUMBER_HEADERS and width > 2:
        return replace(stripped, source=1, target=2)
    if names:
        return stripped
    if _is_size_line(rows):
        return replace(
            stripped,
            table=EdgeTable(table.separator, table.quote, rows[1:]),
            header_rows=1,
            declared_edges=int(rows[0][2]),
            notes=("the first line holds the matrix size and is skipped",),
        )
    return _without_row_numbers(stripped)


def _find_header(rows: Sequence[Row]) -> tuple[int, Row]:
    """Return the number of rows before the first edge, and the column names, if any."""
    for index, row in enumerate(rows[:_HEADER_SEARCH_ROWS]):
        if (endpoints := _endpoint_columns(row)) is not None:
            return (0, []) if _has_edges(rows, index, endpoints) else (index + 1, row)
    first, others = rows[0], rows[1:]
    if first == ["", *map(str, range(len(first) - 1))]:
        return 1, first  # pandas' header for unnamed columns
    if any(map(is_numeric, first)) or not any(first):
        return 0, []
    columns = zip(*(row[: len(first)] for row in others if len(row) >= len(first)), strict=False)
    has_numbers = any(true_fraction(map(is_numeric, column)) > 0.5 for column in columns)
    return (1, first) if has_numbers and not _has_edges(rows, 0, (0, 1)) else (0, [])


def _has_edges(rows: Sequence[Row], header: int, endpoints: tuple[int, int]) -> bool:
    """Return whether a possible header, or a row above it, has two ids or a node of a later row."""
    text = _normalized("".join(rows[header]))  # an appended file repeats it
    others = (row for row in rows[header + 1 :] if _normalized("".join(row)) != text)
    later = {field for row in others for field in row if field}
    alike = (row for row in rows[: header + 1] if len(row) == len(rows[header]) > max(endpoints))
    pairs = ([row[end] for end in endpoints] for row in alike)
    return any(all(map(is_id, pair)) or not later.isdisjoint(pair) for pair in pairs)


def _header_from_comments(comments: Sequence[str], width: int, table: EdgeTable) -> Row:
    """Return the column names from the last comment that is a header of ``width`` columns."""
    for comment in reversed(comments):
        text = comment.strip().lstrip("#%/").strip()
        for separator in (table.separator, WHITESPACE):
            names = split_table([text], separator).rows[0]
            if len(names) == width and _endpoint_columns(names) is not None:
                return names
    return []


def _normalized(name: str) -> str:
    return re.sub(r"[\W_]", "", name.casefold())


def _endpoint_columns(names: Sequence[str]) -> tuple[int, int] | None:
    """Return the source and target column indices, or None if the names are not recognized."""
    plain = [_normalized(name)[:_HEADER_CHARS] for name in names]
    short = [_NODE_AFFIXES.sub("", name) or name for name in plain]
    for known in (plain, short):
        for source, target in _ENDPOINT_HEADERS:
            if source in known and target in known:
                return known.index(source), known.index(target)
        if "head" in known and "tail" in known:  # either may be the source; use the column order
            first, second = sorted((known.index("head"), known.index("tail")))
            return first, second
    return None


def _with_unused_columns(name: str, columns: EdgeColumns, rows: Sequence[str]) -> EdgeColumns:
    """Refuse a wide table of other data, and report the nodes' columns if there is any doubt."""
    table = columns.table
    cells = split_table(rows, "\t") if not table.separator and has_tab_cells(rows) else table
    width = mode(sum(map(bool, row)) for row in cells.rows)
    names, source, target = columns.names, columns.source, columns.target
    is_named = _endpoint_columns(names) is not None
    if not is_named and width > source + _COLUMNS_MAX:
        raise DataSetError(
            f"{name} is a table of {width:,} columns, not a list of edges: no header names a "
            "source and a target",
            hint="if it holds edges, name two of its columns source and target in the first line",
        )
    has_unknown_header = bool(names) and not is_named
    unused = width - 2 - columns.has_weights - (0 if is_named else source)
    if unused <= 0 and not has_unknown_header:
        return columns
    first, second = (
        repr(names[end][:_SHOWN_CHARS]) if end < len(names) else end + 1 for end in (source, target)
    )
    note = f"edges lead from column {first} to column {second}"
    if unused > 0:
        note += f"; {unused:,} other {'column is' if unused == 1 else 'columns are'} ignored"
    is_doubtful = has_unknown_header and (
        unused > 0
        or _normalized(names[0]) == "id"
        or set(table.column(source)).isdisjoint(table.column(target))
    )
    return replace(columns, is_doubtful=is_doubtful, notes=(*columns.notes, note))


def _is_size_line(rows: Sequence[Row]) -> bool:
    """Return whether the first row is the size line of a Matrix Market file with no banner."""
    if len(rows) < 2 or len(rows[0]) != 3 or {len(row) for row in rows[1:]} != {2}:
        return False
    return all(map(is_count, rows[0])) and int(rows[0][2]) >= len(rows) - 1


def _without_row_numbers(body: _TableBody) -> _TableBody:
    """Skip the first column if it holds row numbers, as pandas writes them."""
    if min(body.table.widths) < 3 or not _is_consecutive(body.table.column(0)):
        return body
    second_column, third_column = body.table.column(1), body.table.column(2)
    shifted = replace(
        body, source=1, target=2, notes=("the first column holds row numbers and is skipped",)
    )
    if not any(map(is_numeric, (*second_column, *third_column))):
        return shifted  # a row number followed by two names
    are_alike = {"." in one for one in second_column} == {"." in other for other in third_column}
    if not are_alike or not all(map(is_id, (*second_column, *third_column))):
        return body
    # The rows could also be source, target and weight, with one edge per source. If the second and
    # third columns both hold node ids, they share many values, and the second has repeated values.
    one, other = set(second_column), set(third_column)
    is_shared = 2 * len(one & other) >= min(len(one), len(other))
    if (
        len(one) < len(second_column)
        and len(other) > 2
        and is_shared
        and not _is_consecutive(second_column, start_max=2)
    ):
        return shifted
    note = "the first column counts up by one: if it holds row numbers, remove it"
    return replace(body, notes=(note,))


def _is_consecutive(fields: Sequence[str], start_max: int = 1) -> bool:
    """Return whether the fields are consecutive integers that start at ``start_max`` or below."""
    if len(fields) < 3 or not all(map(is_count, fields)) or int(fields[0]) > start_max:
        return False
    return all(int(field) == int(fields[0]) + index for index, field in enumerate(fields))


# -- weights and direction -----------------------------------------------------------------------


def _weight_column(body: _TableBody, number_format: NumberSyntax) -> tuple[int, bool]:
    """Return the index of the candidate weight column, and whether it holds weights."""
    names = [_normalized(name) for name in body.names]
    named = [index for index, name in enumerate(names) if name in _WEIGHT_HEADERS]
    index = named[0] if named else max(body.source, body.target) + 1
    values = [parse_number(field.lstrip("-"), number_format) for field in body.table.column(index)]
    numbers = [value for value in values if value is not None]
    are_timestamps = not named and min(numbers, default=0) >= _TIMESTAMP_MIN
    has_weights = len(numbers) == len(values) and not are_timestamps and (bool(named) or not names)
    return index, has_weights


def _weight_format(body: _TableBody) -> NumberSyntax:
    """Return the format that parses most weights, so that an error names the odd one's line.

    Spreadsheets separate cells by semicolons where 1,200 has a decimal comma.
    """
    plain, *others = NUMBER_FORMATS
    if body.table.separator == ";":
        others.insert(0, NumberSyntax(","))
    index, _ = _weight_column(body, plain)
    return max((plain, *others), key=partial(_parsed_fraction, body, index))


def _parsed_fraction(body: _TableBody, index: int, number_format: NumberSyntax) -> float:
    fields = body.table.column(index)
    return true_fraction(parse_number(one.lstrip("-"), number_format) is not None for one in fields)


def _number_note(
    body: _TableBody, index: int, number_format: NumberSyntax, sign: str
) -> tuple[str, ...]:
    """Return a note with the value of a column's first number that contains ``sign``, if any."""
    values = ((one, parse_number(one, number_format)) for one in body.table.column(index))
    notes = (f"{one} is read as {value}" for one, value in values if value and sign in one)
    return tuple(islice(notes, 1))


def _with_direction(name: str, columns: EdgeColumns) -> EdgeColumns:
    """Apply a column that marks each edge as directed or undirected, as Gephi writes it."""
    for index in range(min(columns.table.widths)):
        directions = {field.casefold() for field in columns.table.column(index)}
        if directions == {"undirected"}:
            return replace(columns, is_undirected=True)
        if directions == {"directed", "undirected"}:
            raise DataSetError(
                f"{name} mixes directed and undirected edges",
                hint=(
                    "list each undirected edge twice, once per direction, and remove the "
                    "direction column"
                ),
            )
    return columns
