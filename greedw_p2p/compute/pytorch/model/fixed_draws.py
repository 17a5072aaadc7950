"""Makes a sample's output independent of its position in the batch.

This lets ``splitting.py`` compare the gradient of a group of samples with those of its halves.

Dropout is disabled, and batch normalization uses its running statistics. The draws of PyTorch's
random functions are recorded for a group of samples, and each half of the group replays its part.
The model's own ``training`` flags stay unchanged, because losses have branches that run only in
training.
"""

from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import Module, Tensor, intercepting, private_torch, torch

_RANDOM_LAYERS: Final = ("Dropout", "MultiheadAttention", "RNN", "LSTM", "GRU", "RReLU")
RANDOM_FUNCTIONS: Final = {
    "bernoulli", "bernoulli_", "exponential_", "multinomial", "normal", "normal_", "poisson",
    "rand", "rand_like", "randint", "randint_like", "randn", "randn_like", "random_", "uniform_",
}  # fmt: skip
_CHANGED_FUNCTIONS: Final = {"batch_norm", "multi_head_attention_forward", "randperm", "rrelu"}
"""The functions that ``FixedDraws`` changes, besides dropout and ``RANDOM_FUNCTIONS``."""

_PRODUCTS: Final = {
    "addmm", "bmm", "conv1d", "conv2d", "conv3d", "linear", "matmul",
    "scaled_dot_product_attention",
}  # fmt: skip
_REROUNDING_FACTOR: Final = 0.73


@dataclass(slots=True)
class DrawRecording:
    """The random draws for a group of samples. ``is_usable`` is cleared if a replay differs."""

    samples: int = 0
    draws: list[tuple[object, Tensor]] = field(default_factory=list[tuple[object, Tensor]])
    is_usable: bool = True


class FixedDraws:
    """Fixes the random draws of one loss call.

    It also records whether the call uses batch normalization or half precision.
    """

    def __init__(
        self, model: Module, recording: DrawRecording, part: range | None, *, rerounds: bool = False
    ) -> None:
        """Replay the draws for ``part`` of the recorded samples. If it is None, record them.

        With ``rerounds``, matrix products get other rounding errors, as from another kernel.
        """
        self._rerounds = rerounds
        self._model, self._recording, self._part = model, recording, part
        self._draw_count = 0
        self.has_batch_norm = False
        self.has_half_precision = False

    @property
    def has_drawn(self) -> bool:
        """Whether the call has recorded or replayed a draw."""
        return self._draw_count > 0

    @contextmanager
    def active(self) -> Generator[None]:
        """Return a context in which the draws are fixed."""
        # Scripted modules and fused kernels make no calls that could be intercepted.
        layers = [
            module
            for module in self._model.modules()
            if module.training and self._must_disable(module)
        ]
        with ExitStack() as stack:
            for module in layers:
                # cuDNN cannot differentiate a recurrent layer in evaluation mode.
                name, value = (
                    ("dropout", 0.0)
                    if isinstance(module, torch.nn.RNNBase)
                    else ("training", False)
                )
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, value)
            with intercepting(self._call):
                yield
        self._recording.is_usable &= self._draw_count == len(self._recording.draws)

    def _must_disable(self, module: Module) -> bool:
        names = [k.__name__ for k in type(module).__mro__ if k.__module__.startswith("torch.nn.")]
        names.append(getattr(module, "original_name", ""))
        if names[-1] in {"RNN", "LSTM", "GRU"} and not getattr(module, "dropout", True):
            return False  # a scripted one could only be put into evaluation mode
        is_batch_norm = any("BatchNorm" in name for name in names)
        self.has_batch_norm |= is_batch_norm
        return is_batch_norm or any(word in name for name in names for word in _RANDOM_LAYERS)

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        name: str = getattr(function, "__name__", "")
        if function is torch.Tensor.backward and all(
            v is None or v is False for v in kwargs.values()
        ):
            self._backward(args[0])
            return None
        if "dropout" in name and name != "native_dropout" and args:
            return args[0]
        if name == "scaled_dot_product_attention":
            args = (*args[:4], 0.0, *args[5:]) if len(args) > 4 else args
            kwargs = kwargs if len(args) > 4 else kwargs | {"dropout_p": 0.0}
        elif name in {"multi_head_attention_forward", "rrelu"} and "training" in kwargs:
            kwargs = kwargs | {"training": False}  # the loss may have called model.train()
        elif name == "batch_norm" and kwargs.get("training"):
            self.has_batch_norm = True
            ones = args[0].new_ones(args[0].shape[1])
            args, kwargs = (args[0], 0 * ones, ones), kwargs | {"training": False}
        result = function(*args, **kwargs)
        if not isinstance(result, torch.Tensor):
            return result
        self.has_half_precision |= result.dtype in {torch.float16, torch.bfloat16}
        if self._rerounds and name in _PRODUCTS and result.is_floating_point():
            return result * _REROUNDING_FACTOR / _REROUNDING_FACTOR
        if name == "randperm":  # the halves could not replay it; the trace sees its use
            result.copy_(torch.arange(len(result)))
        elif name in RANDOM_FUNCTIONS:
            bounds = [value for value in args if isinstance(value, int)] if "int" in name else []
            self._record_or_replay((name, bounds, kwargs.get("high")), result.detach())
        return result

    def _record_or_replay(self, call: object, result: Tensor) -> None:
        """Record a draw, or replace it by the recorded one."""
        recording, part, self._draw_count = self._recording, self._part, self._draw_count + 1
        if part is None:
            recording.draws.append((call, result.clone()))
            return
        recorded_call, values = next(iter(recording.draws[self._draw_count - 1 :]), (None, result))
        sizes = list(zip(values.shape, result.shape, strict=False))
        batch_dimensions = [
            d for d, pair in enumerate(sizes) if pair == (recording.samples, len(part))
        ]
        # Other dimensions may be smaller too, because fewer samples can need less padding.
        is_part = (
            len(batch_dimensions) == 1
            and values.ndim == result.ndim
            and all(a >= b for a, b in sizes)
        )
        if recorded_call != call or not (is_part or values.shape == result.shape):
            recording.is_usable = False
        elif values.shape == result.shape:
            if recording.is_usable:
                result.copy_(values)
        else:
            values = values.narrow(batch_dimensions[0], part.start, len(part))
            result.copy_(values[tuple(slice(size) for size in result.shape)])

    def _backward(self, loss: Tensor) -> None:
        """Run the backward pass with fixed draws, for activation checkpointing's recomputation.

        This calls the autograd engine directly, because the public functions disable interception
        until they return.
        """
        engine = private_torch.autograd.Variable._execution_engine  # noqa: SLF001
        arguments = (loss,), (torch.ones_like(loss),), False, False, ()
        with intercepting(self._call):
            engine.run_backward(*arguments, allow_unreachable=True, accumulate_grad=True)


class DrawWatch(FixedDraws):
    """Leaves a call as it is, and finds out whether fixed draws could give another result."""

    def __init__(self, model: Module) -> None:
        super().__init__(model, DrawRecording(), None)
        self.may_differ = False

    def _must_disable(self, module: Module) -> bool:
        is_identity = type(module) is torch.nn.Dropout and not module.p
        self.may_differ |= not is_identity and super()._must_disable(module)
        return False

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        name: str = getattr(function, "__name__", "")
        if name == "scaled_dot_product_attention":
            is_changed = bool(args[4] if len(args) > 4 else kwargs.get("dropout_p"))
        elif "dropout" in name:
            is_changed = kwargs.get("p") != 0 and kwargs.get("training") is not False
        else:
            is_changed = name in RANDOM_FUNCTIONS or name in _CHANGED_FUNCTIONS
        self.may_differ |= is_changed
        return function(*args, **kwargs) if is_changed else super()._call(function, args, kwargs)


def host_draws() -> AbstractContextManager[object]:
    """Return a context in which all devices get the random numbers that the CPU would draw."""

    def on_host(value: Any) -> Any:  # noqa: ANN401
        if isinstance(value, torch.Generator) and value.device.type != "cpu":
            return None
        return value.detach().cpu() if isinstance(value, torch.Tensor) else value

    def call(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        result = function(*args, **kwargs)
        if getattr(function, "__name__", "") in RANDOM_FUNCTIONS and not result.is_cpu:
            options = {key: on_host(value) for key, value in kwargs.items()}
            options |= {"device": "cpu"} if "device" in options else {}
            result.detach().copy_(function(*map(on_host, args), **options))
        return result

    context: AbstractContextManager[object] = intercepting(call)
    return context
