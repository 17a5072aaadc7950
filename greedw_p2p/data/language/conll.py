"""Recognizes CoNLL files, which have a tagged token per line and a blank line after each sentence.

Such a file would pass for a table of labeled texts of one word.
"""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from greedw_p2p.data.table import Row

_DOCUMENT_START: Final = "-DOCSTART-"
_CHUNK_TAG: Final = re.compile(r"O|[BIESLU]-\S+")
_NUMBERED_COLUMNS: Final = 10
"""CoNLL-U and CoNLL-X have so many columns, of which the first numbers a sentence's tokens."""

_REGULAR_FRACTION: Final = 0.9
_LENGTHS_MIN: Final = 3
"""Sentences have at least so many different lengths, unlike the groups of a spaced table."""

_MIXED_FRACTION_MIN: Final = 0.25
"""The fraction of sentences with several tags. A table that is grouped by class has none."""

Sentence = list[list[str]]


def is_conll(rows: Sequence[Row]) -> bool:
    """Return whether the first rows of a table are the tokens of sentences, with their tags."""
    if rows[0][1][0].startswith(_DOCUMENT_START):
        return True
    sentences = _sentences(rows)
    tokens = [token for sentence in sentences for token in sentence]
    if len(tokens) < _REGULAR_FRACTION * sum(not _is_comment(cells) for _, cells in rows):
        return False
    columns = list(zip(*tokens, strict=True))
    if len(columns) < 2:
        return False
    if len(columns) == _NUMBERED_COLUMNS and len(sentences) > 1:
        return all(sentence[0][0].startswith("1") for sentence in sentences)
    return any(map(_has_chunk_tags, columns)) or _has_other_tags(sentences, columns)


def _is_comment(cells: Sequence[str]) -> bool:
    return cells[0].startswith("# ") and "=" in cells[0]


def _sentences(rows: Sequence[Row]) -> list[Sentence]:
    """Return the runs of consecutive rows that have the usual number of cells, each one word."""
    lines = {
        number: cells[0].split() if len(cells) == 1 else [cell.strip() for cell in cells]
        for number, cells in rows
    }
    widths = Counter(len(lines[number]) for number, cells in rows if not _is_comment(cells))
    width = max(widths, key=widths.__getitem__, default=0)
    sentences: list[Sentence] = []
    for number, fields in lines.items():
        if number - 1 not in lines:
            sentences.append([])
        if len(fields) == width and all(len(field.split()) == 1 for field in fields):
            sentences[-1].append(fields)
    return list(filter(None, sentences))


def _has_chunk_tags(column: Sequence[str]) -> bool:
    """Return whether a column marks named entities or phrases, as with O, B-PER and I-PER."""
    tags = [tag for tag in column if _CHUNK_TAG.fullmatch(tag)]
    return len(tags) >= _REGULAR_FRACTION * len(column) and {"O", "I-"} <= {t[:2] for t in tags}


def _has_other_tags(sentences: Sequence[Sentence], columns: Sequence[Sequence[str]]) -> bool:
    """Return whether the last column has a few values, which change within the sentences."""
    words = max(len(set(column)) for column in columns[:-1])
    mixed = sum(len({token[-1] for token in sentence}) > 1 for sentence in sentences)
    return (
        len(set(columns[-1])) < words
        and len(set(map(len, sentences[:-1]))) >= _LENGTHS_MIN
        and mixed >= _MIXED_FRACTION_MIN * len(sentences)
    )
