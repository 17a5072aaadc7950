"""The options of a training job. Each is declared here, with its type, bounds and help.

The commands derive their flags and the keys of a config file from these fields. An option reaches
the workers if a settings record of the job, such as ``ProgramSettings``, has a field of its name.
"""

from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from greedw_p2p.description.mode import LOCAL_STEPS_MAX, MicroBatchSize, PlanStyle, Reduction
from greedw_p2p.description.optimizer_settings import (
    LEARNING_RATE_MAX,
    Beta,
    ClipNorm,
    Epsilon,
    OptimizerKind,
    ScheduleKind,
    StepFactor,
    WeightDecay,
)
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.description.spec import EPOCHS_MAX, STEPS_MAX, EvaluateEvery, Text
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import RecordT

PROGRAM_PANEL: Final = "Your own program"
_OPTIMIZER: Final = "Optimizer"
_LEARNING_RATE: Final = "Learning rate"
_ACCURACY: Final = "Accuracy"
_TEXT: Final = "text-cnn"

Epochs = Annotated[int, Meta(ge=1, le=EPOCHS_MAX)]
Steps = Annotated[int, Meta(ge=1, le=STEPS_MAX)]
LearningRate = Annotated[float, Meta(gt=0, le=LEARNING_RATE_MAX)]
ExcludedMembers = Annotated[tuple[str, ...], Meta(max_length=MEMBERS_MAX)]


@dataclass(frozen=True, slots=True)
class JobOption:
    """How the commands present a field of ``JobOptions``. ``flag`` defaults to the field's name."""

    help: str
    flag: str = ""
    metavar: str | None = None
    panel: str | None = None
    example: str = ""
    """Follows the bounds in an error message."""

    zero_word: str = ""
    """The word that users give instead of 0."""

    is_path: bool = False
    is_negatable: bool = False
    for_scripts: bool = False
    """Whether ``greedw run`` has the option too, with ``script_help`` if that is set."""

    script_help: str = ""


class JobOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The user's options. None selects the default of the kind or of the optimizer."""

    kind: str
    epochs: Annotated[Epochs | None, JobOption("Passes over the data.")] = None
    steps: Annotated[
        Steps | None,
        JobOption(
            "End after this many optimizer steps, instead of --epochs. With "
            "--local-steps, the steps of all nodes together, rounded up to whole "
            "rounds."
        ),
    ] = None
    batch: Annotated[
        Annotated[int, Meta(ge=1, lt=2**31)] | None,
        JobOption("Global batch size: samples per round, across all nodes."),
    ] = None
    seed: Annotated[
        Annotated[int, Meta(ge=0, lt=2**62)] | None,
        JobOption("Seed for the initial parameters and the sample order."),
    ] = None
    data_dir: Annotated[
        Text,
        JobOption(
            "Directory of the data set; for text-cnn, also a file of labeled texts. "
            "It is sent to machines that lack it. Default: the built-in data.",
            flag="data",
            metavar="PATH",
            is_path=True,
        ),
    ] = ""
    fastest: Annotated[
        bool,
        JobOption(
            "Allow compressed gradients and other approximations if the job then ends sooner. It "
            "takes the same steps, and aims at a final loss within 2 % of one machine's.",
            for_scripts=True,
        ),
    ] = False
    reduction: Annotated[
        Reduction | None,
        JobOption(
            "Number format of the gradient all-reduce. exact: bit-identical results "
            "on any number of nodes, even after failures. int8: quantization to a "
            "quarter of the bytes, for slow links. Default: float32, which sends the "
            "gradients of bfloat16 parameters as bfloat16."
        ),
    ] = None
    local_steps: Annotated[
        Annotated[int, Meta(ge=0, le=LOCAL_STEPS_MAX)] | None,
        JobOption(
            "Local SGD, for slow links: each node takes N optimizer steps per round, "
            "and --batch is per node and step. auto: the nodes divide each batch, "
            "and average after at most 20 steps, if that is clearly faster than exact training. "
            "Only --fastest also allows compression.",
            metavar="N|auto",
            zero_word="auto",
        ),
    ] = None
    plan: Annotated[
        PlanStyle,
        JobOption(
            "Communication plans that the all-reduce may use. Default: auto, the plan"
            " that is predicted to be fastest."
        ),
    ] = PlanStyle.AUTO
    stealing: Annotated[
        bool | None,
        JobOption(
            "Work stealing: fast nodes take over a straggler's samples within a "
            "round. Rounds without a straggler take longer. Default: off; on with "
            "local steps.",
            is_negatable=True,
        ),
    ] = None
    together: Annotated[
        bool,
        JobOption(
            "Always train data-parallel on all machines, even if single-node mode or "
            "putting machines on standby would be faster. Default: off.",
            is_negatable=True,
            for_scripts=True,
        ),
    ] = False
    max_share: Annotated[
        Annotated[float, Meta(ge=0.01, le=1)],
        JobOption(
            "Largest fraction of each batch that one node computes, if enough nodes "
            "take part: 0.5 is half. Default: no limit.",
            example="0.5 is half of each batch",
        ),
    ] = 1.0
    without: Annotated[
        ExcludedMembers,
        JobOption(
            "Exclude a machine from this job; may be repeated.",
            metavar="NODE",
            for_scripts=True,
            script_help=(
                "Exclude a machine from the job, from --ranks or from --on any; may be repeated. "
                "Without --ranks and --on, a script that cannot be distributed is then an error, "
                "and the script does not continue alone after a failure."
            ),
            example='machine names: ["lab-2"]',
        ),
    ] = ()
    micro_batch: Annotated[
        MicroBatchSize | None,
        JobOption(
            "Samples per forward and backward pass. Default: a machine's whole share,"
            " as far as its memory allows; 16 for numpy models, exact sums, and "
            "models with batch normalization or other written buffers; the whole "
            "batch if the loss cannot be split.",
            panel=PROGRAM_PANEL,
            for_scripts=True,
            script_help="Split each batch into parts of this size, even if that changes the "
            "result, as it does with batch normalization.",
        ),
    ] = None
    precision: Annotated[
        Precision | None,
        JobOption(
            "Floating-point precision for computing the loss. Default: float32.",
            panel=PROGRAM_PANEL,
        ),
    ] = None
    embeddings: Annotated[
        Text,
        JobOption(
            "Initial word vectors, in the text format of word2vec and GloVe. Only "
            "this node needs the file. Default: random.",
            metavar="FILE",
            panel=_TEXT,
            is_path=True,
        ),
    ] = ""
    static: Annotated[bool, JobOption("Freeze the word vectors.", panel=_TEXT)] = False
    optimizer: Annotated[
        OptimizerKind | None,
        JobOption(
            "The optimizer. Default: momentum; adam for text-cnn, adamw for programs "
            "and local SGD.",
            panel=_OPTIMIZER,
        ),
    ] = None
    momentum: Annotated[
        Beta | None,
        JobOption("For momentum and nesterov: at least 0 and below 1.", panel=_OPTIMIZER),
    ] = None
    weight_decay: Annotated[
        WeightDecay | None,
        JobOption("Weight decay coefficient. Default: 0.01 for adamw, else 0.", panel=_OPTIMIZER),
    ] = None
    beta1: Annotated[
        Beta | None,
        JobOption(
            "For adam and adamw: decay rate of the first moment. Default: 0.9.", panel=_OPTIMIZER
        ),
    ] = None
    beta2: Annotated[
        Beta | None,
        JobOption(
            "For adam and adamw: decay rate of the second moment. Default: 0.999.", panel=_OPTIMIZER
        ),
    ] = None
    epsilon: Annotated[
        Epsilon | None,
        JobOption(
            "For adam and adamw: added to the denominator of each step. Default: 1e-8.",
            panel=_OPTIMIZER,
        ),
    ] = None
    clip_norm: Annotated[
        ClipNorm,
        JobOption(
            "Clip a round's mean gradient to this norm. Default: no clipping.",
            panel=_OPTIMIZER,
            example="use 0 to disable clipping",
        ),
    ] = 0.0
    learning_rate: Annotated[
        LearningRate | None,
        JobOption("Learning rate, above 0, at most 1e5.", flag="lr", panel=_LEARNING_RATE),
    ] = None
    schedule: Annotated[
        ScheduleKind | None,
        JobOption("Learning rate schedule. Default: constant.", panel=_LEARNING_RATE),
    ] = None
    warmup_rounds: Annotated[
        Annotated[int, Meta(ge=0, lt=2**62)] | None,
        JobOption(
            "Rounds over which the learning rate grows to its full value. Default: 0.",
            panel=_LEARNING_RATE,
        ),
    ] = None
    step_epochs: Annotated[
        Epochs | None,
        JobOption(
            "With --schedule step: epochs between changes of the learning rate. "
            "Default: a third of the job.",
            panel=_LEARNING_RATE,
        ),
    ] = None
    step_factor: Annotated[
        StepFactor | None,
        JobOption(
            "With --schedule step: factor of each change. Default: 0.1.", panel=_LEARNING_RATE
        ),
    ] = None
    evaluate_every: Annotated[
        EvaluateEvery,
        JobOption(
            "Epochs between evaluations on the held-out samples. Default: 1.",
            metavar="EPOCHS",
            panel=_ACCURACY,
        ),
    ] = 1
    evaluate_rounds: Annotated[
        Annotated[int, Meta(ge=1, lt=2**62)],
        JobOption(
            "Rounds between evaluations; overrides --evaluate-every.",
            metavar="ROUNDS",
            panel=_ACCURACY,
        ),
    ] = 0
    target_accuracy: Annotated[
        Annotated[float, Meta(gt=0, le=1)] | None,
        JobOption(
            "Stop as soon as an evaluation reaches this accuracy: 0.98 is 98 %. Default: never.",
            panel=_ACCURACY,
            example="0.98 is 98 %",
        ),
    ] = None

    def settings(self, record: type[RecordT], /, **derived: object) -> RecordT:
        """Return a record with the ``derived`` values, and the options that match its fields."""
        names = set(record.__struct_fields__) & set(JobOptions.__struct_fields__)
        given = {name: value for name in names if (value := getattr(self, name)) is not None}
        fields: dict[str, Any] = given | derived
        return record(**fields)
