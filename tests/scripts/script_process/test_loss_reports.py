"""A loss that writes a log gives the log of python. Forks stand in for most members."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, Reference, newest_job
from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SCRIPT = """
import csv, logging, os, sys, tempfile, types, greedw, torch
from pathlib import Path
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(model.parameters(), 0.1)
data = torch.randn(32, 4)
log = open("log", "w", buffering=1)
{set_up}

def loss(model, batch, self=None):
    value = model(batch).square().mean()
    {statement}
    return value

{training}
print(Path("log").read_text(), model.bias.item())
"""
TRAININGS = {
    "torch._dynamo": """
for step in greedw.train(model, torch.utils.data.DataLoader(data, 8), sgd, loss, epochs=4):
    pass
""",
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, batch):
        return loss(self.net, batch, self)
    def configure_optimizers(self):
        return sgd
class Logger(lightning.pytorch.loggers.Logger):
    name, version, experiment = "log", 0, log
    log_metrics = log_hyperparams = lambda *_, **__: None
quiet = {"enable_progress_bar": False, "enable_checkpointing": False, "enable_model_summary": False}
trainer = lightning.Trainer(max_epochs=4, accelerator="cpu", logger=Logger(), **quiet)
trainer.fit(Module(), torch.utils.data.DataLoader(data, 8))
""",
    "transformers.trainer": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return loss(model, inputs["x"])
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=4, use_cpu=True, remove_unused_columns=False, save_strategy="no",
    disable_tqdm=True,
)
trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in data], optimizers=(sgd, None))
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
""",
}
LOOP = "torch._dynamo"
APPEND = "with open('log', 'a') as file: print(value.item(), file=file)"
WANDB = "wandb = sys.modules['wandb'] = types.ModuleType('wandb'); wandb.log = lambda _: None"
STRUCTLOG = """
import structlog
events = structlog.wrap_logger(structlog.WriteLogger(log), [structlog.processors.JSONRenderer()])
"""
OUTSIDE = "tempfile.tempdir = tempfile.mkdtemp(dir='.')"  # the tests' own directory is temporary
LIBRARY_CACHE = f"""{OUTSIDE}
cache = Path("../kernels").resolve()
cache.mkdir(exist_ok=True)
os.environ["NUMBA_CACHE_DIR"] = str(cache)
"""
COMPILED = """
import fixed_measurements
fixed_measurements.fix_speeds()
fixed_measurements.fix_hand_over()
model.compile()
"""
CACHE = """
class Cached(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows = rows
    def __len__(self):
        return len(self.rows)
    def __getitem__(self, number):
        torch.save(self.rows[number].clone(), f"cache-{number}")
        return self.rows[number]
data = Cached(data)
"""


@pytest.fixture
def run(call, tmp_path):
    def run(package, statement, set_up, **options):
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        parts = {"statement": statement, "set_up": set_up, "training": TRAININGS[package]}
        (script := tmp_path / "script.py").write_text(SCRIPT.format(**parts))
        return call(printed_in_fork, package, script, **options)

    return run


@pytest.mark.boundary(cases=2)
@pytest.mark.parametrize(
    ("package", "statement", "set_up", "action"),
    [
        (LOOP, APPEND, "", "writes the file log"),
        (LOOP, "print(value.item(), file=log)", "", "reports to an open file"),
        (LOOP, "if value < 0.1: log.write(f'{value}')", "", "reports to an open file"),
        (LOOP, "log.write(f'{value}')", "log = open('log', 'a+', 1)", "an open file"),
        (LOOP, "table.writerow([value.item()])", "table = csv.writer(log)", "an open file"),
        (LOOP, "torch.save(batch, 'batch.pt')", "", "writes the file batch.pt"),
        (LOOP, "Path('../log').write_text('')", OUTSIDE, "writes the file /"),
        (LOOP, "if value < 0.1: wandb.log({'loss': value})", WANDB, "reports to wandb"),
        (LOOP, "events.info('step', loss=value.item())", STRUCTLOG, "reports to structlog"),
        ("lightning", "events.info('step', loss=value.item())", STRUCTLOG, "reports to structlog"),
        ("transformers.trainer", "events.info('step')", STRUCTLOG, "reports to structlog"),
        ("lightning", APPEND, "", "writes the file log"),
        ("lightning", "self.logger.experiment.write(f'{value}')", "", "Lightning's logger"),
        ("transformers.trainer", APPEND, "", "writes the file log"),
    ],
)
def test_script_whose_loss_reports_stays_alone_with_pythons_log(
    run, package, statement, set_up, action
):
    expected, _, _ = run(package, statement, set_up, has_jobs=False)

    found, (warning,), jobs = run(package, statement, set_up, has_jobs=True, own_steps=3)

    assert (found, jobs) == (expected, [])
    assert action in warning


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("step", range(1, 16))
def test_write_of_any_later_step_is_in_the_log_once(run, step):
    """The steps include those of the hand-over and of the checks by outcome."""
    path = "'log' + os.environ.get('GREEDW_MEMBER', '')"  # a fork's writes are not private
    statement = f"if self.global_step == {step}: open({path}, 'a').write(f'{{len(batch)}} ')"
    expected, _, _ = run("lightning", statement, "", has_jobs=False)

    found, _, jobs = run("lightning", statement, "", has_jobs=True, own_steps=3)

    assert found.split()[:-1] == expected.split()[:-1] == ["8"]
    assert float(found.split()[-1]) == pytest.approx(float(expected.split()[-1]), abs=1e-6)
    if 4 < step < 12:  # the first checks try the last epoch
        assert max(jobs[0]) == step


@pytest.mark.parametrize(
    ("statement", "set_up"),
    [
        ("print(value, file=errors)", "errors = sys.stderr"),
        ("messages.info(value)", "messages = logging.getLogger('loss')"),
        ("with tempfile.TemporaryFile() as file: file.write(b'x')", ""),
        ("(cache / 'kernel').write_text('')", LIBRARY_CACHE),
        ("pass", "def evaluate(): log.write('')"),
        ("pass", CACHE),
    ],
    ids=[
        "standard stream",
        "logging",
        "temporary file",
        "library",
        "evaluation",
        "cache of the data",
    ],
)
def test_job_takes_over_if_the_loss_keeps_no_log(run, statement, set_up):
    _, warnings, jobs = run(LOOP, statement, set_up, has_jobs=True, own_steps=3)

    assert (warnings, max(jobs[-1])) == ([], 16)


@pytest.mark.boundary(cases=1)
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("package", TRAININGS)
@pytest.mark.parametrize("statement", [APPEND, "print(value.item(), file=log)"])
def test_whole_command_on_real_daemons_leaves_pythons_log(greedw, pair, package, statement):
    if not find_spec(package.partition(".")[0]):
        pytest.skip("pip install -r tests/frameworks.txt")
    parts = {"statement": statement, "set_up": "", "training": TRAININGS[package]}
    Path("script.py").write_text(SCRIPT.format(**parts))
    Reference.start("script.py", "alone").output()
    expected = Path("log").read_text()

    done = greedw("run", "--state-dir", pair.first.state_dir, "script.py", limit_s=WAIT_S)

    assert (done.code, done.err.count("warning: ")) == (0, 1), done.err
    assert (Path("log").read_text(), expected.count("\n")) == (expected, 16)


@pytest.mark.usefixtures("project")
def test_files_of_the_compiler_do_not_end_a_job(greedw, pair):
    parts = {"statement": "pass", "set_up": COMPILED}
    Path("script.py").write_text(SCRIPT.format(**parts, training=TRAININGS[LOOP]))
    words = "--state-dir", pair.first.state_dir, "--env", "OWN_STEPS=5", "script.py"

    done = greedw("run", *words, limit_s=WAIT_S)

    assert (done.code, "warning: " in done.err) == (0, False), done.err
    assert re.search(r"Samples.* b [1-9]\d* %", done.err), done.err
    assert newest_job(pair.first)["state"] == "finished"
