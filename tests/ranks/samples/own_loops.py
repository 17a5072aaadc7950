"""Collectives and training loops that also run with gloo. The arguments name the cases."""

import copy
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from rank_cases import network, numbers, points, record
from torch import nn
from torch.distributed import ReduceOp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.functional import cross_entropy, softplus
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


def reductions():
    floats = torch.float16, torch.bfloat16, torch.float32, torch.float64
    for dtype in *floats, torch.int8, torch.uint8, torch.int32, torch.int64:
        bitwise = () if dtype in floats else (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR)
        for op in ReduceOp.SUM, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX, *bitwise:
            dist.all_reduce(values := torch.randint(-6, 7, (5,)).to(dtype), op)
            yield values
    dist.all_reduce(flags := torch.rand(9) < 0.3, ReduceOp.MAX)
    dist.all_reduce(waves := torch.randn(3, dtype=torch.complex64))
    dist.all_reduce(special := torch.tensor([torch.inf, torch.nan, 3e38]))
    dist.reduce(reduced := torch.randn(4), dst=1)
    yield from (flags, torch.view_as_real(waves), special, reduced * (dist.get_rank() == 1))


def movement():
    rank, size = dist.get_rank(), dist.get_world_size()
    for dtype in torch.bool, torch.int8, torch.float16, torch.float64:
        own, *parts = (3 * torch.randn(1 + size, 7)).to(dtype)
        dist.scatter(own, parts if rank == 1 else None, src=1)
        dist.gather(own.flip(0), parts if rank == 0 else None)
        yield torch.cat([own, *parts])
        dist.all_gather(parts, own)
        dist.all_gather_into_tensor(whole := own.new_empty(7 * size), own)
        yield from (*parts, whole)
    dist.broadcast(odd := torch.tensor([-0.0, torch.nan, rank]), size - 1)
    dist.reduce_scatter_tensor(shard := torch.empty(5), torch.randn(5 * size))
    # Without padding, rank 1's value would be the integer sum's marker for an overflow.
    dist.all_gather_into_tensor(signs := torch.empty(size), torch.tensor([-abs(rank - 1.0)]))
    yield from (odd.view(torch.uint8), shard, signs)


def objects():
    rank, size = dist.get_rank(), dist.get_world_size()
    shared, own, gathered = ["x" * rank], [""], [""] * size
    dist.broadcast_object_list(shared, src=1)
    dist.scatter_object_list(own, ["y" * at for at in range(size)])
    dist.gather_object("z" * 100 * rank, gathered if rank == 1 else None, dst=1)
    yield torch.tensor([len(text) for text in (*shared, *own, *gathered)])


def unusual_tensors():
    dist.all_reduce(torch.empty(0))
    dist.broadcast(torch.empty(0, 3), 0)
    dist.all_reduce(transposed := torch.randn(3, 4).t())
    dist.broadcast(parameter := nn.Parameter(torch.randn(3)), 1)
    dist.all_reduce(sparse := (torch.randn(5, 2).relu() * dist.get_rank()).to_sparse(1))
    with torch.inference_mode():
        dist.all_reduce(scalar := torch.randn(()))
    return transposed, parameter, sparse.to_dense(), scalar


def several_pieces():
    size = dist.get_world_size()
    whole = torch.arange(8_400_000.0) % 1009 + dist.get_rank()
    dist.reduce_scatter_tensor(shard := torch.empty(len(whole) // size), whole)
    dist.all_gather_into_tensor(whole, shard)
    expected = torch.arange(8_400_000.0) % 1009 * size + sum(range(size))
    return (whole != expected).sum(), whole[-3:]


def asynchronous():
    tensors = list(torch.randn(12, 3))
    handles = [dist.all_reduce(one, async_op=True) for one in tensors]
    doubled = handles[0].get_future().then(lambda done: done.value()[0] * 2)
    assert all(one.wait() and one.is_completed() for one in reversed(handles))
    dist.monitored_barrier(timeout=timedelta(minutes=5))
    return *tensors, doubled.wait()


def groups():
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(), 1))
    for group in dist.new_group(), dist.new_subgroups(1)[0], *mesh.get_all_groups():
        dist.all_reduce(values := torch.randn(3), group=group)
        dist.all_gather(parts := list(torch.empty(group.size(), 3)), values, group=group)
        dist.barrier(group)
        group.monitored_barrier()
        yield from parts


def batches():
    return list(DataLoader(data := points(), 8, sampler=DistributedSampler(data)))


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def fit(model, optimizer=None, data=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for inputs, labels in data or batches():
        step(optimizer, cross_entropy(model(inputs), labels))
    return [*model.parameters(), *model.buffers()]


def small_buckets():
    return fit(DistributedDataParallel(network(), bucket_cap_mb=1e-4, gradient_as_bucket_view=True))


def buffers_and_unused_parameters():
    module = network(nn.BatchNorm1d(24), nn.Dropout(0.1))
    module.unused = nn.Parameter(torch.randn(5000))
    return fit(copy.deepcopy(DistributedDataParallel(module, find_unused_parameters=True)))


def static_graph():
    return fit(DistributedDataParallel(network(), static_graph=True))


def accumulation():
    model = DistributedDataParallel(network())
    with model.no_sync():
        model(torch.randn(4, 8)).sum().backward()
    model(torch.randn(4, 8)).sum().backward()
    return [one.grad for one in model.parameters()]


def sparse_gradients():
    model = DistributedDataParallel(nn.EmbeddingBag(30, 2, sparse=True))
    data = [(torch.randint(30, (4, 2)), torch.randint(2, (4,))) for _ in range(3)]
    return fit(model, torch.optim.SGD(model.parameters(), 0.1), data)


def uneven_inputs():
    with (model := DistributedDataParallel(network())).join(divide_by_initial_world_size=False):
        return fit(model, data=batches()[dist.get_rank() :])


def communication_hooks():
    low_rank = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    for hook in (None, default_hooks.allreduce_hook), (low_rank, powerSGD_hook.powerSGD_hook):
        (model := DistributedDataParallel(network())).register_comm_hook(*hook)
        yield from fit(model)


def adversarial():
    maker, critic = (DistributedDataParallel(network(outputs=count)) for count in (8, 1))
    first, second = (torch.optim.SGD(one.parameters(), 0.1) for one in (maker, critic))
    for real, _ in batches():
        fake = maker(torch.randn_like(real))
        step(second, (softplus(critic(fake.detach())) + softplus(-critic(real))).mean())
        step(first, softplus(-critic(fake)).mean())
    return *maker.parameters(), *critic.parameters()


def zero():
    model = DistributedDataParallel(network())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9)
    return fit(model, optimizer)


def fsdp2():
    model, mesh = network(), dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in model[0], model[2], model:
        fully_shard(module, mesh=mesh)
    return [one.full_tensor() for one in fit(model)]


def main(names):
    dist.init_process_group("gloo")
    for name in names:
        torch.manual_seed(dist.get_rank())
        record(name, numbers(globals()[name]()))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1:])
