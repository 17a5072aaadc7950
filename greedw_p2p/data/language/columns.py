"""Detection of a table's label and text columns, by header names or by content."""

import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final
from unicodedata import normalize

from greedw_p2p.data.language.conll import is_conll
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes, malformed
from greedw_p2p.data.table import ONE_COLUMN, TAB, Row, Table
from greedw_p2p.errors import DataSetError

LABEL_NAMES: Final = (
    "label", "labels", "class", "class index", "class label", "category", "target", "sentiment",
    "topic", "tag", "intent", "emotion", "polarity", "rating", "stars", "v1", "class name",
    "label name", "category name",
)  # fmt: skip
TEXT_NAMES: Final = (
    "text", "texts", "sentence", "message", "review", "content", "tweet", "comment", "description",
    "body", "document", "question", "headline", "utterance", "phrase", "title", "sms", "v2",
    "review text", "comment text", "message text", "tweet text", "question text", "full text",
)  # fmt: skip

HINT: Final = (
    "each line must be a label, a tab and a text; or the first line must be a header that "
    "includes the columns label and text"
)
_QUOTING_HINT: Final = (
    "a text that contains a line break or the column separator (comma, semicolon or tab) must be "
    "quoted, as spreadsheets do"
)
HEADER_SEARCH_ROWS: Final = 10
"""Number of leading rows that are searched for the header; a title may precede it."""

LABEL_AND_TEXT_WIDTH: Final = 2
"""Width of a table that needs no header: a label and a text."""

_FENCE: Final = re.compile(r"```\w*\s*")
"""A Markdown code fence, which is often copied along with a table from a chat or README."""

_SHOWN_CHARS: Final = 30
_SINGLE_COLUMN_NAMES: Final = frozenset({"text", "texts"})
"""Names that are accepted as the header of a single column, even below a title. Any other column
name, such as "review", could be a one-word text."""

_NAME_WORDS_MAX: Final = 3
_SAMPLE_ROWS: Final = 1000
"""Number of rows sampled to determine a table's columns."""

_REPEATED_FRACTION: Final = 0.8
"""Minimum fraction of the rows of a label column whose value occurs more than once."""

_SPILLED_FRACTION_MAX: Final = 0.1
"""Maximum fraction of rows whose text continues in further cells; more suggest another column."""

_AS_CSV: Final = "write the labels and texts as CSV with a header"
_UNSUPPORTED_FORMATS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), f"it is in {what} format", hint)
    for pattern, what, hint in (
        (
            r"__label__\S+ ",
            "fastText",
            r"put a tab after each label: sed 's/^__label__\([^ ]*\) */\1\t/' FILE > NEW_FILE",
        ),
        (r'\{\s*"', "JSON Lines", _AS_CSV),
        (r"\[\s*(?:[\[{]|$)", "JSON", _AS_CSV),
        (r"@relation\s", "Weka (ARFF)", _AS_CSV),
    )
)
"""Unsupported formats. The patterns are strict, because a label may start with the same characters.
"""


@dataclass(frozen=True, slots=True)
class TextColumns:
    """Positions of the label and text columns in a table.

    ``label`` is None if there are no labels. Rows have ``width`` fields, of which those from index
    ``min_width`` on may be missing. ``header_line`` is the line number of the header, or 0 if there
    is none; ``names`` is the header row.
    """

    label: int | None
    text: int
    width: int
    min_width: int
    header_line: int = 0
    names: tuple[str, ...] = ()


def columns_of(table: Table, notes: Notes) -> TextColumns:
    """Find the columns of a table of labeled texts.

    Raises:
        DataSetError: the file is not such a table, or its columns cannot be identified.
    """
    rows = list(islice(table.rows(), _SAMPLE_ROWS))
    if not rows:
        raise DataSetError(f"{path_text(table.file)} holds no text", hint=HINT)
    _reject_unsupported_formats(table, rows)
    header_columns = _columns_from_header(rows, notes)
    if header_columns is not None and header_columns.label is not None:
        return header_columns
    width = _width_of(rows)
    if width != LABEL_AND_TEXT_WIDTH:
        raise _unidentified_columns_error(table, rows[0], width)
    return _columns_from_content(table, notes)


def inference_columns_of(table: Table, classes: Collection[str], notes: Notes) -> TextColumns:
    """Find the columns of a table of texts to classify, which may be one text per line.

    Commas and semicolons count as separators only if a header or the labels indicate that.

    Raises:
        DataSetError: the table has several columns, and the text column cannot be identified.
    """
    rows = list(islice(table.rows(), _SAMPLE_ROWS))
    if not rows:
        raise DataSetError(f"{path_text(table.file)} has no text", hint=HINT)
    _reject_unsupported_formats(table, rows)
    width, known_labels = _width_of(rows), {normalize_label(name) for name in classes}
    if width == LABEL_AND_TEXT_WIDTH and all(
        normalize_label(row[0]) in known_labels for _, row in rows
    ):
        return TextColumns(0, 1, width, width)
    header_columns = _columns_from_header(rows, notes)
    if header_columns is not None and (len(rows) > 1 or header_columns.min_width > 1):
        if header_columns.width == 1:
            table.set_separator(ONE_COLUMN)
        has_labels = header_columns.label is not None and any(
            row[header_columns.label].strip()
            for _, row in rows[1:]
            if len(row) > header_columns.label
        )
        return header_columns if has_labels else replace(header_columns, label=None)
    if width == LABEL_AND_TEXT_WIDTH and (
        labelled := _columns_from_known_labels(rows, known_labels, notes)
    ):
        return labelled
    are_columns = table.is_quoted_like_csv if table.is_quoted else _are_columns(rows, width)
    if width > 1 and (table.separator == TAB or are_columns):
        if width > LABEL_AND_TEXT_WIDTH:
            raise _unidentified_columns_error(table, rows[0], width)
        return TextColumns(0, 1, width, width)
    if table.separator != ONE_COLUMN:
        table.set_separator(ONE_COLUMN)
    return TextColumns(None, 0, 1, 1)


def _columns_from_known_labels(
    rows: list[Row], known_labels: Collection[str], notes: Notes
) -> TextColumns | None:
    """Return the columns if one has a known label in every row after a possible header."""
    if len(rows) <= LABEL_AND_TEXT_WIDTH or any(len(row) < LABEL_AND_TEXT_WIDTH for _, row in rows):
        return None
    number, first = rows[0]
    for label in (0, 1):
        if all(normalize_label(row[label]) in known_labels for _, row in rows[1:]):
            columns = TextColumns(label, 1 - label, LABEL_AND_TEXT_WIDTH, LABEL_AND_TEXT_WIDTH)
            if normalize_label(first[label]) in known_labels:
                return columns
            notes.append(_header_note(number, first))
            return replace(columns, header_line=number, names=tuple(first))
    return None


def _are_columns(rows: list[Row], width: int) -> bool:
    """Return whether the separators delimit columns rather than punctuate prose.

    In prose, a space follows a comma, and the number of commas varies between lines.
    """
    return width > LABEL_AND_TEXT_WIDTH < len(rows) and all(
        len(row) == width and not any(field.startswith(" ") for field in row) for _, row in rows
    )


def has_label_column(table: Table) -> bool:
    """Return whether one of the first two columns has a label header or few distinct values."""
    rows = [row for _, row in islice(table.rows(), _SAMPLE_ROWS) if _used_width(row) > 1]
    is_prose = any(row[1].startswith(" ") for row in rows)  # in prose, a space follows a comma
    for column in (0, 1):
        values = [value for row in rows if (value := row[column].strip())]
        if len(values) < 2:
            continue
        counts = Counter(values).values()
        repeated = [count for count in counts if count > 1]
        has_classes = len(repeated) > 1 and sum(repeated) >= _REPEATED_FRACTION * len(rows)
        has_one_class = len(counts) == 1 and not is_prose
        if has_classes or has_one_class or normalize_column_name(rows[0][column]) in LABEL_NAMES:
            return True
    return False


def labelled_rows(
    table: Table, columns: TextColumns, notes: Notes | None = None
) -> Iterator[tuple[int, str, str]]:
    """Yield the line number, label and text of each row; the label is empty if unlabeled.

    A text with unquoted separators *spills* into cells beyond the table's width. These cells are
    joined to the text if such rows are rare and other rows have their labels. A new label suggests
    that the label was split instead. A column with an empty name in the header is ignored like any
    other column: it may hold remarks, and the data digests of stored jobs omit it. ``notes``
    receives a note in both cases.

    Raises:
        DataSetError: a row has the wrong columns; the message names the file and line.
    """
    label_at, text_at, width = columns.label, columns.text, columns.width
    names = list(columns.names)
    can_spill = label_at == text_at - 1 and text_at == columns.min_width - 1
    labels = Counter[str]()
    spilled: list[Row] = []
    ignored_lines: list[int] = []
    inner_labels: dict[str, int] = {}
    for number, row in table.rows():
        if number <= columns.header_line or row == names:  # concatenated tables repeat the header
            continue
        if can_spill and len(row) > width and (used := _used_width(row)) > width:
            spilled.append((number, row))
            yield number, row[text_at - 1].strip(), table.separator.join(row[text_at:used])
            continue
        fields = row if len(row) == width else _fit_row(table, number, row, columns)
        if columns.min_width < width and _used_width(fields) > columns.min_width:
            ignored_lines.append(number)
        label = "" if label_at is None else fields[label_at].strip()
        if label or (label_at is None and not is_blank(row)):
            labels[label] += 1
            if label_at is not None and table.separator == TAB and "\n" in fields[text_at]:
                for inner in (line.split(TAB) for line in TAB.join(row).split("\n")[1:]):
                    if len(inner) == width:
                        inner_labels.setdefault(inner[label_at].strip(), number)
            yield number, label, fields[text_at]
        elif label_at is not None and any(map(str.strip, fields)):
            raise malformed(table.file, number, "its label is empty", HINT)
    # Two stray quotes in a file without quoting would join all rows between them.
    if joined := [number for label, number in inner_labels.items() if label in labels]:
        reason = "its quote is closed only in a later row"
        raise malformed(table.file, joined[0], reason, "remove the quote, or quote the whole text")
    are_rare = len(spilled) <= _SPILLED_FRACTION_MAX * (labels.total() + len(spilled))
    for number, row in spilled:
        if not are_rare or row[text_at - 1].strip() not in labels:
            raise _width_error(table, number, row, columns)
    if notes is not None:
        notes += _lines_note(table, "cells in unnamed columns are ignored", ignored_lines)
        spilled_lines = [number for number, _ in spilled]
        notes += _lines_note(table, "extra cells are read as part of the text", spilled_lines)


def _lines_note(table: Table, note: str, lines: list[int]) -> Notes:
    more = f" and {len(lines) - 1:,} more" if len(lines) > 1 else ""
    return [f"{note}: line {lines[0]:,}{more} of {path_text(table.file)}"] if lines else []


def normalize_label(label: str) -> str:
    """Normalize a label's case and surrounding whitespace, for matching it to known labels."""
    return label.strip().casefold()


def similarity_key(label: str) -> str:
    """Return a key that ignores a label's case, Unicode form and surrounding punctuation."""
    return normalize("NFKC", label).casefold().strip(" .,;:")


def normalize_column_name(cell: str) -> str:
    """Normalize a column name for lookup: case, underscores, hyphens and spaces."""
    return " ".join(cell.replace("_", " ").replace("-", " ").casefold().split())


def _columns_from_header(rows: list[Row], notes: Notes) -> TextColumns | None:
    """Return the columns given by the first header row, or None if there is no header."""
    first = rows[0][0]
    for number, row in rows[:HEADER_SEARCH_ROWS]:
        label, text = _find_column(row, LABEL_NAMES), _find_column(row, TEXT_NAMES)
        if text is None:
            continue
        is_only = _used_width(row) == 1 and normalize_column_name(row[text]) in _SINGLE_COLUMN_NAMES
        if (
            label is None
            and not is_only
            and (number != first or not _looks_like_header(row, rows[1:]))
        ):
            continue
        if number != first:
            notes.append(f"line {number:,} is the header; the lines above it are ignored")
        if label is not None and (
            normalize_column_name(row[label]),
            normalize_column_name(row[text]),
        ) != ("label", "text"):
            notes.append(f"labels are in the column {row[label]!r}, texts in {row[text]!r}")
        return TextColumns(label, text, len(row), _used_width(row), number, tuple(row))
    return None


def _columns_from_content(table: Table, notes: Notes) -> TextColumns:
    """Identify the label column among two unnamed columns.

    The first column holds the labels, unless the second is shorter and has fewer distinct values.
    """
    label = 0
    labels, extra_chars = _column_stats(table, label)
    if extra_chars > 0:
        others, _ = _column_stats(table, 1)
        if len(others) < len(labels):
            label, labels = 1, others
            notes.append("the first column has the texts and the second the labels")
    number, first = next(table.rows())
    columns = TextColumns(label, 1 - label, LABEL_AND_TEXT_WIDTH, LABEL_AND_TEXT_WIDTH)
    if not _is_header(first, label, labels):
        return columns
    notes.append(_header_note(number, first))
    return replace(columns, header_line=number, names=tuple(first))


def _header_note(number: int, row: list[str]) -> str:
    return f"line {number:,} is treated as the header: {row[0]!r} and {row[1]!r}"


def _column_stats(table: Table, column: int) -> tuple[Counter[str], int]:
    """Return a column's value counts, and its total length minus the other column's length."""
    value_counts, extra_chars = Counter[str](), 0
    for _, row in table.rows():
        if len(row) >= LABEL_AND_TEXT_WIDTH:
            value_counts[row[column]] += 1
            extra_chars += len(row[column]) - len(row[1 - column])
    return value_counts, extra_chars


def _is_header(row: list[str], label: int, labels: Counter[str]) -> bool:
    """Return whether the first row is a header; it needs a unique label and a one-word text."""
    if (
        len(row) < LABEL_AND_TEXT_WIDTH
        or labels[row[label]] != 1
        or len(row[1 - label].split()) != 1
    ):
        return False
    is_known = (
        normalize_column_name(row[label]) in LABEL_NAMES
        or normalize_column_name(row[1 - label]) in TEXT_NAMES
    )
    rare = sum(times == 1 for times in labels.values())
    return is_known or (rare == 1 and len(labels) > LABEL_AND_TEXT_WIDTH)


def _find_column(row: list[str], common_names: tuple[str, ...]) -> int | None:
    """Return the index of the column that has one of ``common_names``, or None.

    Without an exact match, use the only column whose name ends in one, such as review_text.
    """
    names = [normalize_column_name(cell) for cell in row]
    found = next((names.index(name) for name in common_names if name in names), None)
    if found is not None:
        return found
    endings = tuple(f" {name}" for name in common_names)
    # A text may also end in a common column name, so consider only cells without spaces.
    ends = [index for index, cell in enumerate(row) if " " not in cell.strip()]
    ends = [index for index in ends if names[index].endswith(endings)]
    return ends[0] if len(ends) == 1 else None


def _looks_like_header(row: list[str], others: list[Row]) -> bool:
    """Return whether a row with a possible text column name is a header, not a text."""
    words = [len(cell.split()) for cell in row]
    if len(row) > 1:
        return max(words) <= _NAME_WORDS_MAX
    return 2 * len(others) <= sum(len(cell.split()) for _, other in others for cell in other)


def _used_width(row: list[str]) -> int:
    """Return the number of fields in a row, excluding trailing empty ones."""
    return max((index for index, cell in enumerate(row, 1) if cell.strip()), default=0)


def _width_of(rows: list[Row]) -> int:
    """Return the most common number of fields per row."""
    return Counter(_used_width(row) for _, row in rows).most_common(1)[0][0]


def is_blank(row: list[str]) -> bool:
    """Return whether a row is blank or a code fence."""
    return not any(map(str.strip, row[1:] if _FENCE.fullmatch(row[0]) else row))


def _fit_row(table: Table, number: int, row: list[str], columns: TextColumns) -> list[str]:
    """Pad or trim a row to the table's width; a blank row becomes empty fields."""
    used = 0 if is_blank(row) else _used_width(row)
    if used > columns.width or (used and len(row) < columns.min_width):
        raise _width_error(table, number, row, columns)
    return (row[:used] + [""] * columns.width)[: columns.width]


def _width_error(table: Table, number: int, row: list[str], columns: TextColumns) -> DataSetError:
    count = max(_used_width(row), min(len(row), columns.width))
    reason = f"it has {count} column{'s' * (count != 1)}, not {columns.min_width}"
    shown = " ".join(row)[:_SHOWN_CHARS]
    return malformed(table.file, number, f"{reason}: {shown!r}", _QUOTING_HINT)


def _reject_unsupported_formats(table: Table, rows: list[Row]) -> None:
    number, first = rows[0]
    for pattern, what, hint in _UNSUPPORTED_FORMATS:
        if pattern.match(first[0].lstrip()):
            raise malformed(table.file, number, what, hint)
    if is_conll(rows):
        raise DataSetError(
            f"{path_text(table.file)} is in CoNLL format: each line is one word of a sentence, "
            "with its tags",
            hint="text-cnn predicts one label for a whole text; to tag words, write a program. If "
            "the lines are separate texts, remove the blank lines between them",
        )


def _unidentified_columns_error(table: Table, first: Row, width: int) -> DataSetError:
    """Return the error for a table whose label and text columns cannot be identified."""
    number, row = first
    if width < LABEL_AND_TEXT_WIDTH:
        return malformed(table.file, number, "it has 1 column, not a label and a text", HINT)
    shown = ", ".join(repr(cell.strip()[:_SHOWN_CHARS]) for cell in row[:width])
    return malformed(
        table.file,
        number,
        f"there are {width} columns, and the label and text columns cannot be identified: {shown}",
        "add a header line that names the columns, two of them label and text",
    )
