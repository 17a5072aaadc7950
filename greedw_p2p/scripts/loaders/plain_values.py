"""Encodes a sampler's attributes and generators. Unlike ``pickle``, decoding runs no code.

Equal values have equal bytes, so the encoded form also shows whether a value has changed.
"""

import random
from collections import defaultdict, deque
from typing import Any, Final

import msgspec
import numpy as np

from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.objects.contents import is_a, set_content

_SCALARS: Final[frozenset[Any]] = frozenset({type(None), bool, int, float, str, bytes})
_SEQUENCES: Final[dict[str, Any]] = {"list": list, "tuple": tuple, "set": set, "deque": deque}
_TABLES: Final[Any] = (dict, defaultdict)
GENERATOR_TYPES: Final[Any] = (
    random.Random,
    np.random.RandomState,
    np.random.Generator,
    torch.Generator,
)
_BIT_GENERATORS: Final[dict[str, Any]] = {
    name: getattr(np.random, name) for name in ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")
}

_ARRAY_BYTES_MAX: Final = 2**27
"""A larger array is assumed to be data, which each epoch would otherwise copy."""


def is_generator(value: object) -> bool:
    """Return whether a value is a random number generator with a state."""
    return is_a(value, GENERATOR_TYPES) and not is_a(value, random.SystemRandom)


def encode(value: object) -> bytes:
    """Return the bytes of plain data or of a generator; empty for any other value."""
    encoded = attempt(lambda: msgspec.msgpack.encode(_tree_of(value)))
    return b"" if isinstance(encoded, Unknown) else encoded


def decode(encoded: bytes, current: Any = None) -> Any:  # noqa: ANN401
    """Invert ``encode``. Reuse ``current`` if possible, because the script may refer to it."""
    value = _value_of(msgspec.msgpack.decode(encoded), current)
    is_same_class = value.__class__ is current.__class__
    if is_same_class and _is_writable(current):
        fits = (value.shape, value.dtype) == (current.shape, current.dtype)
    elif is_a(value, dict):
        fits = is_a(current, dict)
    else:
        fits = is_same_class and is_a(value, (list, deque))
    if fits:
        set_content(current, value)
    return current if fits else value


def _is_writable(value: Any) -> bool:  # noqa: ANN401
    if is_a(value, torch.Tensor):
        return value.is_contiguous() and not (value.requires_grad or value.is_inference())
    return is_a(value, np.ndarray) and value.flags.writeable


def _tree_of(value: Any) -> object:  # noqa: ANN401, PLR0911
    kind = value.__class__
    if kind in _SCALARS:
        return ("integer", str(value)) if kind is int and abs(value) >= 2**63 else value
    if kind in _SEQUENCES.values():
        items: list[Any] = list(value)
        is_flat = _SCALARS.issuperset(map(type, items))
        return kind.__name__, items if is_flat else list(map(_tree_of, items))
    if kind in _TABLES:
        return "dict", [(_tree_of(key), _tree_of(item)) for key, item in value.items()]
    if kind is range:
        return "range", value.start, value.stop, value.step
    if kind in {torch.Tensor, np.ndarray} and value.nbytes > _ARRAY_BYTES_MAX:
        raise TypeError("the array is too large")
    if kind is torch.Tensor:
        return "tensor", _tree_of(value.numpy(force=True))
    if (kind is np.ndarray or is_a(value, np.generic)) and value.dtype.kind in "biufSU":
        name = "array" if kind is np.ndarray else "scalar"
        return name, value.dtype.str, value.shape, value.tobytes()
    return _tree_of_generator(value)


def _tree_of_generator(value: Any) -> object:  # noqa: ANN401
    if not is_generator(value):
        raise TypeError("the value is not plain data")
    if is_a(value, random.Random):
        return "Random", value.getstate()
    if is_a(value, np.random.RandomState):
        return "RandomState", _tree_of(value.get_state(legacy=False))
    if is_a(value, np.random.Generator):
        return "numpy.Generator", _tree_of(value.bit_generator.state)
    return "torch.Generator", _tree_of(value.get_state()), value.device.type


def _value_of(tree: Any, current: object = None) -> Any:  # noqa: ANN401, PLR0911
    if tree.__class__ in _SCALARS:
        return tree
    match tree[0]:
        case "integer":
            return int(tree[1])
        case "dict":
            return {_value_of(key): _value_of(item) for key, item in tree[1]}
        case "range":
            return range(*tree[1:])
        case "tensor":
            return torch.from_numpy(_value_of(tree[1]))
        case "array" | "scalar":
            array: Any = np.frombuffer(tree[3], str(tree[1])).reshape(tree[2]).copy()
            return array if tree[0] == "array" else array[()]
        case name if name in _SEQUENCES:
            return _SEQUENCES[name](map(_value_of, tree[1]))
        case _:
            return _generator_of(tree, current if is_generator(current) else None)


def _generator_of(tree: Any, generator: Any) -> object:  # noqa: ANN401
    match tree[0]:
        case "Random":
            version, words, gauss = tree[1]
            generator = generator or random.Random(0)  # noqa: S311
            generator.setstate((version, tuple(words), gauss))
        case "RandomState":
            generator = generator or np.random.RandomState(0)
            generator.set_state(_value_of(tree[1]))
        case "numpy.Generator":
            state = _value_of(tree[1])
            generator = generator or np.random.Generator(_BIT_GENERATORS[state["bit_generator"]](0))
            generator.bit_generator.state = state
        case _:
            generator = generator or torch.Generator(tree[2])
            generator.set_state(_value_of(tree[1]))
    return generator
