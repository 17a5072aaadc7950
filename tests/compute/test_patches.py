"""The registry of replaced library attributes."""

import itertools
import sys
from contextlib import ExitStack
from types import ModuleType

import pytest

from greedw_p2p.compute import patches


class Base:
    def method(self):
        return "method"

    @staticmethod
    def static():
        return "static"

    @classmethod
    def of_class(cls):
        return cls

    @property
    def computed(self):
        return "computed"


class Derived(Base):
    pass


class Slotted:
    __slots__ = ("value",)


class Forwarding:
    """Stores its attributes elsewhere, like PyTorch's configuration modules."""

    def __init__(self):
        vars(self)["values"] = {}

    def __getattr__(self, name):
        return self.values[name]

    def __setattr__(self, name, value):
        self.values[name] = value


@pytest.fixture(autouse=True)
def _no_patch_remains():
    before = patches.active()
    yield
    assert patches.active() == before


def test_a_missing_name_is_an_error():
    with pytest.raises(patches.MissingAttributeError, match=r"Base\.renamed"):
        patches.replace(Base, "renamed", 1)
    assert not hasattr(Base, "renamed")


def test_a_patch_is_listed_with_its_target_and_source():
    with patches.replace(Base(), "method", 1):
        patch = patches.active()[-1]
    assert (patch.target, patch.source) == (f"{__name__}.Base().method", __name__)


@pytest.mark.parametrize("owner", [Base, Derived])
@pytest.mark.parametrize("name", ["method", "static", "of_class", "computed", "__getattribute__"])
def test_a_class_gets_its_own_and_inherited_descriptors_back(owner, name):
    before = dict(vars(owner))
    with patches.replace(owner, name, staticmethod(len)):
        assert getattr(owner, name) is len
    assert vars(owner) == before


@pytest.mark.parametrize("kind", [Base, Slotted, Forwarding])
def test_an_instance_gets_its_value_back(kind):
    owner = kind()
    owner.value = None
    with patches.replace(owner, "value", 2):
        assert owner.value == 2
    assert owner.value is None


def test_a_group_is_restored_after_a_failed_patch():
    owner = Base()
    group = ExitStack()
    group.enter_context(patches.replace(owner, "__class__", Derived))
    group.enter_context(patches.replace(owner, "method", 1))
    with pytest.raises(AttributeError), group:
        patches.replace(owner, "computed", 1)
    assert (type(owner), vars(owner)) == (Base, {})


@pytest.mark.parametrize("values", ["abc", "aaa", "aba"])
def test_stacked_patches_can_be_restored_in_any_order(values):
    for order in itertools.permutations(range(3)):
        stacked = dict(enumerate(patches.replace(Derived, "method", one) for one in values))
        for index in order:
            assert Derived.method == values[max(stacked)]
            patch = stacked.pop(index)
            patch.restore()
            patch.restore()
        assert "method" not in vars(Derived)


def test_a_later_assignment_by_other_code_stays():
    owner = Base()
    with patches.replace(owner, "method", "first"):
        owner.method = "the script's"
    assert owner.method == "the script's"


def test_an_assignment_between_two_patches_stays():
    owner = Base()
    with patches.replace(owner, "method", "first"):
        owner.method = "the script's"
        second = patches.replace(owner, "method", "second")
    second.restore()
    assert owner.method == "the script's"


def test_imported_names_follow_a_patch_and_its_end(monkeypatch):
    def function():
        pass

    function.__module__ = "defining"
    defining, package, user = modules = list(map(ModuleType, ["defining", "package", "user"]))
    for module in modules:
        module.__file__ = "module.py"
        monkeypatch.setitem(sys.modules, module.__name__, module)
    defining.function = package.function = user.alias = function
    with patches.replace(package, "function", len) as patch:
        patches.rebind_imports(patch)
        assert (defining.function, package.function, user.alias) == (function, len, len)
    assert package.function is user.alias is function
