"""Labeled text data sets: the embedded WordNet definitions, a user's file, or a directory."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.language.columns import (
    HINT,
    LABEL_AND_TEXT_WIDTH,
    columns_of,
    has_label_column,
    inference_columns_of,
    labelled_rows,
    normalize_label,
    similarity_key,
)
from greedw_p2p.data.language.tokens import (
    FIRST_WORD,
    UNKNOWN,
    TokenizedTexts,
    vocabulary_of,
    words_of,
)
from greedw_p2p.data.paths import path_of, path_text
from greedw_p2p.data.permutation import epoch_permutation
from greedw_p2p.data.stored_text import Notes, malformed
from greedw_p2p.data.table import Table
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import CLASSES_MAX, TEXT_WORDS_MAX, VOCABULARY_MAX
from greedw_p2p.record import DIGEST_BYTES

HELD_OUT_ONE_IN: Final = 10
"""One in this many texts is held out if the data set is a single file."""

WORD_COUNT_MIN: Final = 2
"""Minimum number of occurrences in the training texts for a word to enter the vocabulary."""

_CLASSES_SHOWN: Final = 5
_LABEL_CHARS_SHOWN: Final = 30
_CLASSES_PER_NOTE: Final = 50
"""Maximum number of classes listed in a note to the user, so that it fits in one worker message."""

_EXTENSIONS: Final = ("tsv", "csv", "txt")
_COMPRESSION_SUFFIXES: Final = ("", ".gz", ".bz2", ".xz")
_DIRECTORY_HINT: Final = (
    "pass a file of labeled texts, or a directory with train.tsv and test.tsv (or .csv), each "
    "plain or compressed"
)


@dataclass(frozen=True, slots=True)
class Corpus:
    """Tokenized texts: text i is ``tokens[starts[i] : starts[i + 1]]``.

    ``labels`` has shape (n,). All arrays are read-only.
    """

    tokens: NDArray[np.int32]
    starts: NDArray[np.int64]
    labels: NDArray[np.uint8]

    def __len__(self) -> int:
        return len(self.labels)


@dataclass(frozen=True, slots=True)
class TextSet:
    """The training texts of a job, and the held-out texts for its evaluation.

    ``vocabulary`` has the words from token ``FIRST_WORD`` on, and ``classes`` the label names.
    ``notes`` are messages for the user about how the files were read.
    """

    train: Corpus
    held_out: Corpus
    vocabulary: tuple[str, ...]
    classes: tuple[str, ...]
    digest: ContentDigest
    notes: tuple[str, ...] = ()

    @property
    def tokens(self) -> int:
        """Number of distinct tokens, including the padding and unknown-word tokens."""
        return FIRST_WORD + len(self.vocabulary)

    @property
    def longest(self) -> int:
        """Number of words in the longest text."""
        return int(max(np.diff(part.starts).max() for part in (self.train, self.held_out)))

    @property
    def summary(self) -> str:
        """A one-line summary of the data set."""
        counts = sorted(self.texts_by_class().items(), key=lambda one: (-one[1], one[0]))
        shown = ", ".join(f"{name} {count:,}" for name, count in counts[:_CLASSES_SHOWN])
        more = f" and {len(counts) - _CLASSES_SHOWN} more" if len(counts) > _CLASSES_SHOWN else ""
        return (
            f"{len(self.train) + len(self.held_out):,} texts in {len(counts)} classes ({shown}"
            f"{more}), {len(self.held_out):,} of them held out; {len(self.vocabulary):,} words"
        )

    def texts_by_class(self) -> dict[str, int]:
        """Return the number of texts in each class, including held-out texts."""
        labels = np.concatenate((self.train.labels, self.held_out.labels))
        return dict(zip(self.classes, np.bincount(labels).tolist(), strict=True))


def load_texts(data_dir: str) -> TextSet:
    """Read labeled texts from a file or directory, or the embedded set if ``data_dir`` is empty.

    For a single file, a deterministic 10% of the texts is held out.

    Raises:
        DataSetError: with the file, the line, and what to do.
    """
    return _text_set(data_dir) if data_dir else _embedded()


@cache
def _embedded() -> TextSet:
    """Read the embedded texts; cached because a job's data is inspected before it opens."""
    return _text_set("")


@dataclass(frozen=True, slots=True)
class _Texts:
    """Texts whose words and labels are numbered by a :class:`_Reader`.

    Text i is ``words[starts[i] : starts[i + 1] - 1]``, followed by a 0 terminator. ``lines`` has
    each text's line number in its file.
    """

    words: NDArray[np.int32]
    starts: NDArray[np.int64]
    labels: NDArray[np.int64]
    lines: NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.labels)

    def select(self, mask: NDArray[np.bool_]) -> "_Texts":
        """Return the texts selected by a boolean mask."""
        lengths = np.diff(self.starts)
        starts = np.append(0, np.cumsum(lengths[mask]))
        words = self.words[np.repeat(mask, lengths)]
        return _Texts(words, starts, self.labels[mask], self.lines[mask])


class _Reader:
    """Tokenizer of one or more files, which assigns an index to each word and label."""

    def __init__(self) -> None:
        self.labels = dict[str, int]()
        self._texts = TokenizedTexts()

    @property
    def words(self) -> Sequence[str]:
        """The words by index; index 0 is the text terminator."""
        return self._texts.words

    def read(self, rows: Iterable[tuple[int, str, str]]) -> _Texts:
        """Tokenize rows of (line number, label, text)."""
        labels: list[int] = []
        lines: list[int] = []
        for line, label, text in rows:
            lines.append(line)
            labels.append(self.labels.setdefault(label, len(self.labels)))
            self._texts.add(text)
        return _Texts(*self._texts.drain(), np.array(labels, np.int64), np.array(lines, np.int64))


def _text_set(data_dir: str) -> TextSet:
    reader, notes = _Reader(), Notes()
    train, held_out = _read_splits(data_dir, reader, notes)
    names: list[str] = list(reader.labels)
    classes = tuple(sorted(names[int(number)] for number in np.unique(train.labels)))
    if not 2 <= len(classes) <= CLASSES_MAX:
        raise DataSetError(
            f"{data_dir} has texts with {len(classes)} different label{'s' * (len(classes) != 1)}"
            f" to train on, not 2 to {CLASSES_MAX}",
            hint=HINT,
        )
    unknown_labels = {names[int(number)] for number in np.unique(held_out.labels)}.difference(
        classes
    )
    if unknown_labels:
        line = held_out.lines[held_out.labels == reader.labels[min(unknown_labels)]][0]
        raise DataSetError(
            f"{data_dir} has the label {min(unknown_labels)!r} only in the held-out texts (line "
            f"{line:,})",
            hint="add training texts with that label, or remove it",
        )
    words = reader.words
    word_counts = np.bincount(train.words, minlength=len(words))
    word_counts[0] = 0
    vocabulary = vocabulary_of(words, word_counts, WORD_COUNT_MIN)[:VOCABULARY_MAX]
    parts = (
        _corpus(train, reader, vocabulary, classes),
        _corpus(held_out, reader, vocabulary, classes),
    )
    digest = _digest_of(parts, vocabulary, classes)
    texts = TextSet(*parts, vocabulary, classes, digest)
    return replace(texts, notes=(*notes, *_similar_label_notes(texts.texts_by_class())))


def read_new_texts(
    file: Traversable, texts: TextSet, notes: Notes | None = None
) -> tuple[Corpus, bool]:
    """Return the texts to classify, and whether they have labels.

    The file may have the training format, or one text per line. Empty lines are skipped.

    Args:
        file: the texts to classify.
        texts: the training data set, which supplies the vocabulary and the classes.
        notes: receives messages for the user about how the file was read.

    Raises:
        DataSetError: the file is malformed or has an unknown label; the message names the line.
    """
    notes = [] if notes is None else notes
    table = Table(file, notes)
    columns = inference_columns_of(table, texts.classes, notes)
    has_labels = columns.label is not None
    class_by_normalized_label = {normalize_label(name): name for name in texts.classes}

    def rows() -> Iterable[tuple[int, str, str]]:
        for number, label, text in labelled_rows(table, columns, notes):
            known = (
                label
                if label in texts.classes
                else class_by_normalized_label.get(normalize_label(label))
            )
            if has_labels and known is None:
                hint = f"the known labels are: {', '.join(texts.classes)}"
                raise malformed(file, number, f"unknown label {label!r}", hint)
            yield number, known or texts.classes[0], text

    reader = _Reader()
    new = reader.read(rows())
    if not len(new):
        raise DataSetError(f"{path_text(file)} has no text", hint=HINT)
    return _corpus(new, reader, texts.vocabulary, texts.classes), has_labels


def count_unlabeled_texts(file: Traversable) -> tuple[int, ContentDigest]:
    """Return the number of texts to classify, and their digest. The number is 0 for labeled data.

    A table with a label column counts as labeled even if it cannot be read as labeled data.

    Raises:
        DataSetError: the file is malformed; the message names the file and line.
    """
    table = Table(file, [])
    looks_labelled = has_label_column(table)  # before the separator is changed below
    columns = inference_columns_of(table, (), [])
    is_labelled = columns.label is not None or (
        looks_labelled and (not columns.header_line or columns.min_width == LABEL_AND_TEXT_WIDTH)
    )
    content, count = hashlib.blake2b(b"greedw new texts 1\0", digest_size=DIGEST_BYTES), 0
    if not is_labelled:
        for _, _, text in labelled_rows(table, columns):
            content.update(" ".join([*words_of(text), "\n"]).encode())
            count += 1
    return count, ContentDigest(content.digest())


def _read_splits(data_dir: str, reader: _Reader, notes: Notes) -> tuple[_Texts, _Texts]:
    """Return the training texts and the held-out texts."""
    if not data_dir:
        embedded = resources.files("greedw_p2p.data") / "wordnet" / "definitions.tsv.gz"
        return _split_held_out(_read(embedded, reader, notes), embedded)
    path = path_of(data_dir)
    try:
        is_directory, exists = path.is_dir(), path.exists()
    except OSError as error:
        raise DataSetError(f"cannot access the data at {data_dir!r}: {error}") from error
    if not exists:
        raise DataSetError(f"{data_dir} does not exist on this host", hint=_DIRECTORY_HINT)
    if not is_directory:
        texts = _read(path, reader, notes)
        notes += _single_sample_notes(texts, reader, path)
        return _split_held_out(texts, path)
    train_file, test_file = (_find(path, name) for name in ("train", "test"))
    train = _read(train_file, reader, notes)
    notes += _single_sample_notes(train, reader, train_file)
    return train, _read(test_file, reader, notes)


def _single_sample_notes(texts: _Texts, reader: _Reader, file: Path) -> Notes:
    """Report each class with only one text, which is often a totals row, header or typo."""
    are_single = np.bincount(texts.labels)[texts.labels] == 1
    if not 0 < np.count_nonzero(are_single) <= CLASSES_MAX:  # more classes are an error
        return []
    names = list(reader.labels)
    places = zip(texts.labels[are_single].tolist(), texts.lines[are_single].tolist(), strict=True)
    descriptions = [
        f"{names[label][:_LABEL_CHARS_SHOWN]!r} (line {line:,})" for label, line in places
    ]
    groups = (
        descriptions[at : at + _CLASSES_PER_NOTE]
        for at in range(0, len(descriptions), _CLASSES_PER_NOTE)
    )
    return [
        f"{'1 class has' if len(group) == 1 else f'{len(group)} classes have'} a single text in "
        f"{path_text(file)}: {', '.join(group)}"
        for group in groups
    ]


def _find(directory: Path, name: str) -> Path:
    names = [
        f"{name}.{extension}{suffix}"
        for extension in _EXTENSIONS
        for suffix in _COMPRESSION_SUFFIXES
    ]
    for one in names:
        if (directory / one).is_file():
            return directory / one
    raise DataSetError(
        f"{path_text(directory)} has no {names[0]} (nor {', '.join(names[1:])})",
        hint=_DIRECTORY_HINT,
    )


def _split_held_out(texts: _Texts, file: Traversable) -> tuple[_Texts, _Texts]:
    """Hold out a deterministic random subset, because the file may be sorted by label.

    At least one text of each class stays in the training set, so that the model can learn it.
    """
    remaining = max(1, len(texts) // HELD_OUT_ONE_IN)
    texts_left_by_class = np.bincount(texts.labels).tolist()
    are_held_out = np.zeros(len(texts), np.bool_)
    for index in epoch_permutation(0, 0, len(texts)).tolist():
        label = texts.labels[index]
        if texts_left_by_class[label] > 1:
            texts_left_by_class[label] -= 1
            are_held_out[index] = True
            remaining -= 1
            if not remaining:
                break
    if not are_held_out.any():
        raise DataSetError(
            f"every text in {path_text(file)} has a different label, so none can be held out for "
            "evaluation",
            hint=HINT,
        )
    return texts.select(~are_held_out), texts.select(are_held_out)


def _read(file: Traversable, reader: _Reader, notes: Notes) -> _Texts:
    """Return the labeled texts of a file, skipping those without words."""
    table = Table(file, notes)
    columns = columns_of(table, notes)
    texts = reader.read(labelled_rows(table, columns, notes))
    have_words = np.diff(texts.starts) > 1
    if not have_words.all():
        skipped = len(texts) - int(have_words.sum())
        texts = texts.select(have_words)
        notes.append(f"skipped {skipped:,} row{'s' * (skipped > 1)} without a text")
    if len(texts) < 2:
        raise DataSetError(
            f"{path_text(file)} has {len(texts)} texts: too few to hold one out", hint=HINT
        )
    return texts


def _corpus(
    texts: _Texts, reader: _Reader, vocabulary: tuple[str, ...], classes: tuple[str, ...]
) -> Corpus:
    """Map texts to the model's token and class indices, truncating overlong texts."""
    numbers = {word: number for number, word in enumerate(vocabulary, start=FIRST_WORD)}
    token_of = np.array([numbers.get(word, UNKNOWN) for word in reader.words], np.int32)
    class_numbers = {name: number for number, name in enumerate(classes)}
    label_of = np.array([class_numbers.get(name, 0) for name in reader.labels], np.uint8)
    are_kept = texts.words != 0
    lengths = np.diff(texts.starts) - 1
    for long in np.flatnonzero(lengths > TEXT_WORDS_MAX).tolist():
        are_kept[texts.starts[long] + TEXT_WORDS_MAX : texts.starts[long + 1]] = False
    tokens = token_of[texts.words[are_kept]]
    starts = np.append(0, np.cumsum(np.minimum(lengths, TEXT_WORDS_MAX)))
    labels = label_of[texts.labels]
    for array in (tokens, starts, labels):
        array.setflags(write=False)
    return Corpus(tokens, starts, labels)


def _similar_label_notes(counts: Mapping[str, int]) -> Notes:
    """Report labels that are probably spelling variants of one class."""
    groups = defaultdict[str, list[str]](list)
    for name, count in counts.items():
        groups[similarity_key(name)].append(f"{name!r} ({count:,})")
    return [
        f"these similar labels are treated as different classes: {' and '.join(names)}"
        for names in groups.values()
        if len(names) > 1
    ]


def _digest_of(
    parts: Sequence[Corpus], vocabulary: tuple[str, ...], classes: tuple[str, ...]
) -> ContentDigest:
    """Return a digest of the vocabulary, the classes and the tokenized texts."""
    content = hashlib.blake2b(b"greedw texts 1\0", digest_size=DIGEST_BYTES)
    for names in (vocabulary, classes):
        content.update(len(names).to_bytes(8, "big"))
        content.update("\n".join(names).encode())
    for part in parts:
        content.update(len(part).to_bytes(8, "big"))
        content.update(part.starts.data)
        content.update(part.tokens.data)
        content.update(part.labels.data)
    return ContentDigest(content.digest())
