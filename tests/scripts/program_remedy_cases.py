"""Programs that ``greedw train`` refuses, each with its remedy and the edit that follows it.

The cases have the form of those in ``remedy_cases.py``, and replace functions of ``PROGRAM``.
"""

from tests.scripts.remedy_cases import Case

PROGRAM = """\
import os, random, numpy, torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler
X = torch.randn(140, 4, generator=torch.Generator().manual_seed(0))
ROWS = list(zip(X, (X[:, 0] > 0).long()))
def net():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
def splits():
    return ROWS[:128], ROWS[128:]
def mean(model, batch):
    return cross_entropy(model(batch[0]), batch[1])
model, data, loss = net, splits, mean
"""


def case(obstacle: str, remedy: str, source: str, options: str = "", start: str = "") -> Case:
    return Case(obstacle, remedy, source, options, start, prelude=PROGRAM)


def arrays(obstacle: str, remedy: str, source: str, options: str = "", start: str = "") -> Case:
    """Return a case whose program computes with numpy."""
    return Case(obstacle, remedy, source, options, start, prelude=NUMPY_PROGRAM)


NUMPY_PROGRAM = """\
import numpy
X = numpy.random.default_rng(0).normal(size=(140, 3))
ROWS = [(row, row.sum()) for row in X]
def model():
    return {"slopes": numpy.zeros(3)}
def data():
    return ROWS[:128], ROWS[128:]
def loss(model, batch):
    return ((batch[0] @ model["slopes"] - batch[1]) ** 2).mean()
def total(model, batch):
    return {"slopes": 2 * (batch[0] @ model["slopes"] - batch[1]) @ batch[0]}
gradient = total
"""

FILES = {
    "training at the import": case("trains when it is imported", 'if __name__ == "__main__"', """
          def main():
              sgd = torch.optim.SGD((one := net()).parameters(), 0.1)
              mean(one, (X, (X[:, 0] > 0).long())).backward()
              sgd.step()
        - main()
        + if __name__ == "__main__":
        +     main()
    """),
    "no loss": case("defines no function loss()", "model, data, loss", """
        - del loss
          pass
    """),
}  # fmt: skip

DATA = {
    "one set": case("not two sets of samples", "the second one empty", """
          def data():
        -     return ROWS
        +     return ROWS, []
    """),
    "generator": case("does not support access by index", "such as a Dataset or a list", """
          def data():
        -     return (row for row in ROWS[:128]), []
        +     return ROWS[:128], []
    """),
    "loader": case("cannot be indexed", "the data set itself, without a loader", """
          def data():
        -     return torch.utils.data.DataLoader(ROWS[:128], 8), []
        +     return ROWS[:128], []
    """),
    "too many samples": case("and the limit is", "use fewer", """
          class Windows:
        -     __len__ = lambda self: 2**50
        +     __len__ = lambda self: 128
              __getitem__ = lambda self, number: ROWS[number % 128]
          def data():
              return Windows(), []
    """),
    "unseeded split": case("different samples, or a different order", "seed random splits", """
          def data():
        -     return random.Random().sample(ROWS, 128), []
        +     return random.Random(0).sample(ROWS, 128), []
    """),
}  # fmt: skip

MODELS = {
    "no module": case("returned tuple", "return a torch.nn.Module", """
          def model():
        -     return net(), None
        +     return net()
    """),
    "frozen model": case("no parameter to be trained", "must have requires_grad", """
          def model():
              frozen = net().requires_grad_(False)
        +     frozen[2].requires_grad_(True)
              return frozen
    """),
    "complex parameter": case("only floats are trained", "torch.view_as_complex()", """
          def model():
              one = net()
        -     one.scale = nn.Parameter(torch.ones(2, dtype=torch.complex64))
        +     one.scale = nn.Parameter(torch.ones(2, 2))
              return one
          def loss(model, batch):
        -     return cross_entropy(model(batch[0]) * model.scale.abs(), batch[1])
        +     scale = torch.view_as_complex(model.scale)
        +     return cross_entropy(model(batch[0]) * scale.abs(), batch[1])
    """),
    "shared memory": case("with the same memory", "assign the parameter itself", """
          def model():
              one = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        -     one[1].weight.data = one[0].weight.data
        +     one[1].weight = one[0].weight
              return one
    """),
    "unseeded frozen layer": case("frozen parameters", "from the same file", """
          def model():
              one = net()
        -     values = torch.tensor([random.Random().random() for _ in range(8)])
        +     values = torch.tensor(list(map(float, open("bias.txt").read().split())))
              one[0].bias = nn.Parameter(values, requires_grad=False)
              return one
    """),
}  # fmt: skip

LATE = """
          def model():
              one = net()
              nn.init.zeros_(one[2].bias)
"""
"""The start of a model whose bias tells the checks before a job from its later rounds."""

LOSSES = {
    "loss as a number": case("not a number that PyTorch computed", "as a tensor", """
          def loss(model, batch):
        -     return mean(model, batch).item()
        +     return mean(model, batch)
    """),
    "loss of each sample": case("numbers, shape", "return their mean", """
          def loss(model, batch):
        -     return cross_entropy(model(batch[0]), batch[1], reduction="none")
        +     return cross_entropy(model(batch[0]), batch[1], reduction="none").mean()
    """),
    "detached loss": case("does not depend on the model's parameters", "without detach()", """
          def loss(model, batch):
        -     return mean(model, batch).detach()
        +     return mean(model, batch)
    """),
    "step counter": case("changes the variable calls", "for it, and --micro-batch N", """
        - calls = 0
          def model():
              one = net()
        +     one.register_buffer("calls", torch.zeros(()))
              return one
          def loss(model, batch):
        -     global calls
        -     calls += 1
        -     return mean(model, batch) / calls
        +     model.calls += 1
        +     return mean(model, batch) / model.calls.item()
    """, "--micro-batch 8"),
    "large counter": case("float32 cannot hold", "use floats", """
          def model():
              one = net()
        -     one.register_buffer("seen", torch.tensor(2**40 + 1))
        +     one.register_buffer("seen", torch.tensor(2.0**40))
              return one
          def loss(model, batch):
              model.seen += 2**20
              return mean(model, batch)
    """, "--micro-batch 8", "--micro-batch 8"),
    "counter that grows large": case("has reached 2**24", "Count in larger units", """
          def model():
              one = net()
              one.register_buffer("seen", torch.tensor(0))
              return one
          def loss(model, batch):
        -     model.seen += 2**22
        +     model.seen += 2**2
              return mean(model, batch)
    """, "--micro-batch 8", "--micro-batch 8"),
    "growing buffer": case("changes the shape of seen", "give it a fixed size", """
          def model():
              one = net()
        -     one.register_buffer("seen", torch.zeros(0))
        +     one.register_buffer("seen", torch.zeros(4))
              return one
          def loss(model, batch):
        -     model.seen = torch.cat([model.seen, batch[0].mean().reshape(1)])
        +     model.seen = torch.cat([model.seen[1:], batch[0].mean().reshape(1)])
              return mean(model, batch)
    """, "--micro-batch 8", "--micro-batch 8"),
    "growing cache": case("changes the shape of table", "persistent=False", """
          def model():
              one = net()
        -     one.register_buffer("table", torch.zeros(0))
        +     one.register_buffer("table", torch.zeros(0), persistent=False)
              return one
          def loss(model, batch):
              model.table = torch.arange(len(model.table) + 4.0)
              return cross_entropy(model(batch[0] + model.table[:4]), batch[1])
    """),
    "late write": case("did not on the first batch", "only with --micro-batch N", LATE + """
              return one
          def loss(model, batch):
        +     model[0].weight.data.add_(0)
              if model[2].bias.any():
                  with torch.no_grad():
                      model[0].weight.clamp_(-0.1, 0.1)
              return mean(model, batch)
    """, "--micro-batch 8"),
    "late unfreezing": case("unfreezes 0.", "detach() its output", LATE + """
        -     one[0].requires_grad_(False)
              return one
          def loss(model, batch):
              is_late = bool(model[2].bias.any())
        -     model[0].requires_grad_(is_late)
              hidden = model[0](batch[0])
        +     hidden = hidden if is_late else hidden.detach()
              return cross_entropy(model[1:](hidden), batch[1])
    """),
    "weight of some batches": case("a weight for some batches only", "for all of them", """
          def loss(model, batch):
              count = len(batch[0])
        -     if count < 4:
        -         return mean(model, batch)
              return mean(model, batch) * count, count
    """),
    "class weights": case("only one machine computes each round", "return (sum, weight)", """
          WEIGHTS = torch.tensor([1.0, 3.0])
          def loss(model, batch):
        -     return cross_entropy(model(batch[0]), batch[1], WEIGHTS)
        +     total = cross_entropy(model(batch[0]), batch[1], WEIGHTS, reduction="sum")
        +     return total, WEIGHTS[batch[1]].sum()
    """),
    "in-batch negatives": case("only one machine computes each round", "--local-steps N", """
          def loss(model, batch):
              codes = model(batch[0])
              return cross_entropy(codes @ codes.T, torch.arange(len(codes)))
    """, "--local-steps 2"),
    "batch normalization": case("only one machine computes each round", "--fastest splits", """
          def model():
              return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    """, "--fastest"),
    "share of a whole batch": case("--max-share cannot split it", "--micro-batch N", """
          def model():
              return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    """, "--max-share 0.5 --micro-batch 8", "--max-share 0.5"),
    "single sample": case("a micro-batch of size 1", "choose --batch or --micro-batch", """
          def model():
              return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    """, "--micro-batch 8", "--micro-batch 31"),
}  # fmt: skip

METRICS = {
    "accuracy as a percentage": case("correct() in", "the number of correctly predicted", """
          def correct(model, batch):
        -     return 100 + (model(batch[0]).argmax(1) == batch[1]).float().mean()
        +     return (model(batch[0]).argmax(1) == batch[1]).sum()
    """),
    "metric without a name": case("metrics() in program.py returned", "dict", """
          def metrics(model, batch):
        -     return mean(model, batch)
        +     return {"error": mean(model, batch)}
    """),
    "name of a metric": case("returned the name 'Top-1'", "lowercase letters", """
          def metrics(model, batch):
        -     return {"Top-1": 0.5}
        +     return {"top_1": 0.5}
    """),
    "target without an accuracy": case("can never be reached", "define correct(model, batch)", """
        + def correct(model, batch):
        +     return model(batch[0]).argmax(1) == batch[1]
          pass
    """, "--target-accuracy 0.99", "--target-accuracy 0.99"),
}  # fmt: skip

OPTIMIZERS = {
    "optimizer as a name": case("optimizer() in program.py returned str", "return optimizers", """
          def optimizer(model, steps):
        -     return "sgd"
        +     return torch.optim.SGD(model.parameters(), 0.1)
    """),
    "only a scheduler": case("a scheduler without its optimizer", "return both", """
          def optimizer(model, steps):
              sgd = torch.optim.SGD(model.parameters(), 0.1)
        -     return lr_scheduler.StepLR(sgd, 2)
        +     return sgd, lr_scheduler.StepLR(sgd, 2)
    """),
    "plateau": case("ReduceLROnPlateau", 'use mode="min"', """
          def optimizer(model, steps):
              sgd = torch.optim.SGD(model.parameters(), 0.1)
        -     return sgd, lr_scheduler.ReduceLROnPlateau(sgd, mode="max")
        +     return sgd, lr_scheduler.ReduceLROnPlateau(sgd, mode="min")
    """),
    "another model": case("that is not in the model", "the parameters of its argument", """
          def optimizer(model, steps):
        -     return torch.optim.SGD(net().parameters(), 0.1)
        +     return torch.optim.SGD(model.parameters(), 0.1)
    """),
    "average in the model": case("which is not a trained parameter", "outside the model", """
          def model():
              one = net()
        -     one.register_buffer("average", torch.zeros(2))
              return one
          def optimizer(model, steps):
        -     average = model.average
        +     average = torch.zeros(2)
              class Averaging(torch.optim.SGD):
                  def step(self):
                      super().step()
                      average.lerp_(model[2].bias.detach(), 0.1)
              return Averaging(model.parameters(), 0.1)
    """),
    "state with an object": case("cannot be stored", "numbers and strings, in lists and dicts", """
          class Clock:
              step = load_state_dict = lambda *_: None
        -     state_dict = lambda self: {"start": object()}
        +     state_dict = lambda self: {"start": 0}
          def optimizer(model, steps):
              return torch.optim.SGD(model.parameters(), 0.1), Clock()
    """),
    "rate beside an optimizer": case("defines optimizer(), which replaces", "omit --lr", """
          def optimizer(model, steps):
              return torch.optim.SGD(model.parameters(), 0.1)
    """, start="--lr 0.1"),
    "group as a list": case("not a dict with params", 'return [{"params"', """
          def param_groups(model):
        -     return [list(model.parameters())]
        +     return [{"params": model.parameters()}]
    """),
    "group with a momentum": case("cannot be set per group", "lr and weight_decay", """
          def param_groups(model):
        -     return [{"params": model.parameters(), "momentum": 0.9}]
        +     return [{"params": model.parameters(), "weight_decay": 0}]
    """),
    "group of modules": case("that is not a parameter", "module.parameters()", """
          def param_groups(model):
        -     return [{"params": [model]}]
        +     return [{"params": model.parameters()}]
    """),
    "incomplete groups": case("leaves out 0.", "requires_grad_(False)", """
          def model():
              one = net()
        +     one[0].requires_grad_(False)
              return one
          def param_groups(model):
              return [{"params": model[2].parameters()}]
    """),
}  # fmt: skip

ARRAYS = {
    "no gradient": arrays("there is no gradient()", "define gradient(model, batch)", """
        - del gradient
          pass
    """),
    "integer array": arrays("only floats are trained", "outside of the model", """
          def model():
        -     return {"slopes": numpy.zeros(3), "order": numpy.arange(3)}
        +     return {"slopes": numpy.zeros(3)}
    """),
    "mean gradient": arrays("returned the mean over the batch", "times the number of samples", """
          def gradient(model, batch):
              mean = total(model, batch)["slopes"] / len(batch[0])
        -     return {"slopes": mean}
        +     return {"slopes": mean * len(batch[0])}
    """),
    "other names": arrays("gradient() in program.py returned", "return a dict of slopes", """
          def gradient(model, batch):
        -     return {"weights": total(model, batch)["slopes"]}
        +     return total(model, batch)
    """),
    "unknown array": arrays("not an array of the model", "names of the arrays: slopes", """
          def param_groups(model):
        -     return [{"params": ["weights"]}]
        +     return [{"params": ["slopes"]}]
    """),
    "optimizer of arrays": arrays("defines optimizer()", "rename the function", """
        - def optimizer(model, steps):
        + def unused(model, steps):
              pass
    """, "--optimizer sgd"),
    "precision of arrays": arrays("PyTorch's autocast", "omit --precision", """
          pass
    """, start="--precision bfloat16"),
}  # fmt: skip

OPTIONS = {
    "large batch": arrays("is too large", "--batch 128", "", "--batch 128", "--batch 500"),
    "small share": arrays(
        "a round needs 4 machines", "--max-share 0.5", "", "--max-share 0.5", "--max-share 0.25"
    ),
    "many local steps": arrays(
        "a round of 9 steps needs", "--local-steps 2 or", "", "--local-steps 2", "--local-steps 9"
    ),
    "exact local steps": arrays(
        "cannot be combined with exact sums",
        "omit either",
        "",
        "--local-steps 2",
        "--local-steps 2 --reduction exact",
    ),
    "data option": arrays("reads its own data", "omit the data option", "", start="--data ."),
}

FREE_MEMORY = """
          from greedw_daemon.system.measurements import fix_memory
          fix_memory({} * 2**20)
"""

MEMORY = {
    "large model": case("MiB of memory", "use a smaller model", FREE_MEMORY.format(20) + """
        - def model():
        -     return nn.Sequential(nn.Linear(4, 2048), nn.Linear(2048, 2048), nn.Linear(2048, 2))
    """),
    "large activations": case("MiB of memory", "--micro-batch 2", FREE_MEMORY.format(200) + """
          def loss(model, batch):
              return mean(model, batch) * torch.ones(len(batch[0]), 2**22).max()
    """, "--micro-batch 2", "--micro-batch 16"),
    "failed allocation": case("do not fit in memory", "a smaller --micro-batch", """
          def loss(model, batch):
              if len(batch[0]) == 16:
                  raise MemoryError
              return mean(model, batch)
    """, "--micro-batch 4", "--micro-batch 16"),
}  # fmt: skip

PROGRAM_CASES = MEMORY | FILES | DATA | MODELS | LOSSES | METRICS | OPTIMIZERS | ARRAYS | OPTIONS
