"""A job continues exactly where a script's own steps have ended. Forks stand in for the cluster."""

from importlib.util import find_spec

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

COUNTING = """
import multiprocessing, torch
from torch.utils.data import DataLoader
multiprocessing.current_process().daemon = False  # the test's pool would forbid loader workers

class Counts(torch.nn.Module):  # each sample adds 1 to its weight
    def __init__(self):
        super().__init__()
        self.counts = torch.nn.Parameter(torch.zeros(32))
    def forward(self, x):
        return {"loss": -self.counts[x].sum()}

model = Counts()
optimizer = torch.optim.SGD(model.parameters(), 1.0)
"""
LIGHTNING = """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return self.model(batch)["loss"]{factor}
    def configure_optimizers(self):
        return optimizer
trainer = lightning.Trainer(
    max_epochs=2, logger=False, enable_checkpointing=False, enable_progress_bar=False,
    enable_model_summary=False, accelerator="cpu", {options})
trainer.fit(Module(), DataLoader(range(32), 4, shuffle=True, {loader}))
"""
TRAINER = """
import transformers
class Trainer(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return torch.utils.data.SubsetRandomSampler(range(32))
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=4, num_train_epochs=2, max_grad_norm=0, use_cpu=True,
    lr_scheduler_type="constant", disable_tqdm=True, report_to=[], save_strategy="no")
Trainer(model, arguments, train_dataset=[{"x": n} for n in range(32)], optimizers=(optimizer, None)).train()
"""  # noqa: E501
WORKERS = "num_workers=1, persistent_workers=True"
SCALER = (
    "plugins=lightning.pytorch.plugins.MixedPrecision('16-mixed', 'cpu', "
    "torch.amp.GradScaler('cpu', 2.0**17))"
)


@pytest.fixture
def run(call, tmp_path):
    def run(package, source):
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        script = tmp_path / "script.py"
        script.write_text(f"{COUNTING}{source}\nprint(sorted(model.counts.round().int().tolist()))")
        printed, warnings, jobs = call(printed_in_fork, package, script, has_jobs=True, own_steps=3)
        return printed.splitlines()[-1], warnings, jobs

    return run


@pytest.mark.parametrize(
    ("package", "source"),
    [
        ("lightning.pytorch", LIGHTNING.format(factor="", options="", loader="")),
        ("lightning.pytorch", LIGHTNING.format(factor="", options="", loader=WORKERS)),
        ("transformers.trainer", TRAINER),
    ],
    ids=["lightning", "persistent workers", "trainer"],
)
def test_each_sample_counts_once_if_the_sampler_uses_the_global_generator(run, package, source):
    assert run(package, source) == (str([2] * 32), [], [set(range(4, 17))])


def test_steps_that_the_scripts_scaler_skips_count_as_steps(run):
    source = LIGHTNING.format(factor=".half().float()", options=SCALER, loader="")

    counts, warnings, jobs = run("lightning.pytorch", source)

    # The scales 2**17 and 2**16 overflow, as under python.
    assert (counts, jobs) == (str([1] * 8 + [2] * 24), [set(range(4, 17))])
    assert ["float16" in warning for warning in warnings] == [True]
