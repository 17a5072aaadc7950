"""Loading a trained built-in model for inference, from a checkpoint or an export."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.compute.models import mnist_2nn, mnist_cnn
from greedw_p2p.compute.models.layout import Layout, Shapes
from greedw_p2p.compute.models.text_cnn import shapes_of
from greedw_p2p.data.images.mnist import CLASSES
from greedw_p2p.data.language.texts import load_texts
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN, training_kinds
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.errors import DataSetError, JobError
from greedw_p2p.kernels.arrays import Floats

DIGIT_LABELS: Final = ModelLabels(tuple(map(str, range(CLASSES))))
"""The labels of every built-in image model."""

_IMAGE_SHAPES: Final[Mapping[str, Shapes]] = {
    MNIST_2NN: mnist_2nn.SHAPES,
    MNIST_CNN: mnist_cnn.SHAPES,
}


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """A trained model: its flat parameter vector, class labels and vocabulary.

    ``text`` holds the dimensions of a text model, and is None for an image model.
    """

    kind: str
    parameters: Floats
    model_labels: ModelLabels
    text: TextSettings | None = None


def model_from_state(
    spec: JobSpec, state: bytearray, model_labels: ModelLabels | None, data: str = ""
) -> TrainedModel:
    """Return the model that a job has trained.

    Args:
        spec: the job's spec.
        state: the job's state as stored in a checkpoint. The parameters come first.
        model_labels: the checkpoint's labels and vocabulary. None for a checkpoint from an older
            greedw, in which case the vocabulary is read from the job's data.
        data: the path of the job's data, if it has moved.

    Raises:
        JobError: the job did not train a built-in model.
        DataSetError: the job's data is needed but missing.
    """
    if spec.kind not in training_kinds():
        raise JobError(f"a job of kind {spec.kind} trains no model")
    parameters = np.frombuffer(state, np.float32)
    if spec.kind != TEXT_CNN:
        return TrainedModel(spec.kind, parameters, DIGIT_LABELS)
    return TrainedModel(
        spec.kind, parameters, model_labels or read_job_labels(spec, data), spec.text
    )


def model_from_arrays(
    kind: str, arrays: Mapping[str, NDArray[Any]], model_labels: ModelLabels | None
) -> TrainedModel:
    """Build a model from named arrays.

    Raises:
        DataSetError: an array is missing or has the wrong shape, or the vocabulary is unknown.
    """
    text = None
    if kind == TEXT_CNN:
        text = _sizes_in(arrays)
        if model_labels is None or text.vocabulary != 2 + len(model_labels.words):
            raise DataSetError(
                "the model's vocabulary is unknown: it was exported by an older greedw",
                hint="export it again, or give the texts that it was trained on: --data FILE",
            )
    shapes = _IMAGE_SHAPES.get(kind) if text is None else shapes_of(text)
    if shapes is None:
        raise DataSetError(f"it is not a built-in greedw model; its arrays are {', '.join(arrays)}")
    layout = Layout(shapes)
    parameters = np.zeros(layout.elements, np.float32)
    for name, view in layout.named_views(parameters).items():
        if name not in arrays or arrays[name].shape != view.shape:
            raise DataSetError(
                f"it is not a {kind} model: the array {name} is missing or has the wrong shape"
            )
        view[...] = arrays[name]
    return TrainedModel(
        kind,
        parameters,
        DIGIT_LABELS if text is None or model_labels is None else model_labels,
        text,
    )


def read_job_labels(spec: JobSpec, data: str = "") -> ModelLabels:
    """Read the class labels and the vocabulary from a job's texts.

    Raises:
        DataSetError: the texts are missing or differ from the job's.
    """
    try:
        texts = load_texts(data or spec.data_dir)
    except DataSetError as error:
        raise DataSetError(
            f"{_no_vocabulary_message(spec)}: {error}", hint=_NO_VOCABULARY_HINT
        ) from error
    if texts.digest != spec.data_digest or spec.text is None:
        location = data or spec.data_dir or "this version of greedw"
        raise DataSetError(
            f"the texts in {location} are not those of the job {spec.id}: the model's vocabulary "
            "is "
            "unknown",
            hint=_NO_VOCABULARY_HINT,
        )
    return ModelLabels(texts.classes, texts.vocabulary)


def read_text_labels(data: str) -> ModelLabels:
    """Read the class labels and the vocabulary from the texts at a path given by the user.

    Raises:
        DataSetError: the texts cannot be read.
    """
    texts = load_texts(data)
    return ModelLabels(texts.classes, texts.vocabulary)


_NO_VOCABULARY_HINT: Final = (
    "this checkpoint has no vocabulary: restore the job's data to its original path, or give its "
    "path: --data PATH"
)


def _no_vocabulary_message(spec: JobSpec) -> str:
    return f"the vocabulary of the model of {spec.id} is unknown without the job's data"


def _sizes_in(arrays: Mapping[str, NDArray[Any]]) -> TextSettings:
    try:
        (vocabulary, dimension), (_, classes) = arrays["embedding"].shape, arrays["w"].shape
        return TextSettings(vocabulary, dimension, classes, longest=1, touched=0)
    except (KeyError, ValueError) as error:
        raise DataSetError(f"it is not a {TEXT_CNN} model: {error}") from error
