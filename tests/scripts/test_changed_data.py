"""Changed files and large data give the result of python, or an error before any wrong output.

Each script runs under python and with forks in place of the cluster.
"""

from importlib.util import find_spec
from textwrap import dedent

import pytest

from tests.scripts.conftest import assert_same_output

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

EPOCH = 40
ALL_STEPS = set(range(1, 3 * EPOCH + 1))
SCRIPT = """
import array, io, mmap, os, shutil, sqlite3, subprocess, greedw, numpy as np, torch
from pathlib import Path
torch.manual_seed(0)
OLD = np.zeros(320, np.uint8)
NEW = OLD + 9 * (np.arange(320) == 301).astype(np.uint8)
OLD.tofile("labels.bin"), NEW.tofile("new.bin")
def per_sample(pattern):
    for n in range(320):
        Path(pattern.format(n=n, group=n // 10)).parent.mkdir(parents=True, exist_ok=True)
        Path(pattern.format(n=n, group=n // 10)).write_text("0")
label = lambda n: Path("labels.bin").read_bytes()[n]
weight = lambda: 1
{set_up}
class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 320
    def __getitem__(self, n):
        return torch.tensor([n / 320]), torch.tensor([float(label(n))])
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(Data(), 8)
loss = lambda model, batch: weight() * (model(batch[0]) - batch[1]).square().mean()
{training}
print(f"{{model.bias.item():.6f}}")
"""
LOOP = """
for step in greedw.train(model, loader, torch.optim.SGD(model.parameters(), 0.05), loss, epochs=3):
    if step.ends_epoch:
        print(f"{{model.bias.item():.6f}}")
    if step.number == {step}:
        {change}
"""
LIGHTNING = """
import lightning.pytorch as pl
class Task(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, batch):
        return loss(self.net, batch)
    def configure_optimizers(self):
        return torch.optim.SGD(model.parameters(), 0.05)
    def on_train_batch_end(self, *_):
        if self.global_step == {step}:
            {change}
pl.Trainer(accelerator="cpu", max_epochs=3, logger=False, enable_checkpointing=False,
           enable_progress_bar=False, enable_model_summary=False).fit(Task(), loader)
"""
TRAINER = """
import transformers as t
class Task(t.Trainer):
    def compute_loss(self, model, inputs, **_):
        return loss(model, inputs["pair"])
class Changes(t.TrainerCallback):
    def on_epoch_begin(self, args, state, control, **_):
        if state.global_step == {step}:
            {change}
options = t.TrainingArguments("out", num_train_epochs=3, learning_rate=0.05, use_cpu=True,
    optim="sgd", save_strategy="no", report_to="none", disable_tqdm=True,
    remove_unused_columns=False)
trainer = Task(model, options, lambda rows: dict(pair=torch.utils.data.default_collate(rows)),
    Data(), callbacks=[Changes()])
trainer.remove_callback(t.PrinterCallback)
trainer.train()
"""
TRAININGS = {
    "torch._dynamo": LOOP,
    "lightning.pytorch": LIGHTNING,
    "transformers.trainer": TRAINER,
}
PER_SAMPLE = """
    per_sample("data/{group}/{n}.txt")
    label = lambda n: int(Path(f"data/{n // 10}/{n}.txt").read_text())
"""
BESIDE_SCRIPT = 'per_sample("y{n}.txt"); label = lambda n: int(Path(f"y{n}.txt").read_text())'
LARGE = "table = np.zeros(2**25); label = lambda n: table[n * 100_003]"

INTERCEPTED = {
    "rewritten": ("", 'Path("labels.bin").write_bytes(NEW)'),
    "replaced": ("", 'os.replace("new.bin", "labels.bin")'),
    "updated": ("", 'np.memmap("labels.bin")[301] = 9'),
    "numpy": (
        'np.save("y.npy", OLD); label = lambda n: np.load("y.npy")[n]',
        'np.save("y.npy", NEW)',
    ),
    "native writer": (
        'torch.save(torch.tensor(OLD), "y.pt"); label = lambda n: torch.load("y.pt")[n]',
        'torch.save(torch.tensor(NEW), "y.pt")',
    ),
    "link": (
        'os.symlink("labels.bin", "y"); label = lambda n: Path("y").read_bytes()[n]',
        'os.symlink("new.bin", "z"); os.replace("z", "y")',
    ),
    "read by the loss": (
        'Path("w").write_text("1"); weight = lambda: float(Path("w").read_text())',
        'Path("w").write_text("2")',
    ),
    "read by one sample": (
        'NAME = "labels.bin"; label = lambda n: n == 301 and Path(NAME).read_bytes()[n]',
        "NEW.tofile(NAME)",
    ),
    "appears": ('label = lambda n: n == 301 * os.path.exists("on")', 'Path("on").touch()'),
    "removed": (
        'label = lambda n: n == 301 * os.path.exists("new.bin")',
        'os.remove("new.bin")',
    ),
    "one of many": (PER_SAMPLE, 'Path("data/30/301.txt").write_text("9")'),
    "one of many beside the script": (
        BESIDE_SCRIPT,
        'Path("y301.txt").write_text("9")',
    ),
    "optional file": (
        'os.mkdir("fixes"); label = lambda n: os.path.exists(f"fixes/{n}.txt")',
        'Path("fixes/301.txt").touch()',
    ),
    "listed directory": (
        'os.mkdir("fixes"); label = lambda n: str(n) in os.listdir("fixes")',
        'Path("fixes/301").touch()',
    ),
    "read-only map": (
        'table = np.memmap("labels.bin", mode="r"); label = lambda n: table[n]',
        'NEW.tofile("labels.bin")',
    ),
}
UNANNOUNCED = {
    "subprocess": ("", 'subprocess.run(["cp", "new.bin", "labels.bin"])'),
    "same size and time": (
        'os.utime("labels.bin", (1, 1)); os.utime("new.bin", (1, 1))',
        'os.system("cp -p new.bin labels.bin")',
    ),
    "subprocess creates": (INTERCEPTED["appears"][0], 'os.system("touch on")'),
    "subprocess removes": (INTERCEPTED["removed"][0], 'os.system("rm new.bin")'),
    "earlier handle": ('out = open("labels.bin", "r+b", 0)', "out.write(NEW)"),
    "earlier map": ('out = np.memmap("labels.bin"); out[0] = 0', "out[301] = 9"),
}
UNANNOUNCED_WITHOUT_COPY = {
    "subprocess, one of many": (PER_SAMPLE, 'os.system("echo 9 > data/30/301.txt")'),
    "subprocess, reader without the interceptor": (
        'label = lambda n: io.FileIO("labels.bin").read()[n]',
        'os.system("cp new.bin labels.bin")',
    ),
    "own map": (
        'table = np.memmap("labels.bin"); table[0] = 0; label = lambda n: table[n]',
        "table[301] = 9",
    ),
    "own raw map": (
        'table = mmap.mmap(os.open("labels.bin", os.O_RDWR), 0); label = lambda n: table[n]',
        "table[301] = 9",
    ),
    "database": (
        """
        db = sqlite3.connect("y.db", isolation_level=None)
        db.execute("create table fixes(n)")
        label = lambda n: len(db.execute("select * from fixes where n = ?", [n]).fetchall())
        """,
        'db.execute("insert into fixes values (301)")',
    ),
    "large array": (LARGE, "table[301 * 100_003] = 9"),
    "large buffer": ("table = bytearray(2**24); label = lambda n: table[n]", "table[301] = 9"),
    "large tensor": (
        "table = torch.zeros(2**20); label = lambda n: table[n]",
        "table[301] = 9",
    ),
    "list of dicts": (
        'rows = [{"y": 0} for _ in OLD]; label = lambda n: rows[n]["y"]',
        'rows[301]["y"] = 9',
    ),
}
CHANGES = INTERCEPTED | UNANNOUNCED | UNANNOUNCED_WITHOUT_COPY
HARMLESS = {
    "outputs": (
        'OUT = "model.pt"; torch.save(0, OUT); torch.load(OUT); log = open("metrics.csv", "a+")',
        'torch.save(1, OUT); log.write("1"); log.flush(); Path("script.py").write_text("")',
    ),
    "outputs among the samples": (
        PER_SAMPLE + '    Path("data/metrics.csv").touch()',
        'Path("data/metrics.csv").write_text("1"); Path("data/3/new.txt").write_text("1")',
    ),
    "outputs beside the samples": (
        f'{BESIDE_SCRIPT}; Path("log.txt").touch()',
        'Path("log.txt").write_text("1")',
    ),
    "database of an experiment": (
        'db = sqlite3.connect("runs.db", isolation_level=None); db.execute("create table t(n)")',
        'db.execute("insert into t values (1)")',
    ),
    "flag of this machine": (
        'FLAG = "../slow"; Path(FLAG).touch(); weight = lambda: 1 + 0 * os.path.exists(FLAG)',
        'os.system("rm ../slow")',
    ),
    "backup": ("", 'shutil.copy("labels.bin", "copy"); os.system("ln labels.bin link")'),
    "cache": (
        """
        os.mkdir("cache")
        def label(n):
            if not os.path.exists(f"cache/{n}"):
                Path(f"cache/{n}").write_text("1")
            return int(Path(f"cache/{n}").read_text())
        """,
        "label(301)",
    ),
    "database that each sample opens": (
        """
        sqlite3.connect("y.db", isolation_level=None).execute("create table t(n)")
        label = lambda n: len(sqlite3.connect("y.db").execute("select * from t").fetchall())
        """,
        "label(0)",
    ),
    "library functions in a sample": (
        'torch.save(1, "y.pt"); label = lambda n: torch.load("y.pt") + os.stat("y.pt").st_nlink',
        'torch.save(2, "model.pt")',
    ),
}


@pytest.fixture
def run(call, tmp_path):
    """Return the outputs with jobs and under python, the warnings, and each job's steps."""

    def run_both(set_up, change, step, own_steps=0, package="torch._dynamo"):
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        training = TRAININGS[package].format(change=change, step=step)
        results = []
        for has_jobs in True, False:
            (script := tmp_path / str(has_jobs) / "script.py").parent.mkdir()
            script.write_text(SCRIPT.format(set_up=dedent(set_up), training=training))
            options = {"has_jobs": has_jobs, "own_steps": own_steps}
            results.append(call(printed_in_fork, package, script, **options))
        (output, warnings, jobs), (expected, _, _) = results
        return output, expected, "\n".join(warnings), jobs

    return run_both


@pytest.mark.parametrize("name", CHANGES)
def test_change_at_a_kept_step_ends_the_job_before_the_next_step(run, name):
    output, expected, warnings, jobs = run(*CHANGES[name], EPOCH)

    assert_same_output(output, expected)
    assert f"after step {EPOCH} the script has changed" in warnings
    assert jobs[0] == set(range(1, EPOCH + 1))


@pytest.mark.parametrize("name", INTERCEPTED | UNANNOUNCED)
def test_steps_before_a_write_between_kept_steps_get_the_earlier_content(run, name):
    output, expected, warnings, jobs = run(*CHANGES[name], 2 * EPOCH - 1)

    assert_same_output(output, expected)
    assert "the script has changed the file" in warnings
    assert jobs[0] == set(range(1, 2 * EPOCH))


@pytest.mark.parametrize(
    ("package", "name", "step"),
    [
        ("lightning.pytorch", "one of many", EPOCH + 5),
        ("lightning.pytorch", "large array", EPOCH),
        ("transformers.trainer", "subprocess, one of many", EPOCH),
        ("transformers.trainer", "list of dicts", EPOCH),
    ],
)
def test_hook_of_a_framework_may_change_the_data(run, package, name, step):
    output, expected, warnings, _ = run(*CHANGES[name], step, package=package)

    assert_same_output(output, expected)
    assert f"after step {step} the script has changed" in warnings


@pytest.mark.parametrize("package", ["lightning.pytorch", "transformers.trainer"])
def test_hook_of_a_framework_may_write_outputs(run, package):
    output, expected, warnings, jobs = run(*HARMLESS["outputs"], EPOCH, package=package)

    assert_same_output(output, expected)
    assert (warnings, jobs) == ("", [ALL_STEPS])


@pytest.mark.parametrize("buffer", ["bytearray(320)", 'array.array("i", OLD)'])
def test_small_buffer_may_change_at_any_step(run, buffer):
    set_up = f"table = {buffer}; label = lambda n: table[n]"

    output, expected, warnings, jobs = run(set_up, "table[301] = 9", 2 * EPOCH - 1)

    assert_same_output(output, expected)
    assert "the script has changed table" in warnings
    assert max(jobs[-1]) == 3 * EPOCH


@pytest.mark.parametrize("name", UNANNOUNCED_WITHOUT_COPY)
def test_run_is_aborted_before_it_can_use_weights_that_cannot_be_corrected(run, name):
    output, expected, _, _ = run(*CHANGES[name], EPOCH + 5)

    printed, _, error = output.partition("error: ")
    assert_same_output(printed, expected.splitlines(keepends=True)[0])
    assert any(f"changed {one}" in error for one in ("the file", "table", "rows"))


def test_change_of_large_data_before_an_early_stop_aborts_the_run(run):
    change = "table[-1] = 1\n    if step.number == 9:\n        break"

    output, *_ = run(LARGE, change, 5)

    assert output.startswith("error: ")
    assert "has changed table" in output


@pytest.mark.parametrize("step", [1, 3])
@pytest.mark.parametrize("name", ["rewritten", "read by the loss", "subprocess, one of many"])
def test_change_before_the_hand_over_needs_a_further_job(run, name, step):
    output, expected, _, jobs = run(*CHANGES[name], step, own_steps=5)

    assert_same_output(output, expected)
    [steps] = jobs
    assert min(steps) > 10
    assert max(steps) == 3 * EPOCH


@pytest.mark.parametrize("name", HARMLESS)
def test_job_continues_after_a_write_that_no_step_reads(run, name):
    output, expected, warnings, jobs = run(*HARMLESS[name], EPOCH + 5)

    assert_same_output(output, expected)
    assert (warnings, jobs) == ("", [ALL_STEPS])


@pytest.mark.parametrize("own_steps", [0, 5])
@pytest.mark.parametrize(
    ("data", "write"),
    [("np.zeros(2**18)", "totals[0] += 1"), ("[[] for _ in OLD]", "totals[7].append(1)")],
)
def test_run_is_aborted_if_the_checks_cannot_restore_what_the_loss_writes(
    run, data, write, own_steps
):
    set_up = f"totals = {data}\ndef weight():\n    {write}\n    return 1"

    output, *_ = run(set_up, "pass", 0, own_steps)

    assert output.startswith("error: each step changes totals, which is too large to restore")


def test_script_leaves_a_job_whose_kept_steps_are_too_frequent_for_its_data(run):
    set_up = f"""
        {LARGE}
        from types import SimpleNamespace
        from greedw_p2p.scripts.inputs.data_records import DataRecord
        from greedw_p2p.scripts.script_process import job_follower
        now, compare = [0.0], DataRecord.has_changed
        job_follower.time = SimpleNamespace(monotonic=lambda: now[0])
        DataRecord.has_changed = lambda self: now.__setitem__(0, now[0] + 5) or compare(self)
    """

    output, expected, warnings, jobs = run(set_up, "pass", 0)

    assert_same_output(output, expected)
    assert "comparing its data at each kept step takes half of the time" in warnings
    assert jobs != [ALL_STEPS]


def test_script_stays_alone_if_its_directories_cannot_be_watched(run):
    set_up = PER_SAMPLE + (
        "    from greedw_p2p.compute.interception.directory_watcher import DirectoryWatcher\n"
        "    DirectoryWatcher.watch = lambda self, _, name: self._unwatched.add(name)"
    )

    output, expected, warnings, jobs = run(set_up, "pass", 0)

    assert_same_output(output, expected)
    assert "fs.inotify.max_user_watches" in warnings
    assert not any(jobs)
