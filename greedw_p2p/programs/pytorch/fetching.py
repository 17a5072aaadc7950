"""Lazy copying of trained parameters from a job's state into the model.

In a speculative round the state is still arriving, so each module fetches its parameters in a
forward pre-hook. Some parameters are read without that hook running: ``nn.MultiheadAttention``
never calls its ``out_proj``. The trial run finds those, and they are fetched before the loss is
called. A parameter that the trial missed shows up in the loss's autograd graph. It is then fetched,
and the micro-batch is repeated.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.programs.errors import ProgramError
from greedw_p2p.programs.pytorch.fixed_draws import is_compiled
from greedw_p2p.programs.pytorch.loss import leaves_of
from greedw_p2p.programs.pytorch.tensors import (
    Module,
    Tensor,
    TensorSlot,
    flatten_arguments,
    intercepting,
    torch,
)


class ParameterFetcher:
    """Fetches parameters by copying, so that a program's writes cannot reach the state."""

    def __init__(
        self, model: Module, slots: Sequence[TensorSlot], on_fetched: Callable[[TensorSlot], None]
    ) -> None:
        """Install the hooks. ``on_fetched`` is called after each parameter is copied."""
        self._slots, self._on_fetched = slots, on_fetched
        self._numbers = {id(slot.tensor): number for number, slot in enumerate(slots)}
        self._arrays: Sequence[Floats] = ()
        self._needs: Callable[[int], None] | None = None
        self._stale: set[int] = set()
        self._eager: list[int] = []
        """The parameters that are fetched before the loss is called."""

        if is_compiled(model):  # its submodules call no hooks
            self.fetch_all_first()
            return
        for module in model.modules():
            own = [self._numbers.get(id(p), -1) for p in module.parameters(recurse=False)]
            if max(own, default=-1) >= 0:
                module.register_forward_pre_hook(partial(self._forward_pre_hook, own))

    def use(self, arrays: Sequence[Floats], needs: Callable[[int], None] | None) -> None:
        """Switch to these arrays. ``needs(number)`` waits for one; None if all are available."""
        self._arrays, self._needs, self._stale = arrays, needs, set(range(len(arrays)))
        if needs is None:
            for number in range(len(arrays)):
                self._fetch(number)

    def before_loss(self) -> None:
        """Fetch the parameters that no module hook fetches in time."""
        for number in self._eager if self._stale else ():
            self._fetch(number)

    def fetch_all_first(self) -> bool:
        """Always fetch all parameters before the loss. Return whether this changes anything."""
        before, self._eager = len(self._eager), list(range(len(self._slots)))
        return before < len(self._slots)

    def used_stale_parameter(self, loss: Tensor) -> bool:
        """Return whether a loss used a stale parameter, and fetch such ones early in future."""
        if not self._stale:
            return False
        used = (self._numbers.get(id(leaf)) for leaf in leaves_of(loss))
        late = sorted(self._stale.intersection(used))
        self._eager += late
        return bool(late)

    def find_early_reads(self, arrays: Sequence[Floats], forward: Callable[[], Tensor]) -> None:
        """Compute a loss, and find the parameters that are read before their module is called."""
        if len(self._eager) == len(self._slots):
            return
        self.use(arrays, lambda _: None)
        early: set[int] = set()

        def watch(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
            read = (self._numbers.get(id(value)) for value in flatten_arguments((args, kwargs)))
            early.update(self._stale.intersection(read))
            return function(*args, **kwargs)

        try:
            with intercepting(watch):
                loss = forward()
        except ProgramError:  # torch.func does not allow a hook to write a parameter
            self.fetch_all_first()
            return
        self.used_stale_parameter(loss)
        self._eager = sorted({*self._eager, *early})

    def _forward_pre_hook(self, own: list[int], _module: Module, _arguments: object) -> None:
        if self._stale:
            for number in own:
                self._fetch(number)

    def _fetch(self, number: int) -> None:
        if number not in self._stale:
            return
        if self._needs is not None:
            self._needs(number)
        self._stale.remove(number)
        self._slots[number].set(torch.from_numpy(self._arrays[number]))
        self._on_fetched(self._slots[number])
