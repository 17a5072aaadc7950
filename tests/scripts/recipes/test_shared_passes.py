"""A check takes the result of another check's pass only if it would compute the same."""

import pytest
from msgspec.structs import replace

from greedw_p2p.compute.program_errors import AdmissionError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.description.program_settings import ScriptSettings

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402

from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders  # noqa: E402
from greedw_p2p.scripts.member.admission import admit, prepare_admission, with_rounding_noise  # noqa: E402
from greedw_p2p.scripts.recipes.checked_outcome import compute_outcome  # noqa: E402
from greedw_p2p.scripts.recipes.recipe import Recipe  # noqa: E402
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary  # noqa: E402
from greedw_p2p.scripts.recipes.step_probe import probe_step  # noqa: E402


class Layer(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class NoisyGradient(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: gradient + torch.randn_like(gradient))


def attention(rate):
    return Layer(lambda x: functional.scaled_dot_product_attention(x, x, x, dropout_p=rate))


def recipe_of(layer, factor=1.0, passes=None):
    passes = [] if passes is None else passes
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 8), layer, nn.Linear(8, 1))
    loader = torch.utils.data.DataLoader(torch.rand(8, 2), 4)

    def loss(batch, _):
        passes.append(len(batch))
        return factor * model(batch).square().mean()

    parts = SamplerOrders(loader, 2), torch.optim.SGD(model.parameters()), [], ScriptSettings(2, 2)
    return Recipe(model, loader, *parts, loss, lambda _: 1.0)


@pytest.mark.parametrize(
    "layer",
    [
        nn.Tanh(),
        nn.Dropout(0),
        nn.Dropout().eval(),
        attention(0.0),
        Layer(lambda x: functional.dropout(x, training=False)),
        Layer(lambda x: x.bfloat16().float()),
    ],
)
def test_probe_without_random_draws_is_also_the_outcome(layer):
    recipe = recipe_of(layer)
    assert probe_step(recipe, 1, watches_draws=True).checked == compute_outcome(recipe, 1)


@pytest.mark.parametrize(
    "layer",
    [
        nn.Dropout(),
        nn.BatchNorm1d(8),
        nn.RReLU(),
        attention(0.5),
        Layer(functional.dropout),
        Layer(lambda x: functional.batch_norm(x, None, None, training=True)),
        Layer(lambda x: x + torch.rand_like(x)),
        Layer(lambda x: x[:, torch.randperm(8)]),
        Layer(NoisyGradient.apply),
        Layer(lambda x: x / 0),
    ],
)
def test_probe_that_fixed_draws_would_change_is_no_outcome_and_keeps_its_values(layer):
    recipe = recipe_of(layer)
    watched, plain = probe_step(recipe, 1, watches_draws=True), probe_step(recipe, 1)
    assert watched.checked is None
    assert watched[:4] == pytest.approx(plain[:4], rel=0, abs=0, nan_ok=True)


def test_prepared_admission_needs_no_pass_and_still_refuses_another_loss():
    script, host, passes = recipe_of(nn.Dropout()), ProgramHost(), []
    summary = RecipeSummary.unexamined(script)
    same, other = recipe_of(nn.Dropout(), passes=passes), recipe_of(nn.Dropout(), 2.0)
    prepared = [prepare_admission(one, summary, host) for one in (same, other)]
    summary = summary.examined(script)
    passes.clear()

    assert admit(same, summary, host, pytest.fail, prepared[0]).outcome == summary.outcome
    assert not passes
    with pytest.raises(AdmissionError, match="the loss of a batch is"):
        admit(other, summary, host, pytest.fail, prepared[1])


def test_change_by_the_first_steps_hooks_does_not_excuse_another_loss():
    script, host, layer = recipe_of(nn.Tanh()), ProgramHost(), Layer(torch.tanh)
    on_other_device = replace(RecipeSummary.unexamined(script), device="another model")
    other = recipe_of(layer, 2.0)
    prepared = with_rounding_noise(other, prepare_admission(other, on_other_device, host))
    layer.function = lambda x: 100 * x

    with pytest.raises(AdmissionError, match="the loss of the same samples is"):
        admit(other, on_other_device.examined(script), host, pytest.fail, prepared)
