"""A restart has the objects that the script has changed in place, or ends when it needs one."""

import collections
import queue
import sys
import threading
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

from greedw_p2p.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.restart.checkpoint import ChangedAttributes, RestartCheckpoint  # noqa: E402

LIBRARY = """
class Saver:
    def __init__(self, **attributes):
        self.best, self.files = None, []
        vars(self).update(attributes)
"""


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setitem(sys.modules, "unknown_library", module := ModuleType("unknown_library"))
    exec(LIBRARY, vars(module))  # noqa: S102
    return module


@pytest.fixture
def restart(tmp_path_factory):
    """Return a function that changes a set-up's variables, and returns those of two restarts."""

    def run(set_up, change):
        owner = SimpleNamespace(**set_up())
        attributes = ChangedAttributes([owner])
        change(owner)
        for _ in range(2):  # the second state comes from a restarted script
            checkpoint = RestartCheckpoint(tmp_path_factory.mktemp("state") / "restart")
            checkpoint.write({"part": attributes.state()})
            owner = SimpleNamespace(**(initial := set_up()))
            attributes = ChangedAttributes([owner])
            attributes.restore(checkpoint.read("part"))
        return owner, SimpleNamespace(**initial)

    return run


@pytest.mark.slow
def test_tables_are_restored_in_place(restart):
    pandas = pytest.importorskip("pandas", reason="pip install pandas")

    def set_up():
        scores = {"held out": pandas.Series([0.0, 0.0])}
        return {"table": pandas.DataFrame(columns=["name", "score"]), "scores": scores}

    def change(owner):
        owner.table.loc[0] = "first", 0.9
        owner.scores["held out"][1] = 0.5
        owner.scores["count"] = 1

    found, initial = restart(set_up, change)

    assert found.table is initial.table
    assert found.table.to_dict("list") == {"name": ["first"], "score": [0.9]}
    assert (found.scores["held out"].tolist(), found.scores["count"]) == ([0, 0.5], 1)


@pytest.mark.slow
@pytest.mark.parametrize("row", [0, 1_999_999])
def test_one_changed_cell_of_a_large_table_is_restored(restart, library, row):
    pandas = pytest.importorskip("pandas", reason="pip install pandas")

    def set_up():
        table = pandas.DataFrame(np.zeros((2_000_000, 3), np.int8))
        return {"table": table, "saver": library.Saver(counts=np.zeros(5_000_000, np.int8))}

    def change(owner):
        owner.table.iloc[row, 2] = owner.saver.counts[row] = 5

    found, _ = restart(set_up, change)

    assert (found.table.iloc[row, 2], found.saver.counts[row]) == (5, 5)


def test_object_of_a_library_keeps_its_references_to_the_new_set_up(restart, library, tmp_path):
    def set_up():
        model = torch.nn.Linear(1, 1)
        inner = library.Saver(lock=threading.Lock(), means=collections.defaultdict(lambda: 7))
        optimizer = SimpleNamespace(inner=torch.optim.Optimizer.__new__(torch.optim.SGD))
        saver = library.Saver(model=model, inner=inner, optimizer=optimizer, log=file, old=1)
        return {"model": model, "saver": saver}

    def change(owner):
        owner.saver.best, owner.saver.epoch = 0.9, 1
        owner.saver.files.append(("best.pt", 0.9))
        owner.saver.inner.means["loss"] += 1
        owner.saver.optimizer.steps = 3
        del owner.saver.old

    with (tmp_path / "log").open("w") as file:
        found, initial = restart(set_up, change)

    saver = found.saver
    assert (saver is initial.saver, saver.model is initial.model, saver.log) == (True, True, file)
    assert (saver.best, saver.epoch, saver.files) == (0.9, 1, [("best.pt", 0.9)])
    assert (saver.inner.means["loss"], saver.inner.means["new"], saver.optimizer.steps) == (8, 7, 3)
    assert not hasattr(saver, "old")


def test_connection_of_a_tracker_is_the_one_that_the_set_up_has_opened(restart, library):
    def change(owner):
        owner.tracker.best = 0.9
        owner.tracker.pending.put(1)
        owner.tracker.sender = threading.Thread()

    found, _ = restart(
        lambda: {"tracker": library.Saver(pending=queue.Queue(), sender=None)}, change
    )

    assert (found.tracker.best, found.tracker.pending.qsize(), found.tracker.sender) == (
        0.9,
        0,
        None,
    )


@pytest.mark.parametrize("size", [3, 500_000, pytest.param(5_000_000, marks=pytest.mark.slow)])
def test_array_is_restored_in_place(restart, size):
    def change(owner):
        owner.counts[1] = 5

    found, initial = restart(lambda: {"counts": np.zeros(size)}, change)

    assert found.counts is initial.counts
    assert found.counts[:3].tolist() == [0, 5, 0]


@pytest.mark.slow
def test_metrics_of_a_collection_are_restored(restart):
    metrics = pytest.importorskip("torchmetrics", reason="pip install lightning")

    def set_up():
        return {"scores": metrics.MetricCollection([metrics.MaxMetric(), metrics.SumMetric()])}

    found, _ = restart(set_up, lambda owner: owner.scores.update(torch.tensor([2.0, 3.0])))
    found.scores.update(torch.tensor(1.0))

    assert found.scores.compute() == {"MaxMetric": 3, "SumMetric": 6}


def test_unchanged_objects_are_not_stored(library):
    owner = SimpleNamespace(saver=library.Saver(weights=torch.ones(3)), data=np.ones(3))

    assert not ChangedAttributes([owner]).state()


@pytest.mark.parametrize(
    "use", [bool, len, lambda one: one.best, lambda one: one > 0, lambda one: one()]
)
def test_use_of_a_value_that_could_not_be_saved_is_an_error_with_its_name(restart, library, use):
    def change(owner):
        owner.stopper = owner.saver.rule = library.Saver(compare=lambda: None)
        owner.saver.best = 0.9

    found, _ = restart(lambda: {"stopper": None, "saver": library.Saver()}, change)

    assert found.saver.best == 0.9
    for name, value in (("stopper", found.stopper), (r"saver\.rule", found.saver.rule)):
        with pytest.raises(CheckpointError, match=f"cannot be restarted, because it needs {name},"):
            use(value)
