"""A model's class labels and vocabulary.

A job reads both from its data. Checkpoints and exports store them, so that inference works without
the data. This module imports no array library, because the command line uses it too.
"""

from collections import Counter
from collections.abc import Sequence
from math import log
from typing import Final

import msgspec

from greedw_p2p.description.baseline import MajorityBaseline
from greedw_p2p.ids import ContentDigest

PADDING_WORD: Final = "<padding>"
UNKNOWN_WORD: Final = "<unknown>"
"""Names of an embedding's first two rows in exports. They cannot occur in a text, because each
punctuation mark is a separate token."""


class ModelLabels(msgspec.Struct, frozen=True, omit_defaults=True):
    """The class names in index order, and the words of the embedding from its third row on.

    ``held_out`` is the number of held-out samples in each class.
    """

    labels: tuple[str, ...]
    words: tuple[str, ...] = ()
    held_out: tuple[int, ...] = ()


_cached_labels: Final[dict[ContentDigest, ModelLabels]] = {}
"""The labels of the data set that this process read last. A worker runs only one job."""


class _Counts(msgspec.Struct, frozen=True):
    held_out: tuple[int, ...] = ()


def cache_labels(
    data: ContentDigest, classes: Sequence[str], held_out: bytes, words: tuple[str, ...] = ()
) -> None:
    """Cache a data set's labels and vocabulary for ``pop_cached_labels``.

    Args:
        data: the data set's digest.
        classes: the class names.
        held_out: the labels of the held-out samples, one byte each.
        words: the vocabulary of a text data set.
    """
    counts = Counter(held_out)
    _cached_labels.clear()
    _cached_labels[data] = ModelLabels(
        tuple(classes), words, tuple(counts[n] for n in range(len(classes)))
    )


def pop_cached_labels(data: ContentDigest) -> str:
    """Remove and return the cached labels of a data set as JSON; empty if not cached."""
    model_labels = _cached_labels.pop(data, None)
    return "" if model_labels is None else encode_labels(model_labels)


def encode_labels(model_labels: ModelLabels) -> str:
    """Encode labels and vocabulary as JSON, the stored form."""
    return msgspec.json.encode(model_labels).decode()


def decode_labels(text: str) -> ModelLabels:
    """Decode labels and vocabulary. Raise ``msgspec.DecodeError`` if ``text`` is invalid."""
    return msgspec.json.decode(text, type=ModelLabels)


def baseline_from_json(text: str | bytes) -> MajorityBaseline | None:
    """Return the baseline for JSON-encoded labels, or None if they have no class counts."""
    return baseline_from_counts(msgspec.json.decode(text, type=_Counts).held_out)


def baseline_from_counts(held_out: Sequence[int]) -> MajorityBaseline | None:
    """Return the baseline for the given number of held-out samples per class."""
    total = sum(held_out)
    if not total:
        return None
    shares = [count / total for count in held_out if count]
    return MajorityBaseline(
        len(held_out), max(shares), -sum(share * log(share) for share in shares)
    )
