"""Runs collectives and DDP on the CPU and on the strict device. Finally, two ranks disagree."""

import contextlib
import threading
from types import SimpleNamespace

import strict_device
import torch
import torch.distributed as dist
from rank_cases import network, numbers, record
from torch.nn.parallel import DistributedDataParallel

calls = []


def note(name):
    is_script = threading.current_thread() is threading.main_thread()
    copies = strict_device.COPIES
    calls.append((name, is_script, copies.to_host, copies.to_device))


class Stream:
    """Records the use of streams, which the device lacks."""

    def __init__(self, device, priority=0):
        pass

    def record_event(self):
        note("record")
        return SimpleNamespace(synchronize=lambda: None)

    def wait_event(self, event):
        note("wait")

    def synchronize(self):
        note("synchronize")


def results(device):
    torch.manual_seed(dist.get_rank())
    for dtype in torch.bfloat16, torch.float32, torch.int64:
        whole = torch.randint(9, (2, 6)).to(device, dtype)
        dist.all_reduce(whole.t())
        dist.reduce_scatter_tensor(own := whole.new_empty(6), whole)
        dist.all_gather_into_tensor(whole, own)
        dist.broadcast(own, 1)
        dist.all_to_all_single(own, own.flip(0))
        yield from (whole, own)
    model = DistributedDataParallel(network(torch.nn.BatchNorm1d(24)).to(device))
    for _ in range(3):
        model(torch.randn(4, 8).to(device)).square().mean().backward()
    yield from (one.grad for one in model.parameters())


dist.init_process_group("nccl")
torch.strict.Stream = torch.strict.current_stream = Stream
torch.strict.stream = contextlib.nullcontext
values = torch.ones(1000, device="strict")
strict_device.COPIES.reset()
dist.all_reduce(values)
record("streams", calls[:])
for device in "cpu", "strict":
    record(device, numbers(results(device)))
dist.barrier()
dist.all_reduce(values, dist.ReduceOp.MAX if dist.get_rank() else dist.ReduceOp.SUM)
