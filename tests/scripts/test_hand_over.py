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
multiprocessing.set_start_method("fork", force=True)  # as in a plain script on Linux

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
GENERATOR = "num_workers=1, generator=torch.Generator()"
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
        ("lightning.pytorch", LIGHTNING.format(factor="", options="", loader=GENERATOR)),
        ("transformers.trainer", TRAINER),
    ],
    ids=["lightning", "persistent workers", "prefetching", "trainer"],
)
def test_each_sample_counts_once_in_the_epoch_of_a_hand_over(run, package, source):
    assert run(package, source) == (str([2] * 32), [], [set(range(4, 17))])


def test_steps_that_the_scripts_scaler_skips_count_as_steps(run):
    source = LIGHTNING.format(factor=".half().float()", options=SCALER, loader="")

    counts, warnings, jobs = run("lightning.pytorch", source)

    assert ["float16" in warning for warning in warnings] == [True], warnings
    # The scales 2**17 and 2**16 overflow, as under python.
    assert (counts, jobs) == (str([1] * 8 + [2] * 24), [set(range(4, 17))])


def test_trainer_that_ends_its_epochs_early_reads_other_samples_in_each(run):
    source = TRAINER.replace("num_train_epochs=2", "num_train_epochs=6").replace(
        "None)).train()", "None), callbacks=[Early()]).train()"
    )
    early = """
import transformers
class Early(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_epoch_stop = True
"""

    counts, _, _ = run("transformers.trainer", early + source)

    assert counts.count("0") < 28


LOOP = """
import greedw, numpy
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: numpy.cos(0.0))
extra = model.extra = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
loss = lambda model, batch: model(batch)["loss"]
for step in greedw.train(model, DataLoader(range(32), 4), optimizer, loss, epochs=2, scheduler=scheduler):
    if step.number == {step}:
        optimizer.add_param_group({{"params": [extra]}})
        scheduler.base_lrs.append(1.0)
        scheduler.lr_lambdas.append(scheduler.lr_lambdas[0])
"""  # noqa: E501


def test_job_takes_over_a_learning_rate_from_numpy(run):
    assert run("torch._dynamo", LOOP.format(step=0)) == (str([2] * 32), [], [set(range(4, 17))])


def test_script_may_add_a_group_to_its_scheduler_while_a_job_is_pending(run):
    counts, warnings, (steps,) = run("torch._dynamo", LOOP.format(step=1))
    assert (counts, warnings, max(steps)) == (str([2] * 32), [], 16)


def test_layer_that_is_frozen_just_before_a_hand_over_stays_frozen(run):
    hook = """
    def on_train_batch_start(self, *_):
        self.other.requires_grad_(self.global_step < 3)
    def configure_optimizers(self):
        self.other = torch.nn.Parameter(torch.zeros(()))
        return torch.optim.SGD(self.parameters(), 1.0)
"""
    source = LIGHTNING.format(factor=" - 1e-3 * self.other", options="", loader="")
    source = source.replace("\ntrainer = ", f"{hook}trainer = ", 1)
    check = "assert round(1e3 * trainer.lightning_module.other.item()) == 3"

    counts, warnings, (steps,) = run("lightning.pytorch", source + check)

    assert (counts, warnings, max(steps)) == (str([2] * 32), [], 16)
