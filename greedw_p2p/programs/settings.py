"""What a job's spec says about the program that it trains. This imports no arrays."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import NO_CONTENT, ContentDigestField, Counter
from greedw_p2p.record import Record

MODELS_FOLDER: Final = "models"
"""Beside the folder of a program's files, with a ``ModelFile`` for each job."""

SKETCH_BYTES_MAX: Final = 64
"""Every log entry carries the spec, so the fingerprint of the data must be small."""


class Precision(StrEnum):
    """In which numbers a loss is computed; parameters and sums are always float32."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"


class LossKind(StrEnum):
    """How the value of ``loss()`` for a batch follows from its values for parts of the batch."""

    MEAN = "mean"
    SUM = "sum"
    WEIGHTED = "weighted"
    """It returns ``(sum, weight)``."""


class Fingerprint(Record, frozen=True):
    """A summary of the first ``count`` samples of a set, in the order of ``fingerprint.py``.

    ``checksum`` covers integers, text and shapes. ``sketch`` has random projections of floats and
    pixels, as float32; it is empty if these differ each time that they are read.
    """

    count: Counter = 0
    checksum: Counter = 0
    sketch: Annotated[bytes, msgspec.Meta(max_length=SKETCH_BYTES_MAX)] = b""


class Findings(Record, frozen=True):
    """The result of examining a program on the machine that starts its job.

    ``is_splittable``: micro-batches give the gradient of the whole batch. ``first_batch`` is the
    number of samples that the model sees first, if it initialises itself from them or its loss
    needs more than two; else 0.
    """

    loss: LossKind = LossKind.MEAN
    is_splittable: bool = True
    first_batch: Counter = 0
    train: Fingerprint = Fingerprint()
    held_out: Fingerprint = Fingerprint()


class ProgramSettings(Record, frozen=True):
    """A packed program by its digest and size, and how its loss is computed.

    A job without ``findings`` was started by version 0.2.0, and keeps that version's state layout
    and sample order. ``group_rate_factor`` multiplies the learning rates that ``param_groups()``
    sets; ``resume --lr`` changes it.
    """

    digest: ContentDigestField = NO_CONTENT
    nbytes: Counter = 0
    precision: Precision = Precision.FLOAT32
    findings: Findings | None = None
    group_rate_factor: Annotated[float, msgspec.Meta(gt=0)] = 1.0


class ProgramUse(Record, frozen=True, tag="program"):
    """The options of a job that decide how its program is examined.

    ``batch`` is the number of samples of one optimizer step. ``micro_batch`` is None unless the
    user has set it. ``options`` names the other given options that a program can make ineffective.
    """

    seed: Counter
    batch: Counter
    micro_batch: Counter | None = None
    precision: Precision = Precision.FLOAT32
    options: tuple[str, ...] = ()
