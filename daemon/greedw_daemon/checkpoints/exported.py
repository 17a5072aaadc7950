"""Metadata of an exported model, for use by ``predict`` and by other programs.

The metadata is one JSON object under the name ``about``. A .safetensors file stores it in its
header. A .npz file stores it as a byte array, because numpy's string arrays pad every word to a
fixed length.
"""

import zipfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import msgspec
import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError

from greedw_daemon.checkpoints.arrays import open_safetensors
from greedw_p2p.data.language.tokens import _TOKEN as TOKEN  # pyright: ignore[reportPrivateUsage]
from greedw_p2p.data.language.tokens import FIRST_WORD
from greedw_p2p.data.paths import path_text
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN
from greedw_p2p.description.progress import JobState
from greedw_p2p.errors import DataSetError
from greedw_p2p.jobs.model_labels import PADDING_WORD, UNKNOWN_WORD, ModelLabels
from greedw_p2p.loading.registry import parameter_arrays

DESCRIPTION_KEY: Final = "about"
SCHEMA: Final = 1

PIXEL_SCALE: Final = 255
"""Divisor that normalizes pixel values."""


class ModelDescription(msgspec.Struct, frozen=True, omit_defaults=True):
    """Description of an exported model.

    ``layers`` lists each layer's array names (weights, bias) in forward order. ``labels`` lists the
    classes in the order of the last layer's outputs. Pixel values are divided by ``scale``. Text is
    tokenized with the regular expression ``pattern`` after lowercasing the letters A to Z.
    ``words`` gives the word for each row of the embedding.
    """

    schema: int
    kind: str
    job: str
    round: int
    layers: tuple[tuple[str, ...], ...]
    labels: tuple[str, ...] = ()
    scale: int | None = None
    words: tuple[str, ...] = ()
    pattern: str = ""

    @classmethod
    def of(cls, job: JobState, model_labels: ModelLabels | None) -> Self:
        """Describe a job's model; ``model_labels`` is None if labels and vocabulary are unknown."""
        names = [array.name for array in parameter_arrays(job.spec)]
        # The arrays are stored in backward-pass order: each layer's weights, then its bias.
        layers = [tuple(names[first : first + 2]) for first in range(0, len(names), 2)][::-1]
        if job.spec.kind == TEXT_CNN:  # parallel filters are concatenated in storage order
            layers[1:-1] = layers[-2:0:-1]
        description = cls(SCHEMA, job.spec.kind, job.spec.id, job.next_round, tuple(layers))
        if job.spec.kind != TEXT_CNN:
            labels = () if model_labels is None else model_labels.labels
            return msgspec.structs.replace(description, labels=labels, scale=PIXEL_SCALE)
        if model_labels is None:
            return description
        return msgspec.structs.replace(
            description,
            labels=model_labels.labels,
            words=(PADDING_WORD, UNKNOWN_WORD, *model_labels.words),
            pattern=TOKEN.pattern,
        )

    @property
    def model_labels(self) -> ModelLabels | None:
        """The labels and vocabulary, or None if the description has no labels."""
        return ModelLabels(self.labels, self.words[FIRST_WORD:]) if self.labels else None

    def to_json(self) -> str:
        """Return the description as JSON, as stored in exported files."""
        return msgspec.json.encode(self).decode()


@dataclass(frozen=True, slots=True)
class ExportedModel:
    """Content of an exported file. Older files may lack ``job`` and ``round``."""

    arrays: dict[str, NDArray[Any]]
    kind: str
    job: str | None
    round: int | None
    model_labels: ModelLabels | None


def read_export(path: Path) -> ExportedModel:
    """Read an exported model.

    Raises:
        DataSetError: the file cannot be read or is not an exported model.
    """
    try:
        arrays, metadata = _read_file(path)
        if DESCRIPTION_KEY in metadata:
            description = msgspec.json.decode(metadata[DESCRIPTION_KEY], type=ModelDescription)
            return ExportedModel(
                arrays,
                description.kind,
                description.job,
                description.round,
                description.model_labels,
            )
    except OSError as error:
        raise DataSetError(
            f"{path_text(path)} cannot be read: {error.strerror or error}",
            hint="specify a file written by greedw export",
        ) from error
    except (SafetensorError, msgspec.DecodeError, zipfile.BadZipFile, ValueError) as error:
        raise DataSetError(
            f"{path_text(path)} is not an exported model: {error}",
            hint="specify a file written by greedw export",
        ) from error
    rounds = int(metadata["round"]) if metadata.get("round", "").isdecimal() else None
    kind = metadata.get("kind") or _infer_kind(arrays)
    return ExportedModel(arrays, kind, metadata.get("job"), rounds, None)


def _read_file(path: Path) -> tuple[dict[str, NDArray[Any]], dict[str, str]]:
    """Return the arrays and metadata of a file."""
    if zipfile.is_zipfile(path):
        with np.load(path) as file:
            arrays = dict(file)
        about = arrays.pop(DESCRIPTION_KEY, None)
        return arrays, {} if about is None else {DESCRIPTION_KEY: about.tobytes().decode()}
    with open_safetensors(path) as file:
        return {name: file.get_tensor(name) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118


def _infer_kind(arrays: dict[str, NDArray[Any]]) -> str:
    if "embedding" in arrays:
        return TEXT_CNN
    return MNIST_CNN if "w4" in arrays else MNIST_2NN
