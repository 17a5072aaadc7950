"""The quick comparison of a step's inputs never hides a change."""

import copy
from collections import OrderedDict
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from greedw_p2p.scripts.inputs import input_tables
from greedw_p2p.scripts.inputs.input_records import Input
from greedw_p2p.scripts.inputs.input_tables import InputTables
from greedw_p2p.scripts.objects.contents import parts_of


class Plain:
    def __init__(self):
        self.rate = 0.5


class Proxy:
    target = Plain()

    @property
    def __dict__(self):
        return dict(vars(self.target))


def recorded(*values):
    return [Input(("root",), one, is_direct=True, parts=parts_of(one)) for one in values]


CHANGES = {
    "a value": ({"a": 1}, lambda one: one.update(a=2)),
    "a type": ({"a": 1}, lambda one: one.update(a=1.0)),
    "a copy into an empty dict": ({}, lambda one: one.update({"a": 1})),
    "a key": ({"a": 1}, lambda one: one.update(b=one.pop("a"))),
    "a first item": (OrderedDict(), lambda one: one.update(a=1)),
    "a last item": ({"a": 1}, dict.clear),
    "the order of hooks": (OrderedDict(a=1, b=1), lambda one: one.move_to_end("a")),
    "a member": ({1}, lambda one: one.symmetric_difference_update({1, 2})),
    "a list's order": ([1, 2], list.reverse),
    "a list's length": ([1], lambda one: one.append(1)),
    "an attribute": (Plain(), lambda one: setattr(one, "rate", 0.25)),
    "a new attribute": (SimpleNamespace(), lambda one: setattr(one, "rate", 0.25)),
    "all attributes": (Plain(), lambda one: setattr(one, "__dict__", {"rate": 0.25})),
}


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("uses_versions", [True, False])
def test_only_the_changed_table_is_a_suspect(monkeypatch, name, uses_versions):
    if not uses_versions:
        monkeypatch.setattr(input_tables, "has_version", lambda _: False)
    value, change = copy.deepcopy(CHANGES[name])
    tables, inputs = InputTables(), recorded({"a": 1}, value, Plain(), (1, 2))
    assert tables.suspects(inputs) == []
    change(value)
    assert tables.suspects(inputs) == tables.suspects(inputs) == [inputs[1]]


def test_item_that_moves_to_the_next_table_is_found():
    first, second = [1, 2], [3]
    tables, inputs = InputTables(), recorded(first, second)
    assert tables.suspects(inputs) == []
    second.insert(0, first.pop())
    assert tables.suspects(inputs) == inputs


def test_table_is_compared_with_its_newest_record():
    tables, inputs = InputTables(), recorded({"a": 1})
    assert tables.suspects(inputs) == []
    inputs[0].parts = {"a": 2}
    assert tables.suspects(inputs) == inputs


def test_added_inputs_without_a_table_are_always_suspects():
    tables, inputs = InputTables(), recorded({"a": 1})
    assert tables.suspects(inputs) == []
    inputs += [*recorded(Proxy(), recorded, Plain), Input(("data",), [1], is_direct=True)]
    assert tables.suspects(inputs) == inputs[1:]


def test_many_tables_stop_being_suspects_when_their_values_return():
    modules = [SimpleNamespace(training=True) for _ in range(100)]
    tables, inputs = InputTables(), recorded(*modules)
    for is_training in (False, True):
        for module in modules:
            module.training = is_training
        assert tables.suspects(inputs) == ([] if is_training else inputs)


def test_each_assignment_of_a_hot_loop_is_found():
    owner = Plain()
    for number in range(300):
        tables, inputs = InputTables(), recorded(owner)
        assert tables.suspects(inputs) == []
        owner.undone = True
        del owner.undone
        assert tables.suspects(inputs) == []
        owner.rate = number
        assert tables.suspects(inputs) == inputs
