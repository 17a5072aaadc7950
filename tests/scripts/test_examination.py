"""The checks follow a script's first step, in the state before it. Forks stand in for members."""

import json

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SCRIPT = """
import json, os, types, greedw, numpy, torch
from torch import nn
torch.manual_seed(0)
PROCESS = os.getpid()
X, Y = torch.randn(32, 4), torch.randn(32, 1)
LARGE, config = numpy.ones(200_000), types.SimpleNamespace(factor=1.0, terms=[1.0])

class Standardized(nn.Module):
    def __init__(self):
        super().__init__()
        self.shift, self.is_set = nn.Parameter(torch.zeros(8)), False
    def forward(self, x):
        if not self.is_set:
            self.is_set = True
            self.shift.data.copy_(x.detach().mean(0))
        return x - self.shift

class Scaled(nn.Module):
    scale = None
    def forward(self, x):
        if self.scale is None:  # as with augmentation, a member's first batch differs
            self.scale = x.detach().std() + (os.getpid() != PROCESS)
        return x / self.scale

class Counting(nn.Module):
    calls = 0
    def forward(self, x):
        self.calls += 1
        return x / self.calls

model = nn.Sequential(nn.Linear(4, 8), {layer}, nn.Tanh(), nn.Linear(8, 1))
model[0].bias.requires_grad = False
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

def loss(model, batch):
    print("pass")
    factor = config.factor * sum(config.terms) * LARGE[7] * {factor}
    return factor * (model(batch[0]) - batch[1]).square().mean()

loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 8, shuffle=True)
steps = greedw.train(model, loader, optimizer, loss, epochs=4, scheduler=scheduler)
{before}
for step in steps:
    if step.number == 1:
        print("step")
        {after}
values = [*model.state_dict().values(), torch.rand(1)]
print(json.dumps(torch.cat([one.flatten().double() for one in values]).tolist()))
"""
PLAIN = {"layer": "nn.Identity()", "factor": "1", "before": "", "after": "pass"}
CASES = {
    "plain": {},
    "statistics": {"layer": "nn.BatchNorm1d(8)"},
    "lazy layer": {"layer": "nn.LazyLinear(8)"},
    "initialization from the batch": {"layer": "Standardized()"},
    "variable from the batch": {"layer": "Scaled()"},
    "replaced tensor": {"layer": "nn.utils.spectral_norm(nn.Linear(8, 8))"},
    "learning rate in the loss": {"factor": "10 * optimizer.param_groups[0]['lr']"},
    "number": {"after": "config.factor = 0.5"},
    "list": {"after": "config.terms.append(0.5)"},
    "labels": {"after": "Y[5:] += 1"},
    "large array": {"after": "LARGE[7] = 0.5"},
    "frozen weight": {"after": "model[0].bias += 1"},
    "unfreezing": {"after": "model[0].bias.requires_grad = True"},
    "evaluation": {"layer": "nn.BatchNorm1d(8)", "after": "model.eval()"},
    "number before the step": {"before": "config.factor = 0.5"},
    "weight before the step": {"before": "nn.init.ones_(model[3].weight)"},
}


@pytest.fixture
def run(call, tmp_path):
    def run(parts, **options):
        script = tmp_path / "script.py"
        script.write_text(SCRIPT.format(**PLAIN | parts))
        printed, warnings, jobs = call(printed_in_fork, "torch._dynamo", script, **options)
        assert printed.startswith("pass\nstep\n")
        return json.loads(printed.splitlines()[-1]), warnings, jobs

    return run


@pytest.mark.boundary
@pytest.mark.parametrize("case", CASES)
def test_job_takes_over_with_pythons_result_whatever_the_first_step_has_changed(run, case):
    expected, _, _ = run(CASES[case], has_jobs=False)

    found, warnings, jobs = run(CASES[case], has_jobs=True, own_steps=3)

    assert found == pytest.approx(expected, abs=1e-6)
    assert (warnings, max(jobs[-1])) == ([], 16)


@pytest.mark.parametrize("case", CASES)
def test_checks_leave_no_trace_in_a_script_that_stays_alone(run, case):
    parts = {"layer": "nn.Dropout()"} | CASES[case]
    assert run(parts, has_jobs=True, own_steps=99) == run(parts, has_jobs=False)


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ({"layer": "Counting()"}, "the loss changes 1.calls of the model"),
        ({"factor": "(1 / (not torch.equal(batch[0], X[:8])))"}, "ZeroDivisionError"),
    ],
)
def test_script_that_fails_a_check_continues_with_pythons_result(run, parts, reason):
    found, (warning,), jobs = run(parts, has_jobs=True, own_steps=3)

    assert (found, [], jobs) == run(parts, has_jobs=False)
    assert "continues on this machine only" in warning
    assert reason in warning
