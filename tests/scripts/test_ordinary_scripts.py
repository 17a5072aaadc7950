"""Scripts that evaluate, generate and save stay on the cluster for all their steps."""

from importlib.util import find_spec

import pytest

from tests.scripts.conftest import SAMPLES

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import run_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("own_steps", [pytest.param(3, marks=pytest.mark.boundary), 0])
@pytest.mark.parametrize(
    ("name", "package", "steps"),
    [
        ("classification", "transformers.trainer", 6),
        ("translation", "transformers.trainer", 12),
        ("instruction", "trl.trainer.sft_trainer", 12),
        ("preference", "trl.trainer.dpo_trainer", 12),
        ("embedding", "sentence_transformers", 12),
        ("lightning", "lightning.pytorch", 12),
    ],
)
def test_job_computes_the_steps_of_an_ordinary_script(
    call, tmp_path, name, package, steps, own_steps
):
    if not find_spec(package.partition(".")[0]):
        pytest.skip("pip install -r tests/frameworks.txt")
    options = {"has_jobs": True, "own_steps": own_steps, "script": SAMPLES / "ordinary.py"}

    warnings, jobs = call(run_in_fork, package, [tmp_path, name], **options)

    # The stand-in for the cluster returns no logged values.
    assert not (others := [one for one in warnings if "cannot return" not in one]), others[0]
    assert jobs == [set(range(own_steps + 1, steps + 1))]
