"""A job's progress, as each entry of the log records it."""

import math
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Annotated, Self

import msgspec

from greedw_p2p.description.old_failures import diagnose_old_reason
from greedw_p2p.description.spec import JobSpec, Text
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis, primary_diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import Counter, NodeId, NodeIdField, StateDigestField
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.record import Record
from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.reduction.parts import (
    METRICS_MAX,
    Evaluation,
    HeldOutLoss,
    MetricSums,
    NoiseSums,
)

CONSECUTIVE_FAULTS_MAX = 3
"""A machine on which a program raises in so many rounds in a row leaves the job."""

SKIPS_MAX = 4
"""Maximum distinct causes of skipped work in a job's state of version 0.8.0 or earlier."""


class JobPhase(StrEnum):
    """A job's lifecycle phase in the log.

    A paused job has ended like a stopped one, before a round that has failed.
    """

    RUNNING = "running"
    PAUSED = "paused"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"


def named_metrics(spec: JobSpec, sums: MetricSums) -> dict[str, float | None]:
    """Return a program's metrics in an evaluation, by name."""
    return _by_name(spec.metric_names, _means(sums.named))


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
    is_in_reason: bool = False
    """Whether the job's newest reason quotes the fault."""

    def __str__(self) -> str:
        """Return the warning for the job's user."""
        if self.is_whole_round:
            return f"round {self.round} was skipped: {self.fault}"
        return f"local steps were skipped in round {self.round}: {self.fault}"


class ResumeAdvice(Record, frozen=True):
    """The parts of a paused job's reason: the problem, and a command with its purpose."""

    problem: Text
    purpose: Text
    command: Text

    def __str__(self) -> str:
        return f"{self.problem}. {self.purpose}: {self.command}"


class LocalSgdProgress(Record, frozen=True):
    """Reserved: releases up to 0.4.0 stored the measurements of local SGD in this form."""

    noise: NoiseSums = NoiseSums()
    recent_noise: NoiseSums = NoiseSums()
    solo_samples: Counter = 0
    largest_shares: Counter = 0
    is_fallen_back: bool = False


class JobState(Record, frozen=True):
    """A job's progress as of one log entry.

    ``next_round`` counts committed training rounds. ``evaluated`` is the number of rounds after
    which ``accuracy``, ``held_out_loss`` and ``metric_values`` were measured. ``loss`` is the mean
    over the samples that the latest entry trained on, each measured before its round's update. The
    floats are not used for planning.

    Only releases up to 0.8.0 skipped work. ``consecutive_skips`` counts the latest consecutive
    skipped rounds, ``skipped_rounds`` all of them, and ``skipped_samples`` the samples of skipped
    local steps. ``skips`` holds the latest causes. ``held_out_loss`` omits ``held_out_skipped``
    samples, which ``held_out_fault`` names.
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
    unsuitable_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The members that are left out because of their devices, or because they failed admission."""

    ended_by: Diagnosis | None = None
    """The diagnosis that belongs to ``reason``. Releases up to 0.5.0 stored none."""

    advice: ResumeAdvice | None = None
    unnamed_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The members that ``spec.named_nodes`` lacks. Each config entry renews this list."""

    @property
    def diagnosis(self) -> Diagnosis:
        """The cause with which the job has failed or paused."""
        if self.ended_by is not None:
            return self.ended_by
        return diagnose_old_reason(self.reason) if self.phase is JobPhase.FAILED else NO_DIAGNOSIS

    @property
    def excluded_nodes(self) -> tuple[NodeId, ...]:
        """The nodes that never take part: those that the user excluded, and the unsuitable ones."""
        return self.spec.excluded_nodes + self.unnamed_nodes + self.unsuitable_nodes

    def excludes(self, node: NodeId) -> bool:
        """Return whether a node never takes part. Unlike ``excluded_nodes``, it may be joining."""
        return node in self.spec.exclusion or node in self.unsuitable_nodes

    def with_members(self, members: Iterable[NodeId]) -> Self:
        """Return the state for a config with these members."""
        named = self.spec.named_nodes
        if not named or self.phase is not JobPhase.RUNNING:
            return self
        known = *named, *self.spec.excluded_nodes
        unnamed = tuple(sorted(node for node in members if node not in known))
        return msgspec.structs.replace(self, unnamed_nodes=unnamed)

    def exclusion_cause(self, node: NodeId) -> str:
        """Return why one of ``excluded_nodes`` is left out."""
        if node in self.unsuitable_nodes:
            return "unsuitable device or other results"
        return "--without" if node in self.spec.excluded_nodes else "--on does not name it"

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
                after,
                evaluated=done,
                accuracy=metric_sums.correct / metric_sums.samples,
                held_out_loss=metric_sums.mean_loss,
                metric_values=_means(metric_sums.named),
            )
        has_final_evaluation = after.next_round == after.spec.rounds == after.evaluated
        is_done = after.has_no_round_left or after.has_reached_target or has_final_evaluation
        return msgspec.structs.replace(after, phase=JobPhase.FINISHED) if is_done else after

    def after_failed_round(
        self, faults: Sequence[Fault], failures: Sequence[Fault] = ()
    ) -> "JobState":
        """Return the job that has paused before a round whose result is unusable.

        A script's job fails instead, because the script computes that step itself.

        Args:
            faults: why the round's result is unusable.
            failures: why members have stopped computing the job.
        """
        diagnosis = primary_diagnosis(fault.diagnosis for fault in faults)
        if self.spec.script is not None:
            return self.ended(JobPhase.FAILED, self._step_failure(faults), diagnosis)
        is_numeric = all(fault.is_numeric for fault in faults)
        advice = self._resume_advice(diagnosis.cause, is_numeric=is_numeric)
        causes = "\n".join(map(str, group_by_cause((*faults, *failures))))
        causes = f"round {self.next_round + 1:,} has failed: {causes}"
        causes = causes[: TEXT_CHARS_MAX - len(str(advice)) - 2]
        problem = causes + ("\n" if "\n" in causes else ". ") + advice.problem
        advice = msgspec.structs.replace(advice, problem=problem)
        paused = self.ended(JobPhase.PAUSED, str(advice), diagnosis)
        return msgspec.structs.replace(paused, advice=advice)

    def _resume_advice(self, cause: Cause, *, is_numeric: bool) -> ResumeAdvice:
        resume = f"greedw resume {self.spec.id}"
        if not is_numeric:
            export = f"greedw export {self.spec.id}"
            saved = f"The earlier rounds are saved: {export} writes their weights"
            if cause is Cause.DEVICE_LOST:  # it may have had the only copy of the newest rounds
                saved = f"{export} writes the weights of the newest checkpoint"
            return ResumeAdvice(
                f"{saved}. If the error is in the program or its files, correct them and train "
                "again",
                "To repeat the round and continue",
                resume,
            )
        if self.spec.has_rule:
            return ResumeAdvice(
                "A sample may contain NaN, or the learning rate may be too high",
                "To continue from the newest checkpoint with a smaller learning rate",
                f"{resume} --lr {self.spec.rule.learning_rate / 10:g}",
            )
        remedy = "Fix the error"
        if self.spec.has_optimizer:
            remedy = "Check the samples for NaN, or set a smaller learning rate in optimizer(),"
        return ResumeAdvice(
            f"{remedy} and train again", "Or continue from the newest checkpoint", resume
        )

    def _step_failure(self, faults: Sequence[Fault]) -> str:
        """Return the reason for the failure of a script's job in its next round."""
        done, last = (self.spec.steps_before(self.next_round + n) for n in (0, 1))
        steps = f"step {last:,}" if last == done + 1 else f"a step from {done + 1:,} to {last:,}"
        text = f"{steps} has failed: " + "\n".join(map(str, faults))
        if all(fault.is_numeric for fault in faults):
            text += ". Check the samples for NaN, or lower the learning rate"
        return text[:TEXT_CHARS_MAX]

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

    def ended(
        self, phase: JobPhase, reason: str, diagnosis: Diagnosis = NO_DIAGNOSIS
    ) -> "JobState":
        """Return the state after a pause, stop or failure."""
        return msgspec.structs.replace(
            self,
            phase=phase,
            reason=reason[:TEXT_CHARS_MAX],
            ended_by=diagnosis,
            skips=tuple(msgspec.structs.replace(one, is_in_reason=False) for one in self.skips),
            advice=None,
        )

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
