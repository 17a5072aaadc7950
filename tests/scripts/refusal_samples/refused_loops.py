"""Runs a loop with each argument's features in a forked process, and prints its refusal as JSON."""

import importlib
import json
import os
import sys
import types

import torch
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.optim import lr_scheduler

from greedw_p2p.scripts.script_process.local_training import LocalTrainingDetector


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.ones(24, 2))


def refuse(error):
    print(json.dumps(f"{type(error).__name__}: {error}\n{error.hint}"), flush=True)  # noqa: T201
    os._exit(0)


def repeat(function, items):
    for number, item in enumerate(items):
        function(number, item)


library_loop = types.FunctionType(repeat.__code__, {"__name__": "skorch.net"})


def scheduler_for(sgd):
    if "plateau" in features:
        return lr_scheduler.ReduceLROnPlateau(sgd)
    if {"per_step", "per_epoch"} & features:
        parts = [lr_scheduler.LinearLR(sgd), lr_scheduler.StepLR(sgd, 1)]
        return lr_scheduler.SequentialLR(sgd, parts, [5])
    return None


def import_library_with_ddp(name):
    module = sys.modules[name] = types.ModuleType(name)
    exec("import os, torch.distributed as dist; os.getenv('WORLD_SIZE')", vars(module))  # noqa: S102


def train(*_):
    if {"spawned", "own_group"} & features:
        store = torch.distributed.HashStore()
        torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    model = torch.nn.Linear(2, 1)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    samples = Stream() if "stream" in features else torch.ones(24, 2)
    batches = torch.utils.data.DataLoader(samples, 12 if "short" in features else 2)
    decay = scheduler_for(sgd)
    scaler = torch.amp.GradScaler("cpu", enabled="amp" in features)
    if "accelerate" in features:
        model, sgd = importlib.import_module("accelerate").Accelerator().prepare(model, sgd)
    if "compiled" in features:
        model = torch.compile(model, backend="eager")

    def step(number, batch):
        with torch.autocast("cpu", enabled="amp" in features):
            loss = model(batch).sum()
        scaler.scale(loss).backward()
        if "accumulate" in features and number % 3:
            return
        if "clip" in features:
            clip_grad_norm_(model.parameters(), 0.5)
        if "clip_value" in features:
            clip_grad_value_(model.parameters(), 0.5)
        scaler.step(sgd)
        scaler.update()
        if "per_step" in features:
            decay.step()
        if "own_rate" in features:
            sgd.param_groups[0]["lr"] *= 0.9

    for _ in range(3):
        (library_loop if "framework" in features else repeat)(step, batches)
        if "per_epoch" in features:
            decay.step()


importlib.import_module("torch._dynamo")  # each case's optimizer would import it
for case in sys.argv[1:]:
    if os.fork():
        assert os.wait()[1] == 0, case
        continue
    features = set(case.split())
    LocalTrainingDetector("a.py", lambda: False, lambda _: None, refuse)
    if "logs_rank" in features:
        os.getenv("LOCAL_RANK", "0")
    if "tests_rank" in features:
        assert "RANK" not in os.environ
    if "imports_ddp" in features:
        DDP = torch.nn.parallel.DistributedDataParallel
    if "installed_ddp" in features:
        import_library_with_ddp("skorch.distributed")
    if "other_ddp" in features:
        import_library_with_ddp("tracker")
    if "spawned" in features:
        torch.multiprocessing.start_processes(train, start_method="fork")
        os._exit(0)
    library_loop(train, [0])  # as the decorators of Hydra and click do
    os._exit(1)
