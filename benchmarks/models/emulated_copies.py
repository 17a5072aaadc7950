"""The time of an emulated GPU's copies to and from the host.

The variable ``BENCHMARK_COPIES`` holds the seconds per byte, and the seconds to move a training's
whole state, as in ``1e-8,0.5``. Without it, nothing is delayed.

The tensors are on the CPU, so ``install`` adds a sleep to each function that would copy from or to
a GPU. greedw queues its copies in the stream of the pass, so they postpone the pass's deadlines.
gloo has its own streams, so its copies overlap the pass.
"""

import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN

BYTE_S, STATE_S = map(float, os.environ.get("BENCHMARK_COPIES", "0,0").split(","))
THREAD = threading.local()


def copied_s():
    """Return the total time of this thread's copies."""
    return getattr(THREAD, "copied_s", 0.0)


def copy(nbytes):
    time.sleep(nbytes * BYTE_S)
    THREAD.copied_s = copied_s() + nbytes * BYTE_S


def bytes_in(value):
    tensors = filter(torch.is_tensor, tree_leaves(value))
    return sum(one.numel() * one.element_size() for one in tensors)


def charged(function, count_bytes):
    """Return a function that first copies ``count_bytes(*arguments)``."""

    @wraps(function)
    def call(*args, **kwargs):
        copy(count_bytes(*args))
        return function(*args, **kwargs)

    return call


def install():
    """Charge for checkpoints, and for greedw's gradients, results, snapshots and turns."""
    load = torch.load

    def charged_load(*args, **kwargs):
        copy(bytes_in(loaded := load(*args, **kwargs)))
        return loaded

    torch.save, torch.load = charged(torch.save, lambda saved, *_: bytes_in(saved)), charged_load
    for module, name, count_bytes in (
        ("tensor_io", "_bytes_of", bytes_in),
        ("training.reductions", "VectorSink.put", lambda _, bucket: bytes_in(bucket)),
        ("training.reductions", "split_result", lambda _, flat, *__: 4 * flat.elements),
        ("training.local_sgd", "LocalSgdTorchReplica._read_parameters", lambda _, v: v.nbytes),
        ("training.local_sgd", "LocalSgdTorchReplica._write_parameters", lambda _, v: v.nbytes),
    ):
        replace(module, name, lambda function, count=count_bytes: charged(function, count))
    replace("offloading", "claim_device", lambda _: claim_device)


def replace(module_name, name, make):
    """Replace a function of ``greedw_p2p.compute.pytorch``, also where it has been imported."""

    def patch(module):
        kind, _, attribute = name.rpartition(".")
        owners = [getattr(module, kind)] if kind else [module]
        replacement = make(function := getattr(owners[0], attribute))
        owners += (one for key, one in list(sys.modules.items()) if key.startswith("greedw"))
        for owner in owners:
            if vars(owner).get(attribute) is function:
                setattr(owner, attribute, replacement)

    after_import(f"greedw_p2p.compute.pytorch.{module_name}", patch)


def claim_device(_device):
    """Let a script and its worker take turns on the emulated GPU, as they do on a real one."""

    def move_state(on_progress):
        on_progress()
        time.sleep(STATE_S)

    DEVICE_TURN.claim("emulated GPU", SimpleNamespace(offload=move_state, restore=move_state))


def charge_all_reduces():
    """Let ``dist.all_reduce`` copy its tensor to the host and back, in the background."""
    all_reduce, stream = dist.all_reduce, ThreadPoolExecutor(1)

    def start(tensor, options, done):
        def finish(future):
            try:
                copy(bytes_in(future.value()))
                done.set_result([tensor])
            except RuntimeError as error:
                done.set_exception(error)

        copy(bytes_in(tensor))
        try:
            all_reduce(tensor, async_op=True, **options).get_future().add_done_callback(finish)
        except RuntimeError as error:
            done.set_exception(error)

    def charged_all_reduce(tensor, *, async_op=False, **options):
        stream.submit(start, tensor, options, done := torch.futures.Future())
        return SimpleNamespace(get_future=lambda: done) if async_op else done.wait()

    dist.all_reduce = charged_all_reduce
