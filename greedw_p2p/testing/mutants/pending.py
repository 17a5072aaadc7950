"""Mutants of the protocol of pending jobs."""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.pending import analyst, member, worker
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.answers import Answers
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.cluster.pending.member import MemberJob, MemberPhase
from greedw_p2p.cluster.pending.origin import OriginJob
from greedw_p2p.cluster.pending.publication import Publication
from greedw_p2p.cluster.pending.withdrawal import Withdrawal
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.testing.mutants.mutant import Mutant, Patch, patch_attribute
from greedw_p2p.wire.pending_messages import Analysis

# pyright: reportPrivateUsage=false

_FOREVER_US: Final = 2**60
_original_advance: Final = PendingWorker.advance
_original_next_phase: Final = MemberJob._next_phase  # noqa: SLF001
_original_start: Final = OriginJob._start  # noqa: SLF001


def _returning(value: object) -> Callable[..., object]:
    def method(*_: object) -> object:
        return value

    return method


def _analyzes_at_once(
    self: PendingWorker, assignment: fx.Assignment, shared: Analysis | None, **_: bool
) -> list[fx.Effect]:
    return _original_advance(self, assignment, shared, is_analyst=True)


def _skips_admission(
    self: PendingWorker, assignment: fx.Assignment, shared: Analysis | None, *, is_analyst: bool
) -> list[fx.Effect]:
    effects = _original_advance(self, assignment, shared, is_analyst=is_analyst)
    return [
        fx.OpenPendingJob() if shared and isinstance(one, fx.ProbeJob) else one for one in effects
    ]


def _ignores_reference(
    self: PendingWorker, assignment: fx.Assignment, shared: Analysis | None, *, is_analyst: bool
) -> list[fx.Effect]:
    complete = replace(assignment, offer=replace(assignment.offer, is_observing=False))
    effects = _original_advance(self, complete, shared, is_analyst=is_analyst)
    return [replace(e, assignment=assignment) if isinstance(e, fx.ProbeJob) else e for e in effects]


def _stays_orphaned(self: MemberJob, facts: Facts) -> MemberPhase:
    phase = _original_next_phase(self, facts)
    return self.phase if phase is MemberPhase.JOINING else phase


def _includes_refusers(
    self: OriginJob, state: ev.SavedState | None, answers: Answers, facts: Facts
) -> list[fx.Effect]:
    answers.refusers = ()
    answers.unsuitable = ()
    return _original_start(self, state, answers, facts)


def _first_refusal(self: Answers) -> str:
    return next((one.reason for one in self._refusals.values()), self.own.refusal)


def _own_notes(own: Analysis, _shared: Analysis | None) -> Analysis:
    return own


def _mutant(name: str, description: str, patch: Patch) -> Mutant:
    return Mutant(name, description, patch, profiles=("pending",))


PENDING: Final = (
    _mutant(
        "pending-job-started-twice",
        "a member starts a dead script's job although the log has it",
        patch_attribute(MemberJob, "_next_phase", _stays_orphaned),
    ),
    _mutant(
        "state-published-early",
        "a script deletes a resume point from which a member may still start",
        patch_attribute(Publication, "permits_next", _returning(value=True)),
    ),
    _mutant(
        "discarded-state-used",
        "a member starts a job from a state that it has promised not to use",
        patch_attribute(MemberJob, "_has_resume_point", _returning(value=True)),
    ),
    _mutant(
        "partial-findings-used",
        "a job starts from the findings of a worker that lacked memory",
        patch_attribute(PendingWorker, "is_partial", replacement=False),
    ),
    _mutant(
        "admission-skipped",
        "a worker that gets the analyst's findings is not admitted",
        patch_attribute(PendingWorker, "advance", _skips_admission),
    ),
    _mutant(
        "reference-not-awaited",
        "a worker is admitted before the script has sent its reference",
        patch_attribute(PendingWorker, "advance", _ignores_reference),
    ),
    _mutant(
        "every-worker-analyzes",
        "workers do not wait for the analyst's findings",
        patch_attribute(PendingWorker, "advance", _analyzes_at_once),
    ),
    _mutant(
        "analyst-never-replaced",
        "all workers wait for an analyst that hangs",
        patch_attribute(analyst, "PATIENCE_US", _FOREVER_US),
    ),
    _mutant(
        "analysis-notes-lost",
        "a worker that adopts findings drops their notes",
        patch_attribute(worker, "_with_notes_of", _own_notes),
    ),
    _mutant(
        "refusing-member-included",
        "a hand-over ignores the refusals of members",
        patch_attribute(OriginJob, "_start", _includes_refusers),
    ),
    _mutant(
        "one-refusal-ends-job",
        "one member's refusal ends a pending job that others can run",
        patch_attribute(Answers, "refusal", _first_refusal),
    ),
    _mutant(
        "withdrawn-job-runs",
        "the origin forgets a withdrawn job that a member starts",
        patch_attribute(Withdrawal, "is_over", _returning(value=True)),
    ),
    _mutant(
        "lease-never-ends",
        "a member without a quorum keeps the worker of a lost machine's job",
        patch_attribute(member, "LEASE_US", _FOREVER_US),
    ),
    _mutant(
        "dead-script-keeps-turn",
        "the origin keeps the reservation of a job that no member can start",
        patch_attribute(OriginJob, "_is_over", _returning(value=False)),
    ),
)
