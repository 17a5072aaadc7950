"""Reads a job's state into the script's own objects."""

import gc
import math
import sys
from collections.abc import Container
from functools import cached_property
from typing import Any, Final

from greedw_p2p.compute.programs.buffers import decode_buffer
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.flat_layout import PARAMETERS
from greedw_p2p.compute.programs.model_file import StoredTensor
from greedw_p2p.compute.pytorch.state.program_optimizer import OPTIMIZER
from greedw_p2p.compute.pytorch.state.state_tree import decode_tree
from greedw_p2p.compute.pytorch.tensor_io import read_into, read_tensor
from greedw_p2p.compute.pytorch.tensors import Tensor, are_same, torch
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.scripts.objects.contents import is_a, is_dense
from greedw_p2p.scripts.recipes.recipe import Recipe, named_tensors
from greedw_p2p.scripts.script_process.script_job import ScriptJob

_FIRST_AVERAGE: Final = 3
"""The index of the first weight average among the parts of ``ScriptProgram._optimizer``."""

_HOLDERS: Final[dict[str, Tensor]] = {}
"""The tensor that has last had the values of a small buffer outside the recipe's module. A search
visits all objects, including those of the data set."""


class KeptState:
    """One verified state. With local SGD, it has no moments of the optimizer."""

    def __init__(self, recipe: Recipe, job: ScriptJob, step: int, *, waits: bool = True) -> None:
        """Open the state, and then wait for the turn on the device; raises GreedwError."""
        self._snapshot, model_file = job.state_after(step) if waits else job.stored_state(step)
        DEVICE_TURN.take()
        self._stored: Final = [one for one in model_file.tensors if one.start is not None]
        self._recipe: Final = recipe
        self._module: Final = recipe.module

        def read(name: str) -> Any:  # noqa: ANN401
            # The moments stay on the host, because only the script's own steps use them.
            return read_tensor(self._snapshot, name, no_progress, "cpu")

        parts = decode_tree(self._snapshot.metadata[OPTIMIZER], read)
        self.optimizer: Final[dict[str, Any]] = parts[1]
        self.steps_done: Final[int] = parts[2]["steps_done"]
        self.used_settings: Final[dict[str, float]] = parts[2].get("used_settings", {})
        self.averages: Final = [parts[_FIRST_AVERAGE + n] for n in range(len(recipe.average_rules))]

    @cached_property
    def _tensors(self) -> dict[str, Tensor]:
        """The script's tensors, which may still be locked when the state is opened."""
        return named_tensors(self._module)

    def load_tensors(self, skipped: Container[int]) -> list[Tensor]:
        """Load the weights and the buffers, except those with these ids. Return the loaded ones."""
        loaded: list[Tensor] = []
        for stored in self._stored:
            if (target := self._tensors.get(stored.name)) is not None and id(target) not in skipped:
                values = self._values_of(stored)
                target.detach().copy_(values if target.is_floating_point() else values.round())
                loaded.append(target)
        return loaded

    def lost_tensor(self) -> str:
        """Return the name of a tensor outside the recipe's module that the job has changed.

        Members also replicate small buffers that their first step has not written. Such a buffer
        is unchanged if any tensor of this process has its values.
        """
        foreign = {s.name: self._values_of(s) for s in self._stored if s.name not in self._tensors}
        unknown = {n: one for n, one in foreign.items() if not _has_values(_HOLDERS.get(n), one)}
        if not (used := [name for name in unknown if not self._is_outside_step(name)]):
            return ""
        own = {id(one) for values in foreign.values() for one in (values, values._base)}  # noqa: SLF001
        shapes = {unknown[name].shape for name in used}
        kinds = {torch.Tensor, torch.nn.Parameter}
        tensors: list[Any] = [o for o in gc.get_objects() if type(o) in kinds and id(o) not in own]
        candidates = [one for one in tensors if _is_comparable(one) and one.shape in shapes]
        for name in used:
            holder = next((one for one in candidates if _has_values(one, unknown[name])), None)
            if holder is None:
                return name
            _HOLDERS[name] = holder
        return ""

    def _is_outside_step(self, name: str) -> bool:
        """Return whether a buffer belongs to a second model that only the script's loop changes."""
        recipe = self._recipe
        variable, _, path = name.partition(".")
        model: Any = vars(sys.modules["__main__"]).get(variable)
        if is_a(model, torch.nn.Module) and path in (tensors := named_tensors(model)):
            inputs = {id(one.value) for one in recipe.search.inputs()}
            if inputs.isdisjoint((id(model), id(tensors[path]))):
                return True
        averages = (average for _, average, _ in recipe.weight_averages())
        return any(name.endswith(f".{key}") for one in averages for key, _ in one.named_buffers())

    def _values_of(self, stored: StoredTensor) -> Tensor:
        assert stored.start is not None
        values = torch.empty(math.prod(stored.shape), dtype=torch.float32, device="cpu")
        read_into(self._snapshot, PARAMETERS, no_progress, stored.start, values)
        if not stored.is_trained:
            values = torch.from_numpy(decode_buffer(values.numpy()))
        return values.view(stored.shape)


def _is_comparable(value: Any) -> bool:  # noqa: ANN401
    return is_dense(value) and not (value.is_nested or value.is_complex())


def _has_values(tensor: Any, values: Tensor) -> bool:  # noqa: ANN401
    if not _is_comparable(tensor) or tensor.shape != values.shape:
        return False
    return are_same(values, tensor.detach().to("cpu", torch.float32))
