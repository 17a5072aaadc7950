"""The interface between an adapter and the process that runs a script."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.errors import GreedwError
from greedw_p2p.scripts.script_process.script_errors import belongs_to_script

if TYPE_CHECKING:  # a launcher needs none of these, and most import PyTorch
    from greedw_p2p.compute.programs.program import Batch
    from greedw_p2p.compute.pytorch.tensors import Optimizer
    from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
    from greedw_p2p.scripts.libraries.private_names import RunKind
    from greedw_p2p.scripts.recipes.recipe import Recipe
    from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
    from greedw_p2p.scripts.script_process.remote_training import RemoteTraining


class ResumePoint(NamedTuple):
    """The step after which a restarted script continues, and its checkpoint.

    That is a ``RestartCheckpoint``. Under Slurm and in runs of version 0.3.0, it is a full one.
    """

    step: int
    path: str


class TrainingRole(Enum):
    """What becomes of a training call in this process."""

    JOB = auto()
    OWN = auto()
    """The call runs as under ``python``."""

    SKIPPED = auto()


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

    on_claim: Callable[[str], bool] = lambda _: True
    """Is called with the name of a training call, and returns whether a job may compute it. It may
    refuse the call with a ProgramError."""

    on_release: Callable[[], None] = lambda: None
    on_obstacle: Callable[[Exception], bool] = lambda _: False
    """Is called if greedw cannot distribute a training, and returns whether that may continue."""

    earlier_trainings: list[bytes] = field(default_factory=list[bytes])
    """The states of the global generators after each earlier training call. A member skips these
    calls."""

    checking: Callable[[], AbstractContextManager[None]] = nullcontext
    """Returns a context for an adapter's own checks, whose time is not the script's."""

    earlier_summary: bytes = b""
    """The packed ``RecipeSummary`` of the training that this process continues, if any."""

    shared_directory: Path | None = None
    """The directory that outlasts the cluster of a Slurm job."""

    is_training: bool = False
    """Whether a training call has the role ``JOB``. An obstacle ends that role."""

    is_check: bool = False
    """Whether ``greedw check`` has started the script."""

    _libraries: LibraryCheck | None = None

    @property
    def is_silent(self) -> bool:
        """Whether the script must not report to outside services, or upload to them."""
        return self.is_member or self.is_check

    @property
    def libraries(self) -> LibraryCheck:
        """The checks for the newest training call with the role ``JOB``."""
        assert self._libraries is not None, "an adapter claims the session first"
        return self._libraries

    @property
    def restart_checkpoint(self) -> RestartCheckpoint | None:
        """The checkpoint of the resume point, unless it is a full one."""
        from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint  # noqa: PLC0415

        return None if self.resume_point is None else RestartCheckpoint.at(self.resume_point.path)

    def follow(self, recipe: Recipe) -> RemoteTraining | None:
        """Call ``begin``, whose checks must not stop at the script's breakpoints."""
        from greedw_p2p.scripts.machine.debugging import without_breakpoints  # noqa: PLC0415

        self.libraries.check_objects(recipe.optimizer)
        with without_breakpoints():
            return self.begin(recipe)

    @contextmanager
    def preparing(self, remove_hooks: Callable[[], None] = lambda: None) -> Generator[None]:
        """Return a context for greedw's work before the first step.

        After an obstacle, the call continues as under ``python``, if the run allows that.
        """
        try:
            with self._libraries.checking_patches() if self._libraries else nullcontext():
                yield
        except Exception as error:
            # Other errors of greedw concern the user's options, or a restart's files.
            is_obstacle = isinstance(error, ProgramError) or not isinstance(error, GreedwError)
            if belongs_to_script(error) or not (is_obstacle and self.on_obstacle(error)):
                raise
            self.is_training = False
            remove_hooks()

    def claim(
        self, call: str, kind: RunKind, check: Callable[[], None] = lambda: None
    ) -> TrainingRole:
        """Begin a training call of the script. ``check`` raises ProgramError for an obstacle."""
        from greedw_p2p.scripts.libraries.library_checks import LibraryCheck  # noqa: PLC0415
        from greedw_p2p.scripts.machine.thread_state import check_interception  # noqa: PLC0415
        from greedw_p2p.scripts.objects import side_effects  # noqa: PLC0415
        from greedw_p2p.scripts.refusals.rank_advice import FRAMEWORKS, RANK_ADVICE  # noqa: PLC0415

        if self.is_training:  # a callback trains another model
            return TrainingRole.OWN
        if self.is_member and self.earlier_trainings:
            side_effects.set_generator_states(self.earlier_trainings.pop(0))
            return TrainingRole.SKIPPED
        with self.preparing():
            self.is_training = self.on_claim(call)
            if self.is_training:
                self._libraries = LibraryCheck(kind)
                self._libraries.check_imported()
                RANK_ADVICE.framework = FRAMEWORKS.get(kind, "")
                check_interception()
                check()
        return TrainingRole.JOB if self.is_training else TrainingRole.OWN

    def release(self) -> None:
        """End a training call that had the role ``JOB``."""
        from greedw_p2p.scripts.objects import side_effects  # noqa: PLC0415

        if not self.is_training:
            return
        self.is_training = False
        self.resume_point = None
        self.earlier_summary = b""
        self.earlier_trainings.append(side_effects.generator_states())
        self.on_release()


SESSIONS: Final[list[ScriptSession]] = []
"""The session of this process; empty unless greedw runs the script."""
