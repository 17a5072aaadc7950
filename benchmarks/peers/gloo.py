"""Time torch.distributed's all-reduce with gloo, with one process per node.

RANK=0 WORLD_SIZE=8 MASTER_ADDR=... MASTER_PORT=... python benchmarks/peers/gloo.py 800000:3
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Final

import torch
import torch.distributed as dist
from timing import Buffer, serve

WAIT: Final = timedelta(seconds=300)


class Gloo:
    """The default process group."""

    def __init__(self) -> None:
        """Join the group that the environment names."""
        dist.init_process_group("gloo", timeout=WAIT)
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()

    def barrier(self) -> None:
        """Wait for all ranks."""
        dist.barrier()

    def from_root(self, value: float) -> float:
        """Return the value of rank 0."""
        box = torch.tensor([value], dtype=torch.float64)
        dist.broadcast(box, src=0)
        return float(box.item())

    def largest(self, value: float) -> float:
        """Return the maximum over all ranks."""
        box = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(box, op=dist.ReduceOp.MAX)
        return float(box.item())

    def reducer(self, buffer: Buffer) -> Callable[[], object]:
        """Return a function that all-reduces the buffer in place."""
        tensor = torch.from_numpy(buffer)
        return lambda: dist.all_reduce(tensor)


if __name__ == "__main__":
    group = Gloo()
    serve(group)
    dist.barrier()
    dist.destroy_process_group()
