"""The reason for a restart when the last steps cannot be computed again after the training."""

from contextlib import nullcontext

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.script_process.failures import describe
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from tests.scripts import forked_jobs
from tests.scripts.conftest import call as call

pytestmark = pytest.mark.slow

SCRIPT = """
import io, torch, greedw

file = io.BytesIO()

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if file.closed:
            raise ValueError("the file is closed")
        return torch.full((3,), index / 64)

model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
loader = torch.utils.data.DataLoader(Samples(), 4)
for step in greedw.train(model, loader, optimizer, lambda m, x: m(x).square().mean(), steps=16):
    if step.number == 9:
        file.close()
        break
model.bias.item()
"""


def restart_reasons(script, *, fails=True):
    reasons = []

    def begin(run, recipe):
        training = RemoteTraining(recipe, run, lambda error: reasons.append(describe(error)))
        training.start()
        return training

    def run():
        forked_jobs.ForkedRun.begin = begin
        # No supervisor ends the script.
        with pytest.raises(ValueError, match="the file is closed") if fails else nullcontext():
            forked_jobs.run_script([], has_jobs=True, own_steps=2, script=script)
        return reasons

    return forked_jobs.in_fork(run)


def test_reason_has_the_scripts_error_and_the_remedy(call, tmp_path):
    script = tmp_path / "closing.py"
    script.write_text(SCRIPT)

    (reason,) = call(restart_reasons, script)

    assert reason.startswith(
        "its last steps must be computed again, and now fail with ValueError('the file is closed')"
    )
    assert "avoid this, keep the training's data open until the weights are saved" in reason


def test_script_needs_no_restart_after_that_remedy(call, tmp_path):
    script = tmp_path / "closing.py"
    script.write_text(SCRIPT.replace("        file.close()\n", "") + "file.close()\n")

    assert call(restart_reasons, script, fails=False) == []
