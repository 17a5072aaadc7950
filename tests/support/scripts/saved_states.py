"""A recipe and variables to save and restore. It needs PyTorch."""

import copy
from types import SimpleNamespace

import torch

from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.restart.checkpoint import ChangedAttributes, RestartCheckpoint
from greedw_p2p.scripts.restart.script_changes import ScriptChanges
from tests.support.scripts.schedules import Delayed


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)
        self.average = copy.deepcopy(self.net).requires_grad_(False)
        self.frozen = torch.nn.Parameter(torch.ones(300_000), requires_grad=False)
        self.register_buffer("table", torch.ones(300_000))

    def forward(self, batch):
        return self.net(batch).mean() * self.frozen[0] * self.table[0]


def set_up(create_scheduler=Delayed, data=None):
    torch.manual_seed(0)
    model = Model()
    loader = torch.utils.data.DataLoader(data or torch.ones(4, 1), 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    schedulers = [PeriodicScheduler(create_scheduler(optimizer))]
    parts = model, loader, SamplerOrders(loader, len(loader)), optimizer, schedulers
    recipe = Recipe(*parts, ScriptSettings(20, len(loader), 1), lambda b, _: model(b), lambda _: 1)
    return recipe, ScriptChanges(recipe)


def restored(value, directory):
    """Return a new variable after a restart, and the size of its file."""
    before, after = SimpleNamespace(), SimpleNamespace()
    changes, checkpoint = ChangedAttributes([before]), RestartCheckpoint(directory / "restart")
    before.value = value
    checkpoint.write({"part": changes.state()})
    ChangedAttributes([after]).restore(checkpoint.read("part"))
    return after.value, (checkpoint.path / "part").stat().st_size
