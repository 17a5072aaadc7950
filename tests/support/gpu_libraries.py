"""The rules of cuDNN, CUDA graphs and bitsandbytes, for scripts on the strict device.

- cuDNN keeps a recurrent layer's weights and their gradients in one buffer each, and cannot
  differentiate the layer in evaluation mode.
- A CUDA graph overwrites its outputs, including the gradients, when the model is called again.
- bitsandbytes pages large moments in managed memory, which PyTorch sees as CPU tensors.
"""

import importlib
import weakref
from functools import partial

import torch

from greedw_p2p.compute.import_hooks import after_import

strict_device = importlib.import_module("tests.support.strict_device")


def _parts_of(buffer, weights):
    parts = buffer.split([one.numel() for one in weights])
    return [part.view(one.shape) for part, one in zip(parts, weights, strict=True)]


def _joined(weights):
    return torch.cat([one.flatten() for one in weights])


@torch.no_grad()
def _flatten_parameters(layer):
    weights = layer._flat_weights
    if weights[0].device == strict_device.DEVICE:
        for weight, part in zip(weights, _parts_of(_joined(weights), weights), strict=True):
            weight.set_(part.untyped_storage(), part.storage_offset(), part.shape, part.stride())


def _refuse_backward(_gradient):
    raise RuntimeError("cudnn RNN backward can only be called in training mode")


def _lstm(inputs, state, weights, *options):
    if inputs.is_cpu:
        return torch.lstm(inputs, state, weights, *options)
    _has_biases, _layers, _dropout, is_training, *_ = options
    state, weights = (
        [one.float().cpu() for one in state],
        _parts_of(_joined(weights).cpu(), weights),
    )
    outputs = torch.lstm(inputs.float().cpu(), state, weights, *options)
    for output in outputs:
        if output.requires_grad and not is_training:
            output.register_hook(_refuse_backward)
    return tuple(one.to(inputs.device) for one in outputs)


_GRAPH_OUTPUTS = weakref.WeakSet()


def _as_cuda_graph(graph, _examples, *, is_forward):
    def storages(values):
        return {one.untyped_storage() for one in values if torch.is_tensor(one)}

    def replay(inputs):
        while is_forward and _GRAPH_OUTPUTS:
            _GRAPH_OUTPUTS.pop().host.fill_(0)
        outputs = graph(*inputs)
        _GRAPH_OUTPUTS.update(storages(outputs) - storages(inputs))
        return outputs

    replay._boxed_call = True
    return replay


def _compile(inductor, graph, examples):
    """Follow Inductor's configuration, but generate no kernels. A model must be a single graph."""
    config = importlib.import_module("torch._inductor.config")
    with config.patch(inductor.config):
        if not config.triton.cudagraphs:
            return graph
    return importlib.import_module("torch._dynamo.backends.common").aot_autograd(
        fw_compiler=partial(_as_cuda_graph, is_forward=True),
        bw_compiler=partial(_as_cuda_graph, is_forward=False),
    )(graph, examples)


def _page_on_device(package):
    """Replace bitsandbytes' calls of CUDA. Its optimizers and its CPU kernels remain."""
    functional, managed = package.functional, set()

    def get_paged(*shape, dtype, device):
        buffer = torch.ones(shape, dtype=dtype, device="cpu")
        buffer.is_paged, buffer.page_deviceid = True, device.index
        managed.add(buffer)
        return buffer

    def to_host(value):
        if not torch.is_tensor(value) or value in managed:
            return value
        assert not value.is_cpu, "a kernel cannot read ordinary host memory"
        return strict_device._host_view(value)

    def run_kernel(own, *args, **kwargs):
        own(*map(to_host, args), **{name: to_host(one) for name, one in kwargs.items()})

    for module in (package.optim.optimizer, package.optim.ademamix):
        module._PAGED_DEVICE_TYPES = (strict_device.NAME,)
    functional.get_paged, functional.prefetch_tensor = get_paged, to_host
    functional.fill = torch.Tensor.fill_
    for name in ("optimizer_update_32bit", "optimizer_update_8bit_blockwise"):
        setattr(functional, name, partial(run_kernel, getattr(functional, name)))


torch.nn.RNNBase.flatten_parameters, torch._VF.lstm = _flatten_parameters, _lstm
torch._TorchCompileInductorWrapper.__call__ = _compile
after_import("bitsandbytes", _page_on_device)
