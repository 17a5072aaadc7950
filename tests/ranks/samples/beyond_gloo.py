"""Runs the named cases of own_loops.py, the example, and checks that gloo would not pass."""

import multiprocessing
import runpy
import sys

import own_loops
import psutil
import torch
import torch.distributed as dist
from rank_cases import numbers, record
from torch.distributed import ReduceOp


def error_of(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except (RuntimeError, ValueError) as error:
        return str(error)
    return "no error"


def backends():
    for options in (
        {"backend": "nccl", "device_id": torch.device("cuda", 0)},
        {"backend": "cpu:gloo,cuda:nccl", "init_method": "tcp://127.0.0.1:29500"},
        {"backend": "mpi"},
    ):
        dist.init_process_group(**options)
        dist.barrier(device_ids=[0])
        dist.all_reduce(count := torch.ones(()))
        sockets = len(psutil.Process().net_connections("inet"))
        yield dist.get_backend(), count.item(), sockets
        dist.destroy_process_group()


def collective_in_a_child():
    """trl joins the group while it parses its arguments, and then trains in another process."""
    (child := multiprocessing.get_context("fork").Process(target=dist.barrier)).start()
    child.join()
    return child.exitcode


def nccl_features():
    dist.all_reduce(mean := torch.tensor([3.0 * rank]), ReduceOp.AVG)
    dist.all_reduce(scaled := torch.ones(1), dist._make_nccl_premul_sum(0.5))
    dist.all_reduce((strided := torch.ones(4))[::2])
    dist.all_gather(parts := [torch.empty(at) for at in range(size)], torch.ones(rank) * rank)
    dist.reduce_scatter(own := torch.empty(rank), parts)
    return numbers([mean, scaled, strided, *parts, own])


def refusals():
    values, other = torch.ones(size), (rank + 1) % size
    store = dist.distributed_c10d._get_default_store()
    store.set(f"key {rank}", "own")
    return {
        "own key": store.get(f"key {rank}").decode(),
        "get": error_of(store.get, f"key {other}"),
        "wait": error_of(store.wait, [f"key {other}"]),
        "add": error_of(store.add, "count", 1),
        "TCPStore": error_of(dist.TCPStore, "127.0.0.1", 29500, 1, is_master=True),
        "send": error_of(dist.send, values, other),
        "recv": error_of(dist.recv, values),
        "subgroup": error_of(dist.all_reduce, values, group=dist.new_group([0, 1])),
        "short list": error_of(dist.all_gather, [values], values),
        "short tensor": error_of(dist.all_gather_into_tensor, values, values),
    }


example, *names = sys.argv[1:]
runpy.run_path(example)
own_loops.main(names)
reported = list(backends())
dist.init_device_mesh("cpu", (int(reported[0][1]),))
rank, size = dist.get_rank(), dist.get_world_size()
record("child", collective_in_a_child())
record("backends", reported)
record("nccl_features", nccl_features())
record("refusals", refusals())
