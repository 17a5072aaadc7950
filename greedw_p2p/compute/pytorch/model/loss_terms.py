"""Finds the additive terms of a loss, and restricts its gradient to one of them.

A term with a small coefficient hides below any tolerance for the whole gradient, so
``splitting.py`` also tests each term alone.

The terms are the leaves of the linear operations at the root of the autograd graph. Their number
may grow with the batch, as in a loop over samples. A term is therefore identified by the source
positions that have computed it, and not by its place in the graph.
"""

import inspect
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from types import CodeType
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.model.callers import unintercepted
from greedw_p2p.compute.pytorch.tensors import Tensor, intercepting, torch

Node = Any
Gradients = tuple[Tensor | None, ...]

_SUMS: Final = frozenset({"Add", "Cat", "Lerp", "Stack", "Sub"})
_LINEAR: Final = frozenset({
    "Clone", "Div", "Dot", "Mean", "Mul", "Neg", "Rsub", "Squeeze", "Sum", "ToCopy", "Unsqueeze",
    "View",
})  # fmt: skip
_REDUCTIONS: Final = frozenset({"Div", "Dot", "Mean", "Sum"})
_LOSS_FUNCTIONS: Final = ("_loss", "cross_entropy", "kl_div")
"""Each of PyTorch's losses counts as one term, also with label smoothing."""


class _Operation(NamedTuple):
    """A call of PyTorch. ``factor`` is the constant of a multiplication."""

    name: str
    callers: list[tuple[CodeType, int]]
    factor: Tensor | float | None

    def site(self) -> Hashable:
        # The offset of a call changes when the interpreter specializes it, unlike its position.
        return self.name, *(
            (code, next(islice(code.co_positions(), offset // 2, None)))
            for code, offset in self.callers
        )


class _Edge(NamedTuple):
    """An input of a node, and the sites of the linear operations between it and the loss."""

    node: Node
    number: int
    sites: frozenset[Hashable]


class LossTerms:
    """The terms of one call of the loss."""

    def __init__(self) -> None:
        self._operations: Final[dict[Node, _Operation]] = {}
        self._outer_callers: Final = len(_callers())
        self._edges: Final[dict[Hashable, list[_Edge]]] = {}
        self._linear_nodes: Final[list[Node]] = []

    def recording(self) -> AbstractContextManager[object]:
        """Return the context for the forward pass."""
        context: AbstractContextManager[object] = intercepting(self._call)
        return context

    def select(self, loss: Tensor, term: Hashable | None) -> tuple[Hashable, ...]:
        """Return a loss's terms. Its backward pass then has only ``term``, unless that is None."""
        self._find(loss)
        if term is not None:
            self._isolate(term)
        self._operations.clear()  # unused nodes would keep their tensors during the backward pass
        return tuple(self._edges)

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        result = function(*args, **kwargs)
        if not isinstance(result, torch.Tensor):
            return result
        with unintercepted():
            node = result.grad_fn
        if node is None or node in self._operations:
            return result
        callers = _callers()
        if own := callers[: len(callers) - self._outer_callers]:  # otherwise greedw scales the loss
            factor = next(filter(_is_constant, args), None) if _kind_of(node) == "Mul" else None
            self._operations[node] = _Operation(getattr(function, "__name__", ""), own, factor)
        return result

    def _find(self, loss: Tensor) -> None:
        uses = count_uses(loss)
        pending = [(loss.grad_fn, _Edge(loss.grad_fn, -1, frozenset()))] if uses else []
        while pending:
            node, edge = pending.pop()
            operation = self._operations.get(node)
            sites = edge.sites
            if operation is not None and _kind_of(node) not in _SUMS:
                sites |= {operation.site()}
            is_loss_function = operation is not None and operation.name.endswith(_LOSS_FUNCTIONS)
            # The gradient of a node with several uses belongs to several terms.
            if uses[node] > 1 or is_loss_function or not _is_linear(node):
                self._edges.setdefault(sites, []).append(edge)
                continue
            self._linear_nodes.append(node)
            pending += [(one, _Edge(node, number, sites)) for number, one in _inputs_of(node)]

    def _isolate(self, term: Hashable) -> None:
        for node in self._linear_nodes:
            operation = self._operations.get(node)
            if operation is not None and operation.factor == 0:  # a schedule may raise it later
                node.register_hook(_without_factor)
        for other in self._edges.keys() - {term}:
            for edge in self._edges[other]:
                edge.node.register_hook(partial(_without_input, edge.number))


def term_forms(loss: Tensor) -> Counter[Hashable]:
    """Count a loss's terms by their last nonlinear operations and their reductions.

    This needs no recording, so it suits every step. Compiled code has no graph, and is left out.
    """
    forms = Counter[Hashable]()
    pending = [] if loss.grad_fn is None else [(loss.grad_fn, frozenset[str]())]
    seen = set(pending)
    while pending:
        node, reductions = pending.pop()
        kind = _kind_of(node)
        if _is_linear(node):
            inputs = {(one, reductions | (_REDUCTIONS & {kind})) for _, one in _inputs_of(node)}
            pending += inputs - seen
            seen |= inputs
        elif kind != "CompiledFunction":
            forms[kind, reductions] += 1
    return forms


def count_uses(loss: Tensor) -> Counter[Node]:
    """Return each node of a loss's autograd graph, with the number of uses of its results."""
    pending: list[Node] = [] if loss.grad_fn is None else [loss.grad_fn]
    uses = Counter(pending)
    while pending:
        for _, node in _inputs_of(pending.pop()):
            uses[node] += 1
            if uses[node] == 1:
                pending.append(node)
    return uses


def _inputs_of(node: Node) -> Iterator[tuple[int, Node]]:
    return ((n, one) for n, (one, _) in enumerate(node.next_functions) if one is not None)


def _kind_of(node: Node) -> str:
    name: str = node.name()
    return name.partition("Backward")[0]


def _is_linear(node: Node) -> bool:
    kind = _kind_of(node)
    inputs = [number for number, _ in _inputs_of(node)]
    if kind == "Div":
        return inputs == [0]
    return kind in _SUMS or (kind in _LINEAR and len(inputs) == 1)


def _is_constant(value: object) -> bool:
    if isinstance(value, Tensor):
        return not value.ndim and not value.requires_grad
    return isinstance(value, int | float)


def _callers() -> list[tuple[CodeType, int]]:
    """Return the current instructions outside greedw and PyTorch, innermost first."""
    callers: list[tuple[CodeType, int]] = []
    frame = inspect.currentframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith(("torch.", "greedw_p2p.")):
            callers.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return callers


def _without_factor(inputs: Gradients, outputs: tuple[Tensor, ...]) -> Gradients:
    return tuple(None if one is None else outputs[0].to(one) for one in inputs)


def _without_input(number: int, inputs: Gradients, _outputs: Gradients) -> Gradients:
    """Set the gradient of one input to zero, or with -1 those of all."""
    return tuple(
        torch.zeros_like(one) if one is not None and number in {index, -1} else one
        for index, one in enumerate(inputs)
    )
