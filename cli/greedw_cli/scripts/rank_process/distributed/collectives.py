"""Reductions and data movement, expressed as the daemon's sums.

Floats of up to 32 bits are summed as float32. Data moves in an integer sum to which the other ranks
add zeros, which preserves every bit. All other reductions gather the values and combine them in
the order of the ranks. Tensors pass through the shared memory in pieces, so a contiguous tensor is
copied once in each direction and needs no other memory.

After the loss of a rank, float sums are scaled up to the world size, and rank 0's values replace
the lost ones in gathers. A collective that moves a lost rank's data to given ranks fails.
"""

# PyTorch's annotations are incomplete.
# pyright: reportUnknownArgumentType=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false

import ctypes
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from itertools import product
from typing import Final

import torch
from torch import Tensor

from greedw_cli.scripts.rank_process.distributed.channel import DEFAULT_TIMEOUT_S, SumChannel
from greedw_p2p.cluster.ranks.sums import LANES, SUM_BYTES_MAX, SumKind

REDUCTIONS: Final[dict[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "sum": torch.add,
    "avg": torch.add,
    "product": torch.mul,
    "min": torch.minimum,
    "max": torch.maximum,
    "band": torch.bitwise_and,
    "bor": torch.bitwise_or,
    "bxor": torch.bitwise_xor,
}

_ROW_ALIGNMENT: Final = 8
"""In values. Two ranks must not share an int64: the sum treats -2**63 as an overflow, which would
erase the other rank's bytes."""

_Pieces = Iterator[tuple[int, Tensor]]
"""Offsets with their values, each valid until the next is requested."""


class Collective:
    """The sums of one collective. Its methods run in a function given to ``SumChannel.submit``."""

    def __init__(
        self,
        channel: SumChannel,
        label: str,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        ranks: Sequence[int] = (),
    ) -> None:
        """All ranks must give the same ``label``. ``ranks`` are all ranks, or only this one."""
        self._channel, self._label, self._timeout_s = channel, label, timeout_s
        self._ranks = ranks or range(channel.settings.world_size)
        self._size, self._rank = len(self._ranks), self._ranks.index(channel.settings.rank)

    def barrier(self) -> None:
        """Wait for all ranks."""
        if self._size == self._channel.settings.world_size:
            self._channel.begin_sum(SumKind.BITS, 0, self._label)
            self._channel.finish_sum(self._label, self._timeout_s)

    def gather_counts(self, count: int) -> list[int]:
        """Return one integer of each rank."""
        counts = torch.empty(self._size, dtype=torch.int64, device="cpu")
        self.gather(counts.new_tensor(count), [counts])
        return list(counts.tolist())

    def all_reduce(self, tensor: Tensor, op: str, kind: SumKind = SumKind.FLOAT32) -> None:
        """Reduce a tensor in place. ``op`` is in ``REDUCTIONS``; ``kind`` applies to float sums."""
        if tensor.is_sparse:
            self._sum_sparse(tensor, op)
        else:
            self.reduce(tensor, [tensor], op, kind=kind)

    def begin_all_reduce(self, tensor: Tensor, op: str) -> Callable[[], None]:
        """Begin to reduce a tensor that ``is_one_sum``, and return the function that finishes."""
        finish = self._begin_floats(values := tensor.view(-1), op, SumKind.FLOAT32)
        return lambda: _copy(values, finish())

    def reduce(
        self,
        source: Tensor,
        targets: Sequence[Tensor],
        op: str,
        offset: int = 0,
        kind: SumKind = SumKind.FLOAT32,
    ) -> None:
        """Reduce ``source``, and fill each target with the result's values from ``offset`` on."""
        with _flat_outputs(targets) as outputs:
            for start, values in self._reduced(_flat(source), op, kind):
                for output in outputs:
                    _copy_overlap(output, offset, values, start)

    def broadcast(self, tensor: Tensor, root: int) -> None:
        """Copy the root's tensor to the other ranks."""
        is_root = self._rank == root
        with _flat_outputs([] if is_root else [tensor]) as outputs:
            for start, rows in self._moved({0: tensor} if is_root else {}, 1, tensor):
                self._require(root)
                for output in outputs:
                    _copy(output[start : start + len(rows[0])], rows[0])

    def scatter(self, sources: Sequence[Tensor], target: Tensor, root: int) -> None:
        """Give each rank one of the root's tensors. The other ranks have no ``sources``."""
        with _flat_outputs([target]) as (output,):
            for start, rows in self._moved(dict(enumerate(sources)), self._size, target):
                self._require(root)
                _copy(output[start : start + len(rows[0])], rows[self._rank])

    def gather(self, source: Tensor, targets: Sequence[Tensor]) -> None:
        """Collect the ranks' tensors in one target each, in a single target, or nowhere."""
        if len({one.numel() for one in targets}) > 1:  # NCCL accepts unequal sizes
            targets[self._rank].copy_(source.reshape_as(targets[self._rank]))
            for root, target in enumerate(targets):
                self.broadcast(target, root)
            return
        with _flat_outputs(targets) as flat:
            outputs = flat[0].view(self._size, source.numel()) if len(flat) == 1 else flat
            for start, rows in self._gathered(source):
                for output, row in zip(outputs, rows, strict=False):
                    _copy(output[start : start + len(row)], row)

    def all_to_all(self, sources: Sequence[Tensor], targets: Sequence[Tensor]) -> None:
        """Send one source to each rank, and receive one target from each. Sizes may differ.

        A sum reaches all ranks, so each one gathers all others' sources and keeps its own parts.
        """
        counts = self._agreed_counts(sources, targets)
        for at, sizes in enumerate(counts):
            sizes[at] = 0  # a rank's part for itself is not sent
        sent = sources[0].new_zeros(max(map(sum, counts)))
        parts = sent[: sum(counts[self._rank])].split_with_sizes(counts[self._rank])
        for at, (part, source) in enumerate(zip(parts, sources, strict=True)):
            if at != self._rank:
                _copy(part, _flat(source))
        kept = _flat(sources[self._rank]).clone()  # the targets may overlap the sources
        with _flat_outputs(targets) as outputs:
            _copy(outputs[self._rank], kept)
            for start, rows in self._gathered(sent):
                for at, row in enumerate(rows):
                    self._require(at)
                    if at != self._rank:
                        _copy_overlap(outputs[at], sum(counts[at][: self._rank]), row, start)

    def _agreed_counts(
        self, sources: Sequence[Tensor], targets: Sequence[Tensor]
    ) -> list[list[int]]:
        """Return the number of values by sender and receiver. All ranks raise if they disagree."""
        sizes = [[one.numel() for one in parts] for parts in (sources, targets)]
        own = torch.tensor(sizes, dtype=torch.int64, device="cpu")
        self.gather(own, [every := own.new_empty(self._size, *own.shape)])
        sent: list[list[int]] = every[:, 0].tolist()
        for sender, receiver in product(range(self._size), repeat=2):
            self._require(max(sender, receiver))
            if (count := sent[sender][receiver]) != (expected := int(every[receiver, 1, sender])):
                raise ValueError(
                    f"in {self._label}, rank {sender} sends {count:,} values to rank {receiver}, "
                    f"which expects {expected:,}. Make their split sizes agree"
                )
        return sent

    def _reduced(self, source: Tensor, op: str, kind: SumKind) -> _Pieces:
        if _is_float_sum(source, op):
            pieces = deque[tuple[int, Callable[[], Tensor]]]()
            for start, count in _spans(len(source), 4):
                pieces.append((start, self._begin_floats(source[start : start + count], op, kind)))
                if len(pieces) == LANES:
                    yield pieces[0][0], pieces.popleft()[1]()
            yield from ((start, finish()) for start, finish in pieces)
            return
        rounding = None if source.is_floating_point() or source.is_complex() else "trunc"
        for start, rows in self._gathered(source):
            total = reduce(REDUCTIONS[op], rows)
            yield start, total.div(self._size, rounding_mode=rounding) if op == "avg" else total

    def _begin_floats(self, source: Tensor, op: str, kind: SumKind) -> Callable[[], Tensor]:
        """Begin the sum of a piece, and return the function that waits for its values."""
        memory = self._input(4 * len(source))
        _copy(memory.view(torch.float32), source)
        self._begin(kind, memory)

        def finish() -> Tensor:
            total = self._finish(memory).view(torch.float32)
            divisor = (self._size - len(self._lost)) / (1 if op == "avg" else self._size)
            if divisor == 1:
                return total
            return torch.div(total, divisor, out=memory.view(torch.float32))

        return finish

    def _sum_sparse(self, tensor: Tensor, op: str) -> None:
        own = tensor.detach().coalesce()
        counts = self.gather_counts(len(own.values()))
        length = max(counts)

        def gathered(rows: Tensor) -> Tensor:
            padded = rows.new_zeros(self._size, length, *rows.shape[1:])
            padded[self._rank, : len(rows)] = rows
            self.gather(padded[self._rank], [padded])
            return padded

        parts = gathered(own.indices().t()), gathered(own.values())
        alive = [at for at, rank in enumerate(self._ranks) if rank not in self._lost]
        indices, values = (torch.cat([part[at, : counts[at]] for at in alive]) for part in parts)
        if (divisor := len(alive) / (1 if op == "avg" else self._size)) != 1:
            values = (values / divisor).to(values.dtype)
        total = torch.sparse_coo_tensor(indices.t(), values, own.shape, check_invariants=True)
        tensor.copy_(total.coalesce())

    def _gathered(self, source: Tensor) -> Iterator[tuple[int, list[Tensor]]]:
        for start, rows in self._moved({self._rank: source}, self._size, source):
            for rank in self._lost:
                rows[self._ranks.index(rank)] = rows[self._ranks.index(0)]
            yield start, rows

    def _moved(
        self, own: dict[int, Tensor], row_count: int, like: Tensor
    ) -> Iterator[tuple[int, list[Tensor]]]:
        """Share a matrix in which one rank supplies each row. Yield lists of the rows' pieces."""
        sources = {at: _flat(one) for at, one in own.items()}
        for start, count in _spans(like.numel(), row_count * like.itemsize):
            width = count + -count % _ROW_ALIGNMENT
            memory = self._input(row_count * width * like.itemsize)
            for at, row in enumerate(memory.view(like.dtype).view(row_count, width)):
                if at in sources:
                    _copy(row[:count], sources[at][start : start + count])
                rest = row[count:] if at in sources else row
                ctypes.memset(rest.data_ptr(), 0, rest.nbytes)
            self._begin(SumKind.BITS, memory)
            total = self._finish(memory)
            yield start, list(total.view(like.dtype).view(row_count, width)[:, :count])

    def _input(self, nbytes: int) -> Tensor:
        if self._size == 1:
            return torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        return self._channel.input(nbytes)

    def _begin(self, kind: SumKind, memory: Tensor) -> None:
        if self._size > 1:
            self._channel.begin_sum(kind, len(memory), self._label)

    def _finish(self, memory: Tensor) -> Tensor:
        if self._size == 1:
            return memory
        return self._channel.finish_sum(self._label, self._timeout_s)

    @property
    def _lost(self) -> tuple[int, ...]:
        return self._channel.lost if self._size > 1 else ()

    def _require(self, root: int) -> None:
        if (rank := self._ranks[root]) in self._lost:
            raise RuntimeError(
                f"rank {rank} on {self._channel.settings.machines[rank]} is lost, and the run "
                f"cannot continue without its data for {self._label}"
            )


def is_one_sum(tensor: Tensor, op: str) -> bool:
    """Return whether a tensor's reduction is a single sum, directly from and into its memory."""
    is_plain = type(tensor) is torch.Tensor and not tensor.is_sparse and tensor.is_contiguous()
    return is_plain and _is_float_sum(tensor, op) and 4 * tensor.numel() <= SUM_BYTES_MAX


def _is_float_sum(tensor: Tensor, op: str) -> bool:
    return op in {"sum", "avg"} and tensor.is_floating_point() and tensor.itemsize <= 4


def _spans(count: int, bytes_each: int) -> Iterator[tuple[int, int]]:
    """Yield each piece's offset and length. Empty tensors have one, so that labels are compared."""
    step = SUM_BYTES_MAX // bytes_each // _ROW_ALIGNMENT * _ROW_ALIGNMENT
    for start in range(0, max(count, 1), step):
        yield start, min(step, count - start)


def _flat(tensor: Tensor) -> Tensor:
    return tensor.contiguous().view(-1)


@contextmanager
def _flat_outputs(tensors: Sequence[Tensor]) -> Generator[list[Tensor]]:
    """Provide a vector for each tensor, whose values the tensor has afterward."""
    flat = [one.view(-1) if one.is_contiguous() else one.new_empty(one.numel()) for one in tensors]
    yield flat
    for tensor, values in zip(tensors, flat, strict=True):
        if not tensor.is_contiguous():
            tensor.copy_(values.view(tensor.shape))


def _copy_overlap(target: Tensor, target_start: int, source: Tensor, source_start: int) -> None:
    """Copy the values that two parts of one vector have in common."""
    low = max(target_start, source_start)
    high = min(target_start + len(target), source_start + len(source))
    if low < high:
        part = source[low - source_start : high - source_start]
        _copy(target[low - target_start : high - target_start], part)


def _copy(target: Tensor, source: Tensor) -> None:
    """Copy between contiguous vectors."""
    assert len(target) == len(source)
    if target.dtype == source.dtype and _is_plain(target) and _is_plain(source):
        # copy_ would start a second team of OpenMP threads, which competes with the backward pass.
        ctypes.memmove(target.data_ptr(), source.data_ptr(), source.nbytes)
    else:
        target.copy_(source)


def _is_plain(tensor: Tensor) -> bool:
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return bool(tensor.is_cpu) and not is_lazy and type(tensor) is torch.Tensor
