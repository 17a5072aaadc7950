"""The program of a worker thread, which computes with the objects of the script around it.

It runs no set-up and needs no admission, because the script is the reference. It cannot analyze the
job either, because the framework's first step is over. The errors here leave the job to a worker
process.
"""

import math
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError, wrap_user_errors
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.pytorch.devices import select_device
from greedw_p2p.compute.pytorch.tensors import Module, Role, slots_of
from greedw_p2p.compute.shipping.launch import Argv
from greedw_p2p.scripts.member.admission import Admission
from greedw_p2p.scripts.member.program import ScriptProgram
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import ScriptLaunch
from greedw_p2p.scripts.script_code.own_code import is_own_module
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects


class ThreadProgram(ScriptProgram):
    """All methods need the worker's turn."""

    def __init__(self, path: Path, objects: SharedObjects, host: ProgramHost) -> None:
        """Adopt the script's recipe; raises ProgramError."""
        self._objects: Final = objects
        objects.thread_settings.adopt()
        super().__init__(path)
        if self.own_device is None and select_device(host).type != "cpu":
            raise ProgramError("the script's model is on the CPU, and a worker would use the GPU")
        self.own_device = objects.recipe.device

    def _enter(self, path: Path) -> Argv:
        del path
        return Argv(sys.argv)

    def _set_up(self, launch: ScriptLaunch) -> Recipe:
        recipe = self._objects.recipe
        recipe.orders.adopt(launch.order)
        self._keep_optimizer_state(recipe)
        return recipe

    def prepare_admission(self, host: ProgramHost) -> None:
        """Do nothing, because the script is the reference."""

    def _compare_with_script(self, host: ProgramHost) -> Admission:
        del host
        outcome = self._recipe_summary.outcome
        assert outcome is not None, "only a job of an earlier release lacks it"
        return Admission(outcome, math.inf)

    def fits_whole_batches(self) -> bool:
        """Raise ProgramError, because this precedes an analysis."""
        raise ProgramError("no other machine has analyzed the job for this one's platform")

    def checks_outcome(self, step: int) -> bool:
        """Return False, because the script would be compared with itself."""
        del step
        return False

    def read_data(self) -> None:
        """Find the data and its generators."""
        super().read_data()
        self._objects.restore_after_turns(self.generators)

    def model(self, seed: int) -> Any:  # noqa: ANN401
        """Return the script's model; raises ProgramError."""
        model: Module = super().model(seed)
        self._objects.restore_after_turns(self.generators)
        # A job's state includes small buffers, also those of other models.
        slots = slots_of(self, model)
        others = (one.tensor for one in slots if one.role is Role.BUFFER and not one.is_in_model)
        if not self._objects.are_copied(others):
            raise ProgramError("a second model of the script has buffers")
        return model

    @contextmanager
    def wrap_errors(self, operation: str, hint: str = "") -> Generator[None]:
        """Convert the script's exceptions, whose frames are in the project itself."""
        project = Path(os.fsdecode(self.launch.origin))
        with (
            super().wrap_errors(operation, hint),
            wrap_user_errors(project, f"{operation} in {self.name}", hint),
        ):
            yield

    def _is_own(self, name: str) -> bool:
        return is_own_module(name)
