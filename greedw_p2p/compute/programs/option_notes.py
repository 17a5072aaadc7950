"""Notes on how the options of ``greedw train`` affect a program."""

from collections.abc import Iterator
from typing import Final

from greedw_p2p.compute.programs.observations import Inspection
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.description.mode import normalization_note
from greedw_p2p.description.program_settings import (
    BATCH_NORM_OBSTACLE,
    LossKind,
)

_HELD_OUT_NOTE_THRESHOLD: Final = 10_000_000
"""Held-out sample count that is probably unintended, such as all windows of a token file."""


def batch_notes(inspection: Inspection) -> Iterator[str]:
    """Yield notes on how micro-batches differ from the batch of a plain training loop."""
    splitting, options = inspection.splitting, inspection.options
    if splitting.has_ignored_values:
        yield (
            "loss() returns more than the loss, and not (sum, weight): only its first value is"
            " used. For an accuracy, define correct(model, batch)"
        )
    if splitting.is_weighted_by_model:
        yield (
            "loss() returns a pair that is treated as (sum, weight), although its second value "
            "depends on the model. If that is a metric, return the loss alone"
        )
    if splitting.kind is LossKind.SUM:
        yield (
            "loss() is a sum over the batch: micro-batches add up to the gradient of a plain"
            " loop, and the losses shown are per sample"
        )
    batch, micro_batch = inspection.batch, inspection.micro_batch
    if splitting.obstacle and micro_batch < batch:
        yield (
            f"{splitting.obstacle}, so micro-batches of {micro_batch} train differently from "
            f"batches of {batch}. Omit --micro-batch to keep batches whole"
        )
    elif splitting.obstacle and "local-steps" not in options.option_names:
        yield (
            f"{splitting.obstacle}, so each batch of {batch} is one micro-batch. That takes more"
            f" memory, and only one machine computes each round. {_sharing_advice(inspection)}"
        )
    elif splitting.obstacle:
        yield f"{splitting.obstacle}, so each step of {batch} samples is one micro-batch"
    elif splitting.uncertainty and micro_batch < batch:
        yield (
            f"{splitting.uncertainty}, so it is not certain that micro-batches of {micro_batch} "
            "give the"
            f" gradient of the whole batch. --micro-batch {batch} keeps batches whole"
        )
    if splitting.has_batch_norm and micro_batch < batch and not inspection.has_flexible_micro_batch:
        yield normalization_note(micro_batch, batch)


def _sharing_advice(inspection: Inspection) -> str:
    if inspection.splitting.obstacle == BATCH_NORM_OBSTACLE:
        return "--fastest splits batches anyway, which changes the result"
    return (
        "To use all machines, return (sum, weight) if the loss is a weighted mean, and otherwise "
        "give --local-steps N"
    )


def option_notes(program: Program, inspection: Inspection) -> Iterator[str]:
    """Yield notes on options that have no effect, or an unexpected one, on this program."""
    options, arrays = inspection.options, inspection.layout.locations
    settings = [array.settings for array in arrays if array.settings is not None]
    for option, group_values in (
        ("lr", [one.learning_rate for one in settings]),
        ("weight-decay", [one.weight_decay for one in settings]),
    ):
        if option in options.option_names and None not in group_values:
            yield f"--{option} has no effect: param_groups() sets it for every parameter"
    for option in ("evaluate-every", "evaluate-rounds"):
        if option in options.option_names and not len(program.held_out):
            yield f"--{option} has no effect: data() holds no samples out"
    if len(program.held_out) > _HELD_OUT_NOTE_THRESHOLD:
        yield f"every evaluation scores all {len(program.held_out):,} held-out samples"
    if "local-steps" in options.option_names and any(array.settings is None for array in arrays):
        yield "with local steps, what loss() writes to buffers is averaged over the machines"
    if program.launch.arguments and not program.argv.is_read:
        yield (
            f"{program.name} has not read the arguments after --. It is imported, so code below"
            ' if __name__ == "__main__" does not run'
        )
