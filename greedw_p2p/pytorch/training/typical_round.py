"""Selects the round on which a script's step is timed.

Padded batches differ widely in size, and some samplers put the longest batch first.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.jobs.replica import Replica
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.pytorch.tensors import torch
from greedw_p2p.pytorch.training.replica import TorchReplica

_ROUNDS_MAX: Final = 32
_EQUAL_ROUNDS: Final = 4
"""Number of equally large first batches after which all batches count as equal."""


def typical_round(spec: JobSpec, replica: Replica, has_time: Callable[[], bool]) -> int:
    """Return the early round whose number of input values is closest to the mean."""
    if not isinstance(replica, TorchReplica):
        return 0
    runner, sizes = replica.trainer.runner, list[int]()
    with suppress(ProgramError):  # the round that trains on such a sample reports it
        for number in range(min(_ROUNDS_MAX, spec.rounds, spec.rounds_per_epoch - 1)):
            batches = runner.read_aside(number, range(*spec.batch_range(number)))
            sizes.append(sum(_values_in(batch.content) for batch in batches))
            if not has_time() or sizes == sizes[:1] * _EQUAL_ROUNDS:
                break
    return min(range(len(sizes)), key=lambda n: abs(len(sizes) * sizes[n] - sum(sizes)), default=0)


def _values_in(batch: Any) -> int:  # noqa: ANN401 - batches have any type
    if torch.is_tensor(batch):
        return int(batch.numel())
    if is_mapping(batch):
        return sum(map(_values_in, batch.values()))
    return sum(map(_values_in, batch)) if is_list_or_tuple(batch) else 0
