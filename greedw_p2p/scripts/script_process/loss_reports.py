"""Keeps a script alone if its loss writes a log, which would lack the steps of a job.

Two rules find such a loss before one of greedw's checks adds an entry to the log:

1. Its own code, on any branch, names a known tracker or a file that is open for its output.
2. A check's call of the loss is about to write a file, other than a temporary one or a cache.

A path that only later steps open is not found.
"""

import os
import tempfile
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.scripts.inputs.file_uses import NATIVE_FUNCTIONS, FileUse, reporting_file_uses
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_files import describe_files
from greedw_p2p.scripts.objects.side_effects import assigned
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.script_process.step_output import (
    OPEN_LOG,
    StepWriteError,
    possible_trackers,
    refuse_write,
)

_TRACKERS: Final = (
    "accelerate.tracking", "aim", "clearml", "comet_ml", "dvclive", "mlflow", "neptune", "swanlab",
    "tensorboardX", "torch.utils.tensorboard", "trackio", "wandb",
)  # fmt: skip

_LOGGER_USES: Final = frozenset({"experiment", "log_image", "log_metrics", "log_table", "log_text"})
"""These tell Lightning's ``logger`` from an attribute with a logger of ``logging``."""


@contextmanager
def refusing_reports(recipe: Recipe) -> Generator[None]:
    """Return the context of a script's first checks; raises ProgramError."""
    if tracker := next(trackers_of(recipe.search), ""):
        raise _refusal(recipe, f"reports to {tracker}")
    loss = recipe.loss
    scratch = [tempfile.gettempdir(), "/dev/shm", *cache_directories([os.getcwd()]).named]  # noqa: S108
    refuse = partial(_refuse_lasting_write, scratch)

    def watched_loss(batch: Batch, position: BatchPosition) -> Loss | None:
        with reporting_file_uses(refuse, NATIVE_FUNCTIONS):
            return loss(batch, position)

    try:
        with assigned(recipe, loss=watched_loss):
            yield
    except StepWriteError as error:
        raise _refusal(recipe, f"writes {describe_files([str(error)])}") from None


def trackers_of(search: InputSearch) -> Iterator[str]:
    """Yield the names of the logs and the known trackers that a step's own code can use."""
    for name in possible_trackers(search):
        if name == OPEN_LOG:
            yield name
        elif name in {"logger", "loggers"}:
            if _LOGGER_USES & (search.names.attributes | search.names.methods):
                yield "Lightning's logger"
        else:
            yield from (one for one in _TRACKERS if f"{name}.".startswith(f"{one}."))


def _refuse_lasting_write(scratch: Sequence[str], given: str, use: FileUse) -> None:
    """Allow only writes that are in a ``scratch`` directory, and outside the working directory."""
    path = os.path.abspath(given)
    if is_within(path, os.getcwd()) or not any(is_within(path, one) for one in scratch):
        refuse_write(given, use)


def _refusal(recipe: Recipe, action: str) -> ProgramError:
    """Return the error, and prevent later calls of the loss, such as that for the final weights."""
    recipe.dry_run_obstacles.append(f"that needs a further call of the loss, which {action}")
    return ProgramError(
        f"the loss {action}, which would lack the steps of the other machines",
        hint="return the value from the loss function, or pass it to Lightning's self.log. Then "
        "write it in a callback or in the loop's body",
    )
