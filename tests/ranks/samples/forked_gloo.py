"""Runs commands as three ranks with gloo, as torchrun would, but imports their packages once.

Arguments: the modules to import, separated by commas, and the commands.
"""

import importlib
import multiprocessing
import os
import runpy
import sys

import torch.distributed as dist


def run(rank, command):
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank))
    sys.argv = command.split()
    store = dist.FileStore(f"{sys.argv[0]}.store", 3)  # a fixed port could be in use
    dist.distributed_c10d.rendezvous = lambda *_, **__: iter([(store, rank, 3)])
    runpy.run_path(sys.argv[0], run_name="__main__")


os.environ.update(WORLD_SIZE="3", LOCAL_RANK="0", TORCHELASTIC_RUN_ID="gloo")
os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
for module in sys.argv[1].split(","):
    importlib.import_module(module)
for command in sys.argv[2:]:
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=run, args=(rank, command), daemon=True) for rank in range(3)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
        assert process.exitcode == 0
