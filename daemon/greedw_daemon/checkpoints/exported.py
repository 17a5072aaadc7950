"""Metadata of an exported model, for use by ``predict`` and by other programs.

The metadata is one JSON object under the name ``about``. A .safetensors file stores it in its
header. A .npz file stores it as a byte array, because numpy's string arrays pad every word to a
fixed length.
"""

import math
import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from tokenize import TokenError
from typing import Any, Final, Self

import msgspec
from numpy.lib import format as npy
from numpy.typing import NDArray
from safetensors import SafetensorError

from greedw_daemon.checkpoints.arrays import open_safetensors
from greedw_p2p.compute.jobs.model_labels import PADDING_WORD, UNKNOWN_WORD, ModelLabels
from greedw_p2p.data.input_files import open_file, stored_size, too_large_error
from greedw_p2p.data.language.tokens import _TOKEN as TOKEN  # pyright: ignore[reportPrivateUsage]
from greedw_p2p.data.language.tokens import FIRST_WORD
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import expansion_error, memory_error
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN
from greedw_p2p.description.progress import JobState
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import ANY_EXPANSION_BYTES_MAX, EXPANSION_MAX, MODEL_BYTES_MAX
from greedw_p2p.loading.registry import parameter_arrays

DESCRIPTION_KEY: Final = "about"
SCHEMA: Final = 1

PIXEL_SCALE: Final = 255
"""Divisor that normalizes pixel values."""

_FORMAT_ERRORS: Final = (
    SafetensorError, msgspec.DecodeError, zipfile.BadZipFile, zlib.error, TokenError, EOFError,
    OverflowError, RuntimeError, SyntaxError, TypeError, ValueError,
)  # fmt: skip
"""The libraries' errors for a damaged file. numpy parses an array's header as Python source."""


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
        rounds = int(metadata["round"]) if metadata.get("round", "").isdecimal() else None
    except OSError as error:
        raise DataSetError(
            f"{path_text(path)} cannot be read: {error.strerror or error}",
            hint="specify a file written by greedw export",
        ) from error
    except MemoryError as error:
        raise memory_error(path) from error
    except _FORMAT_ERRORS as error:
        raise DataSetError(
            f"{path_text(path)} is not an exported model: {error}",
            hint="specify a file written by greedw export",
        ) from error
    kind = metadata.get("kind") or _infer_kind(arrays)
    return ExportedModel(arrays, kind, metadata.get("job"), rounds, None)


def _read_file(path: Path) -> tuple[dict[str, NDArray[Any]], dict[str, str]]:
    """Return the arrays and metadata of a file."""
    with open_file(path) as opened:
        if stored_size(path) > MODEL_BYTES_MAX:
            raise too_large_error(path, MODEL_BYTES_MAX)
        is_archive = zipfile.is_zipfile(opened)
    if is_archive:
        arrays = _read_archive(path)
        about = arrays.pop(DESCRIPTION_KEY, None)
        return arrays, {} if about is None else {DESCRIPTION_KEY: about.tobytes().decode()}
    with open_safetensors(path) as file:
        return {name: file.get_tensor(name) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118


def _read_archive(path: Path) -> dict[str, NDArray[Any]]:
    """Like ``numpy.load``, which would allocate whatever sizes the file declares."""
    with zipfile.ZipFile(path) as archive:
        members = [one for one in archive.infolist() if one.filename.endswith(".npy")]
        nbytes = sum(member.file_size for member in members)
        if nbytes > max(EXPANSION_MAX * stored_size(path), ANY_EXPANSION_BYTES_MAX):
            raise expansion_error(path)
        if nbytes > MODEL_BYTES_MAX:
            raise too_large_error(path, MODEL_BYTES_MAX)
        return {one.filename.removesuffix(".npy"): _read_member(archive, one) for one in members}


def _read_member(archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> NDArray[Any]:
    if member.compress_type not in {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:
        raise ValueError(f"{member.filename} has a compression that numpy does not write")
    with archive.open(member) as file:
        is_first_version = npy.read_magic(file) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
        shape, _, dtype = read_header(file)
        if dtype.kind not in "biuf":
            raise ValueError(f"{member.filename} does not hold numbers")
        if (nbytes := math.prod(shape) * dtype.itemsize) > member.file_size:
            raise ValueError(
                f"{member.filename} declares {nbytes:,} bytes, but has {member.file_size:,}"
            )
        file.seek(0)
        return npy.read_array(file, allow_pickle=False)


def _infer_kind(arrays: dict[str, NDArray[Any]]) -> str:
    if "embedding" in arrays:
        return TEXT_CNN
    return MNIST_CNN if "w4" in arrays else MNIST_2NN
