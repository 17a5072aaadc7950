"""Small PyTorch programs composed of features, and a plain reference training loop."""

import random
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from greedw_p2p.data.permutation import epoch_permutation
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import LossKind
from greedw_p2p.description.spec import JobSpec


@dataclass(frozen=True)
class Feature:
    """Source lines for the module level, constructor, forward pass, loss and groups."""

    top: str = ""
    init: str = ""
    forward: str = ""
    loss: str = ""
    groups: str = ""


FEATURES = {
    "frozen part in evaluation mode": Feature(
        init="""
        self.backbone = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.5))
        self.backbone.requires_grad_(False).eval()""",
        forward="h = h + self.backbone(x)",
    ),
    "train() is overridden": Feature(
        top="""
        class Fixed(nn.BatchNorm1d):
            def train(self, mode=True):
                return super().train(False)""",
        init="self.fixed = Fixed(6)",
        forward="h = self.fixed(h)",
    ),
    "teacher written through data": Feature(
        init="self.teacher = copy.deepcopy(self.first).requires_grad_(False)",
        forward="""
        if self.training:
            for slow, fast in zip(self.teacher.parameters(), self.first.parameters()):
                slow.data = 0.7 * slow.data + 0.3 * fast.data
        h = h + self.teacher(x)""",
    ),
    "teacher outside the model": Feature(
        top="TEACHER = nn.Linear(6, 6).requires_grad_(False)",
        forward="""
        if self.training:
            TEACHER.weight.data.lerp_(self.first.weight.data, 0.3)
        h = h + TEACHER(x)""",
    ),
    "moving average of the weights": Feature(
        init="self.register_buffer('average', self.last.weight.detach().clone())",
        forward="if self.training: self.average.lerp_(self.last.weight.detach(), 0.2)",
    ),
    "moving average in a helper object": Feature(
        top="""
        class Average:
            def __init__(self, net):
                self.shadow = {name: p.detach().clone() for name, p in net.named_parameters()}
            def update(self, net):
                for name, p in net.named_parameters():
                    self.shadow[name] = self.shadow[name].lerp(p.detach(), 0.3)""",
        init="self.helper = Average(self.first)",
        forward="""
        if self.training: self.helper.update(self.first)
        h = h + x @ self.helper.shadow['weight']""",
    ),
    "maximum in a plain attribute": Feature(
        init="self.most, self.last_seen = torch.ones(()), None",
        forward="""
        if self.training: self.most = torch.maximum(self.most, x.detach().max())
        h, self.last_seen = h * 2 / self.most, h.detach()""",
    ),
    "term between samples that starts late": Feature(
        forward="if self.steps > 2: h = h + h.roll(1, 0) * h"
    ),
    "loss that changes its batch": Feature(loss="x /= 2"),
    "centre that is not persistent": Feature(
        init="self.register_buffer('centre', torch.zeros(6), persistent=False)",
        forward="""
        seen = self.centre
        if self.training: self.centre = 0.8 * self.centre + 0.2 * x.detach().mean(0)
        h = h - seen""",
    ),
    "mask with infinities": Feature(
        init="self.register_buffer('mask', torch.tensor([0, 0, 0, 0, 0, -math.inf]))",
        forward="h = h + (h + self.mask).softmax(1)",
    ),
    "minimum that begins at infinity": Feature(
        init="self.register_buffer('least', torch.full((3,), math.inf))",
        forward="""
        if self.training:
            self.least[:2] = torch.minimum(self.least[:2], x.detach()[:, :2].amin(0))
            if self.steps >= 2: self.least[2] = min(self.least[2], x.detach().relu().min())""",
    ),
    "initialised from the first batch": Feature(
        init="""
        self.shift = nn.Parameter(torch.zeros(6))
        self.register_buffer('is_ready', torch.tensor(False))""",
        forward="""
        if not self.is_ready:
            self.shift.data.copy_(-h.mean(0))
            self.is_ready.fill_(True)
        h = h + self.shift""",
    ),
    "initialised behind a Python flag": Feature(
        init="self.gain, self.has_gain = nn.Parameter(torch.ones(6)), False",
        forward="""
        if not self.has_gain:
            self.gain.data, self.has_gain = 1 / (1 + h.detach().std(0)), True
        h = h * self.gain""",
    ),
    "clamped parameters": Feature(
        loss="if model.training: model.last.weight.data.clamp_(-0.35, 0.35)"
    ),
    "target network that follows every third step": Feature(
        init="self.target = copy.deepcopy(self.first).requires_grad_(False)",
        forward="""
        if self.training and self.steps % 3 == 0:
            self.target.load_state_dict(self.first.state_dict())
        h = h + 0.5 * self.target(x)""",
    ),
    "parameter that is first used late": Feature(
        init="self.late = nn.Linear(6, 6)", forward="if self.steps > 3: h = h + self.late(x)"
    ),
    "count of samples": Feature(
        init="self.register_buffer('seen', torch.tensor(0))",
        forward="if self.training: self.seen += len(x)",
    ),
    "spectral normalisation": Feature(
        init="self.spectral = nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6))",
        forward="h = h + self.spectral(x)",
    ),
    "buffer written in the backward pass": Feature(
        init="self.register_buffer('pull', torch.zeros(6))",
        forward="""
        if self.training:
            def pull(_):
                self.pull.lerp_(self.first.bias.detach(), 0.5)
            h.register_hook(pull)""",
    ),
    "gradient clipped by a hook": Feature(
        init="self.first.weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))"
    ),
    "zero_grad() after an inner backward pass": Feature(
        loss="""
        if model.training:
            probe = x.detach().clone().requires_grad_()
            model.last(model.first(probe)).square().sum().backward()
            model.zero_grad()
            x = x + 0.01 * probe.grad.tanh()"""
    ),
    "second backward pass that counts": Feature(
        loss="if model.training: (0.1 * model.first(x.detach()).square().mean()).backward()"
    ),
    "parameters of the loss": Feature(
        top="OFFSET = nn.Linear(6, 6)",
        loss="x = x + 0.1 * OFFSET(x)",
        groups="{'params': OFFSET.parameters(), 'lr': 0.02}",
    ),
    "batch normalisation": Feature(
        init="self.norm = nn.BatchNorm1d(6)", forward="h = self.norm(h)"
    ),
}

READ_ONLY_FEATURES = {
    "teacher": Feature(
        top="TABLE = READ_ONLY({'teacher': nn.Linear(6, 6).requires_grad_(False)})",
        forward="""
        if self.training:
            TABLE['teacher'].weight.data.lerp_(self.first.weight.data, 0.3)
        h = h + TABLE['teacher'](x)""",
    ),
    "center": Feature(
        init="self.table = READ_ONLY({'center': torch.zeros(6)})",
        forward="""
        h = h - self.table['center']
        if self.training: self.table['center'].lerp_(x.detach().mean(0), 0.2)""",
    ),
}
"""Features whose state is in a mapping of the class ``READ_ONLY``."""

LOSSES = {
    "mean": "return cross_entropy(out, y)",
    "sum": "return cross_entropy(out, y, reduction='sum') / 16",
    "sum and weight": """
        weights = 1.0 + 20 * (y == 0)
        return (cross_entropy(out, y, reduction='none') * weights).sum(), weights.sum()""",
    "loss and accuracy": "return cross_entropy(out, y), (out.argmax(1) == y).float().mean()",
    "class weights": "return cross_entropy(out, y, weight=torch.tensor([1.0, 5.0, 0.2]))",
    "ignored labels": "return cross_entropy(out, y, ignore_index=1)",
    "in-batch negatives": "return cross_entropy(out @ x[:, :3].T, torch.arange(len(x)))",
}

_PROGRAM = """
import copy, math
import torch
from torch import nn
from torch.nn.functional import cross_entropy
{top}

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 3)
        self.register_buffer('steps', torch.tensor(0))
{init}

    def forward(self, x):
        if self.training: self.steps += 1
        h = self.first(x).tanh()
{forward}
        return self.last(h)

def model():
    return Net()

def data():
    x = torch.randn(64, 6, generator=torch.Generator().manual_seed(3))
    samples = list(zip(x, x[:, :3].argmax(1)))
    return samples[:48], samples[48:]

def param_groups(model):
    return [{{'params': model.parameters()}}, {groups}]

def loss(model, batch):
    x, y = batch
{loss}
    out = model(x)
{result}
"""


def source_of(features: list[str], loss: str) -> str:
    def lines(texts: list[str], depth: int) -> str:
        return "\n".join(textwrap.indent(textwrap.dedent(text), " " * depth) for text in texts)

    chosen = [(FEATURES | READ_ONLY_FEATURES)[name] for name in features]
    return _PROGRAM.format(
        top=lines([feature.top for feature in chosen], 0),
        init=lines([feature.init for feature in chosen], 8),
        forward=lines([feature.forward for feature in chosen], 8),
        groups=", ".join(feature.groups for feature in chosen if feature.groups),
        loss=lines([feature.loss for feature in chosen], 4),
        result=lines([LOSSES[loss]], 4),
    )


def random_program(seed: int) -> tuple[list[str], str]:
    """Return the features and the loss that a seed selects."""
    draws = random.Random(seed)  # noqa: S311
    features = draws.sample(sorted(FEATURES), draws.randint(2, 4))
    return features, draws.choice(["mean"] * 3 + sorted(LOSSES))


@dataclass
class PlainResult:
    arrays: dict[str, Any]
    losses: list[float]
    held_out_loss: float


def plain_loop(path: Path, spec: JobSpec, loss: str) -> PlainResult:
    """Train a program in plain PyTorch on whole batches, in greedw's sample order."""
    import runpy  # noqa: PLC0415

    import torch  # noqa: PLC0415

    torch.manual_seed(0)
    program = runpy.run_path(str(path))
    train, held_out = program["data"]()
    torch.manual_seed(spec.seed)
    model = program["model"]()
    if hasattr(model, "fixed"):
        model.fixed.train()
    groups, rate = program["param_groups"](model), spec.rule.learning_rate
    if spec.rule.optimizer.kind is OptimizerKind.ADAMW:
        optimizer = torch.optim.AdamW(groups, rate, eps=spec.rule.optimizer.epsilon)
    else:
        optimizer = torch.optim.SGD(groups, rate, spec.rule.momentum)

    is_per_sample = (
        spec.program.findings.loss is LossKind.SUM
    )  # greedw reports a summed loss per sample

    def value_of(samples: list[Any]) -> tuple[Any, float]:
        found = program["loss"](model, torch.utils.data.default_collate(samples))
        if isinstance(found, tuple):
            found = found[0] / found[1] if loss == "sum and weight" else found[0]
        return found, found.item() / (len(samples) if is_per_sample else 1)

    losses = []
    for epoch in range(spec.epochs):
        order = epoch_permutation(spec.seed, epoch, len(train))
        for first in range(0, len(train), spec.batch):
            optimizer.zero_grad()
            value, shown = value_of([train[n] for n in order[first : first + spec.batch]])
            value.backward()
            optimizer.step()
            losses.append(shown)
    arrays = {name: tensor.numpy().copy() for name, tensor in model.state_dict().items()}
    with torch.no_grad():
        model.eval()
        return PlainResult(arrays, losses, value_of(held_out)[1])
