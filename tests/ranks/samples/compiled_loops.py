"""Trains with ``torch.compile`` in each usual place, and records the distance to an eager run."""

import sys

import torch
import torch.distributed as dist
from own_loops import batches
from rank_cases import network, record
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel


def compiled(function):
    return torch.compile(function, backend="aot_eager")


def train(around=None, inside=None, whole_step=None, **options):
    torch.manual_seed(0)
    torch.compiler.reset()
    module = network(torch.nn.BatchNorm1d(24))
    model = DistributedDataParallel(inside(module) if inside else module, **options)
    model = around(model) if around else model
    optimizer = torch.optim.SGD(module.parameters(), 0.1)

    def step(inputs, labels):
        optimizer.zero_grad()
        (loss := cross_entropy(model(inputs), labels)).backward()
        optimizer.step()
        dist.all_reduce(loss := loss.detach(), async_op=True).wait()
        dist.barrier()
        return loss

    step = whole_step(step) if whole_step else step
    # --fastest may change the exchange after the third step.
    losses = [step(*batch) for batch in batches()[:3]]
    return torch.cat([one.flatten() for one in (*losses, *module.state_dict().values())])


def train_with_trainer(**options):
    from transformers import Trainer, TrainingArguments  # noqa: PLC0415

    class Classifier(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network()

        def forward(self, inputs, labels):
            return {"loss": cross_entropy(self.network(inputs), labels)}

    torch.manual_seed(0)
    arguments = TrainingArguments(
        "trained", max_steps=3, optim="sgd", learning_rate=0.1, save_strategy="no", report_to=[],
        **options,
    )  # fmt: skip
    pairs = (pair for batch in batches() for pair in zip(*batch, strict=True))
    data = [{"inputs": inputs, "labels": label} for inputs, label in pairs]
    Trainer(model := Classifier(), arguments, train_dataset=data).train()
    assert bool(torch._dynamo.utils.counters["stats"]["unique_graphs"]) == bool(options)
    return torch.cat([one.flatten() for one in model.parameters()])


dist.init_process_group("gloo")
if "--trainer" in sys.argv:
    eager, results = train_with_trainer(), [train_with_trainer(torch_compile_backend="aot_eager")]
else:
    eager = train()
    results = [
        train(around=compiled),
        train(around=compiled, find_unused_parameters=True),
        train(inside=compiled),
        train(whole_step=compiled),
    ]
record("distances", [(one - eager).abs().max().item() for one in results])
