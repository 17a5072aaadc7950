"""Dimensions of a text model, derived from the data and stored in the job spec."""

from typing import Annotated, Final

import msgspec

from greedw_p2p.limits import (
    CLASSES_MAX,
    TEXT_CHARS_MAX,
    TEXT_WORDS_MAX,
    VECTOR_FLOATS_MAX,
    VOCABULARY_MAX,
)
from greedw_p2p.record import Record

DIMENSION: Final = 100
"""Dimension of a randomly initialized embedding."""


class TextSettings(Record, frozen=True):
    """Settings that determine the size of a TextCNN.

    ``vocabulary`` is the number of embedding rows, and ``longest`` the number of words in the
    longest text. ``touched`` is the maximum number of rows that any round of the job uses, and thus
    the number of rows that are reduced; it is 0 if the embedding is frozen. ``embeddings`` is the
    file of pretrained vectors, which only the node that submitted the job reads; it is empty for
    random initialization.
    """

    vocabulary: Annotated[int, msgspec.Meta(ge=2, le=VOCABULARY_MAX + 2)]
    dimension: Annotated[int, msgspec.Meta(ge=1, le=VECTOR_FLOATS_MAX)]
    classes: Annotated[int, msgspec.Meta(ge=2, le=CLASSES_MAX)]
    longest: Annotated[int, msgspec.Meta(ge=1, le=TEXT_WORDS_MAX)]
    touched: Annotated[int, msgspec.Meta(ge=0, le=VOCABULARY_MAX + 2)]
    embeddings: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""


class TextUse(Record, frozen=True, tag="text"):
    """The user's options for a text job that affect its :class:`TextSettings`.

    ``is_static`` means that the embedding is frozen.
    """

    epochs: Annotated[int, msgspec.Meta(ge=1)]
    batch: Annotated[int, msgspec.Meta(ge=1)]
    seed: int
    embeddings: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    is_static: bool = False
