"""The interface between an adapter and the process that runs a script."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from greedw_p2p.program_errors import ProgramError

if TYPE_CHECKING:  # these import PyTorch, which a launcher may not need
    from greedw_p2p.adapters.recipe import Optimizer, Recipe
    from greedw_p2p.adapters.remote_training import RemoteTraining
    from greedw_p2p.adapters.restart import RestartCheckpoint
    from greedw_p2p.programs.program import Batch


class ResumePoint(NamedTuple):
    """The step after which a restarted script continues, and its checkpoint.

    That is a ``RestartCheckpoint``. Under Slurm and in runs of version 0.3.0, it is a full one.
    """

    step: int
    path: str


@dataclass(slots=True)
class ScriptSession:
    """One run of a script, on a member or in the user's process."""

    is_member: bool
    begin: Callable[[Recipe], RemoteTraining | None]
    """Is called before the first batch is computed. On a member, it suspends the script, and
    returns None only if the framework is to compute its first step for comparison."""

    watch_optimizer: Callable[[Optimizer], None] = lambda _: None
    """Is called with the optimizer before its first step begins."""

    record_batch: Callable[[Batch], None] = lambda _: None
    """Is called with each batch that the framework computes itself."""

    resume_point: ResumePoint | None = None
    """Set if the script is run again for a job that has already started."""

    on_claim: Callable[[str], None] = lambda _: None
    """Is called with the name of the training call. It may refuse it with a ProgramError."""

    is_claimed: bool = False

    @property
    def restart_checkpoint(self) -> RestartCheckpoint | None:
        """The checkpoint of the resume point, unless it is a full one."""
        from greedw_p2p.adapters.restart import RestartCheckpoint  # noqa: PLC0415

        return None if self.resume_point is None else RestartCheckpoint.at(self.resume_point.path)

    def follow(self, recipe: Recipe) -> RemoteTraining | None:
        """Call ``begin``, whose checks must not stop at the script's breakpoints."""
        from greedw_p2p.adapters.debugging import without_breakpoints  # noqa: PLC0415

        with without_breakpoints():
            return self.begin(recipe)

    def claim(self, call: str) -> None:
        """Record that the script has made its training call.

        Raises:
            ProgramError: the script has trained before.
        """
        if self.is_claimed:
            raise second_call_error(call)
        self.on_claim(call)
        self.is_claimed = True


def second_call_error(call: str) -> ProgramError:
    """Return the refusal of a training call that follows another."""
    return ProgramError(
        f"the script calls {call} a second time, but a job has one training run",
        hint="train all epochs in one call, and give each further run its own greedw run",
    )


SESSIONS: Final[list[ScriptSession]] = []
"""The session of this process; empty unless greedw runs the script."""
