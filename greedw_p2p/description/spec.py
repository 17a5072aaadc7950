"""A job's description, as stored in the replicated log."""

from typing import Annotated, Final, Self

import msgspec

from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.description.kinds import TEXT_CNN, is_benchmark
from greedw_p2p.description.mode import ExecutionMode, PlanStyle, Reduction, Shares
from greedw_p2p.description.optimizer_settings import ScheduleSettings
from greedw_p2p.description.program_settings import (
    BatchShapes,
    Bfloat16Gradients,
    LossKind,
    ProgramSettings,
    Regrouping,
    ScriptSettings,
    Size,
)
from greedw_p2p.description.script_rounds import ScriptRounds, stops_max
from greedw_p2p.description.tasks import (
    OwnUpdates,
    PageRankTask,
    ProgramTask,
    Task,
    TextTask,
    TrainingTask,
    UpdateRule,
)
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.ids import ContentDigestField, Counter, JobId, JobIdField, NodeIdField
from greedw_p2p.limits import MATRIX_RANKS, MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.record import Record

EPOCHS_MAX: Final = 1_000_000
STEPS_MAX: Final = 1_000_000_000
"""Maximum number of optimizer steps that a user may request."""

Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
EvaluateEvery = Annotated[int, msgspec.Meta(ge=1, le=EPOCHS_MAX)]


class JobSizes(Record, frozen=True):
    """The sizes of a job's vectors in every mode, which ``registry.with_sizes`` computes."""

    plain_bytes: Size = 0
    int8_bytes: Size = 0
    model_bytes: Size = 0
    optimizer_bytes: Size = 0

    def gradient_bytes(self, reduction: Reduction) -> int:
        """Return the size of the reduced vector in a number format."""
        if reduction == Reduction.INT8:
            return self.int8_bytes
        return 2 * self.plain_bytes if reduction == Reduction.EXACT else self.plain_bytes


class JobSpec(Record, frozen=True):
    """Everything that determines a job's result, except the bytes of the initial state.

    ``samples`` and ``held_out`` are the sizes of the data set identified by ``data_digest``.
    ``data_dir`` is its path on each node, or empty for the embedded data set. ``batch`` is the
    number of samples of one optimizer step.

    A job that resumes from a checkpoint starts at ``first_round``. ``resumed_from`` is the job that
    computed the earlier rounds.

    ``payload_bytes`` is the size of the reduced vector, for jobs whose kind does not determine it.

    Accuracy is evaluated every ``evaluate_every`` epochs, or every ``evaluate_rounds`` rounds if
    that is not 0, and at the end. The job ends as soon as an evaluation reaches
    ``target_accuracy``, a fraction of 1. If nothing is held out, it ends as soon as a round's loss
    is at most ``target_loss``. A target of 0 is disabled.

    ``excluded_nodes`` is the sorted list of nodes that the user excluded; they never take part,
    even if the others fail.
    """

    id: JobIdField
    kind: Annotated[str, msgspec.Meta(min_length=1, max_length=40)]
    data_dir: Text
    data_digest: ContentDigestField
    samples: Annotated[int, msgspec.Meta(ge=1, lt=2**40)]
    held_out: Annotated[int, msgspec.Meta(ge=0, lt=2**40)]
    epochs: Annotated[int, msgspec.Meta(ge=1, le=EPOCHS_MAX)]
    batch: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    task: Task
    mode: ExecutionMode = ExecutionMode()
    sizes: JobSizes = JobSizes()
    payload_bytes: Counter = 0
    first_round: Counter = 0
    resumed_from: JobIdField | None = None
    evaluate_every: EvaluateEvery = 1
    evaluate_rounds: Counter = 0
    target_accuracy: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    target_loss: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    excluded_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    steps: Counter = 0
    """Optimizer steps after which the job ends, or 0 if it ends after ``epochs`` whole epochs.

    The job completes its last round, and ``epochs`` includes a partial last epoch.
    """

    continued_run: JobIdField | None = None
    """The run whose script follows this job, unless this is the run's first job."""

    named_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The nodes of ``--on``. Unless this is empty, all others are excluded, also later members."""

    def __post_init__(self) -> None:
        # A script's exact number of rounds needs a table, which decoding a message must not build.
        is_exact = self._script_rounds is None
        if self.first_round > (self.rounds if is_exact else self.epochs * self.rounds_per_epoch):
            raise ValueError("a job begins after its last round")

    @property
    def exclusion(self) -> Exclusion:
        """The nodes that the user keeps out of the job."""
        return Exclusion(self.excluded_nodes, self.named_nodes)

    def with_exclusion(self, exclusion: Exclusion) -> Self:
        """Return the spec with another exclusion. To bound messages, no node is in both lists."""
        listed, named = exclusion.listed, exclusion.named
        if remaining := tuple(node for node in named if node not in listed):
            listed, named = tuple(node for node in listed if node in named), remaining
        return msgspec.structs.replace(self, excluded_nodes=listed, named_nodes=named)

    # -- the mode -------------------------------------------------------------------------------

    def with_mode(self, **changes: object) -> Self:
        """Return the spec with some fields of its mode replaced."""
        return msgspec.structs.replace(self, mode=msgspec.structs.replace(self.mode, **changes))

    @property
    def gradient_bytes(self) -> int:
        """The size of the vector that a round reduces."""
        if (packed := self.bfloat16_gradients) is not None:
            return packed.nbytes
        nbytes = self.sizes.gradient_bytes(self.mode.reduction)
        if compressed := self.compressed_bytes.get(self.mode.rank):
            return nbytes * compressed // max(self.sizes.plain_bytes, 1)
        return nbytes

    @property
    def bfloat16_gradients(self) -> Bfloat16Gradients | None:
        """The gradients that this mode sends as bfloat16, if any.

        Low-rank factors and the deltas of local SGD are no gradients, and keep their precision.
        """
        findings = None if self.program is None else self.program.findings
        mode = self.mode
        is_plain = mode.reduction == Reduction.FLOAT32 and mode.local is None and not mode.rank
        return findings.bfloat16_gradients if findings is not None and is_plain else None

    @property
    def compressed_bytes(self) -> dict[int, int]:
        """The float32 size of the gradient at each rank to which it can be compressed."""
        findings = None if self.program is None else self.program.findings
        return dict(zip(MATRIX_RANKS, findings.compressed_bytes, strict=False)) if findings else {}

    @property
    def state_bytes(self) -> int:
        """The size of the replicated state, which has no optimizer state with local SGD."""
        return self.sizes.model_bytes + self.sizes.optimizer_bytes * (self.mode.local is None)

    @property
    def round_size(self) -> int:
        """Samples per round, if the epoch has that many left."""
        local = self.mode.local
        return self.batch if local is None else self.batch * local.round_steps

    @property
    def round_samples(self) -> int:
        """Samples in a full round."""
        return min(self.round_size, self.samples)

    @property
    def unit_samples(self) -> int:
        """Samples per work unit: a micro-batch, or a local step. A share has whole units."""
        return self.mode.micro_batch_size if self.mode.local is None else self.batch

    @property
    def stealing(self) -> bool:
        """Whether nodes that finish a round early take samples from a straggler."""
        is_default = self.mode.local is not None and not self.splits_local_batches
        return is_default if self.mode.stealing is None else self.mode.stealing

    @property
    def streams_buckets(self) -> bool:
        """Whether buckets are sent while later ones are computed."""
        return self.mode.streams_buckets and self.mode.local is None

    @property
    def allows_solo(self) -> bool:
        """Whether the job may run in single-node mode when that is faster.

        Local SGD on whole batches rules this out, because its learning rate assumes all members.
        """
        mode = self.mode
        is_automatic = mode.plan is PlanStyle.AUTO and mode.shares is Shares.ADAPTIVE
        is_free = mode.max_share_percent == 100 and (
            mode.local is None or self.splits_local_batches
        )
        return mode.solo_enabled and is_automatic and is_free and not is_benchmark(self.kind)

    @property
    def splits_local_batches(self) -> bool:
        """``LocalSgd.splits_batches``, or False without local SGD."""
        return self.mode.local is not None and self.mode.local.splits_batches

    @property
    def batch_parts_max(self) -> int:
        """The number of local steps into which a batch can be divided."""
        return -(-self.batch // self.part_samples)

    @property
    def part_samples(self) -> int:
        """The samples of which each part of a divided batch is a multiple."""
        findings = None if self.program is None else self.program.findings
        if findings is None or not self.has_flexible_micro_batch:
            return self.mode.micro_batch_size
        return findings.part_samples

    @property
    def local_units(self) -> int:
        """Samples per round with local SGD, otherwise 0."""
        return 0 if self.mode.local is None else self.round_samples

    # -- rounds and steps -----------------------------------------------------------------------

    @property
    def rounds_per_epoch(self) -> int:
        """Rounds in one pass over the samples. The last round may be smaller."""
        rounds = -(-self.samples // self.round_size)
        return rounds if self.mode.local is None else max(rounds, self._rounds_per_epoch_min)

    @property
    def steps_per_round_max(self) -> int:
        """The largest mean number of steps, of all nodes together, in a round of local SGD.

        A round ends with its epoch, and at each step after which a script needs the state.
        """
        return self._steps_per_epoch // self._rounds_per_epoch_min

    @property
    def _rounds_per_epoch_min(self) -> int:
        script = self.script
        return 1 if script is None else stops_max(script, self._steps_per_epoch)

    @property
    def _script_rounds(self) -> ScriptRounds | None:
        """The rounds of a script's job with local SGD, for which ``round_size`` is a target."""
        if self.mode.local is None or (script := self.script) is None:
            return None
        return ScriptRounds(script, self._steps_per_epoch, self.rounds_per_epoch)

    @property
    def rounds(self) -> int:
        """Training rounds of the whole job, those before ``first_round`` included."""
        return self.rounds_for(self.steps) if self.steps else self.epochs * self.rounds_per_epoch

    @property
    def optimizer_steps(self) -> int:
        """Optimizer steps of the whole job; with local SGD, the local steps of all nodes."""
        return self.steps_before(self.rounds)

    @property
    def _steps_per_epoch(self) -> int:
        return -(-self.samples // self.batch)

    def steps_before(self, round_number: int) -> int:
        """Return the number of optimizer steps in the rounds [0, ``round_number``)."""
        start = self.batch_range(round_number)[0]
        return self.epoch_of(round_number) * self._steps_per_epoch + start // self.batch

    def rounds_for(self, steps: int) -> int:
        """Return the smallest number of rounds that has at least ``steps`` optimizer steps."""
        if (rounds := self._script_rounds) is not None:
            return rounds.rounds_for(steps)
        epochs, remaining = divmod(steps, self._steps_per_epoch)
        return epochs * self.rounds_per_epoch + -(-remaining * self.batch // self.round_size)

    def with_steps(self, steps: int) -> Self:
        """Return the spec of a job of ``steps`` optimizer steps."""
        return msgspec.structs.replace(self, steps=steps, epochs=-(-steps // self._steps_per_epoch))

    @property
    def run(self) -> JobId | None:
        """The id of the run whose script follows this job. A run has the id of its first job."""
        if self.script is None:
            return None
        return self.continued_run or (self.id if self.resumed_from is None else None)

    @property
    def result_offset(self) -> int:
        """``ScriptSettings.result_offset``; 0 for a job without a script."""
        return 0 if self.script is None else self.script.result_offset

    def result_number(self, rounds_done: int) -> int:
        """Return the number under which a run stores the state after this many rounds."""
        return self.result_offset + self.steps_before(rounds_done)

    def keeps_state_after(self, rounds_done: int) -> bool:
        """Return whether a script needs the state after this many rounds."""
        script = None if self.run is None else self.script
        if script is None or rounds_done <= self.first_round:
            return False
        return script.keeps(self.steps_before(rounds_done))

    @property
    def rounds_between_evaluations(self) -> int:
        """Rounds from one evaluation to the next."""
        rounds = (self.mode.intervals or self).evaluate_rounds
        return rounds or self.rounds_per_epoch * self.evaluate_every

    def continues_after(self, rounds_done: int) -> bool:
        """Return whether the next entry after ``rounds_done`` rounds is another training round."""
        is_evaluated = self.held_out > 0 and rounds_done % self.rounds_between_evaluations == 0
        return rounds_done < self.rounds and not is_evaluated

    def is_evaluated_after(self, rounds_done: int) -> bool:
        """Return whether an evaluation is scheduled after ``rounds_done`` rounds."""
        return self.held_out > 0 and not self.continues_after(rounds_done)

    def samples_between(self, first: int, stop: int) -> int:
        """Return how many samples the rounds [first, stop) consume."""
        return self._samples_before(stop) - self._samples_before(first)

    def _samples_before(self, round_number: int) -> int:
        return self.epoch_of(round_number) * self.samples + self.batch_range(round_number)[0]

    def batch_range(self, round_number: int) -> tuple[int, int]:
        """Return the range [start, stop) of the epoch's permutation that a round consumes."""
        if (rounds := self._script_rounds) is not None:
            first = self.epoch_of(round_number) * rounds.epoch_steps
            start, stop = (rounds.steps_before(round_number + n) - first for n in (0, 1))
            return start * self.batch, min(stop * self.batch, self.samples)
        start = (round_number % self.rounds_per_epoch) * self.round_size
        return start, min(start + self.round_size, self.samples)

    def epoch_of(self, round_number: int) -> int:
        """Return the epoch that a round belongs to, counted from 0."""
        return round_number // self.rounds_per_epoch

    # -- the task -------------------------------------------------------------------------------

    def with_task(self, **changes: object) -> Self:
        """Return the spec with some fields of its task replaced."""
        assert self.task is not None, f"a job of kind {self.kind} has no settings"
        return msgspec.structs.replace(self, task=msgspec.structs.replace(self.task, **changes))

    def after_steps(self, steps: int) -> Self:
        """Return a pending job's spec for a start after this many steps of its script."""
        assert self.program is not None, "a pending job has a program"
        assert self.program.findings is not None, "the program is inspected"
        assert self.script is not None, "the program is a script"
        script = msgspec.structs.replace(self.script, first_step=steps)
        findings = msgspec.structs.replace(self.program.findings, script=script)
        program = msgspec.structs.replace(self.program, findings=findings)
        return msgspec.structs.replace(self, first_round=steps).with_task(program=program)

    @property
    def seed(self) -> int:
        """The seed of the initial parameters and of the sample order."""
        return self.task.seed if isinstance(self.task, TrainingTask) else 0

    @property
    def text(self) -> TextSettings | None:
        """The dimensions of the built-in text model."""
        return self.task.text if isinstance(self.task, TextTask) else None

    @property
    def program(self) -> ProgramSettings | None:
        """The program that the job trains."""
        return self.task.program if isinstance(self.task, ProgramTask) else None

    @property
    def graph(self) -> PageRankTask:
        """The settings of a PageRank job."""
        assert isinstance(self.task, PageRankTask), f"a job of kind {self.kind} has no graph"
        return self.task

    @property
    def _updates(self) -> UpdateRule | OwnUpdates | None:
        return self.task.updates if isinstance(self.task, TrainingTask) else None

    @property
    def has_optimizer(self) -> bool:
        """Whether the job's program has its own optimizer."""
        return isinstance(self._updates, OwnUpdates)

    @property
    def has_rule(self) -> bool:
        """Whether the job uses one of greedw's optimizers."""
        return isinstance(self._updates, UpdateRule)

    @property
    def rule(self) -> UpdateRule:
        """The optimizer and the schedule of a job that ``has_rule``."""
        updates = self._updates
        assert isinstance(updates, UpdateRule), f"job {self.id} uses none of greedw's optimizers"
        return updates

    @property
    def clip_norm(self) -> float:
        """The norm to which a step's gradient is clipped, or 0."""
        updates = self._updates
        return (updates if isinstance(updates, OwnUpdates) else self.rule.optimizer).clip_norm

    @property
    def state_slots(self) -> tuple[str, ...]:
        """The names of the vectors that greedw's optimizer adds to the replicated state."""
        return self.rule.optimizer.slots if self.has_rule and self.mode.local is None else ()

    @property
    def schedule(self) -> ScheduleSettings:
        """The learning rate schedule, in the rounds of the mode."""
        given = self.rule.schedule if self.has_rule else ScheduleSettings()
        rounds = self.mode.intervals or given
        return ScheduleSettings(
            given.kind, rounds.warmup_rounds, rounds.step_rounds, given.step_factor
        )

    @property
    def has_flexible_micro_batch(self) -> bool:
        """Whether each machine chooses the size of a program's forward passes itself."""
        findings = None if self.program is None else self.program.findings
        return (
            findings is not None
            and findings.has_flexible_micro_batch
            and self.mode.reduction != Reduction.EXACT
        )

    @property
    def regrouping(self) -> Regrouping:
        """The way in which workers regroup a step's samples."""
        findings = None if self.program is None else self.program.findings
        if findings is None or not self.has_flexible_micro_batch or self.mode.local is not None:
            return Regrouping.NONE
        return findings.regrouping

    @property
    def joined_samples(self) -> int:
        """``ProgramFindings.joined_samples``; 0 if no pass may join parts of two batches."""
        findings = None if self.program is None else self.program.findings
        return 0 if findings is None or self.batch_shapes is None else findings.joined_samples

    @property
    def batch_shapes(self) -> BatchShapes | None:
        """The limits within which a part of a batch may get its own padding, if there are any."""
        findings = None if self.program is None else self.program.findings
        if findings is None or not self.has_flexible_micro_batch or self.mode.local is not None:
            return None
        # A regrouped job of 0.8 has recorded no limits, so nothing counts as tested.
        is_regrouped = findings.regrouping is not Regrouping.NONE
        return findings.shapes or (BatchShapes() if is_regrouped else None)

    @property
    def typical_size(self) -> int:
        """``ProgramFindings.typical_size``; 0 if shares are not measured by their work."""
        findings = None if self.program is None else self.program.findings
        return 0 if findings is None or self.mode.local is not None else findings.typical_size

    @property
    def pass_samples_min(self) -> int:
        """``ProgramFindings.pass_samples_min``, or 0 for other jobs."""
        findings = None if self.program is None else self.program.findings
        return 0 if findings is None else findings.pass_samples_min

    @property
    def loss_kind(self) -> LossKind:
        """How the losses of a program's micro-batches combine."""
        findings = None if self.program is None else self.program.findings
        return LossKind.MEAN if findings is None else findings.loss

    @property
    def script(self) -> ScriptSettings | None:
        """The settings of a job from ``greedw run``."""
        findings = None if self.program is None else self.program.findings
        return None if findings is None else findings.script

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the values that a program's ``metrics()`` returns."""
        findings = None if self.program is None else self.program.findings
        return () if findings is None else findings.metric_names

    @property
    def averaging_obstacle(self) -> str:
        """Why greedw does not choose local SGD for the job's model; empty if it may."""
        if findings := self.program and self.program.findings:
            return findings.averaging_obstacle
        return f"{TEXT_CNN} does not support it" if self.kind == TEXT_CNN else ""
