"""The checks that need real members: by outcome, for absent gradients, and of lazy modules."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, Reference, assert_same_output, waiting_options

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project", "fork_scripts")]

MODES = [["--together"], ["--without", "b", *waiting_options(8)], ["--local-steps", "2"]]
SCRIPT = """
import os, greedw, torch
from torch import nn
torch.manual_seed(0)
X = torch.randn(64, 4)
data = torch.utils.data.TensorDataset(X, (X[:, 0] > 0).long())
loader = torch.utils.data.DataLoader(data, 8)
model = nn.Sequential({first}, nn.Tanh(), nn.Linear(6, 2))
seen, start = set(), model[-1].bias[0].item()
def loss(model, batch):
    value = nn.functional.cross_entropy(model(batch[0]), batch[1])
    {statement}
    return value
optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.5)
for step in greedw.train(model, loader, optimizer, loss, epochs=3, accumulate={accumulate}):
    print(f"{{step.loss:.6f}}")
"""


@pytest.fixture
def run(greedw, pair):
    def run_script(
        options, statement="pass", first="nn.Linear(4, 6)", *, is_exact=True, accumulate=2, code=0
    ):
        Path("script.py").write_text(
            SCRIPT.format(statement=statement, first=first, accumulate=accumulate)
        )
        words = "run", "--state-dir", pair.first.state_dir, *options, "script.py"
        done = greedw(*words, limit_s=WAIT_S)
        assert done.code == code, done
        if is_exact:
            assert_same_output(done.out, Reference.start("script.py", "alone").output())
        return done.err

    return run_script


@pytest.mark.parametrize("options", MODES)
def test_waiting_script_is_refused_if_all_members_have_another_gradient(run, options):
    statement = "if 'GREEDW_MEMBER' in os.environ: return 2 * value - value.detach()"

    errors = run(options, statement, is_exact=False, code=1)

    assert "the gradient norm of the same samples is" in " ".join(errors.split())


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("options", MODES)
def test_later_check_compares_the_members_at_a_kept_step(run, options):
    statement = "value *= 1 + ('GREEDW_MEMBER' in os.environ and model[-1].bias[0] != start)"

    errors = run(options, statement, is_exact=False, code=1)

    assert "another training than the script since a step between 0 and 4" in errors


def test_script_takes_over_when_its_loss_reads_a_gradient(run):
    statement = (
        "if (earlier := model[0].bias.grad) is not None: return value * (1 + earlier.norm())"
    )

    assert "has used the gradients inside its step" in run(["--together"], statement)


@pytest.mark.parametrize("write", ["seen.add(1)", "frozen.bias.data.add_(1)"])
def test_script_takes_over_when_its_loss_first_writes(run, write):
    first = "(frozen := nn.Linear(4, 6).requires_grad_(False))"
    statement = f"if optimizer.state and X[61, 0] in batch[0]: {write}"

    assert "inside its step" in run(["--together", "--micro-batch", "8"], statement, first)


def test_members_start_the_observers_of_quantization_from_a_whole_batch(run):
    first = "nn.Linear(4, 6), torch.ao.quantization.FakeQuantize()"

    assert "warning" not in run(["--together"], first=first, accumulate=1)


@pytest.mark.skipif(not find_spec("bitsandbytes"), reason="pip install bitsandbytes")
@pytest.mark.parametrize(
    "layer", ["Linear8bitLt(64, 64, has_fp16_weights=False)", "LinearNF4(64, 64)"]
)
def test_checks_leave_quantized_layers_intact_on_members(run, layer):
    frozen = f"__import__('bitsandbytes').nn.{layer}.requires_grad_(False).to('cpu')"
    first = f"nn.Linear(4, 64), {frozen}, nn.Linear(64, 6)"

    assert "warning" not in run(["--together", "--micro-batch", "8"], first=first)


@pytest.mark.parametrize("statement", ["pass", "if model[0].bias.grad is not None: seen.add(1)"])
def test_script_takes_over_only_if_its_optimizer_writes_a_variable(greedw, pair, statement):
    own = f"""
class Own(torch.optim.SGD):
    def step(self):
        {statement}
        super().step()
optimizer = Own("""
    source = SCRIPT.format(statement="pass", first="nn.Linear(4, 6)", accumulate=1)
    Path("script.py").write_text(source.replace("optimizer = torch.optim.SGD(", own))
    reference = Reference.start("script.py", "alone")
    words = *waiting_options(8), "script.py"
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert_same_output(done.out, reference.output())
    assert "trains by itself" not in done.err
    assert ("after step 0 the script has changed seen" in done.err) == (statement != "pass"), done


def test_members_train_the_parameters_that_lazy_modules_have_drawn(run):
    assert "warning" not in run(["--together"], first="nn.LazyLinear(6)")
