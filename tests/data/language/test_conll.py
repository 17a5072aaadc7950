"""Files with one tagged token per line are refused, and data sets of short texts are not."""

import random
from pathlib import Path

import pytest

from greedw_cli.files.file_kind import kind_of
from greedw_cli.files.file_summary import summarize_file
from greedw_p2p.data.language.texts import load_texts, read_new_texts
from greedw_p2p.errors import DataSetError

WORDS = [f"word{number}" for number in range(150)] + [",", ".", '"', "#", "12"]
ENTITIES = ["O"] * 12 + ["B-PER", "I-PER", "B-LOC"]
PARTS = ["NOUN", "VERB", "DET", "ADJ", "PUNCT"]


def sentences(form: str, head: str = "", between: str = "\n", count: int = 40) -> str:
    draws = random.Random(1)  # noqa: S311

    def line(index: int) -> str:
        tags = {"entity": draws.choice(ENTITIES), "part": draws.choice(PARTS)}
        return form.format(index=index + 1, word=draws.choice(WORDS), **tags) + "\n"

    return between.join(
        head + "".join(map(line, range(draws.randint(3, 20)))) for _ in range(count)
    )


CONLL_U = "{index}\t{word}\t{word}\t{part}\t_\t_\t0\troot\t_\t_"
TAGGED = {
    "entities": sentences("{word}\t{entity}"),
    "parts of speech": sentences("{word}\t{part}"),
    "spaces": sentences("{word} {part}"),
    "windows": sentences("{word}\t{part}").replace("\n", "\r\n"),
    "tabs between sentences": sentences("{word}\t{part}", between="\t\n"),
    "tags first": sentences("{entity}\t{word}"),
    "no blank lines": sentences("{word}\t{entity}", between=""),
    "a header": "word\ttag\n" + sentences("{word}\t{part}"),
    "2003": "-DOCSTART- -X- -X- O\n\n" + sentences("{word} {part} B-NP {entity}"),
    "universal dependencies": sentences(CONLL_U, "# sent_id = 1\n# text = a b, c\n"),
    "two sentences": sentences(CONLL_U, count=2),
}


@pytest.mark.parametrize("text", TAGGED.values(), ids=TAGGED)
def test_tagged_tokens_are_refused_with_the_cause(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "train.txt").write_text(text)
    with pytest.raises(DataSetError, match="CoNLL format") as error:
        load_texts(str(file))
    assert "one label for a whole text" in error.value.hint

    (tmp_path / "texts.tsv").write_text("good\tfine film\nbad\tpoor film\n" * 10)
    with pytest.raises(DataSetError, match="CoNLL format"):
        read_new_texts(file, load_texts(str(tmp_path / "texts.tsv")))


def rows(form: str, labels: list[str], numbers: range) -> str:
    return "".join(
        form.format(word=f"name{number}", label=labels[number % len(labels)]) + "\n"
        for number in numbers
    )


SHORT_TEXTS = {
    "single words": sentences("{word}x\t{part}", between="").replace('"', ""),
    "labels first, in paragraphs": sentences("{part}\t{word}x").replace('"', ""),
    "a paragraph per class": "\n".join(
        rows("{word}\t{label}", [part], range(10 + 7 * n)) for n, part in enumerate(PARTS)
    ),
    "double spacing": rows("{word}\t{label}\n", PARTS, range(90)),
    "a blank line after every ten": "\n".join(
        rows("{word}\t{label}", PARTS, range(n, n + 10)) for n in range(0, 95, 10)
    ),
    "two words, in paragraphs": sentences("{word}x {word}y\t{part}").replace('"', ""),
    "blood groups": rows("{word}\t{label}", ["O", "B-", "O", "B-neg"], range(90)),
}


@pytest.mark.parametrize("text", SHORT_TEXTS.values(), ids=SHORT_TEXTS)
def test_short_texts_are_read(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "train.txt").write_text(text)
    texts = load_texts(str(file))
    assert len(texts.train) + len(texts.held_out) == text.count("\t")


@pytest.mark.parametrize("text", TAGGED.values(), ids=TAGGED)
def test_check_gives_tagged_tokens_to_the_reader_of_texts(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "train.txt").write_text(text)
    with pytest.raises(DataSetError, match="CoNLL format"):
        summarize_file(file, kind_of(file), None)
