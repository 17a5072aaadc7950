"""Selects the samples on which a script's step is timed.

Padded batches differ widely in size, and some samplers put the longest batch first.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.rounds.batch_sizes import size_of
from greedw_p2p.compute.programs.rounds.runner import EARLY_ROUNDS
from greedw_p2p.compute.pytorch.training.replica import TorchReplica
from greedw_p2p.description.spec import JobSpec

_CLOSE_FRACTION: Final = 0.03


def typical_round(
    spec: JobSpec, replica: Replica, samples: int, has_time: Callable[[], bool]
) -> int:
    """Return the early round whose last ``samples`` samples are closest to the typical size."""
    if not isinstance(replica, TorchReplica):
        return 0
    runner, sizes = replica.trainer.runner, list[int]()
    goal = samples * spec.typical_size
    with suppress(ProgramError):  # the round that trains on such a sample reports it
        for number in range(min(EARLY_ROUNDS, spec.rounds, spec.rounds_per_epoch - 1)):
            batches = runner.read_aside(number, range(*spec.batch_range(number))[-samples:])
            sizes.append(sum(size_of(batch.content) for batch in batches))
            if not has_time() or abs(sizes[-1] - goal) <= _CLOSE_FRACTION * goal:
                break
    goal = goal or sum(sizes) // max(len(sizes), 1)  # a job of version 0.7.0 has no typical size
    return min(range(len(sizes)), key=lambda number: abs(sizes[number] - goal), default=0)
