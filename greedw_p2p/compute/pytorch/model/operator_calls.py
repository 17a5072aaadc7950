"""Intercepts the calls of PyTorch's operators, also those of native and scripted code."""

# ruff: noqa: ANN401, SLF001

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import cache
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.model.callers import unintercepted
from greedw_p2p.compute.pytorch.tensors import private_torch, torch

_UNMARKED_VIEWS: Final = frozenset({"unsafe_split", "unsafe_split_with_sizes", "unsafe_view"})
_COMPOSITE: Final = private_torch._C.DispatchKey.CompositeImplicitAutograd


class Operator(NamedTuple):
    """The schema of an operator. Its in-place form has the same ``name``."""

    name: str
    defaults: Mapping[str, Any]
    written: tuple[str, ...] = ()
    outs: tuple[str, ...] = ()
    """The written arguments that it does not read."""

    is_built_in: bool = False
    is_view: bool = False
    is_random: bool = False
    is_composite: bool = False


def observing_operators(
    observe: Callable[[Operator, dict[str, Any], object], None],
) -> AbstractContextManager[object]:
    """Return a context that calls ``observe(operator, arguments, result)`` after each operator."""

    def call(mode: Any, function: Any, _types: object, args: Any = (), kwargs: Any = None) -> Any:
        operator, kwargs = _operator_of(function), kwargs or {}
        with unintercepted():
            if operator.is_composite:  # only in inference mode does it arrive in one piece
                with mode:
                    return function._op_dk(_COMPOSITE, *args, **kwargs)
            result = function(*args, **kwargs)
            given = dict(zip(operator.defaults or map(str, range(len(args))), args, strict=False))
            observe(operator, {**operator.defaults, **given, **kwargs}, result)
        return result

    members = {
        "__torch_dispatch__": call,
        "supports_higher_order_operators": True,
        "_should_skip_dynamo": classmethod(lambda _: False),  # that would import the compiler
    }
    mode = type("Observing", (private_torch.utils._python_dispatch.TorchDispatchMode,), members)
    context: AbstractContextManager[object] = mode()
    return context


@cache
def _operator_of(function: Any) -> Operator:
    if not hasattr(function, "_schema"):  # it takes functions, as flex_attention does
        return Operator(function.name(), {})
    namespace, _, name = function._schema.name.partition("::")
    arguments, name = function._schema.arguments, name.strip("_")
    is_view = function.is_view or torch.Tag.inplace_view in function.tags
    has_kernel = private_torch._C._dispatch_has_kernel_for_dispatch_key
    return Operator(
        name if namespace == "aten" else function.name(),
        {one.name: one.default_value for one in arguments},
        tuple(one.name for one in arguments if one.alias_info and one.alias_info.is_write),
        tuple(one.name for one in arguments if one.is_out),
        is_built_in=namespace == "aten",
        is_view=is_view or name in _UNMARKED_VIEWS,
        is_random=torch.Tag.nondeterministic_seeded in function.tags,
        is_composite=namespace == "aten" and has_kernel(function.name(), _COMPOSITE),
    )
