"""Rules of GPUs and their libraries that a CPU can show."""

import copy
import importlib
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.support.device_runs import run_on_device

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model.fixed_draws import DrawRecording, FixedDraws  # noqa: E402
from greedw_p2p.compute.pytorch.state.gradient_sums import GradientSums  # noqa: E402
from greedw_p2p.compute.pytorch.state.paged_state import (  # noqa: E402
    clear_moments,
    page_moments,
    retained_moments,
)
from greedw_p2p.scripts.recipes.loss_scale import LossScale  # noqa: E402


def run_python(source):
    done = subprocess.run(
        [sys.executable, "-c", source], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr


def test_recurrent_layer_stays_in_training_mode_while_its_draws_are_fixed():
    layer, inputs = torch.nn.LSTM(2, 8, 2, dropout=0.5), torch.ones(3, 2)
    with FixedDraws(layer, DrawRecording(), None).active():
        assert layer.training
        assert torch.equal(layer(inputs)[0], layer(inputs)[0])
    assert layer.dropout == 0.5


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_scripted_recurrent_layer_without_dropout_stays_in_training_mode():
    layer = torch.jit._script.script(torch.nn.GRU(2, 2))
    with FixedDraws(layer, DrawRecording(), None).active():
        assert layer.training


def test_loss_scale_prevents_an_underflow_and_leaves_no_hook_after_a_failure():
    weight, scale = torch.nn.Parameter(torch.ones(())), LossScale()
    scale.calibrate(lambda: 1.0)
    (failing := weight * 1).register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        scale.apply(failing * 1, [weight]).backward()

    (weight.half().float() * 2**-27).backward()
    assert weight.grad == 0
    scale.apply(weight.half().float() * 2**-27, [weight]).backward()
    assert weight.grad == 2**-27


def test_gradient_that_is_never_finite_leaves_the_loss_scale_as_it_was():
    sums = GradientSums([weight := torch.nn.Parameter(torch.ones(()))], keeps_bfloat16=False)
    weight.grad, before = torch.tensor(torch.nan), sums.scale
    sums.add_all(1)
    assert [sums.has_overflowed() for _ in range(25)] == [True] * 24 + [False]
    assert sums.scale == before


def test_paged_optimizers_reuse_their_buffers_for_new_and_loaded_states(monkeypatch):
    """``tests/scripts/paged_optimizers.py`` uses the real bitsandbytes."""

    def get_paged(*shape, dtype):
        allocated.append(buffer := torch.empty(shape, dtype=dtype))
        buffer.is_paged = True
        return buffer

    allocated, functional = [], SimpleNamespace(get_paged=get_paged)
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", functional)

    class PagedOptimizer(torch.optim.SGD):
        is_paged, page_mng = True, SimpleNamespace(paged_tensors=allocated)

        def get_state_buffer(self, parameter, dtype=torch.float32):
            return functional.get_paged(*parameter.shape, dtype=dtype).zero_()

    first, second = (PagedOptimizer([torch.nn.Parameter(torch.ones(2))]) for _ in range(2))
    weight = first.param_groups[0]["params"][0]
    buffer = first.state[weight]["state1"] = first.get_state_buffer(weight).add_(3)
    retained, loaded = retained_moments(first), copy.deepcopy(buffer).add_(1)
    clear_moments(first)
    second.state[weight]["state1"] = loaded
    page_moments(second)

    assert second.state[weight]["state1"] is buffer
    assert (buffer.tolist(), len(allocated)) == ([4, 4], 1)
    assert retained[weight]["state1"].tolist() == [3, 3]


def test_script_cannot_move_a_worker_to_another_gpu():
    run_python("""
import os
from greedw_daemon.worker.process.script_isolation import keep_own_gpu
os.environ["CUDA_VISIBLE_DEVICES"] = "1"
keep_own_gpu()
for chosen, expected in ("0,2", "1"), ("", ""):
    os.environ.update(CUDA_VISIBLE_DEVICES=chosen, OTHER=chosen)
    assert (os.environ["CUDA_VISIBLE_DEVICES"], os.environ["OTHER"]) == (expected, chosen)
""")


@pytest.mark.slow
def test_offloading_keeps_values_and_views_with_a_real_allocator():
    """The test device only imitates the resizing of a storage, which the CPU really performs."""
    run_python("""
import torch
from greedw_p2p.compute.pytorch.offloading import OffloadedTensors
from greedw_p2p.compute.pytorch.state.write_guard import WriteGuard
from greedw_p2p.compute.pytorch.tensors import Role, TensorSlot
model = torch.nn.Linear(64, 64).bfloat16()
view, expected = model.weight.detach().t()[3], model.weight[:, 3].tolist()
storages = [one.untyped_storage() for one in model.parameters()]
guard = WriteGuard([TensorSlot("weight", Role.PARAMETER, model, "weight", model.weight)])
tensors = OffloadedTensors(torch.device("cpu"))
scripted = torch.jit._trace.trace(layer := torch.nn.Linear(2, 2), torch.zeros(2))
tensors.offload(lambda: None)
assert scripted(torch.zeros(2)).tolist() == layer.bias.tolist()
assert ([one.nbytes() for one in storages], model.weight.shape) == ([0, 0], (64, 64))
others = [torch.ones(64, 32) for _ in range(8)]
assert view.tolist() == expected
assert [one.nbytes() for one in storages] == [8192, 0]
tensors.restore(lambda: None)
assert (type(model.bias), storages[1].nbytes(), guard.written()) == (torch.nn.Parameter, 128, [])
""")


def load_with_device_map(directory):
    from greedw_p2p.scripts.machine.device_use import claim_before_first_model  # noqa: PLC0415

    transformers = importlib.import_module("transformers")
    config = transformers.GPT2Config(vocab_size=4, n_embd=4, n_layer=1, n_head=1)
    transformers.GPT2Model(config).save_pretrained(directory)
    claim_before_first_model(lambda: sys.exit(torch.strict.max_memory_allocated() > 0))
    transformers.GPT2Model.from_pretrained(directory, device_map="auto")
    raise AssertionError("the turn was not claimed")


@pytest.mark.slow
def test_turn_is_claimed_before_a_device_map_is_chosen(tmp_path):
    pytest.importorskip("accelerate", reason="pip install transformers accelerate")
    run_on_device(load_with_device_map, tmp_path)
