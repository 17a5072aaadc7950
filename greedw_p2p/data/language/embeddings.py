"""Reader for word vectors in the text format of word2vec, fastText and GloVe.

Each line is a word followed by its vector, separated by spaces. Some files start with a header of
two numbers: the word count and the dimension. Words are compared as bytes, because large files
contain words that are not UTF-8 or that include spaces; the tokenizer never produces such words.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.language.tokens import FIRST_WORD
from greedw_p2p.data.paths import path_of, path_text
from greedw_p2p.data.stored_text import Notes, malformed, pieces_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import KIB, VECTOR_FLOATS_MAX
from greedw_p2p.record import DIGEST_BYTES

_HINT: Final = "each line must be a word followed by the numbers of its vector, separated by spaces"
_BINARY_HINT: Final = (
    "write it as text, for instance with gensim: KeyedVectors.load_word2vec_format(FILE,"
    " binary=True).save_word2vec_format(NEW_FILE)"
)
_BINARY: Final = re.compile(rb"[\0-\x08\x0e-\x1f]")
_SAMPLE_LINES: Final = 100


@dataclass(frozen=True, slots=True)
class VectorSummary:
    """Summary of a vector file; ``matched_words`` counts the requested words that it contains.

    The digest covers the words and numbers as written, regardless of compression and encoding.
    """

    words: int
    dimension: int
    matched_words: int
    digest: ContentDigest
    notes: tuple[str, ...]

    def coverage_summary(self, vocabulary: Sequence[str]) -> str:
        """Return a one-line summary of how many words of ``vocabulary`` have vectors."""
        return f"vectors for {self.matched_words:,} of {len(vocabulary):,} words"


def dimension_of(path: str) -> int:
    """Return the dimension of the vectors in a file, based on its first lines.

    Raises:
        DataSetError: the file is unreadable or is not a vector file.
    """
    file = path_of(path)
    head = next(pieces_of(file), b"")
    rows = [line.split() for line in head.split(b"\n", _SAMPLE_LINES)[:_SAMPLE_LINES]]
    first = rows[0]
    if _is_header(first) and _BINARY.search(head[: 4 * KIB]):
        raise malformed(file, 2, "it is in word2vec's binary format", _BINARY_HINT)
    dimension = int(first[1]) if _is_header(first) else _usual_dimension(rows) or len(first) - 1
    if not 2 <= dimension <= VECTOR_FLOATS_MAX:
        reason = (
            f"vectors must have 2 to {VECTOR_FLOATS_MAX} numbers, this one has {max(dimension, 0)}"
        )
        raise malformed(file, 1, reason, _HINT)
    if not _is_header(first):
        _vector(file, 1, first[1:][-dimension:])
    return dimension


def _usual_dimension(rows: Sequence[Sequence[bytes]]) -> int:
    """Return the most common count of numbers at the end of a row, or 0 if no row has several.

    One line is not enough, because its word may contain spaces and end in a number.
    """
    lengths = (len([*takewhile(_is_number, reversed(row[1:]))]) for row in rows)
    counts = Counter(length for length in lengths if length > 1)
    return max(counts, key=counts.__getitem__, default=0)


def read_embeddings(path: str, vocabulary: tuple[str, ...], embedding: NDArray[np.float32]) -> int:
    """Copy the file's vectors into ``embedding``, and return the number of words found.

    Args:
        path: the file, plain or compressed.
        vocabulary: the words from token ``FIRST_WORD`` on.
        embedding: one row per token; the rows of words that the file lacks are unchanged.

    Raises:
        DataSetError: the file is truncated or malformed (the message names the line), or contains
            none of the words.
    """
    found = 0
    scan = _VectorScan(path, embedding.shape[1], vocabulary)
    for number, row, values in scan.matches():
        embedding[FIRST_WORD + row] = _vector(path_of(path), number, values)
        found += 1
    _check_found(path, found, vocabulary)
    return found


def summarize_vectors(path: str, vocabulary: Sequence[str]) -> VectorSummary:
    """Summarize a vector file, including how many words of ``vocabulary`` it contains.

    Raises:
        DataSetError: the file is truncated or malformed (the message names the line), or contains
            none of the words.
    """
    scan = _VectorScan(path, dimension_of(path), vocabulary)
    found = sum(1 for number, _, values in scan.matches() if _vector(path_of(path), number, values))
    if vocabulary:
        _check_found(path, found, vocabulary)
    digest = ContentDigest(scan.content_hash.digest())
    return VectorSummary(scan.words, scan.dimension, found, digest, tuple(scan.notes))


def _vector(file: Path, number: int, values: Sequence[bytes]) -> list[float]:
    """Parse the vector of one word.

    Raises:
        DataSetError: a value is not a finite number; the message names the file and line.
    """
    invalid = next((value for value in values if not _is_number(value)), None)
    if invalid is not None:
        reason = (
            f"{invalid.decode(errors='replace')!r} is not a number; the decimal separator is a "
            "point"
        )
        raise malformed(file, number, reason, _HINT)
    vector = [float(value) for value in values]
    if not np.isfinite(np.array(vector, np.float32)).all():
        raise malformed(file, number, "a number is not finite", _HINT)
    return vector


def _check_found(path: str, found: int, vocabulary: Collection[str]) -> None:
    if not found:
        raise DataSetError(
            f"{path_text(path_of(path))} has vectors for none of the {len(vocabulary):,} words of"
            " the texts",
            hint="use vectors for the language of the texts, with lowercase words",
        )


class _VectorScan:
    """One pass over a vector file."""

    def __init__(self, path: str, dimension: int, vocabulary: Sequence[str]) -> None:
        self.dimension = dimension
        self.words = 0
        self.notes: Notes = []
        self.content_hash = hashlib.blake2b(b"greedw vectors 1\0", digest_size=DIGEST_BYTES)
        self._file = path_of(path)
        self._rows = {word.encode(): row for row, word in enumerate(vocabulary)}
        self._irregular_lines: list[int] = []
        self._words_with_spaces = 0

    def matches(self) -> Iterator[tuple[int, int, list[bytes]]]:
        """Yield the line number, vocabulary index and values of each vocabulary word found."""
        previous_lines = 0
        for piece in pieces_of(self._file):
            lines = piece.replace(b"\t", b" ").removesuffix(b"\n").split(b"\n")
            for number, line in enumerate(lines, previous_lines + 1):
                word, _, numbers = line.partition(b" ")
                row = self._rows.get(word)
                # Fast path: a regularly spaced line whose word is not in the vocabulary is not
                # split.
                if row is None and numbers.rstrip().count(b" ") == self.dimension - 1:
                    self._count(line)
                    continue
                fields = line.split()
                if len(fields) != self.dimension + 1:
                    self._skip(number, fields)
                    continue
                self._count(line)
                row = self._rows.pop(fields[0], None)
                if row is not None:
                    yield number, row, fields[1:]
            previous_lines += len(lines)
        self._report_irregular_lines()

    def _count(self, line: bytes) -> None:
        self.words += 1
        self.content_hash.update(line.rstrip() + b"\n")

    def _skip(self, number: int, fields: list[bytes]) -> None:
        """Skip a line that is not one word with its vector, or raise if it is malformed."""
        if not fields or (number <= 2 and _is_header(fields)):
            return
        if not all(map(_is_number, fields[-self.dimension :])):
            reason = f"the word has {len(fields) - 1} numbers, not {self.dimension}"
            raise malformed(self._file, number, reason, _HINT)
        self._irregular_lines.append(number)
        # With a number before the vector, the line may instead have a longer vector.
        if len(fields) > self.dimension and not _is_number(fields[-self.dimension - 1]):
            self._words_with_spaces += 1

    def _report_irregular_lines(self) -> None:
        unexplained = len(self._irregular_lines) - (self._words_with_spaces if self.words else 0)
        if unexplained > self.words:
            reason = (
                f"this line and most others are not one word followed by {self.dimension} numbers"
            )
            raise malformed(self._file, self._irregular_lines[0], reason, _HINT)
        if self._irregular_lines:
            self.notes.append(
                f"skipped lines with no word or several words: {len(self._irregular_lines):,}; "
                "the first is "
                f"line {self._irregular_lines[0]:,}"
            )


def _is_header(fields: Sequence[bytes]) -> bool:
    """Return whether a line is a header: the word count and the dimension."""
    return len(fields) == 2 and all(field.isdigit() for field in fields)


def _is_number(field: bytes) -> bool:
    try:
        float(field)
    except ValueError:
        return False
    return True
