"""A script's slow samples are read by loader processes, which leave its pipes alone."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference, assert_same_values
from tests.support.hand_over import run_with_hand_over

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


def test_script_closes_its_pipes_while_its_worker_thread_has_a_loader(start_greedw, form):
    cluster = form("a", "b", **dict.fromkeys("ab", ENVIRONMENT | {"GREEDW_LOADERS": "1"}))
    reference = Reference.start("slow_samples.py", "alone")

    _, output = run_with_hand_over(start_greedw, cluster, "slow_samples.py", "out", limit_s=WAIT_S)

    assert "the script's process" in cluster.first.log()
    assert "closed the pipes beside a loader" in output, output
    assert "stopped a loader" not in output
    assert "Samples: a " in output, output
    reference.output()
    assert_same_values("out", "alone")
