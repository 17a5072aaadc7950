"""Shortens the traversals of a model that ``Trainer`` repeats for each batch.

A script that follows a job visits the batches of all machines, and may share its core with a
worker. A model with adapters has thousands of modules.
"""

from collections.abc import Callable
from functools import cache
from inspect import ismethod
from itertools import chain
from operator import itemgetter, methodcaller
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.pytorch.tensors import Module

_PLAIN_MODULES: Final = frozenset({"torch.nn.modules.module", "transformers.modeling_utils"})
"""Their ``train`` methods have no effect on a model that is in training mode."""


def ensure_training_mode(model: Module) -> None:
    """Call ``model.train()``, unless that would have no effect."""
    level: list[object] = [model]
    while level:
        attributes = list(map(vars, level))
        if not (
            all(map(_has_plain_train, set(map(type, level))))
            and all(one.get("training") is True and "train" not in one for one in attributes)
        ):
            model.train()
            return
        tables = filter(None, map(itemgetter("_modules"), attributes))
        children = chain.from_iterable(map(methodcaller("values"), tables))
        level = [child for child in children if child is not None]


def _has_plain_train(kind: Any) -> bool:  # noqa: ANN401
    methods: list[Any] = [one.__dict__["train"] for one in kind.__mro__ if "train" in one.__dict__]
    # A wrapper may have copied the ``__module__`` of the method that it replaces.
    return all(getattr(one, "__globals__", {}).get("__name__") in _PLAIN_MODULES for one in methods)


class OperationCounter:
    """Replaces a trainer's ``floating_point_ops``, which counts the parameters in each call."""

    def __init__(self, trainer: Any, is_outdated: Callable[[], bool]) -> None:  # noqa: ANN401
        """The count is reused while ``is_outdated``: a script that changes it leaves its job."""
        self._trainer: Final = trainer
        self._own_count: Final[Callable[[object], int]] = trainer.floating_point_ops
        self._is_outdated: Final = is_outdated
        self._count_parameters: Callable[..., int] | None = None

    def count(self, inputs: object) -> int:
        """Return the trainer's estimate of the operations for a batch."""
        model = self._trainer.model
        if not (self._is_outdated() and ismethod(getattr(model, "num_parameters", None))):
            self._count_parameters = None
            return self._own_count(inputs)
        if self._count_parameters is None:
            self._count_parameters = cache(model.num_parameters)
        with patches.replace(model, "num_parameters", self._count_parameters):
            return self._own_count(inputs)
