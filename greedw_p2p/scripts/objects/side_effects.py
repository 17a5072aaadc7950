"""Contexts that undo the side effects of greedw's own calls into a script."""

import json
import math
import random
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator, MutableMapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import numpy as np

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.seeding import (
    entropy_state,
    seed_global_generators,
    seeded_device_module,
    set_entropy_state,
)
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, torch
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    digest_of,
    has_same_items,
    is_a,
    set_content,
)

_DEPTH_MAX: Final = 3
"""Depth to which the lists and dicts in an object's attributes are restored."""

_ITEMS_MAX: Final = 10_000
"""A longer list or dict is assumed to hold samples, and only the additions to a list are undone."""

_SEARCHED_ITEMS_MAX: Final = 64
"""The contents of a longer list's items are not restored, because they may be a whole data set."""

_TENSOR_ELEMENTS_MAX: Final = 2**22
"""A larger tensor is assumed to be data or a cache, and its values are not restored."""

_TABLES: Final[Any] = (dict, OrderedDict)
_RESTORED: Final[Any] = (dict, list)


def saved_generators() -> Callable[[], None]:
    """Return a function that restores the current states of the global generators."""
    python_state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    gpu_states: Any = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    modules = (torch, seeded_device_module())
    states = [(module, module.get_rng_state()) for module in modules if module is not None]
    entropy = entropy_state()

    def restore() -> None:
        set_entropy_state(entropy)
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
        torch.cuda.set_rng_state_all(gpu_states)
        for module, state in states:
            module.set_rng_state(state)

    return restore


@contextmanager
def seeded(seed: int) -> Generator[None]:
    """Seed the global generators, and restore their states afterward."""
    restore = saved_generators()
    try:
        seed_global_generators(seed)
        yield
    finally:
        restore()


def generator_states() -> bytes:
    """Return the states of the host's global generators."""
    numpy_state: Any = np.random.get_state()  # noqa: NPY002
    arrays = [numpy_state[0], numpy_state[1].tolist(), *numpy_state[2:]]
    states = random.getstate(), arrays, torch.get_rng_state().tolist()
    return json.dumps(states).encode()


def set_generator_states(encoded: bytes) -> None:
    """Load the result of ``generator_states``."""
    (version, words, gauss), numpy_state, torch_state = json.loads(encoded)
    random.setstate((version, tuple(words), gauss))
    np.random.set_state(tuple(numpy_state))  # noqa: NPY002
    torch.set_rng_state(torch.tensor(torch_state, dtype=torch.uint8, device="cpu"))


@contextmanager
def preserved(module: Module, owners: Iterable[object] = ()) -> Generator[None]:
    """Restore the attributes and buffers of a model and of other objects, but not parameters.

    Beyond the limits of this copy, ``StepWrites`` and ``undoing_tensor_writes`` restore a step's
    inputs, and ``written_data`` reports the rest.
    """
    objects = [*module.modules(), *owners]
    empty: list[Any] = []
    actions = [action for one in objects for action in _undo_actions(attributes_of(one), 0, empty)]
    try:
        yield
    finally:
        for action in actions:
            action()
        for table in filter(None, empty):
            table.clear()


@contextmanager
def same_groups(optimizer: Optimizer) -> Generator[None]:
    """Keep an optimizer's parameter groups the same objects, because a script may refer to them."""
    groups = optimizer.param_groups
    yield
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        group.update(loaded)
    optimizer.param_groups = groups


@contextmanager
def assigned(owner: object, /, **values: object) -> Generator[None]:
    """Set variables of an object for the context. A library's functions need ``patches``."""
    attributes = attributes_of(owner)
    before = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        for name in values:
            attributes.pop(name, None)
        attributes.update(before)


def followed_by(owner: object, name: str, action: Callable[..., None]) -> patches.AttributePatch:
    """Make ``action`` run after a method, with the same arguments."""
    method = getattr(owner, name)

    def call(*args: object, **kwargs: object) -> object:
        result = method(*args, **kwargs)
        action(*args, **kwargs)
        return result

    return patches.replace(owner, name, call)


def _undo_actions(value: Any, depth: int, empty: list[Any]) -> Iterator[Callable[[], object]]:  # noqa: ANN401
    """Yield the actions that return a container or a tensor to its current content.

    The empty tables within it are added to ``empty`` instead.
    """
    if is_a(value, torch.Tensor):
        is_plain = type(value) is torch.Tensor and not value.requires_grad
        if is_plain and not value.is_inference() and value.numel() <= _TENSOR_ELEMENTS_MAX:
            yield partial(_restore_changed, value, value.clone())
    elif is_a(value, list) and len(value) > _ITEMS_MAX:
        yield partial(value.__delitem__, slice(len(value), None))
    elif is_a(value, dict | list) and depth <= _DEPTH_MAX and len(value) <= _ITEMS_MAX:
        content = value.copy()
        yield partial(restore_content, value, content)
        if is_a(value, list) and len(value) > _SEARCHED_ITEMS_MAX:
            return
        for item in content.values() if is_a(value, dict) else content:
            # Most items are numbers, or the dozen empty tables of hooks that each module has.
            kind: Any = type(item)
            if kind in _TABLES and not item and depth < _DEPTH_MAX:
                empty.append(item)
            elif kind is torch.Tensor or issubclass(kind, _RESTORED):
                yield from _undo_actions(item, depth + 1, empty)


def _restore_changed(tensor: Tensor, values: Tensor) -> None:
    if tensor.shape == values.shape and not torch.equal(tensor, values):
        restore_tensor(tensor, values)


def restore_tensor(tensor: Tensor, values: Tensor) -> None:
    """Copy values into a tensor of that size, without changing its version."""
    if math.prod(tensor.shape) == values.numel() and not tensor.is_inference():
        tensor.data.copy_(values.view(tensor.shape))


def restore_content(value: Any, content: Any) -> None:  # noqa: ANN401
    """Load a result of ``copy_content``, unless an array or a container still has that content.

    A needless write would advance a tensor's version, or disturb a loop over a dict.
    """
    if is_a(value, ARRAYS):
        is_same = digest_of(value) == digest_of(content)
    else:
        is_same = has_same_items(value, content)
    if not is_same:
        set_content(value, content)


def set_items(table: MutableMapping[str, Any], content: dict[str, Any]) -> None:
    """Replace a table's items without emptying it, because other threads may read it."""
    for name in table.keys() - content.keys():
        del table[name]
    table.update(content)
