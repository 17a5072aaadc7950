"""A job as stored in the replicated log: its spec and its progress."""

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final, Self

import msgspec

from greedw_p2p.ids import (
    ContentDigestField,
    Counter,
    JobId,
    JobIdField,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.jobs.local_progress import LocalSgdProgress
from greedw_p2p.jobs.script_rounds import ScriptRounds, stops_max
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.models.text_settings import TextSettings
from greedw_p2p.optim.schedule import rate_factor
from greedw_p2p.optim.settings import OptimizerKind, OptimizerSettings, ScheduleSettings
from greedw_p2p.programs.settings import LossKind, ProgramSettings, ScriptSettings
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.reduction.parts import (
    METRICS_MAX,
    Contribution,
    Evaluation,
    HeldOutLoss,
    MetricSums,
    NoiseSums,
)

OUTER_OPTIMIZER: Final = OptimizerSettings(OptimizerKind.SGD)
"""The outer optimizer of local SGD: a stateless step by the mean parameter delta."""


class LocalSgdSettings(Record, frozen=True):
    """The inner optimizer of local SGD, whose state is local to each node.

    With local SGD, ``JobSpec.optimizer`` is the outer optimizer, and ``JobSpec.micro_batch_size``
    is the number of samples per local step. This record's ``micro_batch_size`` is the number of
    samples per forward pass within such a step. ``members`` is the expected number of nodes that
    take local steps in parallel.

    ``overlap_steps`` is the number of the next round's steps that a node may take while a round's
    deltas are exchanged and committed; 0 disables the overlap. Like the local steps per round, it
    is a mean over ``members`` nodes, and faster nodes take more.
    """

    optimizer: OptimizerSettings
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    micro_batch_size: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 1
    members: Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)] = 1
    overlap_steps: Counter = 0
    scales_own_optimizer: bool = False
    """Whether the step scaling for Adam also applies to a program's own Adam optimizers."""

    fallback_noise: Counter = 0
    """The noise fraction (``NoiseSums``) at which local SGD is as fast to a loss as its fastest
    member. The job falls back to that member below it (``local_progress.py``); 0 never does."""


Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
MicroBatchSize = Annotated[int, msgspec.Meta(ge=1, le=65_536)]
EvaluateEvery = Annotated[int, msgspec.Meta(ge=1, le=1_000_000)]


EPOCHS_MAX: Final = 1_000_000
STEPS_MAX: Final = 1_000_000_000
"""Maximum number of optimizer steps that a user may request."""

CONSECUTIVE_SKIPS_MAX = 3
"""Consecutive skipped rounds after which the job pauses. A bad sample can cause one skipped round;
several in a row indicate a bug in the model or the program."""

SKIPS_MAX = 4
"""Maximum distinct causes of skipped work in a job's state. Every log entry repeats them."""


class JobPhase(StrEnum):
    """A job's lifecycle phase in the log.

    A paused job has ended like a stopped one, but is meant to be resumed with other settings.
    """

    RUNNING = "running"
    PAUSED = "paused"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"


class PlanStyle(StrEnum):
    """The reduction plans that a job's rounds may use.

    ``AUTO`` picks the plan that is predicted to be fastest. ``GREEDY`` uses one greedily built
    reduction tree, and ``STRIPED`` one such tree per stripe. The others are standard topologies
    that serve as baselines.
    """

    AUTO = "auto"
    GREEDY = "greedy"
    STRIPED = "striped"
    STAR = "star"
    SHARDED_STAR = "sharded-star"
    RING = "ring"
    CHAIN = "chain"
    MST = "mst"


class Shares(StrEnum):
    """How a round's samples are divided: by measured throughput, or equally as a baseline."""

    ADAPTIVE = "adaptive"
    EQUAL = "equal"


class Reduction(StrEnum):
    """How gradients are summed.

    ``FLOAT32`` adds floats. ``EXACT`` uses fixed point, so the result is independent of the order.
    ``INT8`` uses int8 block quantization with one scale per 60 values.
    """

    FLOAT32 = "float32"
    EXACT = "exact"
    INT8 = "int8"


class JobSpec(Record, frozen=True):
    """Everything that determines a job's result, except the bytes of the initial state.

    ``samples`` and ``held_out`` are the sizes of the data set identified by ``data_digest``.
    ``data_dir`` is its path on each node, or empty for the embedded data set. ``learning_rate``,
    ``momentum``, ``optimizer`` and ``schedule`` hold floats, and no plan depends on them.

    A job that resumes from a checkpoint starts at ``first_round``. ``resumed_from`` is the job that
    computed the earlier rounds.

    ``payload_bytes`` is the size of the reduced vector, for jobs whose kind does not determine it.

    Accuracy is evaluated every ``evaluate_every`` epochs, or every ``evaluate_rounds`` rounds if
    that is not 0, and at the end. The job ends as soon as an evaluation reaches
    ``target_accuracy``, a fraction of 1. If nothing is held out, it ends as soon as a round's loss
    is at most ``target_loss``. A target of 0 is disabled.

    Every share starts at a multiple of ``micro_batch_size``, counted from the first sample of the
    round or of the held-out set. If ``streams_buckets`` is false, no part of a gradient is sent
    until all of it is computed. ``stealing`` enables work stealing: nodes that finish a round early
    take samples from a straggler.

    No node computes more than ``max_share_percent`` of a round, provided that enough nodes take
    part. ``excluded_nodes`` is the sorted list of nodes that the user excluded; they never take
    part, even if the others fail. ``solo_enabled`` allows single-node mode where it is faster than
    data-parallel mode. ``local`` enables local SGD.

    ``text`` holds the dimensions of a text model, derived from the data. ``program`` identifies the
    program of a program job. ``damping`` is PageRank's damping factor. With ``undirected``,
    PageRank counts each edge in both directions, whatever the file declares.
    """

    id: JobIdField
    kind: Annotated[str, msgspec.Meta(min_length=1, max_length=40)]
    data_dir: Text
    data_digest: ContentDigestField
    samples: Annotated[int, msgspec.Meta(ge=1, lt=2**40)]
    held_out: Annotated[int, msgspec.Meta(ge=0, lt=2**40)]
    epochs: Annotated[int, msgspec.Meta(ge=1, le=EPOCHS_MAX)]
    batch: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    learning_rate: Annotated[float, msgspec.Meta(gt=0)]
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)]
    seed: Counter
    first_round: Counter = 0
    resumed_from: JobIdField | None = None
    plan: PlanStyle = PlanStyle.AUTO
    payload_bytes: Counter = 0
    optimizer: OptimizerSettings = OptimizerSettings()
    schedule: ScheduleSettings = ScheduleSettings()
    evaluate_every: EvaluateEvery = 1
    target_accuracy: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    reduction: Reduction = Reduction.FLOAT32
    micro_batch_size: MicroBatchSize = 1
    target_loss: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    damping: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    text: TextSettings | None = None
    evaluate_rounds: Counter = 0
    stealing: bool = True
    max_share_percent: Annotated[int, msgspec.Meta(ge=1, le=100)] = 100
    shares: Shares = Shares.ADAPTIVE
    streams_buckets: bool = True
    program: ProgramSettings | None = None
    excluded_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    solo_enabled: bool = False
    local: LocalSgdSettings | None = None
    undirected: bool = False
    unused_flag: bool = False
    """Unused. It keeps its position because stored specs of version 0.2.0 contain it."""

    steps: Counter = 0
    """Optimizer steps after which the job ends, or 0 if it ends after ``epochs`` whole epochs.

    ``epochs`` then includes a partial last epoch. ``with_steps`` sets both fields.
    """

    continued_run: JobIdField | None = None
    """The run whose script follows this job, unless this is the run's first job."""

    def __post_init__(self) -> None:
        # A script's exact number of rounds needs a table, which decoding a message must not build.
        is_exact = self._script_rounds is None
        if self.first_round > (self.rounds if is_exact else self.epochs * self.rounds_per_epoch):
            raise ValueError("a job begins after its last round")

    @property
    def overlap_steps(self) -> int:
        """``LocalSgdSettings.overlap_steps``, or 0 without local SGD."""
        return 0 if self.local is None else self.local.overlap_steps

    @property
    def local_units(self) -> int:
        """Samples per round with local SGD, otherwise 0."""
        return 0 if self.local is None else min(self.batch, self.samples)

    @property
    def rounds_per_epoch(self) -> int:
        """Rounds in one pass over the samples. The last round may be smaller."""
        rounds = -(-self.samples // self.batch)
        return rounds if self.local is None else max(rounds, self._rounds_per_epoch_min)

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
        """The rounds of a script's job with local SGD, for which ``batch`` is only a target."""
        if self.local is None or (script := self.script) is None:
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
    def _step_size(self) -> int:
        """Samples per optimizer step. A round consists of whole steps."""
        return self.batch if self.local is None else self.micro_batch_size

    @property
    def _steps_per_epoch(self) -> int:
        return -(-self.samples // self._step_size)

    def steps_before(self, round_number: int) -> int:
        """Return the number of optimizer steps in the rounds [0, ``round_number``)."""
        start = self.batch_range(round_number)[0]
        return self.epoch_of(round_number) * self._steps_per_epoch + start // self._step_size

    def rounds_for(self, steps: int) -> int:
        """Return the smallest number of rounds that has at least ``steps`` optimizer steps."""
        if (rounds := self._script_rounds) is not None:
            return rounds.rounds_for(steps)
        epochs, remaining = divmod(steps, self._steps_per_epoch)
        return epochs * self.rounds_per_epoch + -(-remaining * self._step_size // self.batch)

    def with_steps(self, steps: int) -> Self:
        """Return the spec of a job of ``steps`` optimizer steps, rounded up to whole rounds."""
        rounds = self.rounds_for(steps)
        return msgspec.structs.replace(
            self, steps=self.steps_before(rounds), epochs=-(-rounds // self.rounds_per_epoch)
        )

    @property
    def has_optimizer(self) -> bool:
        """Whether a program's ``optimizer()`` replaces the optimizer, rate and schedule."""
        findings = None if self.program is None else self.program.findings
        return findings is not None and findings.has_optimizer

    @property
    def is_size_free(self) -> bool:
        """Whether each machine chooses the size of a program's forward passes itself."""
        findings = None if self.program is None else self.program.findings
        return findings is not None and findings.is_size_free and self.reduction != Reduction.EXACT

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
    def run(self) -> JobId | None:
        """The id of the run whose script follows this job. A run has the id of its first job."""
        if self.script is None:
            return None
        return self.continued_run or (self.id if self.resumed_from is None else None)

    def keeps_state_after(self, rounds_done: int) -> bool:
        """Return whether a script needs the state after this many rounds."""
        script = None if self.run is None else self.script
        if script is None or rounds_done <= self.first_round:
            return False
        return script.keeps(self.steps_before(rounds_done))

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the values that a program's ``metrics()`` returns."""
        findings = None if self.program is None else self.program.findings
        return () if findings is None else findings.metric_names

    def named_metrics(self, sums: MetricSums) -> dict[str, float | None]:
        """Return the program's metrics in an evaluation, by name."""
        return _by_name(self.metric_names, _means(sums.named))

    @property
    def rounds_between_evaluations(self) -> int:
        """Rounds from one evaluation to the next."""
        return self.evaluate_rounds or self.rounds_per_epoch * self.evaluate_every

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
            return start * self._step_size, min(stop * self._step_size, self.samples)
        start = (round_number % self.rounds_per_epoch) * self.batch
        return start, min(start + self.batch, self.samples)

    def epoch_of(self, round_number: int) -> int:
        """Return the epoch that a round belongs to, counted from 0."""
        return round_number // self.rounds_per_epoch

    def learning_rate_of(self, round_number: int) -> float:
        """Return the learning rate that a round's gradient is applied with."""
        return self.learning_rate * rate_factor(self.schedule, round_number, self.rounds)


def _means(named: Sequence[tuple[float, float]]) -> tuple[float | None, ...]:
    """Divide each sum by its weight. A mean without weight, or a non-finite one, is None."""
    means = (total / weight if weight else math.nan for total, weight in named)
    return tuple(mean if math.isfinite(mean) else None for mean in means)


def _by_name(names: Sequence[str], values: Sequence[float | None]) -> dict[str, float | None]:
    return dict.fromkeys(names) | dict(zip(names, values, strict=False))


class Skip(Record, frozen=True):
    """A cause of skipped rounds or local steps, and the round (from 1) it first occurred in."""

    fault: Fault
    round: Counter
    is_whole_round: bool

    def __str__(self) -> str:
        """Return the warning for the job's user."""
        if self.is_whole_round:
            return f"round {self.round} was skipped: {self.fault}"
        return f"local steps were skipped in round {self.round}: {self.fault}"


class JobState(Record, frozen=True):
    """A job's progress as of one log entry.

    ``next_round`` counts committed training rounds. ``evaluated`` is the number of rounds after
    which ``accuracy``, ``held_out_loss`` and ``metric_values`` were measured. ``loss`` is the mean
    over the samples that the latest entry trained on, each measured before its round's update. The
    floats are not used for planning.

    ``consecutive_skips`` counts the latest consecutive skipped rounds, whose results were not
    applied. ``skipped_rounds`` is the total for the job, and ``skipped_samples`` counts the samples
    of skipped local steps in the other rounds. ``skips`` holds the latest causes. ``held_out_loss``
    omits ``held_out_skipped`` samples, which ``held_out_fault`` names.
    """

    spec: JobSpec
    phase: JobPhase
    next_round: Counter
    evaluated: Counter
    loss: float | None
    accuracy: float | None
    initial_state: StateDigestField
    reason: Text
    consecutive_skips: Counter = 0
    held_out_loss: float | None = None
    skipped_rounds: Counter = 0
    skipped_samples: Counter = 0
    skips: Annotated[tuple[Skip, ...], msgspec.Meta(max_length=SKIPS_MAX)] = ()
    held_out_skipped: Counter = 0
    held_out_fault: Text = ""
    metric_values: Annotated[tuple[float | None, ...], msgspec.Meta(max_length=METRICS_MAX)] = ()
    """The values of a program's metrics, in the order of ``spec.metric_names``."""

    local_progress: LocalSgdProgress = LocalSgdProgress()

    @classmethod
    def started(cls, spec: JobSpec, initial_state: StateDigestField) -> Self:
        """Return the state in which a job enters the log.

        ``evaluated`` is 0, so a job that resumes at the end of an epoch starts with an evaluation.
        """
        return cls(spec, JobPhase.RUNNING, spec.first_round, 0, None, None, initial_state, "")

    def after_round(
        self, loss: float, rounds: int = 1, evaluations: Sequence[Evaluation] = ()
    ) -> "JobState":
        """Return the state after a training round or a solo segment with this mean loss.

        A segment has several ``rounds``, and includes the ``evaluations`` that were scheduled
        within it.
        """
        after = msgspec.structs.replace(
            self, next_round=self.next_round + rounds, loss=loss, consecutive_skips=0, reason=""
        )
        if evaluations:
            done, metric_sums = evaluations[-1].rounds_done, evaluations[-1].metrics
            after = msgspec.structs.replace(
                after.with_skipped_held_out(metric_sums.skipped, [metric_sums.fault]),
                evaluated=done,
                accuracy=metric_sums.correct / metric_sums.samples,
                held_out_loss=metric_sums.mean_loss,
                metric_values=_means(metric_sums.named),
            )
        has_final_evaluation = after.next_round == after.spec.rounds == after.evaluated
        is_done = after.has_no_round_left or after.has_reached_target or has_final_evaluation
        return msgspec.structs.replace(after, phase=JobPhase.FINISHED) if is_done else after

    def after_skipped_round(
        self, faults: Sequence[Fault], failures: Sequence[Fault] = ()
    ) -> "JobState":
        """Return the state after a skipped round, whose result was not applied.

        A script's job fails before that round instead, because the script alone would not skip it.

        Args:
            faults: why the round's result is unusable.
            failures: why members have stopped computing the job.
        """
        if self.spec.script is not None:
            return self.ended(JobPhase.FAILED, self._step_failure(faults))
        done, consecutive = self.next_round + 1, self.consecutive_skips + 1
        after = msgspec.structs.replace(
            self,
            next_round=done,
            consecutive_skips=consecutive,
            reason=f"round {done} was skipped: {'; '.join(map(str, faults))}"[:TEXT_CHARS_MAX],
            skipped_rounds=self.skipped_rounds + 1,
            skips=self._skips_with(faults, is_whole_round=True),
        )
        if consecutive < CONSECUTIVE_SKIPS_MAX:
            is_done = after.has_no_round_left
            return msgspec.structs.replace(after, phase=JobPhase.FINISHED) if is_done else after
        resume = f"greedw resume {self.spec.id}"
        advice = f"Fix the error and train again. Or continue from the newest checkpoint: {resume}"
        is_numeric = all(fault.is_numeric for fault in faults)
        if is_numeric and self.spec.has_optimizer:
            advice = (
                "Set a smaller learning rate in optimizer() and train again. Or continue from the"
                f" newest checkpoint: {resume}"
            )
        elif is_numeric:
            advice = (
                "To continue from the newest checkpoint with a smaller learning rate:"
                f" {resume} --lr {self.spec.learning_rate / 10:g}"
            )
        ending = f"{consecutive} rounds in a row were skipped. {advice}"
        causes = "\n".join(map(str, self.with_earlier_machines((*faults, *failures))))
        causes = causes[: TEXT_CHARS_MAX - len(ending) - 2]
        return after.ended(JobPhase.PAUSED, causes + ("\n" if "\n" in causes else ". ") + ending)

    def _step_failure(self, faults: Sequence[Fault]) -> str:
        """Return the reason for the failure of a script's job in its next round."""
        done, last = (self.spec.steps_before(self.next_round + n) for n in (0, 1))
        steps = f"step {last:,}" if last == done + 1 else f"a step from {done + 1:,} to {last:,}"
        text = f"{steps} has failed: " + "\n".join(map(str, faults))
        if all(fault.is_numeric for fault in faults):
            text += ". Check the samples for NaN, or lower the learning rate"
        return text[:TEXT_CHARS_MAX]

    def with_earlier_machines(self, faults: Sequence[Fault]) -> tuple[Fault, ...]:
        """Group faults by cause, adding the machines that skipped work for that cause before."""
        causes = {fault.cause for fault in faults}
        return group_by_cause((*faults, *(s.fault for s in self.skips if s.fault.cause in causes)))

    def with_skipped_steps(self, samples: int, faults: Sequence[Fault]) -> "JobState":
        """Return the state with skipped local steps recorded for the next round."""
        return msgspec.structs.replace(
            self,
            skipped_samples=self.skipped_samples + samples,
            skips=self._skips_with(faults, is_whole_round=False),
        )

    def with_local_round(
        self, noise: NoiseSums, contributions: Sequence[Contribution]
    ) -> "JobState":
        """Return the state with the measurements of a round of local SGD added."""
        if (local := self.spec.local) is None:
            return self
        progress = self.local_progress.after_round(noise, contributions, local.fallback_noise)
        return msgspec.structs.replace(self, local_progress=progress)

    @property
    def noise_scale(self) -> float | None:
        """The gradient noise scale in samples, over the rounds so far; None if it is unknown."""
        batches = self.local_progress.noise.batches
        return None if batches is None else round(batches * self.spec.micro_batch_size, 2)

    def with_skipped_held_out(self, samples: int, faults: Sequence[str]) -> "JobState":
        """Return the state with the latest evaluation's skipped samples and their causes."""
        fault = "; ".join(sorted(set(faults) - {""}))[:TEXT_CHARS_MAX] if samples else ""
        return msgspec.structs.replace(self, held_out_skipped=samples, held_out_fault=fault)

    def _skips_with(self, faults: Sequence[Fault], *, is_whole_round: bool) -> tuple[Skip, ...]:
        """Return ``skips`` with the faults of round ``next_round`` merged in."""
        skips = {skip.fault.cause: skip for skip in self.skips}
        for fault in faults:
            first = skips.get(fault.cause, Skip(fault, self.next_round + 1, is_whole_round))
            skips[fault.cause] = msgspec.structs.replace(first, fault=first.fault.merged(fault))
        return tuple(skips.values())[-SKIPS_MAX:]

    @property
    def newest_evaluation(self) -> HeldOutLoss | None:
        """The newest held-out loss, which a program's scheduler may depend on."""
        loss = self.held_out_loss
        return None if loss is None else HeldOutLoss(self.evaluated, loss)

    @property
    def metrics(self) -> dict[str, float | None]:
        """The program's metrics in the newest evaluation, by name; None for an unknown value."""
        return _by_name(self.spec.metric_names, self.metric_values)

    @property
    def has_no_round_left(self) -> bool:
        """Whether all rounds are done and there are no held-out samples to evaluate."""
        return self.next_round == self.spec.rounds and self.spec.held_out == 0

    def after_evaluation(
        self, accuracy: float, loss: float | None = None, named: Sequence[tuple[float, float]] = ()
    ) -> "JobState":
        """Return the state after an evaluation with this accuracy, mean loss and metric sums.

        The job finishes with its last evaluation, or with one that reaches the target.
        """
        after = msgspec.structs.replace(
            self,
            evaluated=self.next_round,
            accuracy=accuracy,
            held_out_loss=loss,
            metric_values=_means(named),
        )
        if self.next_round < self.spec.rounds and not after.has_reached_target:
            return after
        return msgspec.structs.replace(after, phase=JobPhase.FINISHED)

    def ended(self, phase: JobPhase, reason: str) -> "JobState":
        """Return the state after the job is paused, stopped or failed for ``reason``."""
        return msgspec.structs.replace(self, phase=phase, reason=reason[:TEXT_CHARS_MAX])

    @property
    def has_reached_target(self) -> bool:
        """Whether the latest round has reached the target accuracy or the target loss."""
        target = self.spec.target_accuracy
        if self.spec.held_out == 0:
            return self.loss is not None and self.loss <= self.spec.target_loss > 0
        is_evaluated = self.accuracy is not None and self.evaluated == self.next_round
        return is_evaluated and 0 < target <= (self.accuracy or 0)

    @property
    def evaluation_due(self) -> bool:
        """Whether the next entry must be an evaluation. Each scheduled one runs once."""
        return (
            self.phase is JobPhase.RUNNING
            and self.spec.held_out > 0
            and self.next_round > self.evaluated
            and not self.spec.continues_after(self.next_round)
        )
