"""The program settings in a job's spec. This module imports no array library."""

import math
import struct
from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import NO_CONTENT, ContentDigestField, Counter
from greedw_p2p.limits import MATRIX_RANKS
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import METRICS_MAX

MODELS_DIRECTORY: Final = "models"
"""Name of the directory with one ``ModelFile`` per job, a sibling of the program's directory."""

SCRIPT_FILE: Final = ".script"
"""Name of the main file of a job from ``greedw run``, which describes the script."""

OWN_STATE: Final = "state"
"""The part of a restart checkpoint with the weights and the optimizer state, if no job has them."""

ZERO_LOSS: Final = 2.0**-100
"""The loss per sample that a script's job reports in place of 0. An exact 0 marks a step whose
batches the script has all skipped."""

DIGEST_LAYOUT: Final = struct.Struct("<IId")
"""Layout of a program's data digest: the checksum of the model's array layout, the checksum of some
samples, and the ``WeightSummary.projection`` of the frozen tensors."""

SKETCH_BYTES_MAX: Final = 64
"""Maximum size of ``Fingerprint.sketch``. It is small because every log entry carries the spec."""

UNREADABLE_MAX: Final = 16

REFERENCE_BYTES_MAX: Final = 8192
Reference = Annotated[bytes, msgspec.Meta(max_length=REFERENCE_BYTES_MAX)]
"""A script's encoded ``StepReference``, with which each worker is compared. It usually has about
200 bytes; the limit fits the names of a thousand logged values."""

METRIC_NAME_CHARS_MAX: Final = 32
METRIC_NAME_PATTERN: Final = r"^[a-z][a-z0-9_]*\Z"
MetricName = Annotated[
    str, msgspec.Meta(pattern=METRIC_NAME_PATTERN, max_length=METRIC_NAME_CHARS_MAX)
]
"""The name of a program's metric. It is valid as a JSON key, a CSV column and a metric label."""


class Precision(StrEnum):
    """The dtype in which the loss is computed. It does not change parameters or gradients."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"


class LossKind(StrEnum):
    """How the ``loss()`` of a batch combines the losses of the batch's parts."""

    MEAN = "mean"
    SUM = "sum"
    WEIGHTED = "weighted"
    """The loss returns ``(sum, weight)``."""


class Regrouping(StrEnum):
    """The samples of a script's step that may share a pass, after they are dealt by their cost."""

    NONE = "none"
    """No sample is dealt, and a pass has consecutive samples of one batch."""

    WITHIN_BATCHES = "within-batches"
    ACROSS_BATCHES = "across-batches"


class Collation(StrEnum):
    """What collating does to a script's samples."""

    EQUAL = "equal"
    """All samples that were read have one shape."""

    ROWS = "rows"
    """Each sample becomes one row, with nothing added but padding."""

    OTHER = "other"
    """It pads samples, but also reorders them, for example, or gives each several rows."""


TESTED_LENGTHS_MAX: Final = 64
"""The dimensions of a sample's arrays. It is limited because every log entry carries the spec."""

Lengths = Annotated[tuple[Counter, ...], msgspec.Meta(max_length=TESTED_LENGTHS_MAX)]


class BatchShapes(Record, frozen=True):
    """The samples whose result was tested not to depend on their padding (``batch_fields.py``).

    Attributes:
        collation: what collating has done to the samples that were read.
        fields: their ``row_shapes_of`` if they are equal, and otherwise their ``kind_of``.
        shortest: the lower bounds of their ``lengths_of``; empty if no padding was tested.
        longest: the upper bounds.
    """

    collation: Collation = Collation.OTHER
    fields: Counter = 0
    shortest: Lengths = ()
    longest: Lengths = ()


class Fingerprint(Record, frozen=True):
    """A summary of ``count`` samples of a set, which ``fingerprint.py`` selects.

    ``checksum`` covers integers, text and shapes. ``sketch`` has random projections of floats and
    pixels, as float32; it is empty if those values differ on each read.
    """

    count: Counter = 0
    checksum: Counter = 0
    sketch: Annotated[bytes, msgspec.Meta(max_length=SKETCH_BYTES_MAX)] = b""
    unreadable: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=UNREADABLE_MAX)] = ()
    """The positions of the reads that failed. They are not compared, so that a job can resume after
    their files have been repaired."""


WEIGHT_SUMS: Final = 17
"""The length of a sketch of weights. It is prime, so that each sum mixes a matrix's columns."""

_WEIGHT_SKETCH: Final = struct.Struct(f"<{WEIGHT_SUMS}f")

_PROJECTION_MARGIN: Final = 3
"""The rounding error of one projection varies more than that of a whole sketch."""


class WeightSummary(Record, frozen=True):
    """A summary of tensors, with which machines check that they have the same values.

    Attributes:
        projection: the alternating sum of all elements, divided by their norm. Released files
            store this value.
        dtypes: a checksum of the tensors' dtypes.
        rounding: the unit roundoff of the coarsest half-precision dtype, or 0.
        sketch: interleaved parts of the normalized tensors' alternating sums. The distance of two
            sketches estimates the root mean square of the tensors' relative differences.
    """

    projection: float = 0.0
    dtypes: Counter = 0
    rounding: float = 0.0
    sketch: Annotated[bytes, msgspec.Meta(max_length=_WEIGHT_SKETCH.size)] = b""

    def is_cast_of(self, other: "WeightSummary | None") -> bool:
        """Return whether the tensors have other dtypes, and differ only by their rounding.

        At this tolerance, the projection alone would often accept a fine-tuned revision.
        """
        if other is None or self.dtypes == other.dtypes:
            return False
        if not len(self.sketch) == len(other.sketch) == _WEIGHT_SKETCH.size:
            return False
        tolerance = self.rounding + other.rounding
        own, others = _WEIGHT_SKETCH.unpack(self.sketch), _WEIGHT_SKETCH.unpack(other.sketch)
        is_close = abs(self.projection - other.projection) <= _PROJECTION_MARGIN * tolerance
        return is_close and math.dist(own, others) <= tolerance


Size = Annotated[int, msgspec.Meta(ge=0, lt=2**44)]
Positive = Annotated[int, msgspec.Meta(ge=1, lt=2**62)]


class ScriptSettings(Record, frozen=True):
    """The length and the batches of a script's training, and the steps whose states it needs.

    An epoch has ``batches`` batches, and a step ``accumulate`` of them. The script needs the state
    at each multiple of the steps in ``keep_every``, and within each epoch after every
    ``keep_every_batches`` batches. ``batch_size`` is 0 until a worker has loaded the script.
    """

    steps: Positive
    batches: Positive
    accumulate: Positive = 1
    first_step: Counter = 0
    keep_every: Annotated[tuple[Positive, ...], msgspec.Meta(max_length=16)] = ()
    keep_every_batches: Counter = 0
    clip_norm: float = 0.0
    precision: Precision = Precision.FLOAT32
    batch_size: Counter = 0
    last_step_factor: float = 1.0
    """The factor on a batch's loss in an epoch's last step, relative to the other steps. A worker
    sets it together with ``batch_size``."""

    result_offset: Counter = 0
    """The number that is added to a step to name its results in the store. A run's later training
    or changed training has a larger offset, so that it never reads an earlier one's results."""

    @property
    def steps_per_epoch(self) -> int:
        """The optimizer steps of an epoch. The last may have fewer batches."""
        return -(-self.batches // self.accumulate)

    @property
    def batches_read(self) -> int:
        """The batches of an epoch, or those of the whole training if it is shorter."""
        return min(self.batches, self.steps * self.accumulate)

    def batches_in(self, step: int) -> int:
        """Return the number of batches in the step that follows ``step`` earlier ones."""
        return min(self.accumulate, self.batches - step % self.steps_per_epoch * self.accumulate)

    def keeps(self, steps_done: int) -> bool:
        """Return whether the script needs the state after this number of steps."""
        if steps_done == self.steps or any(steps_done % one == 0 for one in self.keep_every):
            return True
        # The state stays current until the last batch of the next step has been computed.
        batches_done = ((steps_done - 1) % self.steps_per_epoch + 1) * self.accumulate
        interval = self.keep_every_batches
        return interval > 0 and -batches_done % interval < self.accumulate


class LabelField(Record, frozen=True):
    """The labels over which a loss is a mean.

    They are the tensor at ``index`` among a batch's values, from ``first_column`` on, without the
    elements that equal ``ignored``.
    """

    index: Counter
    ignored: Annotated[int, msgspec.Meta(ge=-(2**62), lt=2**62)]
    first_column: Counter = 0
    has_class_weights: bool = False


class BatchSlicing(Record, frozen=True):
    """Micro-batches are rows of a script's collated batch, weighted by their ``labels``, if any."""

    labels: LabelField | None = None


ARRAY_BITMAP_BYTES_MAX: Final = 2048
"""The size of a bitmap of 16,384 arrays. It is limited because every log entry carries the spec."""


class Bfloat16Gradients(Record, frozen=True):
    """The reduced vector of a model with bfloat16 parameters (``programs/bfloat16_layout.py``).

    Attributes:
        nbytes: the vector's size.
        float32_arrays: a little-endian bitmap of the trained arrays whose gradients stay float32.
    """

    nbytes: Size
    float32_arrays: Annotated[bytes, msgspec.Meta(max_length=ARRAY_BITMAP_BYTES_MAX)] = b""


BATCH_NORM_OBSTACLE: Final = "the model has batch normalization"


class ProgramFindings(Record, frozen=True):
    """The result of inspecting a program on the machine that starts its job.

    ``is_splittable`` is true if micro-batches give the gradient of the whole batch.
    ``first_batch_size`` is the size of the model's dry-run batch if the model initializes itself
    from that batch or its loss needs more than two samples, and otherwise 0.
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

    has_flexible_micro_batch: bool = False
    """Whether each machine may choose its own micro-batch size."""

    metric_names: Annotated[tuple[MetricName, ...], msgspec.Meta(max_length=METRICS_MAX)] = ()
    """The names of the values that ``metrics()`` returns."""

    script: ScriptSettings | None = None
    averaging_obstacle: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """Why the model or ``optimizer()`` may fail with local SGD, which greedw then never chooses."""

    pass_samples_min: Counter = 0
    """The fewest samples in a part of a batch, if each machine applies batch normalization to its
    own part. Otherwise it is 0, and a flexible micro-batch size cannot affect the result."""

    slicing: BatchSlicing | None = None
    """None if each micro-batch is collated from its own samples."""

    untouched_bytes: Counter = 0
    """The estimated float32 bytes of the embedding rows that a step does not use."""

    compressed_bytes: Annotated[tuple[Size, ...], msgspec.Meta(max_length=len(MATRIX_RANKS))] = ()
    """The float32 size of the compressed gradient at the first ``MATRIX_RANKS`` that help."""

    frozen: WeightSummary | None = None
    """The summary of the frozen tensors, if there are any."""

    reference: Reference = b""
    """Empty for a program, and for a script of version 0.5 or earlier, whose main file has it."""

    platform: Counter = 0
    """A checksum of the device type, the dtypes and the package versions of a script's analysis."""

    is_partial: bool = False
    """Whether the analyzing machine has lacked the memory for a script's whole batches. No job may
    start with such findings."""

    bfloat16_gradients: Bfloat16Gradients | None = None
    """None if all gradients are sent as float32, as in every job of version 0.6 or earlier."""

    verified_samples_min: Positive = 2
    """``SplitAnalysis.samples_min``. Releases up to 0.6.0 have not tried single samples."""

    regrouping: Regrouping = Regrouping.NONE
    typical_size: Counter = 0
    """``PassCosts.typical`` for a script's first batches; 0 in a job of version 0.7 or earlier."""

    smallest_size: Counter = 0
    """Unused. It keeps its place in stored records."""

    shapes: BatchShapes | None = None
    """None if collating never pads the parts of a batch, and in a job of 0.8 or earlier."""

    splitting_remedy: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """A change to a script with whole batches that lets them be split and keeps its result."""

    joined_samples: Counter = 0
    """The most samples in a pass that joins parts of two batches of one shape; 0 if none may."""

    @property
    def part_samples(self) -> int:
        """The fewest samples in a pass, if the micro-batch size is flexible."""
        return max(self.pass_samples_min, self.verified_samples_min)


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

    reference: Reference = b""
    analysis: ProgramFindings | None = None
    """Another worker's findings, which this one adopts if they are complete and of its platform."""

    is_submitter: bool = True
    """Whether this is the script's own machine, which has the memory for whole batches."""

    is_timed: bool = True
    """False if the script's own steps have measured this machine."""

    is_analyst: bool = False
    """Whether a worker that lacks the ``reference`` begins the analysis meanwhile."""
