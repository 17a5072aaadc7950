"""LoRA on SmolLM2-135M in half precision on the test device: ``make pretrained``.

Tiny random models have too little rounding noise, and too large gradients, to show these faults.
"""

import re

import pytest

from tests.conftest import forking
from tests.scripts.device_cluster import (
    assert_bfloat16_rounds,
    assert_same_log,
    device_cluster,
    with_device,
)

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def machines(greedw):
    with forking("transformers.trainer"), device_cluster(greedw, "gpu", limit_s=1800) as found:
        yield found


@pytest.fixture
def script(project):
    return with_device("fine_tune.py")


@pytest.mark.parametrize(("precision", "tolerance"), [("float16", 0.01), ("bfloat16", 0.03)])
@pytest.mark.usefixtures("gpu_turns")
def test_fine_tune_has_pythons_losses_and_memory(machines, script, precision, tolerance):
    alone_bytes = machines.python(script, "alone", "pretrained", "lora", precision)
    done = machines.run("gpu", "--together", script, "out", "pretrained", "lora", precision)

    print(f"peak memory relative to python: {machines.peak_bytes('gpu') / alone_bytes:.3f}")  # noqa: T201
    assert "continues on this machine" not in done.err
    assert_same_log("out", "alone", tolerance)
    assert machines.peak_bytes("gpu") <= 1.15 * alone_bytes


@pytest.mark.usefixtures("machines")  # for its fork server
def test_two_machines_that_send_bfloat16_have_pythons_losses(greedw, script):
    options = "pretrained", "lora", "bfloat16", "bfloat16-adapters"
    with device_cluster(greedw, "gpu", "other-gpu", limit_s=1800) as pair:
        pair.python(script, "alone", *options)
        done = pair.run("gpu", "--together", script, "out", *options)

        assert "continues on this machine" not in done.err
        assert_bfloat16_rounds(pair.cluster)
    assert_same_log("out", "alone", 0.03)


def test_changed_gradient_is_refused_despite_the_noise_of_bfloat16(machines, script):
    words = "--together", script, "out", "pretrained", "lora", "bfloat16", "change-gradient"
    found = re.search(r"first gradient differs .*", machines.run("gpu", *words, code=1).err)
    assert found
    print(found[0])  # noqa: T201


def test_batches_are_split_although_their_halves_use_another_kernel(machines, script):
    done = machines.run(
        "gpu", "--together", script, "out", "pretrained", "lora", "bfloat16", "kernels"
    )
    assert "stay whole" not in done.err, done.err
