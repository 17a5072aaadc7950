"""Finds the uses of torchmetrics objects that members cannot repeat.

A member lacks a metric's earlier batches. A comparison of two losses cannot show that they matter:
Lightning's probes start from empty metrics too, and a threshold may be crossed late. The accesses
themselves are therefore watched, in greedw's own calls and in each step of a member. The watch is
in the metrics' base class, so it needs no search.

A step may call a metric, which gives the value of its batch, and may log the result of ``compute``.
It must not read a state, and that result must reach neither a gradient nor a condition.
"""

import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache, partial
from types import FrameType
from typing import Any, Final, NamedTuple

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import (
    Module,
    flatten_arguments,
    intercepting,
    private_torch,
    torch,
)
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.objects.contents import is_dense
from greedw_p2p.scripts.objects.side_effects import assigned, preserved, restore_tensor
from greedw_p2p.scripts.script_code.origins import call_stack, package_name
from greedw_p2p.scripts.script_code.own_code import is_only_reported, own_code

RETURNS_UPDATES: Final = "_greedw_returns_updates"
"""The attribute that marks a metric whose updates return to the script."""

_ACTIVE: Final = ContextVar["_MetricWatch | None"]("metric_watch", default=None)
_BASE_MODULE: Final = "torchmetrics.metric"
_MODE: Final = f"{intercepting.__name__}."
"""The prefix of greedw's function modes, whose frames lie between an operation and its caller."""

_METHODS: Final = frozenset({"add_state", "compute", "forward", "reset", "update"})
_WATCHED: Final = _METHODS | {
    "_computed", "_update_count", "metric_state", "update_called", "update_count",
}  # fmt: skip
_CONVERSIONS: Final = frozenset({
    "__array__", "__bool__", "__contains__", "__float__", "__index__", "__int__", "__setitem__",
    "allclose", "equal", "is_nonzero", "item", "numpy", "tolist",
})  # fmt: skip
"""The functions that pass a tensor's values on without returning a tensor."""


class MetricUse(NamedTuple):
    """A read of a metric's earlier batches, or an update that the script would miss."""

    subject: str
    is_update: bool

    def describe(self, statistics_remedy: str) -> str:
        """Return the reason and the remedy, as a phrase that can follow "because"."""
        if self.is_update:
            remedy = statistics_remedy or "update it in the evaluation"
            return (
                f"a step updates {self.subject}, and only the metrics of a LightningModule return "
                f"from the other machines. To train on the cluster, {remedy}"
            )
        return (
            f"a step uses the earlier batches of {self.subject}, which the other machines do not "
            "have. To train on the cluster, copy the value to a buffer after each evaluation"
        )


@contextmanager
def watching_metrics(uses: list[MetricUse], *, is_dry_run: bool) -> Generator[None]:
    """Return a context that adds this thread's uses to a list. A dry run's updates are undone."""
    base: Any = getattr(sys.modules.get(_BASE_MODULE), "Metric", None)
    with ExitStack() as stack:
        if base is not None and base.__getattribute__ is not _get_attribute:
            patch = patches.replace(base, "__getattribute__", _get_attribute)
            if is_dry_run:  # members keep the hook, because each change visits all subclasses
                stack.enter_context(patch)
        token = _ACTIVE.set(_MetricWatch(uses, stack, undoes=is_dry_run))
        stack.callback(_ACTIVE.reset, token)
        yield


def _get_attribute(metric: Module, name: str) -> object:
    value = object.__getattribute__(metric, name)
    if torch.compiler.is_dynamo_compiling() or (watch := _ACTIVE.get()) is None:
        return value
    states = object.__getattribute__(metric, "__dict__").get("_defaults", ())
    return watch.access(metric, name, value) if name in _WATCHED or name in states else value


class _MetricWatch:
    """The state of one context, whose end closes ``stack``."""

    def __init__(self, uses: list[MetricUse], stack: ExitStack, *, undoes: bool) -> None:
        self._uses: Final = uses
        self._stack: Final = stack
        self._undoes: Final = undoes
        self._emptied: Final[dict[int, object]] = {}
        """The metrics that the step has created or reset, which have no earlier batches."""

        self._created: Final = set[int]()
        self._is_in_call = False

    def access(self, metric: Module, name: str, value: Any) -> object:  # noqa: ANN401
        """Note the read of an attribute, and return its value for the caller."""
        package = package_name(next(_callers()))
        if package in GREEDW_MODULES or (self._is_in_call and package == "torchmetrics"):
            return value
        callers = list(_callers())
        depth = sum(one.f_globals.get("__name__") == _BASE_MODULE for one in callers)
        # A variable may hold the method ``compute`` itself, which begins by reading its cache.
        is_computing = name == "_computed" and callers[0].f_code.co_name == "wrapped_func"
        is_stored_method = is_computing and depth == 1
        if name == "add_state":
            self._emptied[id(metric)] = metric
            self._created.add(id(metric))
        elif name in _METHODS and not depth:
            return partial(self._call, metric, name, value)
        elif is_stored_method or not (depth or package == "torchmetrics"):
            self._note(metric)
        return value

    def _call(
        self,
        metric: Module,
        name: str,
        method: Callable[..., Any],
        /,
        *args: object,
        **kwargs: object,
    ) -> object:
        if not (RETURNS_UPDATES in attributes_of(metric) or id(metric) in self._created):
            if self._undoes:
                self._stack.enter_context(preserved(metric))
                # The search of the inputs omits metrics, so nothing else restores a large state.
                for state in filter(is_dense, attributes_of(metric).values()):
                    self._stack.callback(restore_tensor, state, state.detach().clone())
            if name == "update" or (name == "forward" and _may_be_read(metric)):
                self._note(metric, is_update=True)
        with assigned(self, _is_in_call=True):
            result = method(*args, **kwargs)
        if name == "reset":
            self._emptied[id(metric)] = metric
        elif name == "compute" and id(metric) not in self._emptied:
            self._mark(result, self._result_class(metric))
            if not all(map(torch.is_tensor, flatten_arguments(result))):
                self._note_conversion(metric)
        return result

    def _result_class(self, metric: object) -> type:
        """Return a class for the tensors that depend on a metric's earlier batches."""

        def apply(kind: type, function: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:  # noqa: ANN401
            with private_torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001
                result = function(*args, **(kwargs or {}))
                tensors: list[Any] = list(filter(torch.is_tensor, flatten_arguments(result)))
                has_gradient = any(one.requires_grad for one in tensors)
            name = getattr(function, "__name__", "")
            is_stored = name.endswith("_") and result is args[0] and type(result) is torch.Tensor
            if has_gradient or is_stored:
                self._note(metric)
            elif name in _CONVERSIONS:
                self._note_conversion(metric)
            else:
                self._mark(tensors, kind)
            return result

        return type("Tensor", (torch.Tensor,), {"__torch_function__": classmethod(apply)})

    def _mark(self, result: object, kind: type) -> None:
        for one in flatten_arguments(result):
            if type(one) is torch.Tensor:
                self._stack.callback(setattr, one, "__class__", torch.Tensor)
                one.__class__ = kind

    def _note_conversion(self, metric: object) -> None:
        """Judge a Python number by the code that gets it, because it cannot be marked."""
        frames = list(_callers())
        hooks = [n for n, one in enumerate(frames) if one.f_code.co_qualname.startswith(_MODE)]
        caller = frames[max(hooks, default=-1) + 1]
        if package_name(caller) in GREEDW_MODULES:
            return
        if not is_only_reported(caller.f_code, caller.f_lasti):
            self._note(metric)

    def _note(self, metric: object, *, is_update: bool = False) -> None:
        use = MetricUse(f"the metric {type(metric).__name__}", is_update)
        if (is_update or id(metric) not in self._emptied) and use not in self._uses:
            self._uses.append(use)


def _callers() -> Iterator[FrameType]:
    """Return the frames outside this module and PyTorch, innermost first."""
    outside = (frame for frame in call_stack() if frame.f_globals is not globals())
    return (frame for frame in outside if package_name(frame) != "torch")


def _may_be_read(metric: object) -> bool:
    """Return whether a called metric may be more than a loss function."""
    return not _script_names().isdisjoint({"compute", *attributes_of(metric)["_defaults"]})


@cache
def _script_names() -> set[str]:
    return {name for code in own_code() for name in code.co_names}
