"""Compares a worker with its script, before the worker's gradients count.

Every worker is *admitted*, however and whenever it loads: its samples, weights, loss and gradient
must be the script's. The *analysis* of the first gradient and of split batches takes many more
passes. Its findings hold for all workers of one *platform*, so only one of them makes it.
"""

import math
import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from greedw_p2p.compute.program_errors import is_out_of_memory
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.pytorch.devices import Device, describe_device, wait_for_failed_backward
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.shipping.packages import read_package_list, version_mismatches
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt, overridable
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.recipes.checked_outcome import CheckedOutcome, compute_outcome
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import ModelValues, RecipeSummary
from greedw_p2p.scripts.script_code.origins import class_of, library_classes

_FRAMEWORKS: Final = ("torch", "transformers", "accelerate", "lightning", "pytorch_lightning")
"""Their releases decide how a step is computed, also if the script does not import them itself."""

_OUTCOME_SAMPLES: Final = 2


class Admission(NamedTuple):
    """A worker's first outcome, and the ratio of the host's free memory to that of its pass."""

    outcome: CheckedOutcome
    headroom: float
    model: ModelValues | None = None
    """The model's values at that time. A worker thread needs none."""


def admit(
    recipe: Recipe,
    summary: RecipeSummary,
    host: ProgramHost,
    warn: Callable[[str], None],
    prepared: Admission | None = None,
) -> Admission:
    """Raise AdmissionError unless a recipe in its initial state is the script's."""
    summary.check_structure(recipe)
    if prepared is None:
        summary.check_samples(recipe)
    admission = prepared or _measure(recipe, host)
    assert admission.model is not None, "the worker has its own model"
    with overridable(warn if summary.ignores_checks else None):
        summary.check_values(recipe, admission.outcome, admission.model)
    return admission


def prepare_admission(
    recipe: Recipe, summary: RecipeSummary, host: ProgramHost
) -> Admission | None:
    """Compute a worker's side of ``admit`` before the reference exists. ``admit`` repeats failures.

    The recipe keeps the results that are not returned. The analysis may then run the hooks of the
    script's first step, whose changes the reference lacks.
    """
    if isinstance(attempt(summary.check_samples, recipe), Unknown):
        return None
    admission = _measure(recipe, host)
    if describe_device(recipe.device) == summary.device:
        attempt(lambda: recipe.first_probe)
    return admission if math.isfinite(admission.outcome.norm) else None


def with_rounding_noise(recipe: Recipe, prepared: Admission) -> Admission:
    """Measure the noise before the first step's hooks run, whose changes would count as noise."""
    assert prepared.model is not None, "the worker has its own model"
    rerounded = compute_outcome(recipe, 0, rerounds=True)
    return prepared._replace(model=prepared.model._replace(rerounded=rerounded))


def _measure(recipe: Recipe, host: ProgramHost) -> Admission:
    outcomes: list[CheckedOutcome] = []
    headroom = host.measure_headroom(lambda: outcomes.append(compute_outcome(recipe, 0)))
    return Admission(outcomes[0], headroom, ModelValues.of(recipe))


def platform_of(recipe: Recipe, directory: Path | None) -> int:
    """Return a checksum of the device type, the dtypes and the package versions."""
    dtypes = [str(one.dtype) for one in recipe.model.parameters()]
    used = _used_packages(recipe)
    modules = (sys.modules.get(name) if name in used else None for name in _FRAMEWORKS)
    # A local label, such as +cu126, depends on the driver.
    releases = [str(getattr(module, "__version__", "")).partition("+")[0] for module in modules]
    parts = recipe.device.type, recipe.settings.precision, dtypes, releases, _mismatches(directory)
    return zlib.crc32(repr(parts).encode()) + 1


def _used_packages(recipe: Recipe) -> set[str]:
    """Return the packages of a step's classes. Two processes may have imported different others."""
    accelerators = (getattr(one, "accelerator", None) for one in recipe.owners)
    kinds = set(map(class_of, (*recipe.model.modules(), *recipe.owners, *accelerators)))
    return {name.partition(".")[0] for kind in kinds for name in library_classes(kind)}


def resembles_script(device: Device, summary: RecipeSummary, directory: Path) -> bool:
    """Return whether a worker has the script's device model and package versions."""
    return describe_device(device) == summary.device and not _mismatches(directory)


def fits_whole_batches(recipe: Recipe, admission: Admission) -> bool:
    """Return whether the framework's own step fits into this machine's memory.

    That step cannot be tried, because its exception would end the suspended script. The kernel
    kills a process that exhausts the host's memory, so that need is extrapolated.
    """
    if recipe.device.type == "cpu":
        return _fits(recipe.orders, admission.headroom)
    memory = DEVICE_TURN.memory()
    if memory is not None and _fits(recipe.orders, memory.free_bytes / max(memory.needed_bytes, 1)):
        return True
    try:
        with recipe.dry_run():
            # A step also needs room for its gradients, which ``gradient_norm`` frees at once.
            gradients = [torch.empty_like(one) for one in recipe.trained]
            loss = recipe.substitute_loss()
            recipe.gradient_norm(loss[0] if isinstance(loss, tuple) else loss)
            del gradients
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        wait_for_failed_backward(recipe.device)
        return False
    return True


def _fits(orders: SamplerOrders, headroom: float) -> bool:
    """Return whether a batch fits, even if all memory of a small pass grows with its samples."""
    return _OUTCOME_SAMPLES * headroom >= orders.batch_size


def _mismatches(directory: Path | None) -> list[tuple[str, str]]:
    if directory is None:  # the script's own process
        return []
    found = version_mismatches(read_package_list(directory).imported)
    return [(package.module, version) for package, version in found]
