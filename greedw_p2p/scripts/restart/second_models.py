"""The changed tensors of models besides the trained one, such as a callback's weight average."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.scripts.objects.contents import digest_of, is_a, is_dense, set_content, version_of
from greedw_p2p.scripts.restart.pickled_values import restart_error
from greedw_p2p.scripts.script_code.origins import class_names

_SAMPLED_ELEMENTS: Final = 64
"""A write through ``data`` has no version, and hashing a whole teacher would delay the start."""


class SecondModels:
    """The modules among some objects' attributes, without the tensors of the trained model."""

    def __init__(self, owners: Iterable[object] = (), model: Module | None = None) -> None:
        """Record the tensors at the start of the training."""
        self._model: Final = model
        self._modules: Final[dict[str, Module]] = {}
        self._marks: Final[dict[str, tuple[int, int]]] = {}
        variables: dict[str, object] = {}
        kinds: list[str] = []
        for owner in owners:
            kind = type(owner).__name__
            prefix = f"{kind}{kinds.count(kind) or ''}"
            variables |= {f"{prefix}.{name}": one for name, one in attributes_of(owner).items()}
            kinds.append(kind)
        self.add(variables)

    def add(self, variables: Mapping[str, Any]) -> None:
        """Record the models among further variables."""
        for name, value in variables.items():
            # A job's state has the tensors of an AveragedModel.
            if is_a(value, torch.nn.Module) and "AveragedModel" not in class_names(value):
                self._modules[name] = value
        self._marks.update({n: _mark_of(one) for n, one in self._tensors() if n not in self._marks})

    def state(self, saved_elsewhere: Callable[[], Iterable[object]]) -> dict[str, Tensor]:
        """Return the changed tensors by name, except those that are saved elsewhere."""
        changed = {n: one for n, one in self._tensors() if _mark_of(one) != self._marks.get(n)}
        excluded = set(map(id, saved_elsewhere() if changed else ()))
        return {name: one.detach() for name, one in changed.items() if id(one) not in excluded}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load the result of ``state``; raises CheckpointError."""
        targets = dict(self._tensors())
        for name, values in state.items():
            if name not in targets:
                raise restart_error(name)
            set_content(targets[name], values)

    def _tensors(self) -> Iterator[tuple[str, Tensor]]:
        seen = {id(one) for _, one in _named(self._model)} if self._modules else set[int]()
        for prefix, module in self._modules.items():
            for name, tensor in _named(module):
                if id(tensor) not in seen and is_dense(tensor):
                    seen.add(id(tensor))
                    yield f"{prefix}.{name}", tensor


def _named(module: Any) -> list[tuple[str, Tensor]]:  # noqa: ANN401
    return [*module.named_parameters(), *module.named_buffers()]


def _mark_of(tensor: Tensor) -> tuple[int, int]:
    stride = tensor.numel() // _SAMPLED_ELEMENTS | 1
    return version_of(tensor), digest_of(tensor.detach().reshape(-1)[::stride])
