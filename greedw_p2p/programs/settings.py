"""The program settings in a job's spec. This module imports no array library."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import NO_CONTENT, ContentDigestField, Counter
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import METRICS_MAX

MODELS_DIRECTORY: Final = "models"
"""Name of the directory with one ``ModelFile`` per job, a sibling of the program's directory."""

SKETCH_BYTES_MAX: Final = 64
"""Maximum size of ``Fingerprint.sketch``. It is small because every log entry carries the spec."""


METRIC_NAME_CHARS_MAX: Final = 32
METRIC_NAME_PATTERN: Final = r"^[a-z][a-z0-9_]*\Z"
MetricName = Annotated[
    str, msgspec.Meta(pattern=METRIC_NAME_PATTERN, max_length=METRIC_NAME_CHARS_MAX)
]
"""The name of a program's metric. It is valid as a JSON key, a CSV column and a metric label."""


class Precision(StrEnum):
    """The dtype in which the loss is computed. Parameters and sums are always float32."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"


class LossKind(StrEnum):
    """How the ``loss()`` of a batch combines the losses of the batch's parts."""

    MEAN = "mean"
    SUM = "sum"
    WEIGHTED = "weighted"
    """The loss returns ``(sum, weight)``."""


class Fingerprint(Record, frozen=True):
    """A summary of ``count`` samples of a set, which ``fingerprint.py`` selects.

    ``checksum`` covers integers, text and shapes. ``sketch`` has random projections of floats and
    pixels, as float32; it is empty if those values differ on each read.
    """

    count: Counter = 0
    checksum: Counter = 0
    sketch: Annotated[bytes, msgspec.Meta(max_length=SKETCH_BYTES_MAX)] = b""


class ProgramFindings(Record, frozen=True):
    """The result of inspecting a program on the machine that starts its job.

    ``is_splittable`` is true if micro-batches give the gradient of the whole batch.
    ``first_batch_size`` is the size of the model's trial batch if the model initializes itself from
    that batch or its loss needs more than two samples, and otherwise 0.
    """

    loss: LossKind = LossKind.MEAN
    is_splittable: bool = True
    first_batch_size: Counter = 0
    train: Fingerprint = Fingerprint()
    held_out: Fingerprint = Fingerprint()
    has_optimizer: bool = False
    """Whether the program defines ``optimizer()``, which replaces the job's optimizer options."""

    optimizer_state_bytes: Counter = 0
    """The size of the state of the objects that ``optimizer()`` returns, after their first step."""

    is_size_free: bool = False
    """Whether each machine may choose its own micro-batch size, as it cannot affect the result."""

    metric_names: Annotated[tuple[MetricName, ...], msgspec.Meta(max_length=METRICS_MAX)] = ()
    """The names of the values that ``metrics()`` returns."""


class ProgramSettings(Record, frozen=True):
    """A packed program's digest and size, and the settings for computing its loss.

    A job without ``findings`` was started by version 0.2.0, and keeps that version's state layout
    and sample order. ``group_rate_factor`` multiplies the learning rates that ``param_groups()``
    sets; ``resume --lr`` changes it.
    """

    digest: ContentDigestField = NO_CONTENT
    nbytes: Counter = 0
    precision: Precision = Precision.FLOAT32
    findings: ProgramFindings | None = None
    group_rate_factor: Annotated[float, msgspec.Meta(gt=0)] = 1.0


class ProgramOptions(Record, frozen=True, tag="program"):
    """The job options that affect how a program is inspected.

    ``batch`` is the number of samples of one optimizer step. ``micro_batch`` is None unless the
    user has set it. ``option_names`` names the other options that the user gave, so that the
    inspection can warn about those that have no effect on the program.
    """

    seed: Counter
    batch: Counter
    micro_batch: Counter | None = None
    precision: Precision = Precision.FLOAT32
    option_names: tuple[str, ...] = ()
    epochs: Counter = 1
    steps: Counter = 0
    """The number of optimizer steps that the user gave; 0 if ``epochs`` determines it."""
