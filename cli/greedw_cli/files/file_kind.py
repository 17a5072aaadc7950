"""Detect a file's kind from its name or, failing that, from its first lines."""

import re
from collections.abc import Sequence
from enum import StrEnum
from itertools import takewhile
from pathlib import Path
from typing import Final

from greedw_daemon.configuration.settings import all_settings
from greedw_p2p.cluster.invitation import extract_token
from greedw_p2p.compute.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.compute.shipping.bundle import collect
from greedw_p2p.data.graphs.edge_columns import detect_columns, has_edge_header
from greedw_p2p.data.graphs.edge_rows import COMMENT, COMMENT_MARK, SAMPLE_ROWS
from greedw_p2p.data.graphs.unsupported_formats import is_unsupported_graph
from greedw_p2p.data.language.columns import (
    HEADER_SEARCH_ROWS,
    LABEL_NAMES,
    TEXT_NAMES,
    normalize_column_name,
)
from greedw_p2p.data.language.conll import is_conll
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import pieces_of
from greedw_p2p.errors import DataSetError, GreedwError
from greedw_p2p.limits import KIB
from greedw_p2p.loading.script_detection import is_training_script


class FileKind(StrEnum):
    """The kinds of file that ``greedw check`` supports."""

    TEXTS = "texts"
    GRAPH = "graph"
    IMAGES = "images"
    VECTORS = "vectors"
    NAMES = "names"
    JOB = "job"
    SETTINGS = "settings"
    TOKEN = "token"  # noqa: S105 - a kind of file
    PROGRAM = "program"
    SCRIPT = "script"


_HEAD_BYTES: Final = 64 * KIB
_HEADER_ROWS: Final = 100
_TOKEN: Final = re.compile(r"gw\d(?:(?:-[a-z0-9]{4}){2}|(?:[\s>-]*[a-z0-9]){40})", re.IGNORECASE)
"""Matches an invitation token, even a truncated one: if such a file were treated as another kind,
part of the token would be printed."""

_GRAPH_HEAD: Final = re.compile(
    r"(?:%%MatrixMarket|% *(?:a?sym|bip)\b|# *GMT |#.*(?:\bNodes: *\d|FromNodeId)|# .*directed)",
    re.IGNORECASE,
)
_ARROW: Final = re.compile(r"(?:(?<!\s)\s++)?(?:<?(?<![-=])[-=]++>|--|[→↔])\s*")
_ATTRIBUTES: Final = re.compile(r"(?>.*?\S\s++\S)(?>.*?\s\{).*\}")
"""The attribute dictionary that networkx writes after an edge's two nodes."""

_SEPARATOR: Final = re.compile(r"""["'\s,;|]+""")
_TEXT_PREFIXES: Final = ("__label__", "{", "[")
_IDS: Final = frozenset({"id", "node id", "nodeid", "node"})
_NAMES: Final = frozenset({"name", "names", "label", "title", "node name", "node label"})
_NUMBER: Final = re.compile(r"[+-]?(?:\d++\.?\d*+|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_DIMENSION_MIN: Final = 2
_ID: Final = re.compile(r"\d+(?:\.0*)?", re.ASCII)
_MAJORITY_FRACTION: Final = 0.8
_TEXTS: Final = frozenset(TEXT_NAMES) - _NAMES
_TEXT_WORDS_MIN: Final = 3
"""Minimum mean number of words per line for a file of texts, as opposed to graph node names."""


def kind_of(file: Path) -> FileKind:
    """Detect the kind of a file or directory; ambiguous files count as texts.

    Raises:
        DataSetError: the path cannot be read or is of no supported kind.
    """
    if file.is_dir():
        return _kind_of_directory(file)
    if not file.is_file():  # the detection would consume a pipe's first lines
        raise DataSetError(
            f"{path_text(file)} is a pipe or a device, not a regular file",
            hint="save its content in a file",
        )
    if names_script(file):
        return FileKind.SCRIPT
    if file.suffix == ".py":
        return FileKind.PROGRAM
    if "ubyte" in file.name:
        return FileKind.IMAGES
    head = b""
    for piece in pieces_of(file, piece_bytes=_HEAD_BYTES):
        head += piece
        if len(head) >= _HEAD_BYTES:
            break
    text = head.decode(errors="replace").replace("\r\n", "\n")
    if file.suffix.lower() == ".toml":
        return _kind_of_options(text)
    return FileKind.TOKEN if _TOKEN.search(extract_token(text)) else _kind_of_lines(file, text)


def names_script(file: Path) -> bool:
    """Return whether a path is a notebook, or a Python file that trains by itself."""
    if not file.is_file() or file.suffix not in {".py", NOTEBOOK_SUFFIX}:
        return False
    try:
        return file.suffix == NOTEBOOK_SUFFIX or is_training_script(collect(file))
    except (GreedwError, SyntaxError):  # the check of a program reports it
        return False


def _kind_of_directory(directory: Path) -> FileKind:
    if any(directory.glob("*ubyte*")):
        return FileKind.IMAGES
    if any(directory.glob("train.*")):
        return FileKind.TEXTS
    raise DataSetError(
        f"{path_text(directory)} is a directory without images or texts to train on",
        hint="specify a file; or a directory with the MNIST files, or with train.tsv and test.tsv",
    )


def _kind_of_options(text: str) -> FileKind:
    names = {
        name.replace("_", "-").lower() for name in re.findall(r"^[ \t]*([\w-]+)\s*[=:]", text, re.M)
    }
    are_settings = any(name in all_settings() or name.startswith("greedw") for name in names)
    return FileKind.SETTINGS if are_settings else FileKind.JOB


def _kind_of_lines(file: Path, text: str) -> FileKind:
    """Distinguish edge lists, word vectors, graph node names and texts."""
    filled = [line for line in text.split("\n") if line.strip()]
    top = list(takewhile(COMMENT_MARK.match, filled))
    lines = [line for line in filled[len(top) :] or filled if not COMMENT.match(line)]
    is_graph = any(map(_GRAPH_HEAD.match, top)) or is_unsupported_graph("\n".join(lines))
    if is_graph or _are_mostly_true([bool(_ATTRIBUTES.match(line)) for line in lines]):
        return FileKind.GRAPH
    if (
        not lines
        or lines[0].startswith(_TEXT_PREFIXES)
        or any(map(_is_text_header, lines[:HEADER_SEARCH_ROWS]))
    ):
        return FileKind.TEXTS
    rows = [_SEPARATOR.split(_ARROW.sub(" ", line).strip("\"' \t,;|")) for line in lines]
    body = rows[1:] or rows
    starts = [line[:KIB] for line in lines[:_HEADER_ROWS]]
    are_pairs = _are_mostly_true([len(row) == 2 for row in body])
    if has_edge_header(starts) or (are_pairs and all(map(_ARROW.search, lines))):
        return FileKind.GRAPH
    if 2 * sum(map(_is_edge, body)) > len(body):
        if detect_columns(path_text(file), lines[:SAMPLE_ROWS], top).is_doubtful:
            raise DataSetError(
                f"{path_text(file)} is a table of numbers, and its header names no source and "
                "target column",
                hint="to read its first two columns as edges, add --kind graph",
            )
        return FileKind.GRAPH
    is_header = len(rows[0]) == 2 and all(map(_is_number, rows[0]))
    if is_header or _are_mostly_true(list(map(_is_vector, body))) or _end_in_vectors(lines):
        return FileKind.VECTORS
    numbered = [(n, [line]) for n, line in enumerate(text.split("\n")) if line.strip()]
    return FileKind.TEXTS if is_conll(numbered) else _names_or_texts(lines)


def _is_text_header(line: str) -> bool:
    """Return whether a header line has a text column and a label or id column."""
    names = {normalize_column_name(cell.strip("\"'")) for cell in re.split(r"[\t,;|]", line)}
    return not names.isdisjoint(_IDS.union(LABEL_NAMES)) and bool(names & _TEXTS)


def _names_or_texts(lines: Sequence[str]) -> FileKind:
    """Distinguish node names, which are short or paired with ids, from texts."""
    rows = [[cell.strip(" \"'") for cell in re.split(r"[\t,;|]", line)] for line in lines]
    heading = {normalize_column_name(cell) for cell in rows[0]}
    if heading & _NAMES and (heading & _IDS or len(rows[0]) == 1):
        return FileKind.NAMES
    words = sum(len(line.split()) for line in lines)
    are_texts = words >= _TEXT_WORDS_MIN * len(lines)
    for column in () if are_texts and len(rows[0]) > 2 else (0, 1):
        ids = [row[column] for row in rows if len(row) > 1 and _ID.fullmatch(row[column])]
        if 2 * len(ids) > len(rows) and len(set(ids)) == len(ids):
            return FileKind.NAMES
    if any("\t" in line for line in lines):
        return FileKind.TEXTS
    return FileKind.TEXTS if are_texts else FileKind.NAMES


def _is_edge(row: Sequence[str]) -> bool:
    """Return whether a row has two integers, then only weights, timestamps or comments."""
    row = [*takewhile(lambda field: field[:1] not in {"{", "#"}, row)]
    return (
        len(row) > 1 and all(map(_is_number, row)) and all(float(x).is_integer() for x in row[:2])
    )


def _is_vector(row: Sequence[str]) -> bool:
    return len(row) > _DIMENSION_MIN and all(map(_is_number, row[1:]))


def _end_in_vectors(lines: Sequence[str]) -> bool:
    """Return whether the lines are word vectors, some of whose words contain spaces."""
    rows = [line.split() for line in lines]
    dimension = min((len(row) - 1 for row in rows if _is_vector(row)), default=0)
    return _are_mostly_true([_is_vector(row[-dimension - 1 :]) for row in rows])


def _is_number(field: str) -> bool:
    return _NUMBER.fullmatch(field) is not None


def _are_mostly_true(flags: Sequence[bool]) -> bool:
    return sum(flags) > _MAJORITY_FRACTION * len(flags)
