"""Real daemons install the packages of a program, and report that to the job's user."""

import pytest

from tests.compute.programs.tiny import TINY
from tests.daemon.programs.environments.conftest import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork")]

PROGRAM = f"""
# /// script
# dependencies = ["trainer[fast]<3"]
# ///
{TINY}
import trainer

def predict(model, batch):
    return [trainer.VERSION] * len(batch[0])
"""


def read_until(stream, text):
    lines = []
    for line in stream:
        lines.append(line)
        if text in line:
            return line
    raise AssertionError("".join(lines))


def test_members_install_packages_and_report_progress_and_refusals(
    index,
    prepare,
    greedw,
    start_greedw,
    tmp_path,
):
    for version in ("2", "3"):
        index.add("trainer", version, ["speedup; extra == 'fast'"], "import speedup")
    index.add("speedup", "1")
    (tmp_path / "project").mkdir()
    (program := tmp_path / "project" / "tiny.py").write_text(PROGRAM)
    cluster = prepare("a", "b", "c")
    cluster.start()
    cluster.form(names="ab")
    a, b, c = cluster.daemons.values()
    train = "train", program, "--state-dir", a.state_dir

    assert "this machine lacks packages of tiny.py" in greedw(*train).err
    a.call("consent", packages=True)
    b.call("consent", programs=True)
    refused = greedw(*train, limit_s=WAIT_S)
    assert "Installing the packages of tiny.py" in refused.err
    assert "b cannot run it: no module named 'trainer'" in refused.err
    assert refused.err.endswith("run there: greedw up --packages\n")
    assert "pip install" not in refused.err, "one obstacle gets one recommendation"

    assert b.call("consent", packages=True)["programs"] == "members"
    index.is_open.clear()
    command = start_greedw(*train, "--epochs", 100_000, "--together")
    read_until(command.stderr, "Waiting: installing packages on b: resolving versions")
    index.is_open.set()
    read_until(command.stdout, "round ")

    (index.directory / "trainer").rename(index.directory / "withdrawn")
    c.call("join", token=a.call("invite")["token"], programs=True, packages=True)
    warning = read_until(command.stderr, "warning: c cannot run it")
    assert "could not install the job's packages: uv: No solution" in warning
    assert greedw("stop", "--state-dir", b.state_dir).code == 0
    predicted = greedw("predict", "--state-dir", b.state_dir)
    assert predicted.code == 0, predicted
    assert "2" in predicted.out.splitlines()[-1]
