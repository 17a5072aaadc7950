"""Rank 2 of 3 uses its local rank as the index of its only GPU."""

import io
import pickle
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from unittest import mock

import pytest

from tests.support.device_runs import run_on_device

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.device]


def map_indices():
    import_module("greedw_cli.scripts.rank_process.distributed.device_indices").map_device_indices(
        2, 3
    )


def requested_indices(function):
    indices = set()

    class Recorder(torch.utils._python_dispatch.TorchDispatchMode):
        def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
            if (device := kwargs.get("device")) and device.type == "strict":
                indices.add(device.index)
            return operation(*args, **kwargs)

    with Recorder():
        function()
    return indices


def with_default_device():
    with torch.device("strict:2"):
        return torch.ones(2)


def tensors_use_the_only_device():
    host = torch.ones(2)
    calls = [
        lambda: host.to(2),
        lambda: host.to("strict:2", torch.float16),
        lambda: host.to(device=torch.device("strict", 2)),
        lambda: host.new_zeros(2, device=2),
        lambda: torch.zeros(2, device=2),
        lambda: torch.randn_like(host, device="strict:2"),
        lambda: torch.fft.fftfreq(2, device="strict:2"),
        lambda: torch.nn.Linear(2, 2).to(2),
        lambda: torch.nn.LazyLinear(2).to(2),
        with_default_device,
    ]
    assert requested_indices(calls[0]) == {2}
    map_indices()

    with ThreadPoolExecutor(1) as thread:
        assert list(thread.map(requested_indices, calls)) == len(calls) * [{0}]
    assert host.to(torch.float64).dtype == torch.float64


def device_functions_use_the_only_device():
    torch.cuda.device_count, torch.cuda.current_device = lambda: 1, lambda: 0
    map_indices()

    with mock.patch.object(torch._C, "_cuda_setDevice", create=True) as set_device:
        torch.cuda.set_device(2)
        torch.cuda.set_device(device="cuda:2")
    assert set_device.mock_calls == 2 * [mock.call(0)]
    assert torch.cuda.device(2).idx == 0
    with mock.patch.object(torch._C, "_cuda_resetPeakMemoryStats", create=True) as reset:
        torch.cuda.memory.reset_peak_memory_stats(2)
    assert reset.mock_calls == [mock.call(0)]
    for module, expected in ("__main__", (3, 2)), ("pytest", (3, 0)), ("torch.nn", (1, 0)):
        names = {"__name__": module, "cuda": torch.cuda}
        assert eval("cuda.device_count(), cuda.current_device()", names) == expected  # noqa: S307
    assert torch.xpu.device_count() == 0

    file, places = io.BytesIO(), []
    torch.save(torch.ones(2), file)
    torch.serialization.register_package(0, lambda _: None, lambda s, at: places.append(at) or s)
    for place in "cuda:2", {"cpu": "cuda:2"}, torch.device("cuda", 2):
        torch.load(io.BytesIO(file.getvalue()), map_location=place)
    assert places == 3 * ["cuda:0"]


def models_use_the_only_device(directory):
    map_indices()
    transformers = import_module("transformers")
    config = transformers.GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1)
    transformers.GPT2Model(config).save_pretrained(directory)
    check = "transformers.modeling_utils.check_and_set_device_map"
    with mock.patch(check, return_value=None) as checked:
        model = transformers.AutoModel.from_pretrained(directory, device_map={"": 2})
        transformers.AutoModel.from_pretrained(directory, device_map="cuda")
    assert checked.mock_calls == [mock.call({"": 0}), mock.call("cuda:0")]

    torch.distributed.init_process_group(
        "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
    )
    ddp = torch.nn.parallel.DistributedDataParallel
    with mock.patch.object(ddp, "_ddp_init_helper"):  # gloo does not support the device
        model = ddp(model.to(2), [2], output_device=2, init_sync=False)
    assert (model.device_ids, model.output_device) == ([0], 0)


def test_models_use_the_only_device(tmp_path):
    pytest.importorskip("transformers")
    run_on_device(models_use_the_only_device, tmp_path)


def shifted(values):
    offsets = torch.arange(2, device=values.device) + torch.tensor([1, 1])
    return values.to(torch.float64) + torch.ones_like(values) + values.new_zeros(2) + offsets


class Container:
    @classmethod
    def __torch_function__(cls, function, *_):
        return function


def mapped_functions_keep_their_other_uses():
    map_indices()

    compiled = torch.compile(shifted, backend="aot_eager", fullgraph=True)
    for function in compiled, torch.jit._script.script(shifted):
        assert function(torch.ones(2)).tolist() == [3, 4]
    with torch.device("meta"):
        create = torch.compile(lambda: torch.ones_like(torch.zeros(2)), backend="aot_eager")
        assert create().is_meta
    frequencies = torch.compile(lambda: torch.fft.rfftfreq(2), backend="aot_eager", fullgraph=True)
    assert frequencies().tolist() == [0, 0.5]
    if isinstance(getattr(torch._inductor.config, "unsafe_marked_cacheable_functions", 0), dict):
        cache = import_module("torch._functorch._aot_autograd.autograd_cache")
        cache.check_node_safe(torch.fx.Graph().call_function(torch.arange, (2,)))
    assert torch.zeros_like(Container()) is torch.zeros_like
    assert pickle.loads(pickle.dumps(torch.tensor)) is torch.tensor  # noqa: S301
    generator = torch.Generator(device="cpu").manual_seed(1)
    assert isinstance(generator, torch.Generator)
    assert torch.rand(1, generator=generator) == torch.rand(1, generator=torch.manual_seed(1))


@pytest.mark.parametrize(
    "claim",
    [
        tensors_use_the_only_device,
        device_functions_use_the_only_device,
        mapped_functions_keep_their_other_uses,
    ],
)
def test_with_mapped_indices(claim):
    run_on_device(claim)
