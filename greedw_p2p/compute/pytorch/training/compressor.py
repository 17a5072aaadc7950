"""The low-rank compression of all gradients of a model, with their residuals."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from torch.types import Device

from greedw_p2p.compute.programs.factor_layout import matrix_shape, timed_rank
from greedw_p2p.compute.programs.flat_layout import ArrayLocation
from greedw_p2p.compute.pytorch.state.share_sums import write_scaled
from greedw_p2p.compute.pytorch.tensor_io import array_of, read_tensor
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.compute.pytorch.training.factors import Bases, MatrixGroup
from greedw_p2p.compute.snapshot import OnPiece, Snapshot, SnapshotArray


class Compressor:
    """Converts between gradients and the arrays of ``factor_layout``."""

    def __init__(self, locations: Sequence[ArrayLocation], rank: int, device: Device) -> None:
        by_shape = defaultdict[tuple[int, int], list[int]](list)
        for number, location in enumerate(locations):
            if shape := matrix_shape(location, rank):
                by_shape[shape].append(number)
        self._groups: Final = [
            (MatrixGroup(len(numbers), *shape, rank, device), numbers)
            for shape, numbers in by_shape.items()
        ]
        self._places: Final = {
            number: (group, index)
            for group, numbers in self._groups
            for index, number in enumerate(numbers)
        }
        self._residuals: dict[int, tuple[Tensor, float]] = {}
        """Each matrix's residual, and the factor that scales it to a part of a round's mean."""

        self._written: set[int] = set()
        self._round_samples = 1

    def begin(self, round_samples: int) -> None:
        """Start writing one vector of sums, which will be divided by ``round_samples``."""
        self._round_samples, self._written = round_samples, set()

    def drop_residuals(self) -> None:
        """Forget the gradients that have not been sent."""
        self._residuals.clear()

    def write(self, number: int, total: Tensor, factor: float, out: Tensor) -> None:
        """Implement ``WriteSum``, and keep a matrix's residual."""
        if number not in self._places:
            write_scaled(number, total, factor, out)
            return
        if not factor:
            out.zero_()
            return
        matrix, scale = total.to(out.device).flatten(1), factor / self._round_samples
        earlier = self._residuals.pop(number, None)
        # After running out of memory, the same samples are computed and written again.
        if earlier is not None and number not in self._written:
            matrix = torch.add(matrix, earlier[0], alpha=earlier[1] / scale, out=earlier[0])
        else:
            matrix = matrix.clone()  # autograd may give several parameters views of one gradient
        self._written.add(number)
        group, index = self._places[number]
        group.compress(index, matrix, out)
        out.mul_(factor)
        self._residuals[number] = matrix, scale

    def expand(self, gradients: list[Tensor | None]) -> None:
        """Replace a round's flat mean factors by flat gradients, and update the bases."""
        for group, numbers in self._groups:
            rank = group.left.factors.shape[2]
            means = (gradients[number] for number in numbers)
            matrices = group.expand([None if one is None else one.view(-1, rank) for one in means])
            for number, matrix in zip(numbers, matrices, strict=True):
                gradients[number] = None if matrix is None else matrix.view(-1)

    def arrays(self) -> Iterator[SnapshotArray]:
        """Describe the state of the bases."""
        for name, bases in self._named_bases():
            yield array_of(f"{name}.factors", bases.factors)
            yield array_of(f"{name}.energies", bases.energies)

    def load(self, snapshot: Snapshot, on_piece: OnPiece) -> None:
        """Take the bases of a snapshot, if it has any of this rank; raises CheckpointError."""
        for name, bases in self._named_bases():
            factors, energies = f"{name}.factors", f"{name}.energies"
            if factors in snapshot.arrays:
                snapshot.require_array(factors, "F32", tuple(bases.factors.shape))
                snapshot.require_array(energies, "F64", tuple(bases.energies.shape))
                bases.restore(
                    *(read_tensor(snapshot, n, on_piece, "cpu") for n in (factors, energies))
                )

    def _named_bases(self) -> Iterator[tuple[str, Bases]]:
        for group, numbers in self._groups:
            name = f"compression.rank{group.left.factors.shape[2]}.{numbers[0]}"
            yield from ((f"{name}.left", group.left), (f"{name}.right", group.right))


def compression_pass(
    locations: Sequence[ArrayLocation], device: Device
) -> tuple[Callable[[], None], int]:
    """Return a function that does a round's compression, for timing, and its rank."""
    rank = timed_rank(locations)
    compressor = Compressor(locations, rank, device)
    shapes = {
        number: shape
        for number, location in enumerate(locations)
        if (shape := matrix_shape(location, rank))
    }

    def run() -> None:
        gradients: list[Tensor | None] = [None] * len(locations)
        compressor.begin(1)
        for number, shape in shapes.items():
            total = torch.ones(shape, dtype=torch.float32, device=device)
            out = gradients[number] = total.new_empty(sum(shape), rank)
            compressor.write(number, total, 1.0, out)
        compressor.expand(gradients)
        # An optimizer may need as much memory again for temporaries.
        torch.empty(sum(map(math.prod, shapes.values())), dtype=torch.float32, device=device)
        torch.zeros(1, device=device).item()  # wait for the device

    return run, rank
