"""The work for a restart checkpoint does not grow with a script's history."""

import os
import pickle
import shutil
import sys
import zipfile
from collections import OrderedDict, defaultdict, deque
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.description.program_settings import OWN_STATE  # noqa: E402
from greedw_p2p.errors import CheckpointError  # noqa: E402
from greedw_p2p.scripts.restart import (  # noqa: E402
    histories,
    own_states,
    start_state,
)
from greedw_p2p.scripts.restart.checkpoint import (  # noqa: E402
    ChangedAttributes,
    RestartCheckpoint,
    try_encode,
)
from greedw_p2p.scripts.restart.long_values import condense, expand  # noqa: E402
from greedw_p2p.scripts.restart.loop_variables import LoopVariables  # noqa: E402
from tests.support.scripts.saved_states import restored, set_up  # noqa: E402

HISTORIES = {
    "losses": lambda count: [n / 7 for n in range(count)],
    "log": lambda count: [{"loss": n / 7, "step": n} for n in range(count)],
    "pairs": lambda count: deque((n, n / 7) for n in range(count)),
    "curves": lambda count: defaultdict(list, loss=[n / 7 for n in range(count)], path=Path("a")),
}


def executed_lines(function):
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(earlier)
    return lines


@pytest.mark.parametrize("kind", HISTORIES)
def test_saving_runs_no_python_code_per_entry(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(histories, "BLOCK_ENTRIES", 10**6)

    def lines_for(count):
        names = {"history": HISTORIES[kind](0)}
        frame = SimpleNamespace(f_globals=names, f_locals=names, f_code=lines_for.__code__)
        model = torch.nn.Identity()
        variables = LoopVariables(frame, model, slice)
        names["history"] = HISTORIES[kind](count)
        log = HISTORIES["log"](count)
        checkpoint = RestartCheckpoint(tmp_path / str(count))
        lines = executed_lines(
            lambda: checkpoint.write({"loop": variables.state(model), "trainer": {"log": log}})
        )
        assert all(one is not None for one in checkpoint.read("loop")["changed"].values())
        assert checkpoint.read("trainer") == {"log": log}
        return lines

    short = lines_for(1_000)
    assert lines_for(20_000) < 1.5 * short


@pytest.mark.parametrize("scalar", [torch.tensor, np.float32, np.float64])
def test_scalars_are_stored_together_and_keep_their_type(scalar, tmp_path):
    history = [scalar(n / 7) for n in range(500)]
    with zipfile.ZipFile(BytesIO(try_encode(history))) as archive:
        assert len(archive.namelist()) < 20
        assert archive.getinfo("archive/data.pkl").file_size < 1_000
    found, _ = restored(history, tmp_path)
    assert found == history
    assert {(type(one), one.dtype) for one in found} == {(type(history[0]), history[0].dtype)}


def test_long_value_keeps_shared_objects_and_views(tmp_path):
    log = HISTORIES["log"](500)
    totals = torch.zeros(2)
    value = OrderedDict(log=log, best=log[3], totals=totals, first=totals[0])
    found, _ = restored(value, tmp_path)
    assert type(found) is OrderedDict
    assert found["log"] == log
    assert found["best"] is found["log"][3]
    found["totals"] += 1
    assert found["first"] == 1


@pytest.mark.parametrize(
    "change",
    [
        lambda log: log[5].update(loss=-1.0),
        lambda log: log[0]["total"].add_(1),
        lambda log: log[0]["done"].append(log[0]["open"].pop()),
    ],
    ids=["replaced", "in place", "moved"],
)
def test_change_of_an_old_entry_is_saved(change):
    first = {"total": torch.zeros(()), "open": [1], "done": []}
    owner = SimpleNamespace(log=[first, *HISTORIES["log"](500)])
    attributes = ChangedAttributes([owner])
    assert attributes.state() == {}
    change(owner.log)
    restarted = SimpleNamespace()
    ChangedAttributes([restarted]).restore(attributes.state())
    assert restarted.log == owner.log


def test_long_value_with_another_class_is_refused_by_name(tmp_path):
    part = {"log": HISTORIES["log"](500), "metric": SimpleNamespace()}
    with pytest.raises(CheckpointError, match=r"loop\.metric is a SimpleNamespace"):
        RestartCheckpoint(tmp_path / "restart").write({"loop": part})


def test_skeleton_that_names_a_function_is_refused():
    skeleton = torch.tensor(list(pickle.dumps(len)), dtype=torch.uint8)
    with pytest.raises(pickle.UnpicklingError, match=r"builtins\.len is not plain data"):
        expand(condense(HISTORIES["log"](500)) | {"greedw-skeleton": skeleton})


EDITS = {
    "none": (lambda n: n / 7, len),
    "an entry": (lambda n: n / 7, lambda one: one.insert(70, -one.pop(70))),
    "a key": (lambda n: {"loss": n / 7}, lambda one: one[70].update(best=True)),
    "an inner list": (lambda n: (n, [n]), lambda one: one[70][1].append(1)),
    "a tensor": (torch.tensor, lambda one: one[70].add_(1)),
    "the order": (lambda n: n / 7, list.reverse),
    "the length": (lambda n: n / 7, lambda one: [one.pop() for _ in range(100)]),
}


@pytest.mark.parametrize("edit", EDITS)
def test_checkpoints_share_the_start_of_a_history_unless_it_is_edited(edit, tmp_path, monkeypatch):
    monkeypatch.setattr(histories, "BLOCK_ENTRIES", 64)
    make, change = EDITS[edit]
    owner = SimpleNamespace(curves={})
    attributes = ChangedAttributes([owner])
    history = owner.curves["loss"] = list(map(make, range(200)))

    def save(name):
        checkpoint = RestartCheckpoint(tmp_path / name)
        checkpoint.write({"loop": attributes.state(), "trainer": {"log": history}})
        return checkpoint

    def check(checkpoint):
        restarted = SimpleNamespace(curves={})
        ChangedAttributes([restarted]).restore(checkpoint.read("loop"))
        assert restarted.curves["loss"] == checkpoint.read("trainer")["log"] == history

    first = save("first")
    history.append(make(200))
    change(history)
    second = save("second")

    shared = sum(one.stat().st_nlink == 2 for one in second.path.iterdir())
    assert shared == (edit == "none")
    shutil.rmtree(first.path)
    check(second)
    shutil.rmtree(second.path)
    check(save("third"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_history_in_the_model_is_written_once(tmp_path):
    recipe, changes = set_up()
    recipe.model.losses = HISTORIES["losses"](10 * histories.BLOCK_ENTRIES)
    first, second = (RestartCheckpoint(tmp_path / name) for name in ("first", "second"))
    for checkpoint in first, second:
        recipe.model.losses.append(0.5)
        checkpoint.write(own_states.unused_parts(recipe, changes))
    restarted, _ = set_up()

    own_states.restore_unused_parts(restarted, second)

    assert restarted.model.losses == recipe.model.losses
    assert second.nbytes < first.nbytes / 20


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_own_states_write_a_history_in_the_model_once(tmp_path):
    recipe, changes = set_up()
    recipe.model.losses = HISTORIES["losses"](40 * histories.BLOCK_ENTRIES)
    first = own_states.save_own_state(recipe, tmp_path / "first", {}, changes, ())
    recipe.model.losses.append(0.5)
    second = own_states.save_own_state(recipe, tmp_path / "second", {}, changes, ())
    restarted, _ = set_up()

    start_state.load_start(restarted, second.path / OWN_STATE, own_states.read_histories(second))

    assert restarted.model.losses == recipe.model.losses
    assert second.nbytes < first.nbytes / 20


def test_history_with_several_names_is_restored_under_each(tmp_path):
    losses = HISTORIES["losses"](histories.BLOCK_ENTRIES + 1)
    part = {"plain": losses, "nested": [losses], "grouped": {"loss": losses}}
    checkpoint = RestartCheckpoint(tmp_path / "checkpoint")
    checkpoint.write({"part": part})

    assert checkpoint.read("part") == part


def test_checkpoint_of_a_longer_history_takes_no_more_code_files_or_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(histories, "BLOCK_ENTRIES", 16)

    def costs_for(count):
        log = HISTORIES["log"](count)
        RestartCheckpoint(tmp_path / f"first-{count}").write({"log": log})
        log += HISTORIES["log"](20)
        second = RestartCheckpoint(tmp_path / f"second-{count}")
        lines = executed_lines(lambda: second.write({"log": log}))
        return lines, len(list(second.path.iterdir())), second.nbytes

    for short, long in zip(costs_for(32), costs_for(3200), strict=True):
        assert long < 1.2 * short


@pytest.mark.parametrize("failing", [None, "link", "fsync"])
def test_each_checkpoint_keeps_its_own_entries_of_a_history_and_its_copy(
    tmp_path, monkeypatch, failing
):
    monkeypatch.setattr(histories, "BLOCK_ENTRIES", 16)
    owner = SimpleNamespace(best=[], losses=[])
    attributes = ChangedAttributes([owner])
    expected = {}

    def fail(*_):
        raise OSError

    for number in range(6):
        owner.best = list(owner.losses) if number % 2 else owner.best
        owner.losses += [number + n / 7 for n in range(21)]
        checkpoint = RestartCheckpoint(tmp_path / str(number))
        with monkeypatch.context() as patch, suppress(OSError):
            if failing and number == 3:
                patch.setattr(os, failing, fail)
            checkpoint.write({"loop": attributes.state()})
            expected[checkpoint] = list(owner.best), list(owner.losses)

    assert len(expected) == 6 - (failing == "fsync")
    for checkpoint, lists in expected.items():
        restarted = SimpleNamespace(best=[], losses=[])
        ChangedAttributes([restarted]).restore(checkpoint.read("loop"))
        assert (restarted.best, restarted.losses) == lists
