"""Time Open MPI's all-reduce through mpi4py, with one process per node.

mpirun ... python benchmarks/peers/open_mpi.py 800000:3
"""

from collections.abc import Callable

from mpi4py import MPI
from timing import Buffer, serve


class OpenMpi:
    """The communicator of all ranks."""

    def __init__(self) -> None:
        """Join the world communicator."""
        self._world = MPI.COMM_WORLD
        self.rank = self._world.Get_rank()
        self.size = self._world.Get_size()

    def barrier(self) -> None:
        """Wait for all ranks."""
        self._world.Barrier()

    def from_root(self, value: float) -> float:
        """Return the value of rank 0."""
        return float(self._world.bcast(value, root=0))

    def largest(self, value: float) -> float:
        """Return the maximum over all ranks."""
        return float(self._world.allreduce(value, op=MPI.MAX))

    def reducer(self, buffer: Buffer) -> Callable[[], object]:
        """Return a function that all-reduces the buffer in place."""
        return lambda: self._world.Allreduce(MPI.IN_PLACE, buffer, op=MPI.SUM)


if __name__ == "__main__":
    serve(OpenMpi())
