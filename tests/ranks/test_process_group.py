"""The process group on real daemons. Cases share their processes, because imports dominate."""

import re
from importlib.metadata import version

import pytest

from tests.ranks.comparison import (
    WAIT_S,
    assert_same_as_gloo,
    enter_project,
    needs,
    recorded,
    run_with_gloo,
)

pytestmark = needs("torch")

CASES = (
    "reductions", "movement", "objects", "unusual_tensors", "several_pieces", "asynchronous",
    "groups", "small_buckets", "buffers_and_unused_parameters", "static_graph", "accumulation",
    "sparse_gradients", "uneven_inputs", "communication_hooks", "adversarial", "zero", "fsdp2",
)  # fmt: skip

REFUSALS = {
    "get": "does not support reading another rank's key",
    "wait": "does not support reading another rank's key",
    "add": "does not support shared counters",
    "TCPStore": "does not support a TCPStore",
    "send": "does not support send",
    "recv": "does not support recv",
    "subgroup": "does not support all_reduce(sum) in a group of only the ranks [0, 1]",
    "short list": "needs a list of 3 tensors",
    "short tensor": "needs a tensor of 3 times 3 float32 values",
}


@pytest.fixture
def run(trio, greedw, tmp_path, monkeypatch):
    enter_project(tmp_path / "project", monkeypatch)
    return lambda *words: greedw("run", "--state-dir", trio.first.state_dir, *words, limit_s=WAIT_S)


@pytest.mark.boundary
def test_collectives_and_training_loops_equal_gloo(run):
    # With PyTorch 2.6, FSDP2 fails on CPUs also with gloo.
    cases = [one for one in CASES if one != "fsdp2" or not version("torch").startswith("2.6.")]
    expected = run_with_gloo("own_loops,torch._dynamo", "ddp.py", f"own_loops.py {' '.join(cases)}")
    done = run("torchrun", "--nproc-per-node=3", "beyond_gloo.py", "ddp.py", *cases)

    assert done.code == 0, done
    assert_same_as_gloo(cases)
    assert recorded("small_buckets") == 3 * recorded("small_buckets")[:1]
    ours, gloo = (
        [float(number) for number in re.findall(r"(?:loss|accuracy) ([\d.]+)", text)]
        for text in (done.out, expected)
    )
    assert ours == pytest.approx(gloo, abs=2e-4)
    assert ours[-1] > 95
    names = "nccl", "cpu:gloo,cuda:nccl", "mpi"
    assert recorded("backends") == 3 * [[[name, 3, 0] for name in names]]
    assert recorded("child") == [0, 0, 0]
    shared = [3, 1.5, 3, 1, 3, 1, 1, 2, 2]
    assert recorded("nccl_features") == [shared, [*shared, 3], [*shared, 6, 6]]
    errors = recorded("refusals")[0]
    assert errors["own key"] == "own"
    for name, text in REFUSALS.items():
        assert text in errors[name]


@pytest.mark.device
def test_device_tensors_equal_cpu_tensors_and_a_disagreement_is_named(run):
    done = run("--ranks", 2, "bash", "-c", "python -m torch.distributed.run device_loop.py")

    assert done.code != 0
    for op in "sum", "max":
        assert f"all_reduce({op}) of 1,000 float32 values" in " ".join(done.err.split()), done
    for on_device, on_cpu in zip(recorded("strict"), recorded("cpu"), strict=True):
        assert on_device == pytest.approx(on_cpu, abs=1e-6)
    # The call, whether the script's thread makes it, and the earlier copies in each direction.
    order = [["record", True, 0, 0], ["wait", False, 0, 0], ["synchronize", False, 1, 0]]
    order += [["wait", False, 1, 0], ["synchronize", False, 1, 1]]
    assert recorded("streams") == [order, order]


def test_all_to_all_and_differentiable_collectives_equal_a_computation_in_one_process(run):
    done = run("--ranks", 3, "exchanges.py")

    assert done.code == 0, done
    assert recorded("exchanges") == [0, 1, 2]
