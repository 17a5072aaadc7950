"""The watch reports each way to read a variable, and leaves the objects as they were."""

import copy
import gc
import pickle

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs.read_watch import LabeledKey, ReadWatch
from greedw_p2p.scripts.script_code.own_code import ReadNames


class Holder:
    default = 3

    def __init__(self):
        self.items = []
        self.other = 1


CODE = {
    "assert one.items is not None": {"items"},
    "getattr(one, 'it' + 'ems')": {"items"},
    "assert 'items' in vars(one)": {"items"},
    "[vars(one)[name] for name in vars(one)]": {"items"},
    "[v for name, v in vars(one).items() if name.startswith('i')]": {"items"},
    "copy.copy(one).items": {"items"},
    "assert pickle.loads(pickle.dumps(one)).items == []": {"items"},
    "assert not hasattr(one, 'absent')": {"absent"},
    "assert one.default == 3": {"default"},
    "one.other": set(),
    "one.items = []": set(),
    "one.items.append(1)": set(),
    "getattr(one, 'items').append(1)": set(),
}


@pytest.mark.parametrize("statement", CODE)
def test_watch_reports_reads_but_no_writes(statement):
    one = Holder()
    names = {"copy": copy, "pickle": pickle}
    exec(f"def run(one): {statement}", names)  # noqa: S102
    watch = ReadWatch()
    watch.add_keys(vars(one), [LabeledKey("items", "items")])
    for name in "absent", "default":
        assert watch.add_absent(Holder, LabeledKey(name, name))

    for _ in range(3):
        for _ in range(100):  # the interpreter specializes the look-ups
            names["run"](one)
        with watch.watching(read := set()):
            names["run"](one)
        assert read == CODE[statement]

    assert [(type(key), key) for key in vars(one)] == [(str, "items"), (str, "other")]
    assert (vars(Holder)["default"], "absent" in vars(Holder)) == (3, False)


def test_writes_during_and_between_watches_are_kept():
    table = {"a": 0, "b": 0}
    watch = ReadWatch()
    watch.add_keys(table, [LabeledKey("a", "a")])
    for number in range(3):
        with watch.watching(set()):
            table["a"] += 1
        table[number] = table.pop(list(table)[-1])
    assert table == {"a": 3, 2: 0}


def test_garbage_collector_pauses_while_a_step_is_traced():
    was_enabled = gc.isenabled()
    with ReadNames().tracing():
        assert not gc.isenabled()
    assert gc.isenabled() == was_enabled
