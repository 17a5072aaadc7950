"""Runs each named case as rank 0 of two, in a forked process, and prints the outcomes as JSON.

Most cases end their run, and a run with real daemons would import PyTorch twice for each. A
replacement for the daemon's connection therefore answers as if rank 1 had the same values.
"""

import atexit
import importlib
import json
import os
import sys
import threading
import time
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
from rank_cases import network, numbers
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from greedw_cli.scripts.rank_process.distributed import channel, hooks, usage
from greedw_daemon.ranks.protocol import RankSettings
from greedw_p2p.cluster.ranks.sums import SUM_BYTES_MAX, SumKind

SETTINGS = RankSettings(b"", "run", 0, ("a", "b"))
events, open_counts, answers = [], [], threading.Event()


def report(text):
    print(json.dumps([name, text]), flush=True)  # noqa: T201


class Mirror:
    lost = ()

    def __init__(self, settings):
        self.input, self.socket = np.zeros(SUM_BYTES_MAX, np.uint8).data, self
        self.open = []

    def begin(self, kind, nbytes, label):
        events.append(label)
        self.open.append((kind, nbytes, label, np.array(self.input[:nbytes])))
        open_counts.append(len(self.open))

    def finish(self, timeout_s):
        if not answers.wait(timeout_s):
            raise TimeoutError
        kind, nbytes, label, total = self.open.pop(0)
        if kind == SumKind.FLOAT32:
            total.view(np.float32)[:] *= 2 - len(self.lost)
        elif label.startswith("all_") and not self.lost:
            total[nbytes // 2 :] = total[: nbytes // 2]
        return total.data, self.lost

    def notify(self, text):
        report(f"note: {text}")

    def refuse(self, text, hint):
        report(f"refused: {text}")
        if name.startswith("no_group"):
            report(hint)
        os._exit(0)

    def close(self, *_):
        pass

    shutdown = close


def fit(model, steps, optimizer=None, after_backward=lambda loss: None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.001)

    def closure():
        optimizer.zero_grad()
        (loss := model(torch.ones(1, 8)).square().sum()).backward()
        after_backward(loss.detach())

    for _ in range(steps):
        optimizer.step(closure)


def no_group():
    fit(network(), 30)


def update_by_hand(model, steps):
    for _ in range(steps):
        model.zero_grad()
        model(torch.ones(1, 8)).sum().backward()
        for parameter in model.parameters():
            parameter.data -= 0.001 * parameter.grad


def no_group_or_optimizer():
    update_by_hand(network(), 30)


def local_sgd_without_optimizer():
    update_by_hand(model := network(), 50)
    for parameter in model.parameters():
        dist.all_reduce(parameter, dist.ReduceOp.AVG)


def only_metrics():
    fit(network(), 2000, after_backward=dist.all_reduce)


def bypassed_ddp():
    fit(DistributedDataParallel(network()).module, 5)


def warm_up_and_probe():
    update_by_hand(model := network(), 20)
    fit(model, 20)
    fit(model, 20)
    dist.init_process_group("gloo")
    assert sys.getprofile() is None
    fit(DistributedDataParallel(network()), 2)
    fit(network(), 30)


def own_gradient_exchange():
    model = network()
    fit(model, 30, None, lambda _: [dist.all_reduce(one.grad) for one in model.parameters()])


def own_local_sgd():
    fit(model := network(), 50)
    for parameter in model.parameters():
        dist.all_reduce(parameter, dist.ReduceOp.AVG)


def optimized_inputs():
    noise = torch.zeros(8, requires_grad=True)
    fit(noise.add, 30, torch.optim.SGD([noise], 0.1))


def equal_samples():
    fit(DistributedDataParallel(torch.nn.Linear(8, 500)), 2)


def scaled_loss():
    model, scaler = DistributedDataParallel(network()), torch.amp.GradScaler("cpu")
    for _ in range(2):
        scaler.scale(model(torch.ones(8)).sum()).backward()
    report(", ".join(one.partition("(")[0] for one in events if "all_reduce" in one))


def sampler_with_local_rank():
    torch.utils.data.DistributedSampler(range(8), 2, 1)
    report("accepted")
    torch.utils.data.DistributedSampler(range(8), 2, 0)


def spawned():
    dist.init_process_group("gloo", rank=0, world_size=4)


def unsupported_call():
    dist.send(torch.ones(1), 1)


def unknown_release():
    del dist.distributed_c10d._new_process_group_helper
    hooks.install(SETTINGS, print, print)


def launcher_as_library():
    importlib.import_module("torch.distributed.run").main(
        ["--nproc-per-node=4", "--no-python", "echo", json.dumps([name, "started"])]
    )


def failure_under_a_launcher():
    try:
        importlib.import_module("torch.distributed.run").main(["--no-python", "sh", "-c", "exit 7"])
    except SystemExit as error:
        report(f"exit {error.code}")


def lost_with_ddp():
    fit(model := DistributedDataParallel(network()), 2)
    Mirror.lost = (1,)
    fit(model, 2)
    dist.all_reduce(total := torch.tensor(3.0))
    dist.all_reduce(mean := torch.tensor(3.0), dist.ReduceOp.AVG)
    dist.all_reduce(count := torch.tensor(4))
    report(str(numbers([total, mean, count])))
    dist.broadcast(total, 1)


def lost_before_all_to_all():
    DistributedDataParallel(network())
    Mirror.lost = (1,)
    dist.all_to_all_single(torch.ones(2), torch.ones(2))


def lost_without_ddp():
    Mirror.lost = (1,)
    dist.barrier()


def lost_with_zero():
    model = DistributedDataParallel(network())
    fit(model, 1, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD))
    lost_without_ddp()


def lost_before_reduce_scatter():
    DistributedDataParallel(network())
    Mirror.lost = (1,)
    dist.reduce_scatter_tensor(torch.ones(1), torch.ones(2))


def lost_with_gathered_weights():
    model = DistributedDataParallel(network())
    dist.all_gather(halves := list(model.module[0].weight.data.chunk(2)), halves[0])
    lost_without_ddp()


def lost_with_own_head():
    fit(torch.nn.Sequential(DistributedDataParallel(network()), torch.nn.Linear(2, 2)), 1)
    lost_without_ddp()


def timeout():
    fit(model := DistributedDataParallel(network()), 2)
    answers.clear()
    group = dist.new_group(timeout=timedelta(milliseconds=10))
    work = dist.all_reduce(torch.ones(2), group=group, async_op=True)
    for wait in work.wait, work.get_future().wait, model(torch.ones(8)).sum().backward:
        try:
            wait()
        except RuntimeError as error:
            report(str(error).splitlines()[0])


def overlap():
    """The sums finish only after the backward pass has reached the first layer."""
    group = dist.new_group(timeout=timedelta(seconds=30))
    fit(model := DistributedDataParallel(network(), process_group=group, bucket_cap_mb=1e-5), 2)
    events.clear()
    answers.clear()
    model.module[0].weight.register_hook(lambda _: answers.set())
    fit(model, 1)
    report(f"{events.count('before')} buckets")


def busy_time():
    """Each step computes for 100 us while its sums are open, and then waits 1,000 us for them."""
    fit(model := DistributedDataParallel(network(), bucket_cap_mb=1e-5), 2)
    clock, waits_for, found = [time.monotonic_ns() // 1000], usage.UsageMeter.waits_for, []
    usage.monotonic_us = channel.monotonic_us = lambda: clock[0]

    def advance(by_us):
        clock[0] += by_us

    def wait(meter, work):
        waits_for(meter, work)
        found.append(meter.usage.busy_us)
        advance(1000)
        answers.set()

    usage.UsageMeter.waits_for = wait
    model.register_forward_hook(lambda *_: answers.clear())
    model.module[0].weight.register_hook(lambda _: advance(100))
    fit(model, 4)
    report(f"{np.diff(found[1:]).tolist()} us")


def queue_sums(tensors, callback=None):
    """Report the most sums in flight, and the results. All are queued behind a barrier."""
    answers.clear()
    first = dist.barrier(async_op=True)
    if callback:
        first.get_future().then(callback)
    handles = [dist.all_reduce(one, async_op=True) for one in tensors]
    answers.set()
    assert all(one.wait() for one in handles)
    report(f"{max(open_counts)} open: {[one[-1].item() for one in tensors]}")


def separate_tensors():
    queue_sums(list(torch.arange(3.0).view(3, 1)))


def shared_memory():
    queue_sums([whole := torch.ones(2), whole[1:]])


def with_callback():
    queue_sums(list(torch.arange(3.0).view(3, 1)), lambda _: None)


def late_callback():
    """The second sum is open when the first one gets a callback with a further collective."""
    begin, tensors, handles, futures = Mirror.begin, list(torch.ones(2, 1)), [], []

    def begin_and_chain(*arguments):
        begin(*arguments)
        if open_counts[-1] == 2:
            futures.append(handles[0].get_future().then(lambda _: dist.all_reduce(torch.ones(1))))

    Mirror.begin = begin_and_chain
    answers.clear()
    dist.barrier(async_op=True)
    handles += [dist.all_reduce(one, async_op=True) for one in tensors]
    answers.set()
    handles[1].wait()
    futures[0].wait()


def large_tensor():
    queue_sums([torch.ones(SUM_BYTES_MAX // 4 + 1)])


def half_precision():
    sizes, begin = [], Mirror.begin
    Mirror.begin = lambda *words: (sizes.append(words[2]), begin(*words))
    dist.broadcast(values := torch.ones(1000, dtype=torch.bfloat16), 0)
    dist.all_gather_into_tensor(values.new_empty(2000), values)
    report(f"{sizes} bytes")


def callbacks():
    events.clear()
    dist.barrier(dist.new_group([0]))
    dist.broadcast(torch.empty(SUM_BYTES_MAX + 1, dtype=torch.int8), 0)
    report(", ".join(event.partition("(")[0] for event in events))


importlib.import_module("torch._dynamo")  # each case's optimizer would import it
channel.SumConnection = channel.RankConnection = hooks.RankConnection = Mirror
os.environ["RANK"] = "0"
answers.set()
for name in sys.argv[1:]:
    if os.fork():
        assert os.wait()[1] == 0, name
        continue
    atexit._clear()
    if name == "sampler_with_local_rank":
        SETTINGS, os.environ["RANK"] = RankSettings(b"", "run", 1, ("a", "b")), "1"
    hooks.install(SETTINGS, lambda: events.append("before"), lambda: events.append("after"))
    if name not in {"no_group", "no_group_or_optimizer", "warm_up_and_probe", "spawned"}:
        dist.init_process_group("nccl")
    try:
        globals()[name]()
    except RuntimeError as error:
        sys.last_value = error
        report(f"raised: {error}")
    atexit._run_exitfuncs()
    os._exit(0)
