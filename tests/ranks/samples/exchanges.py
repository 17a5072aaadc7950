"""Checks ``all_to_all`` and the differentiable collectives against a computation in one process.

Every rank can generate the inputs of all ranks, because a rank's number is their seed.
"""

import warnings
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from rank_cases import record
from torch.testing import assert_close

DTYPES = (
    torch.bool, torch.uint8, torch.int16, torch.int64, torch.float8_e4m3fn, torch.float16,
    torch.bfloat16, torch.float32, torch.float64, torch.complex64,
)  # fmt: skip


def values(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def rows(sender, receiver):
    """Return a part's length. Some parts are empty, and rank 0 sends the most."""
    return (5 + 2 * receiver - 4 * sender) % 7 * (sender != 2 or receiver == 0)


def part(sender, receiver, dtype=torch.float32):
    return values(10 * sender + receiver, rows(sender, receiver), 3).relu().mul(9).to(dtype)


def assert_same_bits(found, expected):
    assert found.dtype == expected.dtype
    assert found.flatten().view(torch.uint8).equal(expected.flatten().view(torch.uint8))


def uneven_parts():
    for dtype in DTYPES:
        sent = [part(rank, other, dtype) for other in RANKS]
        expected = [part(other, rank, dtype) for other in RANKS]
        received = [torch.empty_like(one) for one in expected]
        whole, sizes = torch.empty_like(torch.cat(expected)), list(map(len, expected))
        first = dist.all_to_all(received, sent, async_op=True)
        second = dist.all_to_all_single(
            whole, torch.cat(sent), sizes, list(map(len, sent)), async_op=True
        )
        second.get_future().wait()
        assert first.wait()
        assert_same_bits(torch.cat(received), torch.cat(expected))
        assert_same_bits(whole, torch.cat(expected))


def unusual_tensors():
    expected = torch.stack([values(other, size, 2)[rank] for other in RANKS])
    dist.all_to_all_single(strided := torch.empty(2, size).t(), values(rank, size, 2))
    dist.all_to_all_single(in_place := values(rank, size, 2), in_place)
    dist.all_to_all_single(torch.empty(0, 2), torch.empty(0, 2))
    dist.all_to_all_single(own := torch.empty(4), values(rank, 4), group=dist.new_subgroups(1)[0])
    assert_close([strided, in_place, own], [expected, expected, values(rank, 4)], rtol=0, atol=0)


def several_pieces():
    count = 1_500_000
    dist.all_to_all_single(found := torch.empty(size, count), values(rank, size, count))
    assert all(found[other].equal(values(other, size, count)[rank]) for other in RANKS)


def functional_collectives():
    sent, expected = [part(rank, one) for one in RANKS], [part(one, rank) for one in RANKS]
    sizes = list(map(len, expected)), list(map(len, sent))

    def exchange(whole):
        return functional.all_to_all_single(whole, *sizes, dist.group.WORLD) + 1

    for function in exchange, torch.compile(exchange, backend="aot_eager", fullgraph=True):
        assert_close(function(torch.cat(sent)), torch.cat(expected) + 1)


def _uneven(own):
    sent, received = [rows(rank, one) % 3 for one in RANKS], [rows(one, rank) % 3 for one in RANKS]
    whole = own.repeat(2, 1)[: sum(sent)]
    return differentiable.all_to_all_single(torch.empty(sum(received), 2), whole, received, sent)


def _uneven_expected(every, at):
    sizes = [[rows(sender, one) % 3 for one in RANKS] for sender in RANKS]
    parts = zip(every, sizes, strict=True)
    return torch.cat([one.repeat(2, 1)[: sum(sent)].split(sent)[at] for one, sent in parts])


def _empty_rows():
    return [torch.empty(2) for _ in RANKS]


# Each entry has a collective of a rank's matrix, and its output at a rank, given all matrices.
# Some collectives define their output only at the root, here rank 1.
DIFFERENTIABLE = {
    "broadcast": (lambda own: differentiable.broadcast(own, 1), lambda every, at: every[1]),
    "gather": (
        lambda own: torch.stack(differentiable.gather(own, 1)),
        lambda every, at: every * (at == 1),
    ),
    "scatter": (lambda own: differentiable.scatter(list(own), 1), lambda every, at: every[1, at]),
    "reduce": (
        lambda own: differentiable.reduce(own, 1) * (rank == 1),
        lambda every, at: every.sum(0) * (at == 1),
    ),
    "reduce_scatter": (
        lambda own: differentiable.reduce_scatter(torch.empty(2), list(own)),
        lambda every, at: every.sum(0)[at],
    ),
    "all_gather": (lambda own: torch.stack(differentiable.all_gather(own)), lambda every, _: every),
    "all_to_all": (
        lambda own: torch.stack(differentiable.all_to_all(_empty_rows(), list(own))),
        lambda every, at: every[:, at],
    ),
    "all_to_all_single": (_uneven, _uneven_expected),
    "all_reduce": (differentiable.all_reduce, lambda every, _: every.sum(0)),
    "functional all_to_all_single": (
        lambda own: functional.all_to_all_single_autograd(own, None, None, dist.group.WORLD),
        lambda every, at: every[:, at],
    ),
}


def gradients():
    for name, (collective, reference) in DIFFERENTIABLE.items():
        every = values(0, size, size, 2).requires_grad_()
        outputs = [reference(every, at) for at in RANKS]
        sum((one * values(at, *one.shape)).sum() for at, one in enumerate(outputs)).backward()
        output = collective(own := every[rank].detach().requires_grad_())
        (output * values(rank, *output.shape)).sum().backward()
        assert_close({name: [output + 0, own.grad]}, {name: [outputs[rank], every.grad[rank]]})


def timeout():
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=500))
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=600), group := dist.new_group())
    assert (dist.group.WORLD.timeout_s, group.timeout_s) == (500, 600)


def errors():
    whole = torch.ones(size)
    with pytest.raises(ValueError, match="cannot divide 4 rows among 3 ranks equally"):
        dist.all_to_all_single(whole, torch.ones(4))
    with pytest.raises(ValueError, match=r"3 rows among 3 ranks with the split sizes \[1, 2\]"):
        dist.all_to_all_single(whole, whole, [1, 2])
    with pytest.raises(ValueError, match="two lists of 3 tensors, but got 1 outputs"):
        dist.all_to_all([whole], [whole])
    with pytest.raises(ValueError, match="dtype"):
        dist.all_to_all_single(whole.int(), whole)
    with pytest.raises(ValueError, match="rank 1 sends 2 values to rank 0, which expects 1"):
        dist.all_to_all_single(whole, torch.ones(size * (2 if rank == 1 else 1)))


warnings.simplefilter("ignore", FutureWarning)  # PyTorch deprecates the differentiable collectives
for backend in "gloo", "nccl", None:  # PyTorch chooses a backward pass by the backend's name
    dist.init_process_group(backend)
    rank, size = dist.get_rank(), dist.get_world_size()
    RANKS = range(size)
    gradients()
    if backend:
        dist.destroy_process_group()
for case in uneven_parts, unusual_tensors, several_pieces, functional_collectives, timeout:
    case()
record("exchanges", rank)
errors()
