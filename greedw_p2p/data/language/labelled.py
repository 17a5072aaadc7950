"""Which columns of a table are labels and texts, by their names or by what they hold."""

import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final
from unicodedata import normalize

from greedw_p2p.data.lines import malformed
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes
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
    "each line must be a label, a tab and a text; or the first line names the columns, and among"
    " them are label and text"
)
_BREAK_HINT: Final = (
    "a text in which there is a line break, or what separates the columns (a comma, semicolon or"
    " tab), must be in quotes, as spreadsheets write it"
)
ABOVE_MAX: Final = 10
"""Lines that a title and the like may take above the names of columns."""

LABEL_AND_TEXT: Final = 2
"""Columns that need no names."""

_FENCE: Final = re.compile(r"```\w*\s*")
"""What chats and READMEs have around a table, which is easily copied with it."""

_SHOWN_CHARS: Final = 30
_ALONE: Final = frozenset({"text", "texts"})
"""What names a column of texts alone, also below a title; a text may be another such word."""

_NAME_WORDS_MAX: Final = 3
_SAMPLE_ROWS: Final = 1000
"""So many rows tell how many columns a table has."""

_REPEATED_PART: Final = 0.8
"""In a column of labels, at least this part of the rows has a value that another row has too."""

_AS_CSV: Final = "write label and text as CSV, with names of columns"
_OTHER_FORMS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), f"it is in the form of {what}", hint)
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
"""Forms of a whole line; a label may begin as they do."""


@dataclass(frozen=True, slots=True)
class TextColumns:
    """Where labels and texts are in a table.

    ``label`` is None where there are none. Rows have ``width`` fields, of which those from
    ``needed`` on may be missing. ``heading`` is the number of the line that names the columns, 0 if
    none does; ``names`` is that row.
    """

    label: int | None
    text: int
    width: int
    needed: int
    heading: int = 0
    names: tuple[str, ...] = ()


def columns_of(table: Table, notes: Notes) -> TextColumns:
    """Find the columns of a table of labelled texts.

    Raises:
        DataSetError: it is none, or does not tell.
    """
    rows = list(islice(table.rows(), _SAMPLE_ROWS))
    if not rows:
        raise DataSetError(f"{path_text(table.file)} holds no text", hint=HINT)
    _refuse_other_forms(table, rows[0])
    named = _named(rows, notes)
    if named is not None and named.label is not None:
        return named
    width = _width_of(rows)
    if width != LABEL_AND_TEXT:
        raise _unnamed(table, rows[0], width)
    return _by_content(table, notes)


def columns_of_new(table: Table, classes: Collection[str], notes: Notes) -> TextColumns:
    """Find the columns of a table of new texts, which may be nothing but a text in each line.

    Commas and semicolons separate columns only where a heading or the labels show that.

    Raises:
        DataSetError: it has several columns, and does not tell which one has the texts.
    """
    rows = list(islice(table.rows(), _SAMPLE_ROWS))
    if not rows:
        raise DataSetError(f"{path_text(table.file)} has no text", hint=HINT)
    _refuse_other_forms(table, rows[0])
    width, known = _width_of(rows), {folded(name) for name in classes}
    if width == LABEL_AND_TEXT and all(folded(row[0]) in known for _, row in rows):
        return TextColumns(0, 1, width, width)
    named = _named(rows, notes)
    if named is not None and (len(rows) > 1 or named.needed > 1):
        if named.width == 1:
            table.read_as(ONE_COLUMN)
        has_labels = named.label is not None and any(
            row[named.label].strip() for _, row in rows[1:] if len(row) > named.label
        )
        return named if has_labels else replace(named, label=None)
    if width == LABEL_AND_TEXT and (labelled := _labelled_by(rows, known, notes)):
        return labelled
    are_columns = table.is_quoted_closely if table.is_quoted else _are_columns(rows, width)
    if width > 1 and (table.separator == TAB or are_columns):
        if width > LABEL_AND_TEXT:
            raise _unnamed(table, rows[0], width)
        return TextColumns(0, 1, width, width)
    if table.separator != ONE_COLUMN:
        table.read_as(ONE_COLUMN)
    return TextColumns(None, 0, 1, 1)


def _labelled_by(rows: list[Row], known: Collection[str], notes: Notes) -> TextColumns | None:
    """Return the columns where one has a known label in each row, perhaps below other names."""
    if len(rows) <= LABEL_AND_TEXT or any(len(row) < LABEL_AND_TEXT for _, row in rows):
        return None
    number, first = rows[0]
    for label in (0, 1):
        if all(folded(row[label]) in known for _, row in rows[1:]):
            columns = TextColumns(label, 1 - label, LABEL_AND_TEXT, LABEL_AND_TEXT)
            if folded(first[label]) in known:
                return columns
            notes.append(_taken_for_names(number, first))
            return replace(columns, heading=number, names=tuple(first))
    return None


def _are_columns(rows: list[Row], width: int) -> bool:
    """Tell columns from commas in texts, behind which people put blanks, and not equally many."""
    return width > LABEL_AND_TEXT < len(rows) and all(
        len(row) == width and not any(field.startswith(" ") for field in row) for _, row in rows
    )


def has_label_column(table: Table) -> bool:
    """Return whether one of the first two columns is named like labels or repeats a few values."""
    rows = [row for _, row in islice(table.rows(), _SAMPLE_ROWS) if _used(row) > 1]
    is_prose = any(row[1].startswith(" ") for row in rows)  # a blank follows its commas
    for column in (0, 1):
        values = [value for row in rows if (value := row[column].strip())]
        if len(values) < 2:
            continue
        counts = Counter(values).values()
        repeated = [count for count in counts if count > 1]
        has_classes = len(repeated) > 1 and sum(repeated) >= _REPEATED_PART * len(rows)
        has_one_class = len(counts) == 1 and not is_prose
        if has_classes or has_one_class or name_in(rows[0][column]) in LABEL_NAMES:
            return True
    return False


def labelled_rows(
    table: Table, columns: TextColumns, notes: Notes | None = None
) -> Iterator[tuple[int, str, str]]:
    """Yield number, label and text of each row; the label is empty where there are none.

    ``notes`` receives a note if rows have cells beyond the last named column.

    Raises:
        DataSetError: naming the file and its line, if a row has other columns.
    """
    label_at, text_at, width = columns.label, columns.text, columns.width
    names = list(columns.names)
    spilled: list[int] = []
    for number, row in table.rows():
        if number <= columns.heading or row == names:  # again, where tables were put together
            continue
        fields = row if len(row) == width else _fitted(table, number, row, columns)
        if columns.needed < width and _used(fields) > columns.needed:
            spilled.append(number)
        label = "" if label_at is None else fields[label_at].strip()
        if label or (label_at is None and not has_nothing(row)):
            yield number, label, fields[text_at]
        elif label_at is not None and any(map(str.strip, fields)):
            raise malformed(table.file, number, "its label is empty", HINT)
    if spilled and notes is not None:
        more = f" and {len(spilled) - 1:,} more" if len(spilled) > 1 else ""
        notes.append(
            f"cells in columns without a name are left out: line {spilled[0]:,}{more} of "
            f"{path_text(table.file)}"
        )


def folded(label: str) -> str:
    """Return a label as it is compared with others that somebody else may have typed."""
    return label.strip().casefold()


def alike(label: str) -> str:
    """Return what labels have in common that only differ in how they were typed."""
    return normalize("NFKC", label).casefold().strip(" .,;:")


def name_in(cell: str) -> str:
    """Return the name of a column as it is looked up, however it is written."""
    return " ".join(cell.replace("_", " ").replace("-", " ").casefold().split())


def _named(rows: list[Row], notes: Notes) -> TextColumns | None:
    """Return what the first row says that names columns, None if none does."""
    first = rows[0][0]
    for number, row in rows[:ABOVE_MAX]:
        label, text = _find(row, LABEL_NAMES), _find(row, TEXT_NAMES)
        if text is None:
            continue
        is_only = _used(row) == 1 and name_in(row[text]) in _ALONE
        if label is None and not is_only and (number != first or not _are_names(row, rows[1:])):
            continue
        if number != first:
            notes.append(f"line {number:,} names the columns; what is above it is left out")
        if label is not None and (name_in(row[label]), name_in(row[text])) != ("label", "text"):
            notes.append(f"labels are in the column {row[label]!r}, texts in {row[text]!r}")
        return TextColumns(label, text, len(row), _used(row), number, tuple(row))
    return None


def _by_content(table: Table, notes: Notes) -> TextColumns:
    """Tell the labels of two columns without names from the texts: they are fewer and shorter."""
    label = 0
    labels, longer = _counted(table, label)
    if longer > 0:
        others, _ = _counted(table, 1)
        if len(others) < len(labels):
            label, labels = 1, others
            notes.append("the first column has the texts, the second one the labels")
    number, first = next(table.rows())
    columns = TextColumns(label, 1 - label, LABEL_AND_TEXT, LABEL_AND_TEXT)
    if not _is_heading(first, label, labels):
        return columns
    notes.append(_taken_for_names(number, first))
    return replace(columns, heading=number, names=tuple(first))


def _taken_for_names(number: int, row: list[str]) -> str:
    return f"line {number:,} is taken for names of columns: {row[0]!r} and {row[1]!r}"


def _counted(table: Table, column: int) -> tuple[Counter[str], int]:
    """Return how often a column of two has what, and how many more characters it has."""
    times, longer = Counter[str](), 0
    for _, row in table.rows():
        if len(row) >= LABEL_AND_TEXT:
            times[row[column]] += 1
            longer += len(row[column]) - len(row[1 - column])
    return times, longer


def _is_heading(row: list[str], label: int, labels: Counter[str]) -> bool:
    """Tell whether a first row has names that nobody knows: no text has such a label, or is so."""
    if len(row) < LABEL_AND_TEXT or labels[row[label]] != 1 or len(row[1 - label].split()) != 1:
        return False
    is_known = name_in(row[label]) in LABEL_NAMES or name_in(row[1 - label]) in TEXT_NAMES
    rare = sum(times == 1 for times in labels.values())
    return is_known or (rare == 1 and len(labels) > LABEL_AND_TEXT)


def _find(row: list[str], usual: tuple[str, ...]) -> int | None:
    """Return the column with a usual name; or the only one that ends with it, as review_text."""
    names = [name_in(cell) for cell in row]
    found = next((names.index(name) for name in usual if name in names), None)
    if found is not None:
        return found
    endings = tuple(f" {name}" for name in usual)
    # A text may end with such a word, too, but has blanks.
    ends = [place for place, cell in enumerate(row) if " " not in cell.strip()]
    ends = [place for place in ends if names[place].endswith(endings)]
    return ends[0] if len(ends) == 1 else None


def _are_names(row: list[str], others: list[Row]) -> bool:
    """Tell whether a row, one cell of which may name the texts, is no text itself."""
    words = [len(cell.split()) for cell in row]
    if len(row) > 1:
        return max(words) <= _NAME_WORDS_MAX
    return 2 * len(others) <= sum(len(cell.split()) for _, other in others for cell in other)


def _used(row: list[str]) -> int:
    """Return how many fields a row has without empty ones at its end."""
    return max((place for place, cell in enumerate(row, 1) if cell.strip()), default=0)


def _width_of(rows: list[Row]) -> int:
    """Return how many fields most rows have."""
    return Counter(_used(row) for _, row in rows).most_common(1)[0][0]


def has_nothing(row: list[str]) -> bool:
    """Tell whether a row has no content of its own."""
    return _FENCE.fullmatch(row[0]) is not None or not any(map(str.strip, row))


def _fitted(table: Table, number: int, row: list[str], columns: TextColumns) -> list[str]:
    """Return a row with as many fields as the others have; one without content has them empty."""
    used = 0 if has_nothing(row) else _used(row)
    if used > columns.width or (used and len(row) < columns.needed):
        count = max(used, min(len(row), columns.width))
        what = f"it has {count} column{'s' * (count != 1)}, not {columns.needed}"
        shown = " ".join(row)[:_SHOWN_CHARS]
        raise malformed(table.file, number, f"{what}: {shown!r}", _BREAK_HINT)
    return (row[:used] + [""] * columns.width)[: columns.width]


def _refuse_other_forms(table: Table, first: Row) -> None:
    for pattern, what, hint in _OTHER_FORMS:
        if pattern.match(first[1][0].lstrip()):
            raise malformed(table.file, first[0], what, hint)


def _unnamed(table: Table, first: Row, width: int) -> DataSetError:
    """Return the error that says that nothing tells labels from texts."""
    number, row = first
    if width < LABEL_AND_TEXT:
        return malformed(table.file, number, "it has 1 column, not a label and a text", HINT)
    shown = ", ".join(repr(cell.strip()[:_SHOWN_CHARS]) for cell in row[:width])
    return malformed(
        table.file,
        number,
        f"there are {width} columns, and nothing tells which have labels and texts: {shown}",
        "put a first line above that names the columns, two of them label and text",
    )
