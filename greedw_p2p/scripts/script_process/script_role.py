"""The role of a script's process during one training call, as a pure state machine.

Rules:

1. Only ``transition`` changes the role. It calls none of the objects that a role carries.
2. A role has at most one job. A transition that drops a pending job without starting it returns
   that job, so no path can leave a reservation or a worker behind.
3. Every role in which the script has the current weights can give way to ``Alone``.

The ways to start are paths from ``Starting``::

    by default           Observing, Offered, HandingOver, Following
    --fastest, waiting   Offered, HandingOver, Following
    --together, Slurm    Submitting, Following
    its device is busy   Submitting, Queued, and then Following or Offered
    a restart            Following, or Watching if the script had no job

A change or a failure leads to ``Watching``, from ``Following`` through ``CatchingUp``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from greedw_p2p.scripts.guards.step_guards import OwnStepWatch
    from greedw_p2p.scripts.script_process.examination import FirstStep
    from greedw_p2p.scripts.script_process.job_follower import JobFollower
    from greedw_p2p.scripts.script_process.pending_guard import HandOverState, PendingGuard
    from greedw_p2p.scripts.script_process.script_job import PendingJob, ScriptJob


@dataclass(frozen=True, slots=True)
class Starting:
    """The script is at its training call."""


@dataclass(frozen=True, slots=True)
class Observing:
    """The script computes its first step, while the members run its set-up."""

    pending: PendingJob
    first: FirstStep


@dataclass(frozen=True, slots=True)
class Submitting:
    """The script waits while its machine loads and submits a job."""


@dataclass(frozen=True, slots=True)
class Queued:
    """The script waits for the turn of a job that needs neither the script nor its machine."""

    job: ScriptJob


@dataclass(frozen=True, slots=True)
class Offered:
    """The script computes its own steps, while the workers load and check a job."""

    pending: PendingJob
    guard: PendingGuard


@dataclass(frozen=True, slots=True)
class HandingOver:
    """The job starts before the next step, from a saved state or else from its own start."""

    pending: PendingJob
    guard: PendingGuard
    saved: HandOverState | None


@dataclass(frozen=True, slots=True)
class Following:
    """A job computes the steps."""

    follower: JobFollower


@dataclass(frozen=True, slots=True)
class CatchingUp:
    """The script has left its job, and computes the steps since its newest weights."""


@dataclass(frozen=True, slots=True)
class Watching:
    """The script computes its own steps, and waits until a further job is worth its start."""

    watch: OwnStepWatch


@dataclass(frozen=True, slots=True)
class Alone:
    """The script computes all further steps."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The training call is over. A ``follower`` brings outdated weights up to date on their use."""

    follower: JobFollower | None = None


Role = (
    Starting | Observing | Submitting | Queued | Offered | HandingOver | Following | CatchingUp
    | Watching | Alone | Ended
)  # fmt: skip


class FirstStepBegan(NamedTuple):
    """The script's device is free, and it need not wait."""

    pending: PendingJob
    first: FirstStep


class SubmissionBegan(NamedTuple):
    """The script must wait for a job."""


class JobQueued(NamedTuple):
    """A submitted job is behind another run."""

    job: ScriptJob


class JobOffered(NamedTuple):
    """The workers have all that they need for a pending job."""

    pending: PendingJob
    guard: PendingGuard


class JobReady(NamedTuple):
    """The pending job would finish sooner than the script."""

    saved: HandOverState | None


class JobStarted(NamedTuple):
    """A job computes the next step."""

    follower: JobFollower


class JobLeft(NamedTuple):
    """The script no longer uses its job."""


class TrainingChanged(NamedTuple):
    """Only a further job could take over."""

    watch: OwnStepWatch


class GaveUp(NamedTuple):
    """No job can take over."""


class TrainingEnded(NamedTuple):
    """The script has left its training call, also through an exception."""


Event = (
    FirstStepBegan | SubmissionBegan | JobQueued | JobOffered | JobReady | JobStarted | JobLeft
    | TrainingChanged | GaveUp | TrainingEnded
)  # fmt: skip


class Transition(NamedTuple):
    """The next role, and the pending job that must be withdrawn."""

    role: Role
    withdrawn: PendingJob | None


def transition(role: Role, event: Event) -> Transition:
    """Apply an event. One that cannot occur in the role is a fault of greedw."""
    following = _toward_job(role, event) or _away_from_job(role, event)
    assert following is not None, f"{type(event).__name__} in the role {type(role).__name__}"
    is_used = isinstance(following, Following) or pending_of(following) is pending_of(role)
    return Transition(following, None if is_used else pending_of(role))


def pending_of(role: Role) -> PendingJob | None:
    """Return a role's pending job, if it has one."""
    return role.pending if isinstance(role, Observing | Offered | HandingOver) else None


def _toward_job(role: Role, event: Event) -> Role | None:
    following: Role | None = None
    match event:
        case FirstStepBegan(pending, first) if isinstance(role, Starting):
            following = Observing(pending, first)
        case SubmissionBegan() if isinstance(role, Starting | Watching):
            following = Submitting()
        case JobQueued(job) if isinstance(role, Submitting):
            following = Queued(job)
        case JobOffered(pending, guard) if isinstance(
            role, Starting | Observing | Queued | Watching
        ):
            following = Offered(pending, guard)
        case JobReady(saved) if isinstance(role, Offered):
            following = HandingOver(role.pending, role.guard, saved)
        case JobStarted(follower) if isinstance(role, Starting | Submitting | Queued | HandingOver):
            following = Following(follower)
        case _:
            pass
    return following


def _away_from_job(role: Role, event: Event) -> Role | None:
    match event:
        case TrainingEnded():
            return Ended(role.follower if isinstance(role, Following | Ended) else None)
        case JobLeft() if isinstance(role, Following | Ended):
            return CatchingUp() if isinstance(role, Following) else Ended()
        case TrainingChanged() | GaveUp() if isinstance(role, Alone | Ended):
            return role
        case TrainingChanged(watch) if not isinstance(role, Following):
            return Watching(watch)
        case GaveUp() if not isinstance(role, Following):
            return Alone()
        case _:
            return None
