"""A program that follows the printed remedy is trained by two real daemons."""

import shlex
from functools import partial
from pathlib import Path
from textwrap import dedent

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.shipping.bundle import SOURCE_BYTES_MAX
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, newest_job
from tests.scripts.program_remedy_cases import FREE_MEMORY, PROGRAM, PROGRAM_CASES

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_scripts")]


@pytest.fixture
def train(greedw, pair, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("bias.txt").write_text("0.1 " * 8)

    def train_program(source, options):
        Path("program.py").write_text(source)
        command = "train", "program.py", "--state-dir", pair.first.state_dir, "--together"
        words = "--epochs", 2, "--batch", 32, *shlex.split(options)
        return greedw(*command, *words, limit_s=WAIT_S)

    return train_program


@pytest.mark.parametrize("name", PROGRAM_CASES)
def test_second_machine_computes_after_the_remedy(greedw, pair, train, name):
    case = PROGRAM_CASES[name]
    first = train(case.source(is_corrected=False), case.start)
    refused = " ".join((first.out + first.err).split())
    assert case.obstacle in refused, first
    assert case.remedy in refused, first
    assert "train without" not in refused, "one obstacle, one remedy"

    assert_both_compute(greedw, pair, train(case.source(is_corrected=True), case.options))


def link_table():
    Path("table.txt").symlink_to("../table.txt")
    return PROGRAM, "--with table.txt"


def rename_module():
    Path("colorsys.py").rename("colors.py")
    return f"import colors\n{PROGRAM}", ""


def move_data():
    Path("large.txt").write_text(Path("large.py").read_text())
    Path("large.py").unlink()
    return f"{PROGRAM}TEXT = open('large.txt').read()", ""


@pytest.mark.parametrize(
    ("source", "options", "remedy", "follow"),
    [
        ("", "--with ../table.txt", "add a symbolic link to it", link_table),
        ("import colorsys\n", "", "give colorsys.py another name", rename_module),
        ("import large\n", "", "move data out of the source files", move_data),
    ],
    ids=["outside", "standard name", "large source"],
)
def test_second_machine_computes_after_the_remedy_for_a_file(
    greedw, pair, train, monkeypatch, source, options, remedy, follow
):
    Path("table.txt").write_text("1")
    Path("project").mkdir()
    monkeypatch.chdir("project")
    if "colorsys" in source:
        Path("colorsys.py").touch()
    if "large" in source:
        Path("large.py").write_text("#" * (SOURCE_BYTES_MAX + 1))
    first = train(source + PROGRAM, options)
    assert (first.code != 0, remedy in " ".join(first.err.split())) == (True, True), first

    assert_both_compute(greedw, pair, train(*follow()))


def test_second_machine_computes_after_the_remedy_for_an_optimizers_memory(
    greedw, form, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (hook := tmp_path / "hook").mkdir()
    (hook / "sitecustomize.py").write_text(dedent(FREE_MEMORY.format(290)))
    cluster = form("a", "b", a=ENVIRONMENT, b=ENVIRONMENT | {"PYTHONPATH": str(hook)})
    layers = "nn.Linear(4, 2048), nn.Linear(2048, 2048), nn.Linear(2048, 2)"
    Path("program.py").write_text(f"{PROGRAM}model = lambda: nn.Sequential({layers})")
    words = "--state-dir", cluster.first.state_dir, "--together", "--epochs", 2, "--batch", 32
    train = partial(greedw, "train", "program.py", *words, "--optimizer", limit_s=WAIT_S)
    refused = train("adam")
    assert "--optimizer sgd" in " ".join(refused.err.split()), refused.err

    assert_both_compute(greedw, cluster, train("sgd"))


def test_model_of_both_machines_is_exported_after_the_remedy(greedw, pair, train):
    assert_both_compute(greedw, pair, train(PROGRAM, ""))
    export = "export", newest_job(pair.first)["id"], "--state-dir", pair.first.state_dir, "--output"
    refused = greedw(*export, "model/", limit_s=WAIT_S)
    assert "export a .pt or .safetensors file instead" in refused.err, refused

    for name in ("model.pt", "model.safetensors"):
        done = greedw(*export, name, limit_s=WAIT_S)
        assert (done.code, Path(name).is_file()) == (0, True), done


def test_second_machine_computes_after_the_remedy_for_a_lost_state(greedw, pair, train):
    slow = (
        "import time\ndef loss(model, batch):\n    time.sleep(0.5)\n    return mean(model, batch)"
    )
    Path("program.py").write_text(PROGRAM + slow)
    words = "--state-dir", pair.first.state_dir, "--together", "--batch", 2, "--detach"
    assert greedw("train", "program.py", *words, limit_s=WAIT_S).code == 0
    pair.wait_for(lambda: newest_job(pair.first)["round"] > 0, WAIT_S, "a round")
    for daemon in pair.daemons.values():
        daemon.kill_workers()
    pair.wait_for(lambda: newest_job(pair.first)["state"] == "failed", WAIT_S, "the failure")
    assert "start the job again" in newest_job(pair.first)["reason"]

    assert_both_compute(greedw, pair, train(PROGRAM, ""))


def assert_both_compute(greedw, pair, done):
    assert done.code == 0, done
    assert "only one machine computes" not in done.out + done.err, done
    job = newest_job(pair.first)["id"]
    audit = greedw("jobs", "audit", job, "--json", "--state-dir", pair.first.state_dir).json()
    assert {node["name"] for node in audit["nodes"] if node["samples"]} == {"a", "b"}, done
