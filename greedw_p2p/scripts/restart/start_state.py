"""The state from which a job starts if the script's set-up does not produce it.

That is the case for a script that has resumed from a checkpoint, has changed its training, has
trained before, or has computed its first steps itself.

The optimizer and the schedulers have the encoding of a job's snapshots, so a state that a job can
store can also be saved here. Earlier releases stored their ``state_dict`` values directly.
"""

from collections.abc import Container, Iterable
from pathlib import Path, PosixPath
from typing import Any, BinaryIO, Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError, format_names
from greedw_p2p.compute.pytorch.state.paged_state import clear_moments, is_paged, page_moments
from greedw_p2p.compute.pytorch.state.program_optimizer import load_optimizer
from greedw_p2p.compute.pytorch.state.state_tree import decode_tree, split_tree
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, torch
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.objects.side_effects import same_groups
from greedw_p2p.scripts.recipes.optimization import Optimization
from greedw_p2p.scripts.recipes.recipe import Recipe, named_tensors
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples
from greedw_p2p.scripts.recipes.scheduler_state import load_scheduler_state, scheduler_state
from greedw_p2p.scripts.recipes.weight_averages import averages_of, load_average, tensors_of
from greedw_p2p.scripts.restart.script_changes import EditHistories, apply_changes

_TREES: Final = "trees"


def optimizer_state_of(optimization: Optimization) -> dict[str, Any]:
    """Return the states of the optimizer and the schedulers, without copying their tensors."""
    schedulers = [scheduler_state(scheduler) for scheduler, _ in optimization.schedulers]
    return {"optimizer": optimization.optimizer.state_dict(), "schedulers": schedulers}


def set_optimizer_state(optimization: Optimization, state: dict[str, Any]) -> None:
    """Load the result of ``optimizer_state_of``. The optimizer takes over its tensors."""
    clear_moments(optimization.optimizer)
    with same_groups(optimization.optimizer):
        load_optimizer(optimization.optimizer, state["optimizer"], keeps_rates=False)
    for (scheduler, _), stored in zip(optimization.schedulers, state["schedulers"], strict=True):
        load_scheduler_state(scheduler, stored)


def encode_optimizer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the stored form of ``optimizer_state_of``; raises CheckpointError."""
    try:
        return {_TREES: {name: split_tree(value, name) for name, value in state.items()}}
    except ProgramError as error:
        raise CheckpointError(str(error)) from error


def decode_optimizer_state(stored: dict[str, Any]) -> dict[str, Any]:
    """Invert ``encode_optimizer_state``. The form of earlier releases is returned as it is."""
    trees = stored.get(_TREES, {}).items()
    return stored | {
        name: decode_tree(text, tensors.__getitem__) for name, (text, tensors) in trees
    }


def save_start(
    recipe: Recipe, path: Path, changes: bytes = b"", trained_before: Container[int] = ()
) -> None:
    """Write a state, with the result of ``ScriptChanges.encode``.

    ``trained_before`` has the ids of the parameters that earlier trainings have changed.
    """
    frozen = ((n, p) for n, p in recipe.module.named_parameters() if id(p) in trained_before)
    save_state(recipe, path, changes, (*recipe.module.named_buffers(), *frozen))


def save_state(
    recipe: Recipe, path: Path, changes: bytes, others: Iterable[tuple[str, Tensor]]
) -> None:
    """Write the tensors that steps change, and some ``others`` of the model with their names."""
    tensors = {name: one.detach() for name, one in (*recipe.state_tensors(), *others)}
    averages = {
        number: [one.detach() for one in tensors_of(average)]
        for number, average, _ in averages_of(recipe.optimized)
    }
    encoded = torch.frombuffer(bytearray(changes), dtype=torch.uint8) if changes else None
    parts = {"tensors": tensors, "averages": averages, "changes": encoded}
    optimizer = encode_optimizer_state(optimizer_state_of(recipe.optimization))
    torch.save(parts | optimizer | {"scale": recipe.loss_scale.of_script}, path)


def load_start(recipe: Recipe, path: Path, histories: EditHistories | None = None) -> None:
    """Load the file of ``save_start``. A restart checkpoint has the ``histories`` beside it."""
    state = _read(path)
    recipe.loss_scale.of_script = state.get("scale") or recipe.loss_scale.of_script
    if state.get("changes") is not None:
        apply_changes(recipe, state["changes"].numpy().tobytes(), histories)
    with restoring_samples(recipe):  # a changed recipe observes a step again
        load_tensors(recipe, path)
    load_optimizer_state(recipe.optimization, path)


def load_tensors(recipe: Recipe, path: Path) -> None:
    """Load only the model and its averages."""
    state, tensors = _read(path), named_tensors(recipe.module)
    for name, values in state["tensors"].items():
        tensors[name].detach().copy_(values)
    for number, average, _ in averages_of(recipe.optimized):
        if number in state.get("averages", ()):
            load_average(average, state["averages"][number])


def stored_parameters(module: Module, path: Path) -> set[int]:
    """Return the ids of the parameters that a saved state has."""
    names = _read(path)["tensors"]
    return {id(one) for name, one in module.named_parameters() if name in names}


def load_optimizer_state(optimization: Optimization, path: Path) -> None:
    """Load only the optimizer and the schedulers."""
    set_optimizer_state(optimization, decode_optimizer_state(_read(path)))
    place_moments(optimization.optimizer)


def check_readable(path: Path) -> None:
    """Raise CheckpointError if a saved state has a tensor whose class cannot be loaded safely."""
    try:
        _read(path)
    except Exception as error:
        if classes := torch.serialization.get_unsafe_globals_in_checkpoint(path):
            raise CheckpointError(
                f"it has a tensor that needs {format_names(sorted(classes))}, which the script can "
                "allow with torch.serialization.add_safe_globals()"
            ) from error
        raise


def _read(path: Path) -> Any:  # noqa: ANN401
    return load_plain(path, map_location="cpu", mmap=True)


def load_plain(source: Path | BinaryIO, **options: Any) -> Any:  # noqa: ANN401
    """Load PyTorch's and numpy's plain data, without executing code from the file."""
    numpy_builders = (one.__reduce__()[0] for one in (np.zeros(1), np.float64()))
    dtypes = (np.dtype(code).__class__ for code in "?bhilBHILefd")
    needed: set[Any] = {bytes, PosixPath, np.ndarray, np.dtype, *numpy_builders, *dtypes}
    # Leaving the context would also remove the classes that the script itself has allowed.
    with torch.serialization.safe_globals([*needed - {*torch.serialization.get_safe_globals()}]):
        return torch.load(source, weights_only=True, **options)


def place_moments(optimizer: Optimizer) -> None:
    """Move an optimizer's state to the devices of its parameters."""
    if is_paged(optimizer):
        page_moments(optimizer)
        return
    with same_groups(optimizer):
        optimizer.load_state_dict(optimizer.state_dict())
