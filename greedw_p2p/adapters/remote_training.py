"""The script's own loop in the user's process, which computes no gradients.

Each step takes its loss from the job. After a *kept step* (``ScriptSettings.keeps``), the weights
and the optimizer state are loaded from the job's snapshot of exactly that step. After any other
step the weights are outdated, and using them raises an error. The job never waits for this process.

With local SGD, a kept step ends a round, and its snapshot has no moments of the optimizer.
"""

import math
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Protocol

from greedw_p2p.adapters.guards import LossGuard, OutdatedParameters, ScheduleGuard
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.recipe_summary import named_tensors
from greedw_p2p.adapters.restart import RestartCheckpoint
from greedw_p2p.description.program_settings import ZERO_LOSS, Precision, ScriptSettings
from greedw_p2p.errors import CheckpointError
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.buffers import decode_buffer
from greedw_p2p.programs.flat_layout import PARAMETERS
from greedw_p2p.programs.host import print_warning
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.pytorch.state.program_optimizer import OPTIMIZER, load_optimizer
from greedw_p2p.pytorch.state.state_tree import decode_tree
from greedw_p2p.pytorch.tensor_io import read_into, read_tensor
from greedw_p2p.pytorch.tensors import torch
from greedw_p2p.snapshot import Snapshot, no_progress

_ZERO_LOSS_MAX: Final = ZERO_LOSS * 2**20
"""Upper bound on the sum of ``ZERO_LOSS`` over the samples of a step."""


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

    def loss_of(self, step: int) -> float:
        """Return the loss of a step, counted from 1. With local SGD, the mean of its round."""
        ...

    def values_of(self, step: int) -> Mapping[str, float]:
        """Return the other values of a step whose loss has been read, as far as they are known."""
        ...

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the verified snapshot of a kept step, and the locations of its tensors."""
        ...

    def restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint; "" if a restart needs a full one."""
        ...

    def record_resume_point(self, step: int, path: str) -> None:
        """Record that a restarted script can continue after a step, and release earlier states."""
        ...

    def requested_checkpoint(self, step: int) -> str:
        """Return a path for a checkpoint if the script is interrupted after a step, or else ""."""
        ...

    def end(self) -> None:
        """Stop the job if it is still running."""
        ...


class RemoteTraining:
    """Advances a script's model with its job."""

    def __init__(self, recipe: Recipe, job: ScriptJob) -> None:
        """Follow from the recipe's first step, which may be later than the job's."""
        self._recipe, self._job = recipe, job
        self.step = recipe.settings.first_step
        """The number of optimizer steps that the script has taken."""

        self._outdated: Final = OutdatedParameters(recipe, lambda: self.step)
        self._schedule: Final = ScheduleGuard(recipe)
        self._loaded_step = self.step
        if self.step != job.settings.first_step:
            self._load()
        self._loss_guard = LossGuard(recipe, self.step)
        self.is_skipped = False
        """Whether the script has skipped all batches of the step that ``loss`` last waited for."""

        if job.settings.precision is Precision.FLOAT16:
            print_warning(
                "a step whose float16 gradient overflows is repeated with a smaller loss scale, "
                "whereas python would skip it"
            )
        self._hook = recipe.optimizer.register_step_post_hook(self._after_step)

    @property
    def is_outdated(self) -> bool:
        """Whether the weights in this process are those of an earlier step."""
        return self._loaded_step != self.step

    @property
    def is_at_kept_step(self) -> bool:
        """Whether the weights in this process are current, and a restart could load them."""
        return not self.is_outdated and self.step != self._job.settings.first_step

    def accept_set_up(self) -> None:
        """Accept the changes to the loss that a restarted script makes before its first batch."""
        self._loss_guard = LossGuard(self._recipe, self.step)

    def loss(self) -> float:
        """Wait for the loss of the current step, which is the total over its batches.

        Raises:
            GreedwError: the job has ended before this step, or the script has diverged from it.
        """
        if self.step >= self._job.settings.steps:
            raise ProgramError(
                f"the script continues after its {self.step:,} planned steps",
                hint="set the number of steps or epochs before the training call",
            )
        loss = self._job.loss_of(self.step + 1)
        self.is_skipped = not loss
        return loss if abs(loss) > _ZERO_LOSS_MAX else 0.0

    def values(self) -> Mapping[str, float]:
        """Return the other values of the step that ``loss`` last waited for."""
        return self._job.values_of(self.step + 1)

    def record_resume_point(self) -> None:
        """Record that a restart needs only the job's state after the current step."""
        if not self.is_outdated:
            self._job.record_resume_point(self.step, "")

    def save_restart(self, parts: Callable[[], Mapping[str, object]]) -> RestartCheckpoint | None:
        """Write a restart checkpoint of the current step, and make it the resume point."""
        if self.is_outdated or not (path := self._job.restart_path(self.step)):
            return None
        checkpoint = RestartCheckpoint(Path(path))
        try:
            checkpoint.write(parts())
        except (OSError, CheckpointError) as error:
            shutil.rmtree(path, ignore_errors=True)
            print_warning(
                f"{path} cannot be written, so the job's earlier states stay on disk: {error}"
            )
            return None
        self._job.record_resume_point(self.step, path)
        return checkpoint

    def record_full_checkpoint(self, path: str) -> None:
        """Make the framework's checkpoint the resume point, if a restart needs a full one."""
        if not self.is_outdated and not self._job.restart_path(self.step):
            self._job.record_resume_point(self.step, path)

    def requested_checkpoint(self) -> str:
        """Return a path for a checkpoint if the script must save the current step, or else ""."""
        return self._job.requested_checkpoint(self.step)

    def allow_cleanup(self) -> None:
        """Let a framework move the outdated parameters while it handles an exception."""
        self._outdated.unlock()

    def finish(self) -> None:
        """End the training. Outdated parameters stay locked."""
        self._hook.remove()
        self._job.end()
        if self.is_outdated:
            self._outdated.lock()
        else:  # PyTorch moves the moments to their parameters' devices
            self._recipe.optimizer.load_state_dict(self._recipe.optimizer.state_dict())

    def _after_step(self, *_: object) -> None:
        self.step += 1
        self._schedule.check_step(self.step)
        if not self._job.settings.keeps(self.step):
            self._outdated.lock()
            return
        self._outdated.unlock()
        self._loss_guard.check(self._loaded_step, self.step)
        self._load()
        self._loss_guard = LossGuard(self._recipe, self.step)

    def _load(self) -> None:
        snapshot, model_file = self._job.state_after(self.step)
        tensors = named_tensors(self._recipe.module)
        for stored in model_file.tensors:
            if stored.start is not None and stored.name in tensors:
                values = torch.empty(math.prod(stored.shape), dtype=torch.float32, device="cpu")
                read_into(snapshot, PARAMETERS, no_progress, stored.start, values)
                if not stored.is_trained:
                    values = torch.from_numpy(decode_buffer(values.numpy()))
                target = tensors[stored.name].detach()
                values = values if target.is_floating_point() else values.round()
                target.copy_(values.view(stored.shape))
        optimizer = self._recipe.optimizer
        optimizer.state.clear()

        def read(name: str) -> Any:  # noqa: ANN401
            # The moments stay on the host, because the job's worker may use the same GPU.
            return read_tensor(snapshot, name, no_progress, "cpu")

        parts = decode_tree(snapshot.metadata[OPTIMIZER], read)  # those of member.py
        # A member's schedulers, unlike the agreed weights, may have advanced into the next round.
        # Skipped rounds leave the weights as they are, so the job may reuse an earlier snapshot.
        if (found := parts[2]["steps_done"]) == self.step:
            self._schedule.check_job(self.step, parts[1]["param_groups"])
        elif not self._job.allows_local_sgd or any(
            map(self._job.loss_of, range(found + 1, self.step + 1))
        ):
            raise CheckpointError(f"the state of step {self.step:,} has {found:,} optimizer steps")
        load_optimizer(optimizer, parts[1], keeps_rates=True)
        self._loaded_step = self.step
