"""Jobs that train a digit classifier. A :class:`greedw_p2p.jobs.job.JobFamily`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import numpy as np

from greedw_p2p.data.images.mnist import DigitSet, load_digits
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.jobs.built_in.training import (
    BatchT,
    Samples,
    TrainingJob,
    training_arrays,
    training_layout,
)
from greedw_p2p.jobs.job import (
    DataOptions,
    DataSetInfo,
    Gradient,
    Job,
    JobLayout,
    StateArray,
    StateBytes,
    check_data,
)
from greedw_p2p.jobs.model_labels import cache_labels
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.pixels import Bytes, Order, gather
from greedw_p2p.kernels.softmax import Labels
from greedw_p2p.models import mnist_2nn, mnist_cnn
from greedw_p2p.models.layout import Shapes
from greedw_p2p.models.model import Model
from greedw_p2p.optim.optimizer import Optimizer


@dataclass(frozen=True, slots=True)
class _Architecture:
    buckets: tuple[int, ...]
    shapes: Shapes
    make: Callable[[], Model[Floats]]
    make_speculative: Callable[[], Model[Floats]]
    """Creates the model for speculative rounds. Its buckets become final in ``speculative_order``.
    """

    speculative_order: tuple[int, ...] = ()


_ARCHITECTURES: Final = {
    MNIST_2NN: _Architecture(
        mnist_2nn.BUCKETS, mnist_2nn.SHAPES, mnist_2nn.Mnist2NN, mnist_2nn.Mnist2NN
    ),
    MNIST_CNN: _Architecture(
        mnist_cnn.BUCKETS,
        mnist_cnn.SHAPES,
        mnist_cnn.MnistCnn,
        partial(mnist_cnn.MnistCnn, speculative=True),
        mnist_cnn.SPECULATIVE_ORDER,
    ),
}


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the memory layout of the gradient, the parameters and the optimizer state."""
    architecture = _ARCHITECTURES[spec.kind]
    order = architecture.speculative_order if _can_speculate(spec) else ()
    return training_layout(architecture.buckets, architecture.shapes, spec.state_slots, order)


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
    architecture = _ARCHITECTURES[spec.kind]
    can_speculate = _can_speculate(spec)
    model = architecture.make_speculative() if can_speculate else architecture.make()
    make = SpeculativeTrainingJob[Floats] if can_speculate else TrainingJob[Floats]
    return make(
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


def _can_speculate(spec: JobSpec) -> bool:
    """Return whether a round can start before the previous result has fully arrived.

    This requires float32 sums without clipping. Clipping needs the norm of the whole gradient, and
    exact sums cannot be applied bucket by bucket either.
    """
    return spec.mode.reduction is Reduction.FLOAT32 and spec.clip_norm == 0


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
    """Image batches. Implements :class:`greedw_p2p.jobs.built_in.training.Samples`.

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


# The parameters have the same layout as the gradient, and the optimizer updates each element
# independently. The new state can therefore be written bucket by bucket, and the next round's
# forward pass can start with the layers that are already updated.
class SpeculativeTrainingJob(TrainingJob[BatchT]):
    """A training job that implements :class:`greedw_p2p.jobs.job.SpeculativeJob`."""

    def __init__(
        self,
        spec: JobSpec,
        layout: JobLayout,
        model: Model[BatchT],
        samples: Samples[BatchT],
        optimizer: Optimizer,
        orders: EpochOrders,
    ) -> None:
        """Check that the gradient has the parameters' layout and can be applied in parts."""
        assert optimizer.is_elementwise
        assert model.elements == layout.gradient.elements
        super().__init__(spec, layout, model, samples, optimizer, orders)
        self._optimizer = optimizer

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Update the parameters and the optimizer state of one bucket."""
        self._optimizer.apply_part(
            self._rows_of(state),
            result,
            self._rows_of(new_state),
            self._step_of(round_number),
            self._layout.gradient.slice_of(bucket),
        )
