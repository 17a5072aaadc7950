"""Real workers get a script's sample order with the state from which their job starts."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, Reference
from tests.support.hand_over import run_with_hand_over
from tests.support.scripts.restarts import totals_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("fork_scripts", "project"),
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install lightning"),
]


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_lightning):
    """Use the framework's fork server."""


@pytest.mark.parametrize("script", ["shuffle", "in-place workers"])
def test_workers_compute_the_batches_that_the_script_reads(pair, start_greedw, script):
    words = "sampled.py", "result", "lightning", *script.split(), "long"

    _, output = run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    result = json.loads(Path("result").read_text())
    assert "warning: " not in output, output
    assert result["totals"] == pytest.approx(totals_of(result["seen"]), abs=0.5), output


@pytest.mark.parametrize("script", ["trainer lengths interval", "lightning shuffle several"])
def test_job_has_pythons_order_with_evaluations_between_its_epochs(pair, start_greedw, script):
    options = *script.split(), "plain", "validation", "long"
    reference = Reference.start("sampled.py", "expected", *options)

    _, output = run_with_hand_over(
        start_greedw, pair, "sampled.py", "result", *options, limit_s=WAIT_S
    )

    reference.output()
    result, expected = (json.loads(Path(name).read_text()) for name in ("result", "expected"))
    assert "warning: " not in output, output
    assert result["totals"] == pytest.approx(expected["totals"], abs=0.5), output
