"""Inference with a trained built-in model."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.jobs.built_in.trained import TrainedModel, model_from_state
from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.compute.models.text_cnn import BORDER, Texts
from greedw_p2p.data.images.idx import read_idx
from greedw_p2p.data.images.mnist import CLASSES, PIXELS, SIDE
from greedw_p2p.data.images.pictures import Picture, pictures_in, read_picture
from greedw_p2p.data.language.texts import Corpus, TextSet, read_new_texts
from greedw_p2p.data.language.tokens import FIRST_WORD, UNKNOWN, words_of
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.description.kinds import TEXT_CNN
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.texts import pack
from greedw_p2p.kernels.time_pooling import Spans
from greedw_p2p.limits import TEXT_WORDS_MAX
from greedw_p2p.loading.registry import open_model
from greedw_p2p.record import DIGEST_BYTES

STANDARD_INPUT: Final = "-"

_NO_ROWS: Final = np.empty(0, np.int32)
_NO_KEYS: Final = np.empty(0, np.uint64)


@dataclass(frozen=True, slots=True)
class SamplePrediction:
    """A sample's most likely class, its probability, and the true label if known.

    For a picture, ``file`` is its path and ``changes`` lists the preprocessing steps that converted
    it to the model's digit format.
    """

    label: str
    probability: float
    true_label: str | None
    file: str = ""
    changes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Images:
    """Digit images as bytes of shape (n, 784).

    ``true_labels`` is None for unlabeled images. ``files`` and ``changes`` are empty unless the
    images were read from picture files, such as PNG or JPEG.
    """

    pixels: NDArray[np.uint8]
    true_labels: Sequence[str] | None
    files: Sequence[str] = ()
    changes: Sequence[tuple[str, ...]] = ()


def predict(
    spec: JobSpec, state: bytearray, source: str, labels: str
) -> Iterator[SamplePrediction]:
    """Yield the predictions of a job's model. The job's data must be at its original path.

    See ``model_from_state`` and ``predict_files`` for the arguments and exceptions.
    """
    return predict_files(model_from_state(spec, state, None), (source,), labels)


def predict_files(
    trained: TrainedModel, sources: Iterable[str], labels: str = "", notes: Notes | None = None
) -> Iterator[SamplePrediction]:
    """Yield a prediction for each sample in ``sources``.

    Args:
        trained: the model.
        sources: for a text model, files with one text per line or tables with a text column,
            optionally labeled, or ``-`` for standard input. For a digit model, pictures,
            directories of pictures, or IDX image files.
        labels: an IDX file with the images' labels; empty for none.
        notes: collects notes for the user on how the texts were read.

    Raises:
        DataSetError: a file cannot be used.
    """
    if trained.kind != TEXT_CNN:
        for source in sources:
            yield from _classify_images(
                trained, _read_images(source, labels, trained.model_labels.labels)
            )
        return
    if labels:
        raise DataSetError(
            "a label file cannot be used with texts",
            hint="put each label before its text, separated by a tab",
        )
    text_set = _empty_text_set(trained.model_labels)
    for source in sources:
        corpus, has_labels = read_new_texts(_path_of(source), text_set, notes)
        yield from _classify_texts(trained, corpus, has_labels=has_labels)


def predict_texts(trained: TrainedModel, texts: Sequence[str]) -> Iterator[SamplePrediction]:
    """Yield a prediction for each of ``texts``.

    Raises:
        DataSetError: a text contains no word.
    """
    token_ids = {word: n for n, word in enumerate(trained.model_labels.words, start=FIRST_WORD)}
    tokenized = [
        [token_ids.get(word, UNKNOWN) for word in words_of(text)[:TEXT_WORDS_MAX]] for text in texts
    ]
    if not all(tokenized):
        empty = texts[tokenized.index([])]
        raise DataSetError(f"the text {empty!r} has no word", hint="type at least one")
    starts = np.cumsum([0, *map(len, tokenized)])
    tokens = np.fromiter((token for text in tokenized for token in text), np.int32, int(starts[-1]))
    corpus = Corpus(tokens, starts, np.zeros(len(tokenized), np.uint8))
    return _classify_texts(trained, corpus, has_labels=False)


def _classify_texts(
    trained: TrainedModel, corpus: Corpus, *, has_labels: bool
) -> Iterator[SamplePrediction]:
    """Yield predictions for texts, one batch at a time."""
    assert trained.text is not None, "a text model has dimensions"
    longest = max(1, int(np.diff(corpus.starts).max()))
    settings = msgspec.structs.replace(trained.text, longest=longest, touched=0)
    model = open_model(TEXT_CNN, settings)
    parameters, labels = (
        _aligned_parameters(trained.parameters, model.elements),
        trained.model_labels.labels,
    )
    for block in _blocks(len(corpus), model.samples_max):
        packed = np.empty(len(block) * (longest + BORDER) + BORDER, np.int32)
        firsts, stops = np.empty((2, len(block)), np.int32)
        count = pack(corpus.tokens, corpus.starts, block, BORDER, packed, firsts, stops)
        inputs = Texts(packed[:count], Spans(firsts, stops), _NO_ROWS, _NO_KEYS)
        probabilities = model.classify(parameters, inputs, len(block))
        for row, label in zip(probabilities, corpus.labels[block], strict=True):
            best, true_label = int(row.argmax()), labels[int(label)] if has_labels else None
            yield SamplePrediction(labels[best], float(row[best]), true_label)


def _classify_images(trained: TrainedModel, images: _Images) -> Iterator[SamplePrediction]:
    """Yield predictions for digits, one batch at a time."""
    model = open_model(trained.kind)
    parameters = _aligned_parameters(trained.parameters, model.elements)
    for block in _blocks(len(images.pixels), model.samples_max):
        inputs = aligned_floats(len(block), PIXELS)
        np.divide(images.pixels[block], np.float32(255), out=inputs)
        for place, row in zip(block, model.classify(parameters, inputs, len(block)), strict=True):
            number, best = int(place), int(row.argmax())
            yield SamplePrediction(
                trained.model_labels.labels[best],
                float(row[best]),
                None if images.true_labels is None else images.true_labels[number],
                images.files[number] if images.files else "",
                images.changes[number] if images.changes else (),
            )


def _read_images(source: str, labels: str, classes: Sequence[str]) -> _Images:
    """Read images from a picture, a directory of pictures, or an IDX file."""
    path = _path_of(source)
    if path.is_dir():
        return _read_picture_directory(path, labels, classes)
    picture = read_picture(path) if path.exists() else None
    if picture is None:
        return _read_idx_images(path, labels)
    _reject_label_file(labels)
    return _Images(
        picture.pixels.reshape(1, PIXELS), None, (path_text(source),), (picture.changes,)
    )


def _read_picture_directory(directory: Path, labels: str, classes: Sequence[str]) -> _Images:
    """Read a directory of pictures, or one with a subdirectory named after each class."""
    _reject_label_file(labels)
    labeled_paths = [(path, "") for path in pictures_in(directory)]
    if not labeled_paths:
        of_class = [(name, directory / name) for name in classes if (directory / name).is_dir()]
        labeled_paths = [(path, name) for name, inner in of_class for path in pictures_in(inner)]
    pictures: list[Picture] = []
    for path, _ in labeled_paths:
        picture = read_picture(path)
        assert picture is not None, "the file has a picture's extension"
        pictures.append(picture)
    if not pictures:
        raise DataSetError(
            f"{path_text(directory)} has no pictures",
            hint="put PNG or JPEG files there, or into subdirectories 0 to 9 by digit",
        )
    return _Images(
        np.stack([picture.pixels.reshape(PIXELS) for picture in pictures]),
        [name for _, name in labeled_paths] if labeled_paths[0][1] else None,
        [path_text(path) for path, _ in labeled_paths],
        [picture.changes for picture in pictures],
    )


def _read_idx_images(path: Path, labels: str) -> _Images:
    images = read_idx(path, dimensions=3)
    if not images.size:
        raise DataSetError(f"{path_text(path)} holds no images", hint="fetch the file again")
    label_values: NDArray[np.uint8] = np.zeros(len(images), np.uint8)
    if labels:
        label_values = read_idx(Path(labels), dimensions=1)
    if (
        images[0].size != PIXELS
        or len(label_values) != len(images)
        or label_values.max() >= CLASSES
    ):
        sizes = " x ".join(map(str, images.shape[1:]))
        raise DataSetError(
            f"{path_text(path)} holds {len(images)} images of {sizes}, "
            f"{path_text(labels) or 'no file'} {len(label_values)} labels up to "
            f"{label_values.max(initial=0)}",
            hint=f"digits are {SIDE} x {SIDE} pixels, with a label from 0 to 9 for each",
        )
    true_labels = [str(label) for label in label_values.tolist()] if labels else None
    return _Images(images.reshape(len(images), PIXELS), true_labels)


def _reject_label_file(labels: str) -> None:
    if labels:
        raise DataSetError(
            "a label file cannot be used with pictures",
            hint=(
                "put the pictures into subdirectories 0 to 9 by digit, and give the parent "
                "directory"
            ),
        )


def _empty_text_set(model_labels: ModelLabels) -> TextSet:
    """Return a text set with only the vocabulary and labels, for reading new texts."""
    none = Corpus(np.empty(0, np.int32), np.zeros(1, np.int64), np.empty(0, np.uint8))
    return TextSet(
        none, none, model_labels.words, model_labels.labels, ContentDigest(bytes(DIGEST_BYTES))
    )


def _path_of(source: str) -> Path:
    return Path("/dev/stdin" if source == STANDARD_INPUT else source)


def _aligned_parameters(parameters: Floats, elements: int) -> Floats:
    """Copy the parameters into aligned memory, dropping any optimizer state after them."""
    placed = aligned_floats(elements)
    placed[...] = parameters[:elements]
    return placed


def _blocks(count: int, block_size: int) -> Iterator[NDArray[np.int64]]:
    order: NDArray[Any] = np.arange(count, dtype=np.int64)
    return (order[first : first + block_size] for first in range(0, count, block_size))
