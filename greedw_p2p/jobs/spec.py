"""What a job is, as the log carries it: the spec, and how far it has come."""

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final, Self

import msgspec

from greedw_p2p.ids import ContentDigestField, Counter, JobIdField, NodeIdField, StateDigestField
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.models.text_settings import TextSettings
from greedw_p2p.optim.schedule import rate_factor
from greedw_p2p.optim.settings import OptimizerKind, OptimizerSettings, ScheduleSettings
from greedw_p2p.programs.settings import ProgramSettings
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import Fault, grouped
from greedw_p2p.reduction.parts import Evaluation

OUTER: Final = OptimizerSettings(OptimizerKind.SGD)
"""The step that all take together: it is the mean of their ways, and remembers nothing."""


class LocalSettings(Record, frozen=True):
    """The optimizer of a node's own steps, whose vectors are that node's alone.

    ``JobSpec.optimizer`` is that of the step that all take together, and ``JobSpec.grain`` says how
    many samples an own step takes. Of these, ``together`` go through the model at once. So many
    ``members`` take steps at the same time, as far as was known.
    """

    optimizer: OptimizerSettings
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    together: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 1
    members: Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)] = 1


Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
Grain = Annotated[int, msgspec.Meta(ge=1, le=65_536)]
EvaluateEvery = Annotated[int, msgspec.Meta(ge=1, le=1_000_000)]


PASSED_OVER_MAX = 3
"""Skipped rounds in a row before the job pauses: one may be a sample's fault, several are the
model's or the program's."""

SKIPS_MAX = 4
"""Distinct causes of skipped work that a job's state keeps. Every entry repeats them."""


class JobPhase(StrEnum):
    """Where a job stands in the log.

    One that is paused has ended as others have, and is to go on with other settings.
    """

    RUNNING = "running"
    PAUSED = "paused"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"


class PlanStyle(StrEnum):
    """Which plans a job's rounds may use.

    ``AUTO`` takes whatever is predicted to be fastest; ``GREEDY`` one greedy tree, ``STRIPED``
    several; the others are there to compare with, by the names that they have elsewhere.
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
    """How a round's samples are shared out: by measured speed, or equally, to compare with."""

    ADAPTIVE = "adaptive"
    EQUAL = "equal"


class Reduction(StrEnum):
    """How gradients are summed.

    As float32; or so that the order shows in no bit of the result; or as numbers of 8 bits, with a
    scale for every 60 of them.
    """

    FLOAT32 = "float32"
    EXACT = "exact"
    INT8 = "int8"


class JobSpec(Record, frozen=True):
    """Everything that decides a job's result, except the initial state's bytes.

    ``samples`` and ``held_out`` are the sizes of the data set named by ``data_digest``;
    ``data_dir`` is where each node looks for it, empty for the embedded one. ``learning_rate``,
    ``momentum``, ``optimizer`` and ``schedule`` hold floats, and no plan depends on them.

    A job that goes on from a checkpoint begins with ``first_round``; ``resumed_from`` is the job
    that computed the rounds before it.

    ``payload_bytes`` is the size of what each round sums, of a job that has no model to say so.

    Accuracy is measured after every ``evaluate_every`` epochs, or ``evaluate_rounds`` rounds if
    that is not 0, and at the end. The job ends as soon as one that was measured is at least
    ``target_accuracy``, a share of 1; 0 never ends it.

    One node computes ``grain`` samples together: what it is given begins at a multiple of that,
    counted from the first sample of a round or of the held-out ones.
    Where nothing is held out, the job ends as soon as a round's loss is at most ``target_loss``; 0
    never ends it. ``damping`` is that of PageRank.
    ``text`` has the sizes of a model of texts; they follow from the data.
    ``program`` tells which program a user's own job trains.
    If ``divides`` is false, nothing of a gradient is sent before all of it is computed.
    ``stealing`` lets nodes that are done early take samples of one that falls behind in a round.

    No node computes more than ``max_share_percent`` of a round, as long as enough take part.
    The nodes ``without`` which a user has started it take no part, whatever becomes of the others;
    sorted.
    If ``trains_alone``, one node trains by itself where that is sooner than all together. With a
    large state that takes much memory, and is done only if every member ``has_room`` for it.
    With ``local``, each node takes many steps by itself in a round.
    PageRank counts each edge of an ``undirected`` graph both ways, whatever the file says of it.
    """

    id: JobIdField
    kind: Annotated[str, msgspec.Meta(min_length=1, max_length=40)]
    data_dir: Text
    data_digest: ContentDigestField
    samples: Annotated[int, msgspec.Meta(ge=1, lt=2**40)]
    held_out: Annotated[int, msgspec.Meta(ge=0, lt=2**40)]
    epochs: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)]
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
    grain: Grain = 1
    target_loss: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    damping: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    text: TextSettings | None = None
    evaluate_rounds: Counter = 0
    stealing: bool = True
    max_share_percent: Annotated[int, msgspec.Meta(ge=1, le=100)] = 100
    shares: Shares = Shares.ADAPTIVE
    divides: bool = True
    program: ProgramSettings | None = None
    without: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    trains_alone: bool = False
    local: LocalSettings | None = None
    undirected: bool = False
    has_room: bool = False

    def __post_init__(self) -> None:
        if self.first_round > self.rounds:
            raise ValueError("a job begins after its last round")

    @property
    def local_units(self) -> int:
        """Samples of a round in which nodes take steps by themselves, else 0."""
        return 0 if self.local is None else min(self.batch, self.samples)

    @property
    def rounds_per_epoch(self) -> int:
        """Rounds that consume every sample once; the last one may be smaller."""
        return -(-self.samples // self.batch)

    @property
    def rounds(self) -> int:
        """Training rounds of the whole job, those before ``first_round`` included."""
        return self.epochs * self.rounds_per_epoch

    @property
    def rounds_between_evaluations(self) -> int:
        """Rounds from one measurement of the accuracy to the next."""
        return self.evaluate_rounds or self.rounds_per_epoch * self.evaluate_every

    def goes_on_after(self, rounds_done: int) -> bool:
        """Tell whether after so many rounds the next one follows, before accuracy is measured."""
        is_measured = self.held_out > 0 and rounds_done % self.rounds_between_evaluations == 0
        return rounds_done < self.rounds and not is_measured

    def is_evaluated_after(self, rounds_done: int) -> bool:
        """Tell whether accuracy is measured after so many rounds."""
        return self.held_out > 0 and not self.goes_on_after(rounds_done)

    def samples_between(self, first: int, stop: int) -> int:
        """Return how many samples the rounds [first, stop) consume."""
        return self._samples_before(stop) - self._samples_before(first)

    def _samples_before(self, round_number: int) -> int:
        return self.epoch_of(round_number) * self.samples + self.batch_range(round_number)[0]

    def batch_range(self, round_number: int) -> tuple[int, int]:
        """Return [start, stop) of the epoch's permutation that a round consumes, whole."""
        start = (round_number % self.rounds_per_epoch) * self.batch
        return start, min(start + self.batch, self.samples)

    def epoch_of(self, round_number: int) -> int:
        """Return the pass over the data, from 0, that a round belongs to."""
        return round_number // self.rounds_per_epoch

    def learning_rate_of(self, round_number: int) -> float:
        """Return the learning rate that a round's gradient is applied with."""
        return self.learning_rate * rate_factor(self.schedule, round_number, self.rounds)


class Skip(Record, frozen=True):
    """A cause of skipped rounds, or else of skipped local steps, and its first round (from 1)."""

    fault: Fault
    round: Counter
    is_whole_round: bool

    def __str__(self) -> str:
        """Return the warning for the job's user."""
        if self.is_whole_round:
            return f"round {self.round} was skipped: {self.fault}"
        return f"local steps were skipped in round {self.round}: {self.fault}"


class JobState(Record, frozen=True):
    """A job after one entry of the log.

    ``next_round`` counts committed training rounds; ``evaluated`` is the number of rounds after
    which ``accuracy`` and ``held_out_loss`` were measured. Loss is the mean of the samples that the
    newest entry has trained on, each before its round's update. Floats here are for people and take
    part in no plan.

    The last ``passed_over`` rounds were skipped: nothing of them was applied. In the whole job,
    ``skipped_rounds`` were, and the local steps of ``skipped_samples`` in other rounds; ``skips``
    are the newest causes. ``held_out_loss`` omits ``held_out_skipped`` samples, which
    ``held_out_fault`` names.
    """

    spec: JobSpec
    phase: JobPhase
    next_round: Counter
    evaluated: Counter
    loss: float | None
    accuracy: float | None
    initial_state: StateDigestField
    reason: Text
    passed_over: Counter = 0
    held_out_loss: float | None = None
    skipped_rounds: Counter = 0
    skipped_samples: Counter = 0
    skips: Annotated[tuple[Skip, ...], msgspec.Meta(max_length=SKIPS_MAX)] = ()
    held_out_skipped: Counter = 0
    held_out_fault: Text = ""

    @classmethod
    def started(cls, spec: JobSpec, initial_state: StateDigestField) -> Self:
        """Return the state in which a job enters the log.

        One that goes on at the end of an epoch measures the accuracy first: ``evaluated`` is 0.
        """
        return cls(spec, JobPhase.RUNNING, spec.first_round, 0, None, None, initial_state, "")

    def after_round(
        self, loss: float, rounds: int = 1, evaluations: Sequence[Evaluation] = ()
    ) -> "JobState":
        """Return the job after one more training round with this mean loss, or after a stretch.

        Of that there are several ``rounds``, and the ``evaluations`` that were due in it.
        """
        after = msgspec.structs.replace(
            self, next_round=self.next_round + rounds, loss=loss, passed_over=0, reason=""
        )
        if evaluations:
            done, tally = evaluations[-1].rounds_done, evaluations[-1].tally
            after = msgspec.structs.replace(
                after.without_held_out(tally.skipped, [tally.fault]),
                evaluated=done,
                accuracy=tally.correct / tally.samples,
                held_out_loss=tally.mean_loss,
            )
        is_scored = after.next_round == after.spec.rounds == after.evaluated
        is_done = after.has_no_round_left or after.has_reached_target or is_scored
        return msgspec.structs.replace(after, phase=JobPhase.FINISHED) if is_done else after

    def without_round(self, faults: Sequence[Fault], failures: Sequence[Fault] = ()) -> "JobState":
        """Return the job after a skipped round, of which nothing was applied.

        Args:
            faults: why the round's result is unusable.
            failures: why members have stopped computing the job.
        """
        done, in_row = self.next_round + 1, self.passed_over + 1
        after = msgspec.structs.replace(
            self,
            next_round=done,
            passed_over=in_row,
            reason=f"round {done} was skipped: {'; '.join(map(str, faults))}"[:TEXT_CHARS_MAX],
            skipped_rounds=self.skipped_rounds + 1,
            skips=self._skips_with(faults, is_whole_round=True),
        )
        if in_row < PASSED_OVER_MAX:
            is_done = after.has_no_round_left
            return msgspec.structs.replace(after, phase=JobPhase.FINISHED) if is_done else after
        resume = f"greedw resume {self.spec.id}"
        advice = f"Fix the error and train again. Or continue from the newest checkpoint: {resume}"
        if all(fault.is_numeric for fault in faults):
            advice = (
                "To continue from the newest checkpoint with a smaller learning rate:"
                f" {resume} --lr {self.spec.learning_rate / 10:g}"
            )
        ending = f"{in_row} rounds in a row were skipped. {advice}"
        causes = "\n".join(map(str, self.with_earlier_machines((*faults, *failures))))
        causes = causes[: TEXT_CHARS_MAX - len(ending) - 2]
        return after.ended(JobPhase.PAUSED, causes + ("\n" if "\n" in causes else ". ") + ending)

    def with_earlier_machines(self, faults: Sequence[Fault]) -> tuple[Fault, ...]:
        """Group faults, and add the machines that have skipped work for the same causes."""
        causes = {fault.cause for fault in faults}
        return grouped((*faults, *(s.fault for s in self.skips if s.fault.cause in causes)))

    def without_steps(self, samples: int, faults: Sequence[Fault]) -> "JobState":
        """Return the job with local steps of its next round recorded as skipped."""
        return msgspec.structs.replace(
            self,
            skipped_samples=self.skipped_samples + samples,
            skips=self._skips_with(faults, is_whole_round=False),
        )

    def without_held_out(self, samples: int, faults: Sequence[str]) -> "JobState":
        """Return the job with the samples recorded that its newest evaluation has skipped."""
        fault = "; ".join(sorted(set(faults) - {""}))[:TEXT_CHARS_MAX] if samples else ""
        return msgspec.structs.replace(self, held_out_skipped=samples, held_out_fault=fault)

    def _skips_with(self, faults: Sequence[Fault], *, is_whole_round: bool) -> tuple[Skip, ...]:
        """Return the causes of skipped work, including those of the next round."""
        skips = {skip.fault.cause: skip for skip in self.skips}
        for fault in faults:
            first = skips.get(fault.cause, Skip(fault, self.next_round + 1, is_whole_round))
            skips[fault.cause] = msgspec.structs.replace(first, fault=first.fault.merged(fault))
        return tuple(skips.values())[-SKIPS_MAX:]

    @property
    def has_no_round_left(self) -> bool:
        """Tell whether the job is done without an accuracy to be measured."""
        return self.next_round == self.spec.rounds and self.spec.held_out == 0

    def after_evaluation(self, accuracy: float, loss: float | None = None) -> "JobState":
        """Return the job with its held-out accuracy and mean loss measured.

        The last one finishes it, and so does one that reaches the target.
        """
        after = msgspec.structs.replace(
            self, evaluated=self.next_round, accuracy=accuracy, held_out_loss=loss
        )
        if self.next_round < self.spec.rounds and not after.has_reached_target:
            return after
        return msgspec.structs.replace(after, phase=JobPhase.FINISHED)

    def ended(self, phase: JobPhase, reason: str) -> "JobState":
        """Return the job paused, stopped or failed, and why."""
        return msgspec.structs.replace(self, phase=phase, reason=reason[:TEXT_CHARS_MAX])

    @property
    def has_reached_target(self) -> bool:
        """Tell whether accuracy or loss of the newest round is what the job was to reach."""
        target = self.spec.target_accuracy
        if self.spec.held_out == 0:
            return self.loss is not None and self.loss <= self.spec.target_loss > 0
        is_measured = self.accuracy is not None and self.evaluated == self.next_round
        return is_measured and 0 < target <= (self.accuracy or 0)

    @property
    def evaluation_due(self) -> bool:
        """Tell whether the next entry must measure accuracy: once after the epochs to do it."""
        return (
            self.phase is JobPhase.RUNNING
            and self.spec.held_out > 0
            and self.next_round > self.evaluated
            and not self.spec.goes_on_after(self.next_round)
        )
