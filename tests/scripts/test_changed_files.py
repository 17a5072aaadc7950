"""The files that further jobs get, and the end of an aborted run, on real daemons."""

import re
import shutil
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, Reference, assert_same_output

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project", "fork_scripts")]

SCRIPT = """
import os, sys, greedw, numpy, torch
from pathlib import Path
os.chdir(sys.argv[1]) if sys.argv[1:] else None
torch.manual_seed(0)
LABELS, NEW = Path("labels.bin"), bytes(301) + bytes([9]) + bytes(18)
{set_up}
class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 320
    def __getitem__(self, n):
        return torch.tensor([n / 320]), torch.tensor([float({label})])
model, loader, scale = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(Data(), 64), 1
loss = lambda model, batch: scale * (model(batch[0]) - batch[1]).square().mean()
optimizer = torch.optim.SGD(model.parameters(), 0.05)
try:
    for step in greedw.train(model, loader, optimizer, loss, epochs=4):
        if step.number == {step}:
            {change}
finally:
    print(f"{{model.bias.item():.6f}}")
"""
FURTHER_JOB = "The job continues the training after step"
REWRITE = "LABELS.write_bytes(NEW + padding)"


@pytest.fixture
def run(greedw, pair):
    def run_script(set_up, label, change, *, step=5, padding=0):
        set_up = f"padding = bytes({padding})\n{set_up}"
        source = SCRIPT.format(set_up=set_up, label=label, change=change, step=step)
        Path("script.py").write_text(source)
        Path("labels.bin").write_bytes(bytes(320 + padding))
        Path("../alone").mkdir(exist_ok=True)
        shutil.copy("labels.bin", "../alone")
        expected = Reference.start("script.py", "../alone").output()
        words = "run", "--state-dir", pair.first.state_dir, "--together", "script.py"
        return greedw(*words, limit_s=WAIT_S), expected

    return run_script


@pytest.mark.parametrize(
    ("set_up", "has_further_job"), [("", True), ("scale_of_file = LABELS.read_bytes()", False)]
)
def test_further_job_gets_a_changed_file_unless_the_set_up_has_read_it(
    run, set_up, has_further_job
):
    done, expected = run(set_up, "LABELS.read_bytes()[n]", REWRITE)

    assert_same_output(done.out, expected)
    assert "after step 5 the script has changed the file labels.bin" in done.err
    assert (FURTHER_JOB in done.err) == has_further_job, done


@pytest.mark.parametrize("padding", [0, 2**21], ids=["small", "large"])
def test_further_job_repeats_the_set_up_only_with_the_earlier_content(run, padding):
    set_up = "labels = LABELS.read_bytes()[:320]"

    done, expected = run(set_up, "labels[n]", f"{REWRITE}; scale = 2", padding=padding)

    assert_same_output(done.out, expected)
    assert (FURTHER_JOB in done.err) == (not padding), done
    assert ("labels.bin has changed since the script's set-up" in done.err) == bool(padding)


def test_outputs_of_an_earlier_run_that_the_set_up_reads_prevent_no_job(run):
    for directory in "logs", "../alone/logs":
        Path(directory).mkdir(parents=True)
        Path(directory, "metrics.csv").touch()
        Path(directory, "model.pt").write_bytes(bytes(2**21))
    set_up = "old = {one: one.read_bytes() for one in Path('logs').iterdir()}"
    change = "[one.write_text('new') for one in old]; scale = 2"

    done, expected = run(set_up, "n % 2", change)

    assert_same_output(done.out, expected)
    assert FURTHER_JOB in done.err, done
    assert "the file" not in done.err


def test_aborted_run_runs_no_handler_and_cannot_be_resumed_or_exported(run, greedw, pair):
    done, _ = run("table = numpy.zeros(2**20)", "table[n]", "table[301] = 9", step=7)

    assert (done.code, done.out) == (1, ""), done
    assert "error: between the steps 5 and 10 the script has changed table" in done.err
    assert "Traceback" not in done.err
    assert "greedw resume" not in done.err
    name = re.findall(r"script-\w+", done.err)[0]
    export = ["export", "-o", "out.pt"]
    for words in ["resume"], ["resume", name], export, [*export, name]:
        refused = greedw(*words, "--state-dir", pair.first.state_dir, limit_s=WAIT_S)
        assert refused.code == 1, refused
        assert "cannot be used: between the steps 5 and 10" in refused.err
