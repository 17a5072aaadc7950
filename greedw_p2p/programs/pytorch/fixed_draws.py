"""Makes a model's output for a sample independent of its place in the batch, for ``splitting.py``.

Dropout is off, PyTorch's random functions return constants, and batch normalisation uses its
running statistics. The model's own ``training`` flags stay as they are, because losses and models
have branches that only run in training.
"""

from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final

from greedw_p2p.programs.pytorch.tensors import Module, Tensor, intercepting, torch

_RANDOM_LAYERS: Final = ("Dropout", "MultiheadAttention", "RNN", "LSTM", "GRU", "RReLU")
_UNIFORM: Final = 0.4
_NORMAL: Final = 0.6


class FixedDraws:
    """Also records what the loss uses."""

    def __init__(self, model: Module) -> None:
        self._model = model
        self.has_batch_norm = False
        self.has_class_weights = False
        self.has_half_precision = False

    @contextmanager
    def active(self) -> Generator[None]:
        """Hold the draws fixed."""
        # Scripted modules and fused kernels make no calls that could be intercepted.
        layers = [part for part in self._model.modules() if part.training and self._is_off(part)]
        with ExitStack() as stack:
            for part in layers:
                part.training = False
                stack.callback(setattr, part, "training", True)  # noqa: FBT003
            with intercepting(self._call):
                yield

    def _is_off(self, part: Module) -> bool:
        names = [k.__name__ for k in type(part).__mro__ if k.__module__.startswith("torch.nn.")]  # pyright: ignore[reportUnknownArgumentType]
        names.append(getattr(part, "original_name", ""))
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
        elif name == "batch_norm" and kwargs.get("training"):
            self.has_batch_norm = True
            ones = args[0].new_ones(args[0].shape[1])
            args, kwargs = (args[0], 0 * ones, ones), kwargs | {"training": False}
        elif name in {"cross_entropy", "nll_loss"} and kwargs.get("weight") is not None:
            is_mean = kwargs.get("reduction") == "mean" and not args[1].is_floating_point()
            self.has_class_weights |= is_mean and len(kwargs["weight"].unique()) > 1
        result = function(*args, **kwargs)
        if not isinstance(result, torch.Tensor):
            return result
        self.has_half_precision |= result.dtype in {torch.float16, torch.bfloat16}
        if (constant := _constant(name, args, kwargs, result)) is not None:
            result.detach().copy_(torch.as_tensor(constant).detach())
        return result

    def _backward(self, loss: Tensor) -> None:
        """Keep the draws fixed where activation checkpointing repeats the forward pass.

        The public functions turn interception off until they return.
        """
        engine = torch.autograd.Variable._execution_engine  # noqa: SLF001
        arguments = (loss,), (torch.ones_like(loss),), False, False, ()
        with intercepting(self._call):
            engine.run_backward(*arguments, allow_unreachable=True, accumulate_grad=True)


def _constant(name: str, args: tuple[Any, ...], kwargs: dict[str, Any], result: Tensor) -> Any:  # noqa: ANN401, PLR0911
    """Return the value that replaces a random function's result; None for other functions."""

    def given(place: int, key: str, default: float) -> Any:  # noqa: ANN401
        return args[place] if len(args) > place else kwargs.get(key, default)

    match name:
        case "rand" | "rand_like":
            return _UNIFORM
        case "uniform_":
            return given(1, "from", 0) * (1 - _UNIFORM) + given(2, "to", 1) * _UNIFORM
        case "randn" | "randn_like":
            return _NORMAL
        case "normal" | "normal_":
            first = int(name == "normal_")
            return given(first, "mean", 0) + _NORMAL * given(first + 1, "std", 1)
        case "bernoulli" | "bernoulli_":
            usual = args[0] if name == "bernoulli" and args else 0.5
            return given(1, "p", usual) >= _UNIFORM
        case "randint" | "randint_like":
            bounds = [
                0,
                *(v for v in (*args, kwargs.get("low"), kwargs.get("high")) if type(v) is int),
            ]
            return sum(bounds[-2:]) // 2
        case "randperm":
            return torch.arange(len(result))
        case _:
            return None


def is_compiled(model: Module) -> bool:
    """Return whether a model, or a part of it, runs as something other than its Python code."""
    return any(
        type(part).__name__ == "OptimizedModule" or isinstance(part, torch.jit.ScriptModule)
        for part in model.modules()
    )


def uncompiled() -> AbstractContextManager[object]:
    """Return a context in which ``torch.compile`` is off: it would compile for each batch size."""
    is_used = "_dynamo" in vars(torch) and hasattr(torch.compiler, "set_stance")
    context: AbstractContextManager[object] = (
        torch.compiler.set_stance("force_eager") if is_used else nullcontext()
    )
    return context
