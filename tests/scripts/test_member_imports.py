"""A member imports a script's libraries once, beside the script's own start."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytest.importorskip("accelerate", reason="pip install -r tests/frameworks.txt")

from tests.scripts.conftest import WAIT_S
from tests.support.hand_over import OWN_STEPS, run_with_hand_over

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


def test_member_keeps_its_early_imports_of_a_trainer_script(start_greedw, pair):
    member = pair.daemons["b"]
    known = len(member.log())
    words = "composed.py", "out", "trainer", "paced"

    own_steps, _ = run_with_hand_over(start_greedw, pair, *words, limit_s=WAIT_S)

    log = member.log()[known:]
    assert own_steps == OWN_STEPS
    assert "early imports discarded" not in log
    assert log.count("worker started") == 1, log
