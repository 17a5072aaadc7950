"""Batches keep their types when they are copied or moved to a device."""

from collections import UserDict, defaultdict, namedtuple
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter, itemgetter
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest

from greedw_p2p.compute.programs.batches import copy_batch, to_device

torch = pytest.importorskip("torch")

Pair = namedtuple("Pair", ["x", "to"])  # noqa: PYI024 - as programs write it


@dataclass(frozen=True, slots=True)
class Frozen:
    x: Any
    to: str = "a field, not a method"
    unset: int = field(init=False, repr=False)


@dataclass
class Derived:
    source: Any

    def __post_init__(self) -> None:
        self.x = self.source + 0


class KeysAsAttributes(dict[str, Any]):
    __getattr__ = dict.__getitem__


class OwnNamespace(dict[str, Any]):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


class MovesInPlace:
    def __init__(self, x: Any) -> None:
        self.x = x

    def to(self, device: str) -> None:
        self.x = self.x.to(device)


X_ITEM, X_ATTRIBUTE = itemgetter("x"), attrgetter("x")
CONTAINERS = {
    "nested": (lambda x: {"a": [("text", x)]}, lambda batch: batch["a"][0][1]),
    "named tuple": (lambda x: Pair(x, 3), X_ATTRIBUTE),
    "frozen dataclass": (Frozen, X_ATTRIBUTE),
    "dataclass with a derived attribute": (Derived, X_ATTRIBUTE),
    "namespace": (lambda x: SimpleNamespace(x=x), X_ATTRIBUTE),
    "defaultdict": (lambda x: defaultdict(list, x=x), X_ITEM),
    "UserDict": (lambda x: UserDict(x=x), X_ITEM),
    "read-only mapping": (lambda x: MappingProxyType({"x": x}), X_ITEM),
    "dict with __getattr__": (lambda x: KeysAsAttributes(x=x), X_ATTRIBUTE),
    "dict that is its __dict__": (lambda x: OwnNamespace(x=x), X_ATTRIBUTE),
}


@pytest.mark.parametrize(("make", "tensor_of"), CONTAINERS.values(), ids=list(CONTAINERS))
def test_batch_is_moved_and_copied_with_its_type_and_the_original_is_unchanged(
    make: Callable[[Any], Any], tensor_of: Callable[[Any], Any]
) -> None:
    batch = make(torch.zeros(2))
    moved, copied = to_device(batch, torch.device("meta")), copy_batch(batch)
    assert type(moved) is type(copied) is type(batch)
    assert tensor_of(moved).is_meta
    tensor_of(copied).add_(1)
    assert tensor_of(batch).tolist() == [0, 0]
    assert to_device(batch, torch.device("cpu")) is batch


def test_batch_that_moves_itself_in_place_is_kept() -> None:
    batch = MovesInPlace(torch.zeros(2))
    assert to_device([batch], "meta") == [batch]
    assert batch.x.is_meta


def test_objects_that_refer_to_each_other_are_copied_once() -> None:
    root = SimpleNamespace(x=torch.zeros(2))
    root.children = [SimpleNamespace(parent=root)]
    copied = copy_batch(root)
    assert copied is not root
    assert copied.children[0].parent is copied
