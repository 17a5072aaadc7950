"""Handwritten digits: the embedded data set, or a directory of original MNIST files."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.data.images.idx import read_idx
from greedw_p2p.data.paths import path_of, path_text
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.record import DIGEST_BYTES

CLASSES: Final = 10
SIDE: Final = 28
PIXELS: Final = SIDE * SIDE

_PREFIXES: Final = ("", "emnist-digits-", "emnist-mnist-")
"""File name prefixes of the supported data sets; a directory may contain several."""

_LARGER_SETS: Final = {
    "emnist-letters": 26, "emnist-balanced": 47, "emnist-bymerge": 47, "emnist-byclass": 62
}  # fmt: skip
"""Data sets that the built-in models do not support, with their numbers of classes."""

_TRAIN: Final = ("train",)
_HELD_OUT: Final = ("t10k", "t2k", "test")
"""Names of the held-out split, in search order: MNIST's, the embedded data set's, EMNIST's."""

_CLASSES_HINT: Final = "remove the classes other than 0 to 9, or train with your own program"
_NAMES_SHOWN_MAX: Final = 4
_HINT: Final = (
    "the directory must contain train-images-idx3-ubyte, train-labels-idx1-ubyte, "
    "t10k-images-idx3-ubyte and t10k-labels-idx1-ubyte, each plain or with .gz"
)


@dataclass(frozen=True, slots=True)
class Digits:
    """Images, shape (n, 784), and labels from 0 to 9, shape (n,); both read-only uint8."""

    images: NDArray[np.uint8]
    labels: NDArray[np.uint8]

    def __len__(self) -> int:
        return len(self.labels)


@dataclass(frozen=True, slots=True)
class DigitSet:
    """The training digits of a job, and the held-out digits for its evaluation."""

    train: Digits
    held_out: Digits
    digest: ContentDigest

    @property
    def summary(self) -> str:
        """A one-line summary of the data set."""
        return (
            f"{len(self.train) + len(self.held_out):,} images in {len(self.images_by_class())}"
            f" classes, {len(self.held_out):,} of them held out"
        )

    def images_by_class(self) -> dict[str, int]:
        """Return the number of images in each class that occurs, including held-out images."""
        labels = np.concatenate((self.train.labels, self.held_out.labels))
        counts = np.bincount(labels).tolist()
        return {str(label): count for label, count in enumerate(counts) if count}


def load_digits(data_dir: str) -> DigitSet:
    """Read a directory of IDX files, or the embedded digits if ``data_dir`` is empty.

    Raises:
        DataSetError: with the name of the directory or file, and what to do.
    """
    return _read_directory(_data_directory(data_dir)) if data_dir else _embedded()


@cache
def _embedded() -> DigitSet:
    """Read the embedded digits; cached because a job's data is inspected before it opens."""
    return _read_directory(resources.files("greedw_p2p.data") / "mnist10k")


def _read_directory(directory: Traversable) -> DigitSet:
    name, train = _read_split(directory, _PREFIXES, _TRAIN)
    _, held_out = _read_split(directory, (name,), _HELD_OUT)
    return DigitSet(train, held_out, _digest_of(train, held_out))


def _data_directory(data_dir: str) -> Traversable:
    directory = path_of(data_dir)
    try:
        is_directory, exists = directory.is_dir(), directory.exists()
    except OSError as error:
        raise DataSetError(f"cannot access the data directory {data_dir!r}: {error}") from error
    if exists and not is_directory:
        raise DataSetError(f"{data_dir} is a file, not a data directory", hint=_HINT)
    if not is_directory:
        raise DataSetError(f"the data directory {data_dir} does not exist on this host", hint=_HINT)
    return directory


def _read_split(
    directory: Traversable, set_prefixes: tuple[str, ...], split_names: tuple[str, ...]
) -> tuple[str, Digits]:
    """Return the prefix of the first data set found, and the digits of one of its splits."""
    images_file = _find(
        directory, [(name, part) for name in set_prefixes for part in split_names], "images", "idx3"
    )
    part = next(part for part in split_names if f"{part}-images" in images_file.name)
    name = images_file.name.partition(f"{part}-images")[0]
    labels_file = _find(directory, [(name, part)], "labels", "idx1")
    images = read_idx(images_file, dimensions=3)
    labels = read_idx(labels_file, dimensions=1)
    images_name, labels_name = path_text(images_file), path_text(labels_file)
    if not len(images) or images.shape[1:] != (SIDE, SIDE):
        raise DataSetError(
            f"{images_name} holds {_sizes(images)}, not one or more images of {SIDE} x {SIDE}",
            hint=_HINT,
        )
    if len(images) != len(labels):
        raise DataSetError(
            f"{images_name} holds {len(images)} images, but {labels_name} holds {len(labels)} "
            "labels",
            hint="fetch both files again from the same source",
        )
    if int(labels.max()) >= CLASSES:
        raise DataSetError(
            f"{labels_name} holds the label {int(labels.max())}, but the image models have "
            f"{CLASSES} classes, 0 to {CLASSES - 1}",
            hint=_CLASSES_HINT,
        )
    images.setflags(write=False)
    labels.setflags(write=False)
    return name, Digits(images.reshape(len(images), PIXELS), labels)


def _find(
    directory: Traversable, prefixes: Sequence[tuple[str, str]], content_kind: str, idx_format: str
) -> Traversable:
    """Return the first regular file among the alternative names of the same content.

    Some archive tools extract each file into a subdirectory that is named like the file, so such
    subdirectories are searched too.
    """
    names = [
        f"{name}{part}-{content_kind}{separator}{idx_format}-ubyte{suffix}"
        for name, part in prefixes
        for separator in "-."
        for suffix in ("", ".gz")
    ]
    for name in names:
        # Opening a named pipe would block, so only regular files are accepted.
        for file in (directory / name, *(directory / name / inner for inner in names)):
            if file.is_file():
                return file
    for name, classes in _LARGER_SETS.items():
        if any((directory / f"{name}-{part}").is_file() for part in names):
            raise DataSetError(
                f"{path_text(directory)} holds {name}, which has {classes} classes, but the image "
                f"models have {CLASSES}",
                hint=_CLASSES_HINT,
            )
    others = ", ".join(names[1:_NAMES_SHOWN_MAX])
    raise DataSetError(f"{path_text(directory)} has no {names[0]} (nor {others})", hint=_HINT)


def _sizes(images: NDArray[np.uint8]) -> str:
    return " x ".join(str(size) for size in images.shape)


def _digest_of(train: Digits, held_out: Digits) -> ContentDigest:
    """Return a digest of the decoded sizes, images and labels of both splits."""
    content = hashlib.blake2b(b"greedw digits 1\0", digest_size=DIGEST_BYTES)
    for part in (train, held_out):
        content.update(len(part).to_bytes(8, "big"))
        content.update(part.images.data)
        content.update(part.labels.data)
    return ContentDigest(content.digest())
