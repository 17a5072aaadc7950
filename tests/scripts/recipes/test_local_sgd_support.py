"""The scripts that cannot use local SGD, and the losses that the other scripts are given."""

import math

import pytest

from greedw_daemon.history.metrics_log import RoundMetrics
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.runs.step_losses import stored_losses
from greedw_p2p.description.program_settings import (
    LossKind,
    ProgramFindings,
    ProgramSettings,
    ScriptSettings,
)
from tests.support.jobs.script_specs import BATCH, spec_of
from tests.support.specs import changed_spec

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders  # noqa: E402
from greedw_p2p.scripts.recipes.recipe import Recipe  # noqa: E402


class Lookahead(torch.optim.SGD):
    pass


@pytest.mark.parametrize(
    ("optimizer", "increment", "obstacle"),
    [
        (torch.optim.AdamW, 0, ""),
        (torch.optim.AdamW, 1, "each step changes the buffer calls"),
        (Lookahead, 0, "the optimizer Lookahead is not known to work with averaged weights"),
    ],
)
def test_state_that_averaging_would_spoil_is_named(optimizer, increment, obstacle):
    model = torch.nn.BatchNorm1d(2)
    model.register_buffer("calls", torch.zeros(()))
    loader = torch.utils.data.DataLoader(torch.rand(8, 2), 4)

    def loss(batch, _):
        model.calls += increment
        return model(batch).mean()

    parts = SamplerOrders(loader, 2), optimizer(model.parameters()), [], ScriptSettings(2, 2)
    assert Recipe(model, loader, *parts, loss, lambda _: 1.0).local_sgd_obstacle() == obstacle
    assert model.calls == 0


@pytest.mark.parametrize(
    ("kind", "last_step_factor", "mean", "skipped", "expected"),
    [
        (LossKind.MEAN, 2.0, 1.0, 0, [1.0, 1.0, 1.0]),
        (LossKind.MEAN, 1.0, 0.9, 0, [1.0, 1.0, 0.5]),  # Lightning halves the short last step
        (LossKind.SUM, 2.0, 0.6, 0, [4.0, 4.0, 4.0]),
        (LossKind.WEIGHTED, 1.0, 1.0, 0, [1.0, 1.0, 1.0]),
        (LossKind.MEAN, 2.0, 1.0, 8, [math.nan] * 3),
    ],
)
def test_steps_of_a_round_get_its_loss_on_the_frameworks_scale(
    tmp_path, kind, last_step_factor, mean, skipped, expected
):
    script = ScriptSettings(6, 5, 2, batch_size=BATCH, last_step_factor=last_step_factor)
    program = ProgramSettings(findings=ProgramFindings(kind, script=script))
    spec = changed_spec(spec_of(script, round_steps=3), program=program)
    rounds = [RoundMetrics(0.0, 2, 2.0, 20, mean, None, 2, skipped=skipped)]

    ScriptFiles(tmp_path, spec.id).write_losses(stored_losses(spec, script, rounds))

    found = list(map(ScriptFiles(tmp_path, spec.id).loss_of, range(3, 8)))
    assert found == pytest.approx([None, *expected, None], nan_ok=True)
