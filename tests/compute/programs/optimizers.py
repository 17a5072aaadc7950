"""A small program with each of several ``optimizer()`` functions, and its plain training loop."""

from pathlib import Path
from typing import Any

from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.main_file import open_program

PROGRAM = """
import torch
from torch import nn, optim
from torch.optim import lr_scheduler as schedules

def model():
    layers = nn.Linear(6, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 32), nn.Linear(32, 3)
    return nn.Sequential(*layers)

def data():
    x = torch.randn(160, 6)
    samples = list(zip(x, x[:, :3].argmax(1)))
    return samples[:120], samples[120:]

def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])

class Average:
    def __init__(self, model):
        self.model, self.count = model, 0
        self.shadow = {name: p.detach().clone() for name, p in model.named_parameters()}

    def step(self):
        self.count += 1
        for name, parameter in self.model.named_parameters():
            self.shadow[name].lerp_(parameter.detach(), 1 / self.count)

    def state_dict(self):
        return {"count": self.count, "shadow": self.shadow}

    def load_state_dict(self, state):
        self.count, self.shadow = state["count"], state["shadow"]

def optimizer(model, steps):
    parameters = list(model.parameters())
"""

OPTIMIZERS = {
    "adadelta": "return optim.Adadelta(parameters)",
    "adafactor": "return optim.Adafactor(parameters)",
    "one cycle": """
    sgd = optim.SGD(parameters, 0.1, momentum=0.9)
    return sgd, schedules.OneCycleLR(sgd, 0.1, total_steps=steps)""",
    "fused with warm-up and average": """
    adamw = optim.AdamW(parameters, 0.01, fused=True)
    return [adamw, schedules.LambdaLR(adamw, lambda step: min(step / 4, 1)), Average(model)]""",
    "muon": """
    matrices, rest = ([p for p in parameters if (p.ndim == 2) == kind] for kind in (True, False))
    return optim.Muon(matrices), optim.AdamW(rest)""",
    "plateau": """
    adam = optim.Adam(parameters, 0.01)
    return adam, schedules.ReduceLROnPlateau(adam, patience=0, threshold=0.9)""",
    "sequence of schedules and AveragedModel": """
    rmsprop = optim.RMSprop(parameters, 0.003)
    first, second = schedules.LinearLR(rmsprop), schedules.MultiStepLR(rmsprop, [3, 7])
    sequence = schedules.SequentialLR(rmsprop, [first, second], [4])
    return rmsprop, sequence, optim.swa_utils.AveragedModel(model)""",
}


def source_of(body: str, *, has_batch_norm: bool = True) -> str:
    program = PROGRAM if has_batch_norm else PROGRAM.replace("nn.BatchNorm1d(32), ", "")
    return f"{program}    {body.strip()}\n"


def plain_loop(path: Path, spec: JobSpec, device: str = "cpu") -> tuple[dict[str, Any], list[Any]]:
    """Train as a user would, on the job's samples. Return the ``state_dict`` and the parts."""
    import torch  # noqa: PLC0415

    program = open_program(path)
    program.read_data()
    model = program.model(spec.seed).to(device)
    parts = program.optimizer(model, spec.rounds)
    parts = list(parts) if isinstance(parts, list | tuple) else [parts]
    plateaus = [p for p in parts if isinstance(p, torch.optim.lr_scheduler.ReduceLROnPlateau)]
    orders = EpochOrders.of_program(spec.seed, spec.samples)

    def loss_of(samples: list[Any]) -> Any:
        return program.loss(
            model, [t.to(device) for t in torch.utils.data.default_collate(samples)]
        )

    for number in range(spec.rounds):
        order = orders.at(spec.epoch_of(number), range(*spec.batch_range(number)))
        model.zero_grad()
        loss_of([program.train[index] for index in order]).backward()
        if spec.clip_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), spec.clip_norm)
        for part in parts:
            if isinstance(part, torch.optim.swa_utils.AveragedModel):
                part.update_parameters(model)
            elif part not in plateaus:
                part.step()
        if plateaus and spec.is_evaluated_after(number + 1) and number + 1 < spec.rounds:
            with torch.no_grad():
                plateaus[0].step(float(loss_of(model.eval() and program.held_out)))
            model.train()
    return {name: t.cpu().numpy() for name, t in model.state_dict().items()}, parts


def assert_same_bits(found: dict[str, Any], expected: dict[str, Any]) -> None:
    assert found.keys() == expected.keys()
    assert [n for n in expected if found[n].tobytes() != expected[n].tobytes()] == []
