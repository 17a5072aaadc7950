"""The scripts in ``examples/`` learn under ``greedw run``, on two daemons without a download."""

import re
import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, newest_job

ROOT = Path(__file__).parents[2]
PACKAGES = ("torch", "transformers", "accelerate", "lightning")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(find_spec, PACKAGES)), reason=f"pip install {' '.join(PACKAGES)}"
    ),
]


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_lightning):
    """Use the framework's fork server."""


@pytest.fixture(autouse=True)
def _examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(ROOT / "examples", tmp_path / "examples"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    shutil.copy(ROOT / "greedw_p2p/data/wordnet/definitions.tsv.gz", ".")


@pytest.mark.parametrize(
    ("command", "steps", "accuracy", "saved"),
    [
        ("train.py 0.6", 27, 0.15, "model/model.safetensors"),
        ("lightning_digits.py", 40, 0.85, "digits.ckpt"),
        ("loop.py", 40, 0.85, "digits.pt"),
    ],
)
def test_example_learns_on_the_cluster(greedw, pair, command, steps, accuracy, saved):
    options = "--state-dir", pair.first.state_dir, "--together"
    done = greedw("run", *options, *command.split(), limit_s=3 * WAIT_S)

    assert done.code == 0, done
    assert "warning: " not in done.err, done
    assert "stay whole" not in done.err, done
    assert newest_job(pair.first)["round"] == steps
    assert float(re.findall(r"accuracy: (\d\.\d+)", done.out)[-1]) > accuracy
    assert Path(saved).exists()
