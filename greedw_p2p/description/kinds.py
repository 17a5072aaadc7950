"""The job kinds and their default settings."""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.description.optimizer_settings import OptimizerKind

MNIST_2NN: Final = "mnist-2nn"
MNIST_CNN: Final = "mnist-cnn"
TEXT_CNN: Final = "text-cnn"
ALLREDUCE: Final = "allreduce"
PAGERANK: Final = "pagerank"
WEIGHTED_PAGERANK: Final = "weighted-pagerank"
"""PageRank in which the third field of each edge is its weight."""

PROGRAM: Final = "program"
"""The kind of a job that trains a user program. Users give the program's file, not this name."""

RESERVATION: Final = "ranks"
"""The kind of a run with ranks, which only holds a place in the queue."""

SCRIPT_TURN: Final = "turn"
"""The kind of a pending job's place in the queue, while its script computes its own steps."""

RESERVATION_KINDS: Final = frozenset({RESERVATION, SCRIPT_TURN})


@dataclass(frozen=True, slots=True)
class TrainingDefaults:
    """The default hyperparameters of a training job."""

    epochs: int
    batch: int
    learning_rate: float
    momentum: float
    seed: int
    optimizer: OptimizerKind = OptimizerKind.MOMENTUM


DEFAULTS: Final = {
    MNIST_2NN: TrainingDefaults(epochs=10, batch=256, learning_rate=0.15, momentum=0.9, seed=1),
    MNIST_CNN: TrainingDefaults(epochs=20, batch=64, learning_rate=0.05, momentum=0.9, seed=1),
    TEXT_CNN: TrainingDefaults(
        epochs=10,
        batch=50,
        learning_rate=0.2,
        momentum=0.9,
        seed=1,
        optimizer=OptimizerKind.ADAM,
    ),
}
"""Defaults by training job kind. With them, Mnist-CNN reaches 98.0 % held-out accuracy on the
digits that ship with greedw (mean of the last three epochs and of seeds 1 to 3), and TextCNN 80.8 %
on the text data set that ships with it."""

PROGRAM_DEFAULTS: Final = TrainingDefaults(
    epochs=10,
    batch=64,
    learning_rate=0.01,
    momentum=0.9,
    seed=1,
    optimizer=OptimizerKind.ADAMW,
)
"""Defaults for all programs. With momentum, a learning rate that suits one model makes another
diverge: a small network with batch normalization diverged at 0.05. AdamW's step size does not
depend on the scale of the gradient."""

ADAM_LEARNING_RATE: Final = 1e-3
"""Default learning rate of Adam and AdamW for every job kind. A step changes each parameter by
about this much."""

ADAMW_WEIGHT_DECAY: Final = 0.01

MICRO_BATCH: Final = 16
"""Default micro-batch size for programs and exact sums. A smaller size costs more per sample; with
a larger one, fewer nodes can share a round."""


def job_kinds() -> tuple[str, ...]:
    """Return the names of the built-in job kinds, sorted."""
    return tuple(sorted((*DEFAULTS, ALLREDUCE, PAGERANK, WEIGHTED_PAGERANK)))


def training_kinds() -> tuple[str, ...]:
    """Return the names of the built-in training job kinds, sorted."""
    return tuple(sorted(DEFAULTS))


def defaults_of(kind: str) -> TrainingDefaults:
    """Return the default hyperparameters of a training job kind."""
    return PROGRAM_DEFAULTS if kind == PROGRAM else DEFAULTS[kind]


def is_benchmark(kind: str) -> bool:
    """Return whether this job kind is only a benchmark.

    A benchmark's state is not worth saving, and its throughput does not reflect a node's compute
    speed.
    """
    return kind == ALLREDUCE


def is_pagerank(kind: str) -> bool:
    """Return whether this job kind is a PageRank variant.

    PageRank's work units are blocks of edges, and its loss is the change in the ranks over a round.
    """
    return kind in {PAGERANK, WEIGHTED_PAGERANK}
