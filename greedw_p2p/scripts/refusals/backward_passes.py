"""Recognizes updates without ``torch.optim``, by a parameter's changes between backward passes."""

import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import wraps
from itertools import islice
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple

INITIAL_UPDATES_MAX: Final = 3
"""Changes of a parameter between backward passes that still count as an initialization."""

_PARAMETERS_WATCHED: Final = 4


def watch_backward(before: Callable[[list[Any]], None]) -> Callable[[], None]:
    """Call a function with a few parameters of each backward pass. Return the hook's removal."""
    import torch  # noqa: PLC0415 - the script has imported it

    # Both backward() and grad() call this function. PyTorch's compiler knows those two by their
    # identity, so they must not be replaced.
    if (run := getattr(torch.autograd, name := "_engine_run_backward", None)) is None:
        return lambda: None

    @wraps(run)
    def run_watched(outputs: object, *args: object, **kwargs: object) -> object:
        if not (torch.compiler.is_compiling() or _is_capturing()):
            before(list(islice(_parameters_of(outputs), _PARAMETERS_WATCHED)))
        return run(outputs, *args, **kwargs)

    return patches.replace(torch.autograd, name, run_watched).restore


class UpdateCounter:
    """Counts the distinct values of parameters."""

    def __init__(self) -> None:
        self._norms: dict[int, set[float]] = {}

    def count(self, parameters: list[Any]) -> int:
        """Return the number of the update that precedes this backward pass; 0 if none does."""
        updates = 0
        for parameter in parameters:
            with suppress(RuntimeError):  # a tensor without values, as on the meta device
                updates = max(updates, self._count_one(parameter))
        return updates

    def reset(self) -> None:
        """Forget the changes so far."""
        for norms in tuple(self._norms.values()):
            norms.clear()

    def _count_one(self, parameter: Any) -> int:  # noqa: ANN401
        storage = parameter.untyped_storage()
        if not storage.nbytes():  # FSDP frees it between the passes
            return 0
        if id(parameter) not in self._norms:
            weakref.finalize(storage, self._norms.pop, id(parameter), None)
        norms = self._norms.setdefault(id(parameter), set())
        norm = float(parameter.detach().norm().nan_to_num())
        if norm in norms:
            return 0
        norms.add(norm)
        return len(norms) - 1


def _is_capturing() -> bool:
    """Return whether a CUDA graph is being captured, which reading a value would invalidate."""
    import torch  # noqa: PLC0415 - the script has imported it

    with suppress(RuntimeError):  # a build without CUDA
        return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())
    return False


def _parameters_of(outputs: object) -> Iterator[Any]:
    """Yield the dense parameters that the outputs of a backward pass depend on, nearest first."""
    import torch  # noqa: PLC0415 - the script has imported it

    tensors = outputs if is_list_or_tuple(outputs) else ()
    pending, seen = deque[Any](getattr(one, "grad_fn", None) for one in tensors), set[object]()
    while pending:
        if (node := pending.popleft()) is not None and node not in seen:
            seen.add(node)
            pending.extend(earlier for earlier, _ in node.next_functions)
            leaf: Any = getattr(node, "variable", None)
            if type(leaf) is torch.nn.Parameter and leaf.layout == torch.strided:
                yield leaf
