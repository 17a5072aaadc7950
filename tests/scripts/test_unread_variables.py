"""State that no step reads may change freely, and a step that begins to read it gets its value."""

from pathlib import Path
from textwrap import dedent

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, assert_same_output
from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

LIBRARY = """
import threading, torch

class Metric:
    def __init__(self):
        self.values, self.scale = [], 1.0
    def add(self, value):
        self.values.append(value)
        self.lock = threading.RLock()

def penalty_of(layer):
    return len(layer.metric.values) + getattr(layer, "extra", 0)

class Layer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.metric, self.evaluations = Metric(), 0
        self.register_buffer("total", torch.zeros(()))
    def forward(self, x):
        if not self.training:
            self.metric.add(1)
        return x
    def evaluate(self):
        self.evaluations += 1
        self.total += 1
        self.metric.add(1)
"""
PRELUDE = """
import os, sys, types, greedw, numpy, torch
from torch import nn
sys.path.append(os.path.abspath("site-packages"))
import installed
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.arange(96.0)[:, None] / 96, 8)
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.layer = nn.Linear(1, 1), installed.Layer()
    def forward(self, x):
        return self.layer(self.net(x))
    def remember(self, value):
        self.best = value
model = Model()
always = late = lambda: 1
def loss(model, batch):
    is_late = len(batch) == 8 and batch[0] >= 0.5
    return model(batch).square().mean() * always() * (late() if is_late else 1)
def steps():
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step in greedw.train(model, loader, optimizer, loss, epochs=2):
        print(f"{step.loss:.6f}")
        yield step.number
"""
END = '\nprint(f"{model.net.bias.item():.6f} {model.layer.total}")'


@pytest.fixture
def compare(call, tmp_path):
    def compare_source(source, package="torch._dynamo", **options):
        (tmp_path / "site-packages").mkdir()
        (tmp_path / "site-packages/installed.py").write_text(LIBRARY)
        script = tmp_path / "script.py"
        script.write_text(PRELUDE + dedent(source) + END)
        output, warnings, jobs = call(printed_in_fork, package, script, has_jobs=True, **options)
        print(warnings)  # noqa: T201
        assert_same_output(output, call(printed_in_fork, package, script, has_jobs=False)[0])
        return warnings, jobs

    return compare_source


FREE = {
    "a library's layer": ("", "model.layer.evaluate()"),
    "an object that the step uses": (
        "metric = installed.Metric(); metric.add(0); always = lambda: metric.scale",
        "metric.add(1)",
    ),
    "a list in PyTorch's layer": ("model.net.history = []", "model.net.history.append(1)"),
    "a new attribute": ("always = lambda: getattr(model, str(1), 1)", "model.remember(number)"),
    "the global of a function": (
        "metric = installed.Metric(); model.score = lambda: metric.add(1)",
        "model.score()",
    ),
    "a compiled model": (
        "model.history = []; model.compile(backend='eager', fullgraph=True)",
        "model.history.append(1)",
    ),
}


@pytest.mark.parametrize("own_steps", [0, 3])
@pytest.mark.parametrize("name", FREE)
def test_unread_state_may_change_in_every_step(compare, name, own_steps):
    source = "{}\nfor number in steps(): {}".format(*FREE[name])

    assert compare(source, own_steps=own_steps) == ([], [set(range(own_steps + 1, 25))])


LATE = {
    "a library's function": (
        "late = lambda: 1 + installed.penalty_of(model.layer)",
        "model.layer.metric.values.append(1)",
    ),
    "a computed name": (
        "model.w1 = 1; late = lambda: getattr(model, f'w{1}')",
        "model.w1 = 3",
    ),
    "a test for None": (
        "model.w1 = None; late = lambda: 1 + (getattr(model, f'w{1}') is None)",
        "model.w1 = 3",
    ),
    "a new attribute": ("late = lambda: getattr(model, 'tseb'[::-1], 1)", "model.remember(3)"),
    "an unforeseen attribute": ("late = lambda: getattr(model, f'w{1}', 1)", "model.w1 = 3"),
    "a namespace": (
        "space = types.SimpleNamespace(w1=1); late = lambda: vars(space)[f'w{1}']",
        "space.w1 = 3",
    ),
    "a computed key": (
        "table = dict(a=1, w1=1); late = lambda: table['a'] * table[f'w{1}']",
        "table['w1'] = 3",
    ),
    "a new key": (
        "table = dict(a=1); late = lambda: table['a'] * table.get(f'w{1}', 1)",
        "table['w1'] = 3",
    ),
    "all values": (
        "table = dict(a=1, b=1); late = lambda: table['a'] * sum(table.values())",
        "table['b'] = 3",
    ),
    "all values through another name": (
        "table = model.w = dict(a=1, b=1); late = lambda: table['a'] * sum(model.w.values())",
        "table['b'] = 3",
    ),
    "all buffers": ("late = lambda: 1 + sum(model.buffers())", "model.layer.total += 2"),
    "a long list": (
        "model.w1 = 300 * [1]; late = lambda: getattr(model, f'w{1}')[5]",
        "model.w1[5] = 3",
    ),
}


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("name", LATE)
def test_step_that_begins_to_read_a_changed_variable_gets_its_value(compare, name):
    source = "{}\nfor number in steps():\n    if number == 2: {}".format(*LATE[name])

    _, jobs = compare(source)

    # The first job cannot watch an unknown variable, so its creation counts as a change.
    assert len(jobs) == (3 if name in {"an unforeseen attribute", "a new key"} else 2)
    assert max(jobs[-1]) == 24


def test_unread_state_that_cannot_be_pickled_does_not_prevent_a_further_job(compare):
    source = """
        factor = 1
        always = lambda: factor
        for number in steps():
            model.layer.evaluate()
            factor = 1 + (number > 4)
    """
    (warning,), (_, further) = compare(source)

    assert ("changed factor," in warning, max(further)) == (True, 24)


@pytest.mark.parametrize("step", [1, 2])
def test_early_change_of_large_data_reaches_the_job(compare, step):
    source = f"""
        from greedw_p2p.scripts.inputs import data_records
        data_records.SMALL_WORK_MAX = data_records._RECORDING_S = 0
        large = numpy.ones(200_000)
        late = lambda: large[7]
        for number in steps():
            large[7] = 1 + (number >= {step})
    """
    _, jobs = compare(source, own_steps=3)

    assert max(jobs[-1]) == 24


def test_installed_lightning_module_may_collect_its_outputs(compare):
    pytest.importorskip("lightning")
    source = """
        exec('''if True:
            import lightning.pytorch as pl
            class Task(pl.LightningModule):
                def __init__(self, net):
                    super().__init__()
                    self.net, self.outputs = net, []
                def training_step(self, batch):
                    value = self.net(batch).square().mean()
                    self.outputs.append({"loss": value.detach()})
                    return value
                def on_train_batch_end(self, *_):
                    self.outputs.append(None)
                    self.last = len(self.outputs)
                def configure_optimizers(self):
                    return torch.optim.SGD(self.parameters(), 0.1)
        ''', vars(installed))
        installed.pl.Trainer(
            accelerator="cpu", max_epochs=2, logger=False, enable_checkpointing=False,
            enable_progress_bar=False, enable_model_summary=False,
        ).fit(installed.Task(model), loader)
    """
    assert compare(source, "lightning.pytorch")[1] == [set(range(1, 25))]


LATE_SAMPLE = """\
import torch, greedw

class Data(torch.utils.data.Dataset):
    def __init__(self):
        self.shift_{number} = 0.0
    def __len__(self):
        return 800
    def __getitem__(self, n):
        return torch.tensor([1 + getattr(self, f"shift_{{n}}", 0.0)])

def loss(model, batch):
    return batch.mean() + 0 * model(batch).mean()

model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(Data(), 8)
steps = greedw.train(model, loader, torch.optim.SGD(model.parameters(), 0.1), loss, epochs=1)
loader.dataset.shift_{number} = 8.0
print("largest", round(max(step.loss for step in steps), 3))
"""


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("number", [5, 333], ids=["timed sample", "later sample"])
def test_member_fails_the_step_whose_sample_reads_a_variable(pair, greedw, number):
    Path("late.py").write_text(LATE_SAMPLE.format(number=number))

    done = greedw(
        "--state-dir", pair.first.state_dir, "run", "--together", "late.py", limit_s=WAIT_S
    )

    assert (done.code, "largest 2.0" in done.out) == (0, True), done
    assert f"its step begins to read shift_{number}" in done.err, done


def test_data_that_takes_too_long_to_hash_keeps_the_script_alone(compare):
    warnings, jobs = compare("""
        from greedw_p2p.scripts.inputs import data_records as records
        records.SMALL_WORK_MAX = records._RECORDING_S = 0
        records._HASHING_S = records._SET_UP_FACTOR = 0
        table = torch.ones(1000).share_memory_()
        always = lambda: table[0]
        for number in steps():
            pass
    """)

    [warning] = warnings
    assert "table could not be read in time" in warning
    assert not any(jobs)
