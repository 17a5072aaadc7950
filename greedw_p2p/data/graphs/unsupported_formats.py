"""Detection of unsupported graph formats, with errors that say how to convert the file."""

import re
from collections.abc import Sequence
from typing import Final

from greedw_p2p.data.graphs.edge_rows import is_count, is_id, parse_number
from greedw_p2p.errors import DataSetError

_CONVERT_HINT: Final = "convert it to an edge list, for example with networkx.write_edgelist; {how}"
_EDGE_LIST_HINT: Final = "each line must hold one edge, FromNodeId and ToNodeId"

_FORMATS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE | re.MULTILINE), description, hint)
    for pattern, description, hint in (
        (
            r"^p\s+(?:sp|edge|col|max|min|asn|aux)\b|\A(?:[ae]\s+\d+\s+\d+\b.*\n)+\Z",
            "a graph in DIMACS format",
            'extract its edges: awk \'$1 == "a" || $1 == "e" {print $2, $3, $4}\' FILE > EDGES',
        ),
        (
            r"\A\s*\*(?:network|vertices|arcs|edges)",
            "a graph in Pajek format",
            _CONVERT_HINT.format(how="networkx.read_pajek reads it"),
        ),
        (
            r"\A\s*(?:creator\b(?:.*\S)?\s++)?graph\s*\[",
            "a graph in GML",
            _CONVERT_HINT.format(how="networkx.read_gml reads it"),
        ),
        (
            r"\A\s*(?:strict\s+)?(?:di)?graph\b[^\n{]*\{",
            "a graph in Graphviz format",
            _CONVERT_HINT.format(how="networkx.nx_agraph.read_dot reads it"),
        ),
        (
            r"\A\s*<(?:graphml|gexf)\b",
            "a graph in XML",
            _CONVERT_HINT.format(how="networkx.read_graphml or read_gexf reads it"),
        ),
        (
            r"\A\s*[\[{]\s*[\"{\[\]}]",
            "a JSON file",
            _CONVERT_HINT.format(how="networkx.node_link_graph reads node-link JSON"),
        ),
        (r"\A\s*dl\s+n\s*=", "a graph in UCINET format", _EDGE_LIST_HINT),
        (
            r"\A\s*(?:<[^>\s]+>|_:\S+)\s+<[^>\s]+>\s+\S.*\.\s*$",
            "a file of RDF triples",
            f"{_EDGE_LIST_HINT}; move the predicate to the third column, or remove it",
        ),
    )
)

_JSON_GRAPH: Final = re.compile(
    r"""\s*\{\s*"(?:directed|multigraph|graph|nodes|links|edges)"\s*:\s*(?:[\[{]|true|false)"""
)

_ADJACENCY_HINT: Final = (
    "write a line for each edge; in Python: networkx.write_edgelist(networkx.read_adjlist(FILE,"
    " create_using=networkx.DiGraph), EDGES, data=False)"
)
_COLUMNS_MAX: Final = 10
"""Maximum plausible number of columns in an edge list. A wider numeric table is a matrix."""

_TOKENS: Final = re.compile(r"[\s,;:|]+")


def is_unsupported_graph(text: str) -> bool:
    """Return whether a text unambiguously starts like a graph in an unsupported format."""
    if text.lstrip().startswith(("{", "[")):
        return _JSON_GRAPH.match(text) is not None
    return any(pattern.search(text) for pattern, _, _ in _FORMATS)


def reject_unsupported(name: str, rows: Sequence[str]) -> None:
    """Reject rows that are in a known but unsupported graph format.

    Raises:
        DataSetError: the format is unsupported. The error names the file and the format, and says
            how to convert the file.
    """
    text = "\n".join([*rows, ""])
    for pattern, description, hint in _FORMATS:
        if pattern.search(text):
            raise DataSetError(f"{name} is {description}, not a list of edges", hint=hint)
    if _is_matrix(rows):
        raise DataSetError(
            f"{name} is a table of numbers or an adjacency matrix, not a list of edges",
            hint=_EDGE_LIST_HINT,
        )


def bipartite_error(name: str, reason: str) -> DataSetError:
    """Return the error for a bipartite graph whose two sides are numbered independently."""
    return DataSetError(
        f"{name} is a bipartite graph ({reason}), so the same id refers to two different nodes",
        hint="give the nodes of each side distinct names, such as u1 and i1",
    )


def adjacency_list_error(name: str) -> DataSetError:
    """Return the error for a file that is an adjacency list."""
    return DataSetError(
        f"{name} is an adjacency list, not a list of edges: each line holds a node and all of its"
        " neighbours",
        hint=_ADJACENCY_HINT,
    )


def is_adjacency_list(rows: Sequence[str]) -> bool:
    """Return whether the lines form an adjacency list, with any separator."""
    return is_adjacency_table([_TOKENS.split(row) for row in rows])


def is_adjacency_table(table: Sequence[Sequence[str]]) -> bool:
    """Return whether each row holds a distinct node followed by its neighbors."""
    table = [[field for field in row if field] for row in table]
    firsts = {row[0] for row in table if row}
    others = [token for row in table for token in row[1:]]
    widths = {len(row) for row in table}
    if _is_metis(table):
        return True
    if max(widths) < 3 or len(firsts) < len(table):
        return False
    if len(widths) == 1:  # weighted edges look like nodes with two neighbors each
        return max(widths) > 3 and len(table) > 2 and firsts.issuperset(others)
    if all(map(is_id, firsts)):
        return all(map(is_id, others))
    return 2 * sum(token in firsts for token in others) >= len(others)


def _is_metis(table: Sequence[Sequence[str]]) -> bool:
    """Return whether the rows are in METIS format: node and edge counts, then neighbors."""
    if len({len(row) for row in table}) < 2 or not all(
        is_id(token) for row in table for token in row
    ):
        return False
    if len(table[0]) < 2 or not all(map(is_count, table[0])):
        return False
    nodes, edges = int(table[0][0]), int(table[0][1])
    return len(table) <= nodes + 1 and sum(map(len, table[1:])) == 2 * edges


def _is_matrix(rows: Sequence[str]) -> bool:
    """Return whether the rows form an adjacency matrix: wide and numeric, or square and 0/1."""
    table = [_TOKENS.split(row.strip()) for row in rows]
    width = len(table[0])
    if width < 3 or {len(row) for row in table} != {width}:
        return False
    if width > _COLUMNS_MAX:
        return all(parse_number(field) is not None for row in table for field in row)
    # Three weighted edges also form a square, but a weight is never 0.
    is_weighted = width == 3 and all(parse_number(row[2]) for row in table)
    is_square = len(table) == width and not is_weighted
    return is_square and all(parse_number(field) in {0, 1} for row in table for field in row)
