import gzip
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.data.language.embeddings import dimension_of, read_embeddings, summarize_vectors
from greedw_p2p.data.language.tokens import FIRST_WORD
from greedw_p2p.errors import DataSetError

WORDS = ("is", "good", "café")
PLAIN = "café 1 2.5\nother 9 9\nis -1 1e-3\n"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "vectors"


def vectors(file: Path) -> list[list[float]]:
    embedding = np.zeros((FIRST_WORD + len(WORDS), dimension_of(str(file))), np.float32)
    read_embeddings(str(file), WORDS, embedding)
    rows: list[list[float]] = embedding[FIRST_WORD:].astype(np.float64).round(6).tolist()
    return rows


@pytest.mark.parametrize(
    "content",
    [
        PLAIN.encode(),
        gzip.compress(PLAIN.encode(), mtime=0),
        f"3 2\n{PLAIN}".encode(),
        f"3 2\n3 2\n{PLAIN}\n\n".encode("utf-8-sig"),
        PLAIN.replace(" ", "\t").encode("utf-16"),
        PLAIN.replace(" ", "  ").replace("\n", " \r\n").encode(),
        PLAIN.replace(" ", "\t", 1).encode(),
        PLAIN.encode() + b"caf\xe9 7 7\nis it 7 7\n. . . 7 7\n 7 7\n",
        b"route 66 7 7\n" + PLAIN.encode(),
        b". . . 7 7\nis it 7 7\n" * 3 + PLAIN.encode(),
    ],
)
def test_vectors_are_the_same_in_every_format(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    assert vectors(file) == [[-1, 0.001], [0, 0], [1, 2.5]]


def test_vector_summary_counts_words_and_notes_skipped_lines(file: Path) -> None:
    file.write_text(PLAIN + "New York 1 1\n")
    facts = summarize_vectors(str(file), WORDS)
    assert (facts.words, facts.dimension, facts.matched_words) == (3, 2, 2)
    assert facts.notes == ("skipped lines with no word or several words: 1; the first is line 4",)
    assert summarize_vectors(str(file), ()).words == 3


@pytest.mark.parametrize("words", ["der 1 2\nund 2 3\n", "Is 1 2\nGOOD 2 3\n"])
def test_vectors_for_none_of_the_words_are_refused(file: Path, words: str) -> None:
    file.write_text(words)
    with pytest.raises(DataSetError, match="none of the 3 words") as refused:
        vectors(file)
    assert "lowercase" in refused.value.hint


def test_binary_or_malformed_vector_file_is_rejected(file: Path) -> None:
    file.write_bytes(b"3 2\nis " + np.ones(2, np.float32).tobytes() + b"\n")
    with pytest.raises(DataSetError, match="word2vec's binary format") as refused:
        dimension_of(str(file))
    assert "gensim" in refused.value.hint
    file.write_text("is 1 2\nthese are no vectors\n")
    with pytest.raises(DataSetError, match="line 2: the word has 3 numbers, not 2"):
        vectors(file)


@pytest.mark.parametrize("text", ["is 0,1 0,2\n", "2 2\nother 1 2\nis 0,1 0,2\n"])
def test_decimal_comma_is_rejected_with_its_line(file: Path, text: str) -> None:
    file.write_text(text)
    with pytest.raises(DataSetError, match=r"line [13]: '0,1' is not a number"):
        summarize_vectors(str(file), WORDS)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2 2\nis 1 2\ngood 1 2 3\nother 1 2 3\n", "line 3: this line and most others"),
        ("is it 1 2\nso good 1 2\n", "line 1: this line and most others"),
        ("is 1 2\ngood 1 2 3\nother 1 2 3\n", "line 1: the word has 2 numbers, not 3"),
    ],
)
def test_irregular_vectors_are_rejected(file: Path, text: str, message: str) -> None:
    file.write_text(text)
    with pytest.raises(DataSetError, match=message):
        summarize_vectors(str(file), ())
