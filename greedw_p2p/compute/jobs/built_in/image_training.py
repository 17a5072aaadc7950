"""Jobs that train a digit classifier. A :class:`greedw_p2p.compute.jobs.job.JobFamily`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import numpy as np

from greedw_p2p.compute.jobs.built_in.training import (
    TrainingJob,
    training_arrays,
    training_layout,
)
from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    Job,
    JobLayout,
    StateArray,
    check_data,
)
from greedw_p2p.compute.jobs.model_labels import cache_labels
from greedw_p2p.compute.models import mnist_2nn, mnist_cnn
from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.compute.models.model import Model
from greedw_p2p.compute.optim.optimizer import Optimizer
from greedw_p2p.data.images.mnist import DigitSet, load_digits
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.pixels import Bytes, Order, gather
from greedw_p2p.kernels.softmax import Labels


@dataclass(frozen=True, slots=True)
class _Architecture:
    buckets: tuple[int, ...]
    shapes: Shapes
    make: Callable[[], Model[Floats]]


_ARCHITECTURES: Final = {
    MNIST_2NN: _Architecture(mnist_2nn.BUCKETS, mnist_2nn.SHAPES, mnist_2nn.Mnist2NN),
    MNIST_CNN: _Architecture(mnist_cnn.BUCKETS, mnist_cnn.SHAPES, mnist_cnn.MnistCnn),
}


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the memory layout of the gradient, the parameters and the optimizer state."""
    architecture = _ARCHITECTURES[spec.kind]
    return training_layout(architecture.buckets, architecture.shapes, spec.state_slots)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays of the model and of the optimizer state."""
    return training_arrays(_ARCHITECTURES[spec.kind].shapes, spec.state_slots)


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Read the digit data set.

    Raises:
        DataSetError: a file is missing, truncated or malformed. The message names the path.
    """
    del kind, options
    return _data_set_info(load_digits(data_dir))


def open_job(spec: JobSpec) -> Job:
    """Load the digit data set and create the model.

    Raises:
        DataSetError: the data cannot be read, or is not the data set that the spec names.
    """
    digits = load_digits(spec.data_dir)
    check_data(spec, _data_set_info(digits))
    cache_labels(digits.digest, "0123456789", digits.held_out.labels.tobytes())
    model = open_model(spec.kind)
    return TrainingJob[Floats](
        spec,
        layout_of(spec),
        model,
        ImageSamples(digits.train, digits.held_out, model.samples_max),
        Optimizer(spec.rule.optimizer, spec.rule.momentum),
        EpochOrders(spec.seed, spec.samples),
    )


def open_model(kind: str) -> Model[Floats]:
    """Create the model for a job kind, with its own scratch memory."""
    return _ARCHITECTURES[kind].make()


def _data_set_info(digits: DigitSet) -> DataSetInfo:
    return DataSetInfo(
        digits.digest, len(digits.train), len(digits.held_out), description=(digits.summary,)
    )


class LabelledImages(Protocol):
    """Images as bytes, shape (n, pixels), with labels of shape (n,)."""

    @property
    def images(self) -> Bytes:
        """Grayscale values from 0 to 255."""
        ...

    @property
    def labels(self) -> Bytes:
        """Class indices, starting at 0."""
        ...


class ImageSamples:
    """Image batches. Implements :class:`greedw_p2p.compute.jobs.built_in.training.Samples`.

    Batches have shape (n, pixels), with values from 0 to 1.
    """

    def __init__(self, train: LabelledImages, held_out: LabelledImages, samples_max: int) -> None:
        self._train = train
        self._held_out = held_out
        self._inputs = aligned_floats(samples_max, train.images.shape[1])
        self._labels = np.empty(samples_max, dtype=np.uint8)

    def training_batch(self, round_number: int, block: Order) -> tuple[Floats, Labels]:
        """Return training samples. They do not depend on the round."""
        del round_number
        return self._gather(self._train, block)

    def held_out(self, block: Order) -> tuple[Floats, Labels]:
        """Return held-out samples."""
        return self._gather(self._held_out, block)

    def _gather(self, data: LabelledImages, block: Order) -> tuple[Floats, Labels]:
        inputs, labels = self._inputs[: len(block)], self._labels[: len(block)]
        gather(data.images, data.labels, block, inputs, labels)
        return inputs, labels
