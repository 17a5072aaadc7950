"""Detects a script's use of weights, moments and gradients that its process does not have."""

import gc
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensor_watch import unwatch, watch
from greedw_p2p.compute.pytorch.tensors import Optimizer, Tensor, torch
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.guards.gradient_access import (
    Accessor,
    current_accessor,
    listen,
    note_parameters,
    stop_listening,
)

GRADIENTS: Final = "the gradients"

_MAPPING_METHODS: Final = (
    "__contains__",
    "__delitem__",
    "__setitem__",
    "__getitem__",
    "__iter__",
    "clear",
    "get",
    "items",
    "keys",
    "pop",
    "values",
)


class OutdatedState:
    """Calls ``on_use`` with the name of a locked value, before the value is used."""

    def __init__(
        self, optimizer: Optimizer, on_use: Callable[[str], None], on_reset: Callable[[], None]
    ) -> None:
        """``on_use`` must call ``unlock``, or raise an exception.

        ``on_reset`` is called when the watched gradients are discarded.
        """
        self._optimizer, self._on_use, self._on_reset = optimizer, on_use, on_reset
        self._locked: dict[int, tuple[str, Tensor]] = {}
        self._moments: Any = None
        self._watched_moments: object = None
        self._without_gradient: set[int] = set()
        """By ``object.__hash__``, because ``id`` calls the audit hooks of the process."""

        self._is_listening = self._is_ignoring = False
        self.are_gradients_applied = False
        """Whether the optimizer has taken its step with the watched gradients."""

    @property
    def has_gradients(self) -> bool:
        """Whether the parameters would have gradients under ``python``."""
        return bool(self._without_gradient)

    def watch_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Watch the gradients of exactly these parameters, until the next ``zero_grad``."""
        self._without_gradient = set(map(object.__hash__, parameters))
        self.are_gradients_applied = False
        self._update_listener()

    def _update_listener(self) -> None:
        is_needed = self.has_gradients and not self._is_ignoring
        if is_needed != self._is_listening:
            (listen if is_needed else stop_listening)(self._access_gradient)
            self._is_listening = is_needed

    def _access_gradient(self, parameter: Tensor) -> None:
        if (key := object.__hash__(parameter)) not in self._without_gradient:
            return
        match current_accessor():
            case Accessor.FRAMEWORK:
                return
            case Accessor.FRAMEWORK_RESET:
                self._without_gradient.clear()
            case Accessor.SCRIPT_RESET if self.are_gradients_applied:
                self._without_gradient.remove(key)
            case Accessor.SCRIPT | Accessor.SCRIPT_RESET:
                self._on_use(GRADIENTS)
                return
        if not self.has_gradients:
            self._on_reset()

    @contextmanager
    def ignoring_gradients(self) -> Generator[None]:
        """Return a context for greedw's own backward passes."""
        was_ignoring = self._is_ignoring
        self._is_ignoring = True
        self._update_listener()
        try:
            yield
        finally:
            self._is_ignoring = was_ignoring
            self._update_listener()

    @contextmanager
    def suspended(self) -> Generator[None]:
        """Return a context in which the tensors have a worker's values, and nothing is watched."""
        tensors = [tensor for _, tensor in self._locked.values()]
        note_parameters(are_watched=False)
        for tensor in tensors:
            unwatch(tensor, self._use_tensor)
        try:
            with self.ignoring_gradients():
                yield
        finally:
            note_parameters(are_watched=self._moments is not None)
            for tensor in tensors:
                watch(tensor, self._use_tensor)

    def lock(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Watch some tensors, and the optimizer's state."""
        note_parameters(are_watched=True)
        for name, tensor in tensors:
            if id(tensor) not in self._locked:
                self._locked[id(tensor)] = name, tensor
                watch(tensor, self._use_tensor)
        if self._moments is None:
            methods = {name: self._watched_method(name) for name in _MAPPING_METHODS}
            self._moments = self._optimizer.state
            self._watched_moments = type("State", (defaultdict,), methods)(dict, self._moments)
            self._optimizer.state = self._watched_moments

    def replaced_moments(self) -> Any:  # noqa: ANN401
        """Return the locked state of the optimizer if the script has replaced it, and else None."""
        return None if self._optimizer.state is self._watched_moments else self._moments

    def unlock(self) -> None:
        """Stop watching, except for the gradients."""
        note_parameters(are_watched=False)
        for _, tensor in self._locked.values():
            unwatch(tensor, self._use_tensor)
        if self._moments is not None and self._optimizer.state is self._watched_moments:
            self._optimizer.state = self._moments
        self._locked, self._moments, self._watched_moments = {}, None, None

    def _use_tensor(self, tensor: Tensor) -> None:
        name = self._locked[id(tensor)][0]
        self._on_use(f"the weights, such as {name}")
        if id(tensor) in self._locked:  # the watch would otherwise call this forever
            raise CheckpointError(f"{name} is outdated, because the script failed to leave its job")

    def _watched_method(self, name: str) -> Callable[..., object]:
        def call(state: Any, *args: object) -> object:  # noqa: ANN401
            if self._moments is not None and current_accessor() is Accessor.SCRIPT:
                self._on_use("the optimizer's state")
            is_replaced = self._optimizer.state is not state
            return getattr(defaultdict, name)(
                self._optimizer.state if is_replaced else state, *args
            )

        return call


def with_aliases(tensors: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Add the other tensors in the same memory, such as those of a ``state_dict``."""
    names = {_storage_address(tensor): name for name, tensor in tensors}
    others: list[Any] = [one for one in gc.get_objects() if type(one) is torch.Tensor]
    aliases = ((names.get(memory), one) for one in others if (memory := _storage_address(one)))
    return [*tensors, *((name, one) for name, one in aliases if name and one.grad_fn is None)]


def _storage_address(tensor: Tensor) -> int:
    """Return the address of a tensor's storage; 0 if it has none.

    ``untyped_storage`` would attach a lasting Python object to each tensor of the data set, and
    these objects would cause a full garbage collection.
    """
    try:
        first = int(tensor.data_ptr())
        return first and first - int(tensor.storage_offset() * tensor.element_size())
    except (RuntimeError, ValueError):  # it is sparse or lazy
        return 0
