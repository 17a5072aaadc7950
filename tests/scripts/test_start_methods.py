"""From Python 3.14 on, a loader's workers are by default no forks of the script."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, Reference, assert_same_values, newest_job
from tests.support.hand_over import OWN_STEPS, run_with_hand_over

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_job_takes_over_a_script_that_its_loader_workers_import(start_greedw, pair, method):
    reference = Reference.start("imported_by_workers.py", "alone", method)

    own_steps, output = run_with_hand_over(
        start_greedw, pair, "imported_by_workers.py", "out", method, limit_s=WAIT_S
    )

    assert "warning: " not in output, output
    assert (own_steps, newest_job(pair.first)["round"]) == (OWN_STEPS, 40), output
    reference.output()
    assert_same_values("out", "alone")
