"""``greedw run`` with Lightning, compared with the script alone."""

import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.compositions import composition, seeds
from tests.scripts.conftest import (
    WAIT_S,
    Reference,
    assert_further_job_takes_over,
    assert_job_takes_over,
    assert_same_output,
    assert_same_values,
    assert_stays_on_cluster,
    compare_composed,
    waiting_options,
)

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("project"),
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install lightning"),
]


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_lightning):
    """Use the framework's fork server."""


@pytest.mark.usefixtures("fork_scripts")
def test_fit_validates_logs_saves_and_resumes_as_it_does_alone(greedw, pair):
    reference = Reference.start("lightning_mlp.py", "alone")
    command = "run", "--state-dir", pair.first.state_dir, "--together", "lightning_mlp.py"
    done = greedw(*command, "out", limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert_same_output(done.out, reference.output())
    assert_same_values("out", "alone")
    assert "cannot return" not in done.err
    assert "stay whole" not in done.err
    logs = (Path(name, "lightning_logs/version_0/metrics.csv") for name in ("out", "alone"))
    assert_same_output(*map(Path.read_text, logs))
    saved = sorted(path.name for path in Path("out").glob("*.ckpt"))
    assert saved == ["step=12.ckpt", "step=4.ckpt", "step=8.ckpt"]

    for directory in ("resumed", "resumed-alone"):
        Path(directory).mkdir()
        shutil.copy("out/step=4.ckpt", directory)
    options = "--resume", "--class-weights"
    reference = Reference.start("lightning_mlp.py", "resumed-alone", *options)
    resumed = greedw(*command, "resumed", *options, limit_s=WAIT_S)
    assert_stays_on_cluster(resumed)
    assert "stay whole" not in resumed.err
    assert_same_output(resumed.out, reference.output())
    assert_same_values("resumed", "resumed-alone")


@pytest.mark.usefixtures("fork_scripts")
def test_training_step_that_returns_none_skips_its_batch_as_it_does_alone(greedw, pair):
    reference = Reference.start("lightning_mlp.py", "alone", "--skip")
    words = "--together", "lightning_mlp.py", "out", "--skip", "--breakpoint"
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert done.code == 0, done
    assert_same_output(done.out, reference.output())
    assert_same_values("out", "alone")
    assert "may skip a batch by returning None, so batches stay whole" in done.err
    assert done.err.count("a breakpoint in the loss or the data set is ignored") == 1


def test_local_sgd_delivers_the_state_of_a_round_whose_steps_are_all_skipped(greedw, pair):
    Path("script.py").write_text(IDLE_EPOCH)
    words = "--local-steps", "2", "script.py"
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert done.code == 0, done
    first, second, third, samples = done.out.split()
    assert first == second != third
    assert float(samples) == 32


IDLE_EPOCH = """
import lightning, torch, torchmetrics
class Module(lightning.LightningModule):
    def training_step(self, batch):
        if self.current_epoch == 1:
            return None
        self.samples.update(batch)
        return self.net(batch).mean()
    def on_train_epoch_end(self):
        print(self.net.bias.item())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
module = Module()
module.net, module.samples = torch.nn.Linear(1, 1), torchmetrics.SumMetric()
trainer = lightning.Trainer(max_epochs=3, barebones=True, accelerator="cpu")
trainer.fit(module, torch.utils.data.DataLoader(torch.ones(16, 1), 4))
print(module.samples.compute().item())
"""

DAMAGED_SAMPLE = """
import greedw, torch
class Pictures(list):
    def __getitem__(self, number):
        if number == 301:
            raise OSError("picture 301 is truncated")
        return torch.ones(1)
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(Pictures(range(640)), 64)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).mean(), epochs=1):
    print(step.number)
"""


@pytest.mark.usefixtures("fork_scripts")
def test_sample_that_raises_ends_the_script_at_its_step(greedw, pair):
    Path("script.py").write_text(DAMAGED_SAMPLE)
    words = *waiting_options(64), "script.py"
    done = greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    assert (done.code, done.out.split()) == (1, ["1", "2", "3", "4"]), done
    assert "step 5 has failed" in done.err
    assert "OSError: picture 301 is truncated" in done.err


@pytest.mark.usefixtures("fork_scripts")
def test_further_job_takes_over_after_a_plateau_with_the_weight_average(greedw, pair):
    features = "plateau", "average", "normalization"
    assert_further_job_takes_over(greedw, pair, "lightning", *features)


@pytest.mark.boundary
@pytest.mark.usefixtures("fork_scripts")
def test_job_takes_over_the_scripts_own_steps_with_pythons_result(start_greedw, pair):
    assert_job_takes_over(start_greedw, pair, "lightning", "normalization", "average-in-step")


@pytest.mark.parametrize("seed", seeds("3:4"))
@pytest.mark.usefixtures("fork_scripts")
def test_composed_script_has_pythons_result(greedw, pair, seed):
    compare_composed(greedw, pair, "lightning", *composition(seed))


@pytest.mark.usefixtures("fork_scripts")
def test_members_update_averages_and_accumulated_statistics_as_python_does(greedw, pair):
    features = ["accumulation", "cumulative-normalization"]
    if find_spec("lightning.pytorch.callbacks.weight_averaging"):  # it is new in 2.6
        features.append("averaging-callback")
    assert "warning" not in compare_composed(greedw, pair, "lightning", *features)
