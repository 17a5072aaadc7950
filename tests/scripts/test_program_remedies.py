"""A program that follows the printed remedy is trained by two real daemons."""

import shlex
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, newest_job
from tests.scripts.program_remedy_cases import PROGRAM_CASES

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

    done = train(case.source(is_corrected=True), case.options)

    assert done.code == 0, done
    assert "only one machine computes" not in done.out + done.err, done
    job = newest_job(pair.first)["id"]
    audit = greedw("jobs", "audit", job, "--json", "--state-dir", pair.first.state_dir).json()
    assert {node["name"] for node in audit["nodes"] if node["samples"]} == {"a", "b"}, done
