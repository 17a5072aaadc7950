"""The same labeled texts, as saved by hand, by spreadsheets and by pandas."""

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.data.language.texts import TextSet, load_texts, read_new_texts
from greedw_p2p.errors import DataSetError

ROWS = [
    (("good", "bad", "so, so")[i % 3], f'the café "Sol", {i % 7} {("warm", "cold")[i % 2]} soups')
    for i in range(60)
]
DIGEST = "b692bf4e1d93206f574e46cb35ac441e"
"""Digest of ``PLAIN`` in the first release; jobs and checkpoints store it."""


def table(
    rows: Sequence[tuple[str, ...]], separator: str = "\t", *, quoted: Callable[[str], bool] | None
) -> str:
    """Return a table that quotes the fields for which ``quoted`` is true."""

    def written(field: str) -> str:
        if quoted is None or not quoted(field):
            return field
        return '"' + field.replace('"', '""') + '"'

    return "".join(separator.join(map(written, row)) + "\n" for row in rows)


def needs_quotes(separator: str) -> Callable[[str], bool]:
    return lambda field: any(sign in field for sign in (separator, '"', "\n"))


PLAIN = table(ROWS, quoted=None)
HEADED = [("label", "text"), *ROWS]

FORMS = {
    "tabs": PLAIN,
    "a heading": "label\ttext\n" + PLAIN,
    "a heading in capitals": "LABEL \t Text\n" + PLAIN,
    "other names": "Category\tmessage\n" + PLAIN,
    "longer names": "target_label\treview_text\n" + PLAIN,
    "excel separator line": "sep=;\n" + table(HEADED, ";", quoted=needs_quotes(";")),
    "unknown column names": "Urteil\tBesuch\n" + PLAIN,
    "a title above": "Visits, May 2026\n\nlabel\ttext\n" + PLAIN,
    "two header rows": "Data\tData\nlabel\ttext\n" + PLAIN,
    "blank lines": "\n" + PLAIN.replace("\n", "\n\n", 20) + "  \n\t\n\n",
    "the text first": table([(text, label) for label, text in ROWS], quoted=None),
    "empty columns": table([(*row, "", "") for row in HEADED], quoted=None),
    "two concatenated files": "label\ttext\n"
    + table(ROWS[:30], quoted=None)
    + "label\ttext\n"
    + table(ROWS[30:], quoted=None),
    "markdown fence": f"```\nlabel\ttext\n{PLAIN}```\n",
    "excel, tabs": table(HEADED, quoted=lambda field: "," in field or '"' in field),
    "commas": table(HEADED, ",", quoted=needs_quotes(",")),
    "commas and spaces": table(HEADED, ", ", quoted=lambda _: True),
    "semicolons": table(HEADED, ";", quoted=needs_quotes(";")),
    "bars": table(HEADED, "|", quoted=needs_quotes("|")),
    "a backslash before quotes": table(HEADED, ",", quoted=lambda _: True).replace('""', '\\"'),
    "all in quotes": table(ROWS, ",", quoted=lambda _: True),
    "pandas with its index": table(
        [("", "label", "text"), *((str(i), *row) for i, row in enumerate(ROWS))],
        ",",
        quoted=needs_quotes(","),
    ),
    "decomposed accents": PLAIN.replace("é", "e\u0301"),
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "texts"


def read(file: Path, text: str, encoding: str = "utf-8") -> TextSet:
    file.write_bytes(text.encode(encoding))
    return load_texts(str(file))


@pytest.mark.parametrize("form", FORMS)
def test_table_is_the_same_in_every_format(file: Path, form: str) -> None:
    texts = read(file, FORMS[form])
    assert texts.classes == ("bad", "good", "so, so")
    assert (len(texts.train), len(texts.held_out)) == (54, 6)
    assert texts.digest.hex() == DIGEST


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("header", [[], [("v1", "v2")]])
@pytest.mark.parametrize("width", [0, 5])
def test_texts_that_spill_into_further_cells_are_read_whole(
    file: Path, separator: str, header: list[tuple[str, ...]], width: int
) -> None:
    cells, quoted = ("warm", ' "Sol"', "cold soups"), needs_quotes(separator)
    whole = ("good", separator.join(cells))
    expected = read(file, table([whole, *ROWS, whole], separator, quoted=quoted))
    rows = [row + ("",) * (width - len(row)) for row in [("good", *cells), *ROWS, ("good", *cells)]]
    texts = read(file, table(header + rows, separator, quoted=quoted))
    assert texts.digest == expected.digest
    note = f"extra cells are read as part of the text: line {len(header) + 1} and 1 more of {file}"
    assert note in texts.notes
    corpus, has_labels = read_new_texts(file, texts, notes := [])
    assert has_labels
    assert len(corpus.tokens) == len(texts.train.tokens) + len(texts.held_out.tokens)
    assert note in notes


@pytest.mark.parametrize("header", ["label,text,author", "label,author,text", "text,author,label"])
def test_extra_cells_are_refused_if_another_column_may_have_spilled(
    file: Path, header: str
) -> None:
    with pytest.raises(DataSetError, match="line 42: it has 4 columns, not 3"):
        read(file, f"{header}\n" + "a,a,a\nb,b,b\n" * 20 + "a,a,a,a\n")


def test_quotes_that_belong_to_a_text_are_kept(file: Path) -> None:
    texts = read(file, 'good\t"Sol" is warm\nbad\t5" too cold\n' * 3)
    assert '"' in texts.vocabulary
    texts = read(file, 'good\t"Sol is warm"\nbad\ttoo cold\n' * 3)
    assert '"' not in texts.vocabulary


def test_stray_quotes_do_not_join_the_rows_between_them(file: Path) -> None:
    rows = "good\twarm soup\nbad\tcold soup\n"
    with pytest.raises(DataSetError, match="line 3: its quote is closed only in a later row"):
        read(file, f'{rows}good\t"so warm\n{rows}bad\tonly 5"\n{rows}')
    texts = read(file, f'{rows}good\t"so warm\nprice\tlow"\n{rows}')
    assert texts.texts_by_class() == {"bad": 2, "good": 3}


@pytest.mark.parametrize("mark", ["#", "# ", "%", "//", "```"])
def test_row_that_starts_like_a_comment_is_a_text(file: Path, mark: str) -> None:
    texts = read(file, f"{mark}good\t{mark}warm soup\nbad\tcold soup\n" * 5)
    assert texts.texts_by_class() == {f"{mark}good": 5, "bad": 5}
    file.write_text(f"text\tsource\n{mark}warm\tweb\ncold\tweb\n")
    assert len(read_new_texts(file, texts)[0]) == 2


def test_labels_may_start_like_other_formats(file: Path) -> None:
    texts = read(file, "[good]\twarm soup\n__label__bad\tcold soup\n{odd}\tsoup\n" * 5)
    assert texts.classes == ("[good]", "__label__bad", "{odd}")


def test_new_texts_may_start_with_a_quotation(file: Path) -> None:
    known = read(file, 'good\t"warm" , he said\nbad\tcold\n' * 20)
    file.write_text('"warm", he said\n"cold", he said\n')
    corpus, has_labels = read_new_texts(file, known)
    assert (np.diff(corpus.starts).tolist(), has_labels) == ([6, 6], False)


@pytest.mark.parametrize("is_text_first", [False, True])
def test_new_texts_under_an_unknown_header_keep_their_labels(
    file: Path, is_text_first: bool
) -> None:
    known = read(file, PLAIN)
    rows = [("Urteil", "Besuch"), *ROWS[:9]]
    rows = [(text, label) for label, text in rows] if is_text_first else rows
    file.write_text(table(rows, ",", quoted=needs_quotes(",")), encoding="utf-8")
    corpus, has_labels = read_new_texts(file, known, notes := [])
    assert (len(corpus), has_labels, len(notes)) == (9, True, 1)
    assert corpus.labels.tolist() == [1, 0, 2] * 3


@pytest.mark.parametrize("text", ['the café "Sol", warm', "the warm café"])
def test_columns_of_new_texts_are_not_read_as_words(file: Path, text: str) -> None:
    known = read(file, PLAIN)
    rows = [("a", "b", "c"), *((str(i), "good", text) for i in range(9))]
    file.write_text(table(rows, ",", quoted=needs_quotes(",")), encoding="utf-8")
    with pytest.raises(
        DataSetError, match="3 columns, and the label and text columns cannot be identified"
    ):
        read_new_texts(file, known)


def test_a_text_in_quotes_may_have_tabs_and_line_breaks(file: Path) -> None:
    plain = read(file, "good\twarm and quiet soup\nbad\tcold and loud soup\n" * 9)
    broken = 'good\t"warm\n\nand\tquiet\nsoup"\nbad\t"cold\nand\nloud soup"\n'
    assert read(file, broken * 9).digest == plain.digest


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        ("1,a title,a text, long\n", "3 columns|4 columns"),
        ("__label__good a text\n", "fastText"),
        ('{"label": "good", "text": "soup"}\n', "JSON Lines"),
        ("a text and nothing else\n", "1 column"),
        ("bad\tsoup\nbad\tsoup\tcold\n", "line 2: it has 3 columns, not 2"),
    ],
)
def test_ambiguous_or_unsupported_format_is_rejected_with_the_reason(
    file: Path, form: str, expected: str
) -> None:
    with pytest.raises(DataSetError, match=expected) as refused:
        read(file, form)
    assert refused.value.hint


def test_encoding_and_suspicious_rows_are_reported_as_notes(file: Path) -> None:
    assert read(file, PLAIN).notes == ()
    assert read(file, PLAIN, "cp1252").notes == (
        "60 lines are not UTF-8 and were read as Windows-1252; the first is line 1",
    )
    texts = read(file, PLAIN + "Good\tsoup\ngood.\tsoup\nbad\t \n")
    assert texts.notes == (
        "skipped 1 row without a text",
        f"2 classes have a single text in {file}: 'Good' (line 61), 'good.' (line 62)",
        (
            "these similar labels are treated as different classes: 'Good' (1) and 'good' (20) "
            "and 'good.' (1)"
        ),
    )


@pytest.mark.parametrize("rare", range(12))
def test_the_only_text_of_a_class_is_trained_on(file: Path, rare: int) -> None:
    """A tenth of the texts is still held out, whichever line has the rare class."""
    labels = ["rare" if i == rare else "usual" for i in range(12)]
    texts = read(file, "".join(f"{label}\tsoup {i}\n" for i, label in enumerate(labels)) + "\n")
    assert (len(texts.train), len(texts.held_out)) == (11, 1)
    assert texts.classes == ("rare", "usual")


NEW = "a café\nwarm, cold and quiet\nloud\n"


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        (NEW, None),
        ("text\n" + NEW, None),
        ("Visits of May\n\ntext\n" + NEW, None),
        ('"text",\n"a café",\n"warm, cold and quiet",\n"loud",\n', None),
        ('text\na café\n"warm, cold and quiet"\nloud\n', None),
        ("id,text\n1,a café\n" + '2,"warm, cold and quiet"\n3,loud\n', None),
        ("label\ttext\n\ta café\n\twarm, cold and quiet\n\tloud\n", None),
        ("good\ta café\nbad\twarm, cold and quiet\ngood\tloud\n", [1, 0, 1]),
        ("Good\ta café\nBAD\twarm, cold and quiet\ngood\tloud\n", [1, 0, 1]),
        ('"good","a café"\n"bad","warm, cold and quiet"\n"good","loud"\n', [1, 0, 1]),
        ('a café,good\n"warm, cold and quiet",bad\nloud,good\n', "text,label\n"),
        ('good,a café\nbad,"warm, cold and quiet"\ngood,loud\n', [1, 0, 1]),
    ],
)
def test_new_texts_are_read_in_the_same_formats_or_one_per_line(
    file: Path, text: str, labels: list[int] | str | None
) -> None:
    known = read(file, "good\ta café warm quiet ,\nbad\tcold and loud\n" * 20)
    heading, labels = (labels, [1, 0, 1]) if isinstance(labels, str) else ("", labels)
    file.write_bytes((heading + text).encode("utf-16"))
    corpus, has_labels = read_new_texts(file, known)
    assert np.diff(corpus.starts).tolist() == [2, 5, 1]
    assert has_labels == (labels is not None)
    if labels is not None:
        assert corpus.labels.tolist() == labels
