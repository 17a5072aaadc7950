"""Keeps the temporary values of shared memory out of the batches that loader workers prefetch.

A worker gets its tasks from the script's thread. Once it has completed them, it reads nothing
until that thread asks for another batch.
"""

# ruff: noqa: SLF001 - PyTorch has no public access to the progress of its workers

import time
from collections.abc import Sequence
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import private_torch, torch
from greedw_p2p.scripts.inputs.shared_ranges import SharedRanges
from greedw_p2p.scripts.script_code.origins import live_objects

_WAIT_S: Final = 120.0
_POLL_S: Final = 0.01


def wait_for_readers(data: Sequence[object]) -> None:
    """Wait for all prefetched batches, if worker processes would see a write to this data.

    Raises:
        ProgramError: a worker is still reading, so the data must stay as it is.
    """
    if not (data and _may_be_shared(data)):
        return
    iterators = live_objects(private_torch.utils.data.dataloader._MultiProcessingDataLoaderIter)
    deadline_s = time.monotonic() + _WAIT_S
    while any(map(_is_busy, iterators)):
        if time.monotonic() > deadline_s:
            raise ProgramError(
                f"the loader's workers are still reading after {_WAIT_S:.0f} s, so greedw cannot "
                "restore earlier values in shared memory",
                hint="check whether a sample blocks, or lower prefetch_factor",
            )
        time.sleep(_POLL_S)


def _may_be_shared(data: Sequence[object]) -> bool:
    try:
        return any(map(SharedRanges().includes, data))
    except OSError:
        return True


def _is_busy(iterator: Any) -> bool:  # noqa: ANN401
    # An iterator has no tasks during its construction.
    if not (tasks := getattr(iterator, "_tasks_outstanding", 0)):
        return False
    # A stream is never a job's data, and its workers drop their tasks at its end.
    if isinstance(iterator._dataset, torch.utils.data.IterableDataset):
        return False
    is_running = all(worker.exitcode is None for worker in iterator._workers)
    return is_running and bool(iterator._data_queue.qsize() < tasks)
