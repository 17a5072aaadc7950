"""The cluster, as the user's process of a script uses it."""

from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.script_process.failures import ScriptFailure
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects


class ScriptJob(Protocol):
    """The job that trains a script. The methods wait for it, and raise GreedwError if it ends."""

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which the job was submitted."""
        ...

    @property
    def allows_local_sgd(self) -> bool:
        """Whether the job was submitted with ``--fastest``."""
        ...

    @property
    def return_step(self) -> int | None:
        """The step after which the script computes its own steps again, as that is no slower."""
        ...

    @property
    def has_worker_thread(self) -> bool:
        """Whether this machine's worker is a thread of the script."""
        ...

    @property
    def unread_variables(self) -> tuple[str, ...] | None:
        """The field of the job's ``RecipeSummary``."""
        ...

    def loss_of(self, step: int) -> float:
        """Return the loss of a step, counted from 1. With local SGD, the mean of its round."""
        ...

    def values_of(self, step: int) -> Mapping[str, float]:
        """Return the other values of a step whose loss has been read, as far as they are known."""
        ...

    def wait_for_norm(self, step: int) -> None:
        """Wait for the gradient norm among these values, which may arrive with the next step."""
        ...

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the verified snapshot of a kept step, and the locations of its tensors."""
        ...

    def stored_steps(self) -> Sequence[int]:
        """Return the steps whose states are on this machine's disk, in order. Does not wait."""
        ...

    def stored_state(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the state after one of these steps; raises GreedwError if it is damaged."""
        ...

    def restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint; "" if a restart needs a full one."""
        ...

    def requested_checkpoint(self, step: int) -> str:
        """Return a path for a checkpoint if the script is interrupted after a step, or else ""."""
        ...


class PendingJob(Protocol):
    """A job that the members load while the script computes its own steps."""

    failure: ScriptFailure | None
    """Why it cannot start; None while it can."""

    lacks_files: bool
    """Whether the script's first step has used a file that only a further job would include."""

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which it has been offered."""
        ...

    @property
    def pays_to_wait(self) -> bool:
        """Whether sending the script's state later would take longer than the members' start."""
        ...

    @property
    def has_started(self) -> bool:
        """Whether the members have started it, because the script seemed dead."""
        ...

    @property
    def is_loading_here(self) -> bool:
        """Whether a worker on this machine is loading it."""
        ...

    @property
    def wants_state(self) -> bool:
        """Whether the members are due to get a newer state."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether it can take over now, and would finish sooner than the script."""
        ...

    def consider_thread(self, recipe: Recipe, obstacle: str) -> None:
        """Note the result of ``exchange_obstacle`` for the script's current objects."""
        ...

    def claim_device(self) -> bool:
        """Return whether the script may train now. Otherwise, say which run it waits for."""
        ...

    def wait_at_start(self) -> bool:
        """Wait for the workers before the first step, and return ``is_ready``."""
        ...

    def note_progress(self, steps_done: int, step_s: float) -> None:
        """Note the script's newest step, and its time per step; 0 if that is unknown."""
        ...


class ScriptRun(Protocol):
    """The run of a script, which has one job at a time."""

    changed_frozen: Callable[[], set[int]]
    """Returns the ids of the frozen parameters that have changed. The training sets it."""

    @property
    def prefers_own_steps(self) -> bool:
        """Whether a job is offered. Otherwise the script submits it, and waits."""
        ...

    @property
    def survives_failures(self) -> bool:
        """False if the user has asked for particular machines, and gets errors and waits."""
        ...

    @property
    def allows_jobs(self) -> bool:
        """False if the script's files have changed since its start."""
        ...

    @property
    def ignores_checks(self) -> bool:
        """Whether a failed numerical check is only a warning."""
        ...

    @property
    def is_check(self) -> bool:
        """Whether the run only times a few steps, and then calls ``conclude_check``."""
        ...

    def conclude_check(
        self, pending: PendingJob | None, step: int, steps: range, step_s: float
    ) -> None:
        """End the process with a forecast, unless the job must be offered again first."""
        ...

    @property
    def needs_own_states(self) -> bool:
        """Whether a restart could use the states of the script's own steps."""
        ...

    @property
    def trained_before(self) -> Container[int]:
        """The ids of the parameters that earlier trainings have changed."""
        ...

    def starting_job(self) -> AbstractContextManager[None]:
        """Return a context whose time is greedw's, and predicts that of a further start."""
        ...

    def submit(self, recipe: Recipe, summary: RecipeSummary, changes: bytes) -> ScriptJob:
        """Start or queue a job at the recipe's first step; raises GreedwError."""
        ...

    def reserve(self, recipe: Recipe) -> PendingJob:
        """Ask for a pending job's place in the queue."""
        ...

    def replace_queued(self, recipe: Recipe) -> PendingJob | None:
        """Wait for the device, and reserve the submitted job's place; None if that job stays."""
        ...

    def offer(
        self,
        pending: PendingJob,
        recipe: Recipe,
        summary: RecipeSummary,
        changes: bytes,
        *,
        waits: bool = False,
    ) -> None:
        """Let the members load a reserved job; raises GreedwError."""
        ...

    def postpone(self, pending: PendingJob, recipe: Recipe, summary: RecipeSummary) -> None:
        """Record that a reserved job is offered only after the first step; raises GreedwError."""
        ...

    def begin_alone(self, recipe: Recipe, summary: RecipeSummary) -> None:
        """Record that the script takes its first step without any job."""
        ...

    def explain_alone(self, reason: str) -> None:
        """Keep the reason for the script's own steps for the closing line."""
        ...

    def suggest_other_machine(self) -> None:
        """Print the command that runs the whole script elsewhere, if that would help."""
        ...

    def note_outage(self) -> None:
        """Note that the user has been told of a missing daemon or quorum."""
        ...

    def complete_offer(self, pending: PendingJob, summary: RecipeSummary) -> bool:
        """Send an examination's result. Return False if the job must be offered again."""
        ...

    def hand_over(
        self,
        pending: PendingJob,
        step: int | None,
        path: str | None,
        share: Callable[[], SharedObjects],
    ) -> ScriptJob:
        """Start a job from a saved state, or else from its own start; raises GreedwError.

        ``share`` is called for a worker thread. Without one, the script's turn on a GPU ends with
        a successful call.
        """
        ...

    def withdraw(self, pending: PendingJob) -> None:
        """End a pending job, unless it has ended."""
        ...

    def own_time_s(self) -> float:
        """Return a clock that counts only the script's own time."""
        ...

    def core_wait_s(self) -> float:
        """Return the total wait for a core that ``own_time_s`` includes."""
        ...

    def excluding_time(self) -> AbstractContextManager[None]:
        """Return a context whose time is greedw's."""
        ...

    def note_own_steps(self, count: int, step_s: float, delay_s: float) -> None:
        """Note steps that the script has computed, and its time per step; 0 if that is unknown.

        ``delay_s`` is the change of the time that all its steps have lost to waits for a core.
        """
        ...

    def note_followed_steps(self, count: int, step_s: float) -> None:
        """Note steps that jobs have computed, and the script's mean time for such a step."""
        ...

    def own_restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint with the script's own state."""
        ...

    def record_own_state(
        self, step: int, path: str, pending: PendingJob | None, *, is_published: bool
    ) -> None:
        """Make that checkpoint the resume point and update the pending job; raises GreedwError."""
        ...

    def start_seconds(self) -> float:
        """Return the expected time of a further job's start."""
        ...

    def record_resume_point(self, step: int, path: str) -> None:
        """Record that a restarted script can continue after a step, and release earlier states."""
        ...

    def save_weights(self, recipe: Recipe, step: int) -> None:
        """Store the weights after the script's own last step for export, or print a warning."""
        ...

    def end_job(self, own_steps: int | None, total: int) -> None:
        """Note the end of a training call, and stop its job unless a restart may need it.

        ``own_steps`` is the script's last step, unless a job has computed that.
        """
        ...

    def leaving_job(self, step: int) -> AbstractContextManager[None]:
        """Stop the job, and return a context for the work of continuing without it."""
        ...

    def can_resend(self, path: str) -> bool:
        """Return whether a further job would get a changed file, and repeat the same set-up."""
        ...
