"""The cause of a member's failed step reaches the job's status and the script."""

from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project", "fork_scripts")]

SCRIPT = """\
import torch
import greedw

def loss(model, batch):
    value = model(batch / 1000).square().mean()
    if (batch == 333).any():  # a sample that no check before the job reads
        {action}
    return value

model = torch.nn.Linear(1, 1)
model.bias.requires_grad_(False)
loader = torch.utils.data.DataLoader(torch.arange(800.0)[:, None], 8)
for step in greedw.train(model, loader, torch.optim.SGD([model.weight], 0.1), loss, epochs=1):
    print(step.number)
"""


@pytest.mark.parametrize(
    ("action", "cause", "subject", "notice"),
    [
        ("value = value * torch.nan", "not-finite", "", "a gradient that is not finite"),
        ("print(model.weight.grad)", "used-gradients", "", "used the gradients inside its step"),
        ("model.bias.add_(1)", "wrote-tensor", "bias", "bias inside its step"),
    ],
)
def test_script_computes_a_step_that_has_failed_its_job(
    pair, greedw, action, cause, subject, notice
):
    Path("failing.py").write_text(SCRIPT.format(action=action))
    earlier = {job["id"] for job in pair.first.call("jobs")["jobs"]}
    done = greedw(
        "--state-dir", pair.first.state_dir, "run", "--together", "failing.py", limit_s=WAIT_S
    )
    assert done.code == 0, done
    assert notice in done.err, done
    job = next(job for job in pair.first.call("jobs")["jobs"] if job["id"] not in earlier)
    assert (job["cause"], job["subject"]) == (cause, subject), job
