"""Optimizer settings that change in other ways than by the schedule that a job has loaded."""

import functools

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SCRIPT = """
import greedw, torch
from torch.optim import SGD, lr_scheduler

class Adaptive(torch.optim.Optimizer):
    # Like Prodigy, it keeps an estimate in its groups.
    def __init__(self, parameters, rate, delay=0):
        super().__init__(parameters, dict(lr=rate, distance=1.0, delay=delay))

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        for one in group["params"]:
            if one.grad is not None:
                one -= group["lr"] * group["distance"] * one.grad
                self.state[one]["count"] = self.state[one].get("count", 0) + 1
                if self.state[one]["count"] > group["delay"]:
                    group["distance"] += 0.125

class Counting(Adaptive):
    # Like a schedule-free optimizer, it also counts the steps without gradients.
    def step(self, closure=None):
        self.param_groups[0]["distance"] += 1
        super().step()

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = {optimizer}
scheduler = lr_scheduler.{scheduler}
loader = torch.utils.data.DataLoader(torch.ones(4, 1))
loss = lambda model, batch: model(batch).sum()
for step in greedw.train(model, loader, optimizer, loss, epochs=4, scheduler=scheduler):
    {body}
print(model.bias.item(), optimizer.param_groups[0].get("distance"))
"""
STANDARD = "StepLR(optimizer, 7)"
OWN = "LambdaLR(optimizer, lambda step: 1 / (step + 1))"


@pytest.fixture
def compare(call, tmp_path):
    def run(own_steps, **parts):
        script = tmp_path / "train.py"
        script.write_text(SCRIPT.format(**parts))
        start = functools.partial(call, printed_in_fork, "torch._dynamo", script)
        printed, warnings, jobs = start(has_jobs=True, own_steps=own_steps)
        assert printed == start(has_jobs=False)[0], (warnings, jobs)

    return run


@pytest.mark.parametrize("scheduler", [STANDARD, OWN], ids=["standard", "own"])
@pytest.mark.parametrize(("own_steps", "delay"), [(0, 0), (3, 0), (2, 5), (2, 7)])
def test_optimizer_may_keep_state_in_its_groups(compare, scheduler, own_steps, delay):
    optimizer = f"Adaptive(model.parameters(), 0.1, {delay})"
    compare(own_steps, optimizer=optimizer, scheduler=scheduler, body="pass")


def test_optimizer_may_change_its_groups_without_gradients(compare):
    compare(0, optimizer="Counting(model.parameters(), 0.1)", scheduler=OWN, body="pass")


@pytest.mark.parametrize("step", [2, 6])
def test_standard_schedule_may_get_a_function_with_a_later_effect(compare, step):
    shape = "lambda: [0.1]"
    body = f"if step.number == {step}: scheduler.get_lr = {shape}"
    compare(4, optimizer="SGD(model.parameters(), 0.1)", scheduler=STANDARD, body=body)
