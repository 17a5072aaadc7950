import gzip
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.data.language.embeddings import dimension_of, read_embeddings
from greedw_p2p.data.language.texts import load_texts
from greedw_p2p.data.language.tokens import FIRST_WORD, UNKNOWN, vocabulary_of, words_of
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import TEXT_WORDS_MAX

LINES = [f"{'good' if i % 2 else 'bad'}\tfilm number {i} is here" for i in range(40)]


@pytest.fixture
def write(tmp_path: Path) -> Callable[..., str]:
    def write(content: str | bytes, name: str = "texts.tsv") -> str:
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return str(path)

    return write


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("The film's GOOD, isn't it?", "the film 's good , is n't it ?"),
        ("they've 3.5 (stars)", "they 've 3 . 5 ( stars )"),
        ("naïve Éclair — “so-so”", "naïve Éclair — “ so - so ”"),
        ("can't / n'thing 'sup", "ca n't / n ' thing ' sup"),
        ("\t \u00a0", ""),
    ],
)
def test_text_is_split_into_expected_words(text: str, words: str) -> None:
    assert words_of(text) == words.split()


def test_the_vocabulary_is_ordered_by_frequency_and_then_by_code_point() -> None:
    words, times = ["\n", "b", "a", "c", "once"], np.array([0, 2, 2, 3, 1])
    assert vocabulary_of(words, times, 2) == ("c", "a", "b")


def test_the_embedded_definitions_are_complete_and_a_tenth_is_held_out() -> None:
    texts = load_texts("")
    assert (len(texts.train), len(texts.held_out)) == (10_800, 1_200)
    assert len(texts.classes) == 10
    assert np.bincount(texts.held_out.labels).min() > 90
    assert texts.train.tokens.max() == texts.tokens - 1
    # All nodes must compute this digest, regardless of their Python version.
    assert texts.digest.hex() == "2a6b9496d2da5533004311c5c5d9c2b4"


def test_file_may_have_header_row_and_be_compressed(write: Callable[..., str]) -> None:
    plain = load_texts(write("\n".join(LINES)))
    named = ["text\tscore\tlabel", *("\t".join((t, "1", la)) for la, t in map(split, LINES))]
    compressed = load_texts(write(gzip.compress("\r\n".join(named).encode()), "named.tsv"))
    assert compressed.digest == plain.digest
    assert (len(plain.train), len(plain.held_out), plain.classes) == (36, 4, ("bad", "good"))


def split(line: str) -> tuple[str, str]:
    label, text = line.split("\t")
    return label, text


def test_directory_provides_training_and_held_out_splits(write: Callable[..., str]) -> None:
    write("\n".join(LINES), "train.tsv")
    held_out = write("good\tfilm unheard\nbad\t" + "is " * (TEXT_WORDS_MAX + 9), "test.tsv")
    texts = load_texts(str(Path(held_out).parent))
    first, second, end = texts.held_out.starts.tolist()
    assert texts.held_out.tokens[first:second].tolist() == [
        FIRST_WORD + texts.vocabulary.index("film"),
        UNKNOWN,
    ]
    assert end - second == TEXT_WORDS_MAX == texts.longest


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["good film"], "line 41: it has 1 column, not 2: 'good film'"),
        (["good\ta\tb"] * 5, "line 41: it has 3 columns, not 2"),
        (["\tfilm"], "line 41: its label is empty"),
    ],
)
def test_malformed_line_is_reported(
    write: Callable[..., str], lines: list[str], message: str
) -> None:
    with pytest.raises(DataSetError, match=f"texts.tsv, {message}") as refused:
        load_texts(write("\n".join(LINES + lines)))
    assert "tab" in refused.value.hint


def test_unreadable_file_is_reported_with_line_number(write: Callable[..., str]) -> None:
    with pytest.raises(
        DataSetError, match=r"texts.tsv, line 3 is neither UTF-8 nor Windows-1252 text"
    ):
        load_texts(write(b"a\tb\nb\tc\n\x81\xfe\t\n"))
    truncated = gzip.compress("\n".join(LINES * 99).encode())[:-20]
    with pytest.raises(DataSetError, match=r"texts.tsv is truncated or damaged \(\w"):
        load_texts(write(truncated))
    with pytest.raises(DataSetError, match="1 different label to"):
        load_texts(write("\n".join(f"a\t{text}" for text in "xyz")))
    with pytest.raises(DataSetError, match="/nowhere does not exist"):
        load_texts("/nowhere")
    with pytest.raises(DataSetError, match=r"has no train.tsv"):
        load_texts(str(Path(write("a\tb")).parent))


@pytest.mark.parametrize("header", ["", "3 2\n"])
def test_vectors_are_read_for_the_words_of_the_vocabulary(
    write: Callable[..., str], header: str
) -> None:
    path = write(header + "film 1 2.5\nother 9 9\nis -1 1e-3\n")
    embedding = np.zeros((FIRST_WORD + 3, 2), np.float32)
    assert dimension_of(path) == 2
    assert read_embeddings(path, ("is", "good", "film"), embedding) == 2
    assert embedding[FIRST_WORD:].tolist() == [[-1, np.float32(1e-3)], [0, 0], [1, 2.5]]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("film 1", "has 1 numbers, not 2"),
        ("film 1 x", "'x' is not a number"),
        ("film 1 nan", "not finite"),
    ],
)
def test_malformed_vector_is_reported(write: Callable[..., str], line: str, message: str) -> None:
    path = write(f"is 1 2\n{line}\n")
    with pytest.raises(DataSetError, match=f"line 2: .*{message}"):
        read_embeddings(path, ("is", "film"), np.zeros((4, 2), np.float32))
    with pytest.raises(DataSetError, match=r"line 1: vectors must have"):
        dimension_of(write("\n"))
