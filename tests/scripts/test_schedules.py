"""A guard leaves a script's schedule as it is, and a saved state continues that schedule."""

import functools
import random
import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_p2p.adapters.guards.schedule_guard import ScheduleGuard
from greedw_p2p.adapters.recipes.recipe import PeriodicScheduler
from greedw_p2p.adapters.recipes.scheduler_state import load_scheduler_state, scheduler_state
from greedw_p2p.pytorch.state.state_tree import decode_tree, encode_tree
from tests.scripts.forked_jobs import printed_in_fork
from tests.support.scripts.schedules import (
    REPEATABLE,
    UNREPEATABLE,
    from_function,
    logging_shape,
    rates_of,
)

pytestmark = pytest.mark.filterwarnings("ignore")


def recipe_with(create):
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    schedulers = [PeriodicScheduler(create(optimizer))]
    return SimpleNamespace(model=model, optimizer=optimizer, optimized=[], schedulers=schedulers)


@pytest.mark.parametrize("name", [*REPEATABLE, *UNREPEATABLE])
def test_guard_leaves_the_rates_and_the_output_of_a_schedule_unchanged(name, capsys):
    create = (REPEATABLE | UNREPEATABLE)[name]
    expected = rates_of(recipe_with(create)), capsys.readouterr()
    recipe = recipe_with(create)
    guard = ScheduleGuard(recipe)

    assert (rates_of(recipe, guard), capsys.readouterr()) == expected
    if name in REPEATABLE:
        assert (guard.check(), guard.obstacle) == ("", "")
    else:
        assert name in guard.check()
        assert name in guard.obstacle


LIBRARY = """
import itertools, queue

calls, history, cache, numbers, messages = 0, [], {}, itertools.count(1), queue.Queue()

class Meter:
    def __init__(self):
        self.count = 0
    def add(self):
        self.count += 1
        return self.count

class Warmup:
    def update(self, step):
        self.rate = step / 10

class Configuration:
    def __getattr__(self, name):
        return meter.add() and 0.5

meter = Meter()

def counted(step):
    global calls
    calls += 1
    return 1 / calls

def written(step):
    with open(path, "a") as file:
        return file.write("x")

appended = lambda step: history.append(step) or 1 / len(history)
metered = lambda step: 1 / meter.add()
iterated = lambda step: 1 / next(numbers)
queued = lambda step: messages.put(step) or 1 / messages.qsize()
cached = lambda step: cache.setdefault(step, 0.5)
temporary = lambda step: Meter().add()
configured = lambda step: Configuration().rate
printed = lambda step: print(step) or 1.0
"""
WITHOUT_EFFECT = ["cached", "configured", "temporary", "printed"]


def library_in(monkeypatch):
    library = ModuleType("rate_library")
    monkeypatch.setitem(sys.modules, library.__name__, library)
    exec(LIBRARY, vars(library))  # noqa: S102
    return library


@pytest.mark.parametrize(
    "name", ["counted", "written", "appended", "metered", "iterated", "queued", *WITHOUT_EFFECT]
)
def test_library_call_whose_result_is_used_has_its_effect_once(name, monkeypatch, tmp_path, capsys):
    def run(create_guard):
        library = library_in(monkeypatch)
        library.path = tmp_path / "rates"
        library.path.write_text("")
        recipe = recipe_with(from_function(lambda: lambda step: getattr(library, name)(step) / 2))
        guard = create_guard(recipe)
        return guard, rates_of(recipe, guard), library.path.read_text(), capsys.readouterr()

    guard, *result = run(ScheduleGuard)

    assert [None, *result] == list(run(lambda _: None))
    assert bool(guard.obstacle) == bool(guard.check()) == (name not in WITHOUT_EFFECT)


def test_schedule_may_discard_the_result_of_an_inherited_method(monkeypatch):
    class OwnWarmup(library_in(monkeypatch).Warmup):
        def __call__(self, step):
            self.update(step)
            return self.rate

    recipe = recipe_with(from_function(OwnWarmup))
    rates_of(recipe, guard := ScheduleGuard(recipe))

    assert (guard.check(), guard.obstacle) == ("", "")


def test_schedule_writes_each_line_of_its_file_and_of_its_log_once(tmp_path, caplog):
    def shape(step):
        logging_shape(step)
        with open(tmp_path / "rates", "a") as file:
            file.write(str(step))
        return 1.0

    recipe = recipe_with(from_function(lambda: shape))
    rates_of(recipe, guard := ScheduleGuard(recipe))

    assert (tmp_path / "rates").read_text() == "0123456"
    assert caplog.messages == [f"step {step}" for step in range(7)]
    assert "calls open" in guard.obstacle


@pytest.mark.parametrize(("key", "is_found"), [("factor", True), ("best", False)])
def test_guard_finds_a_changed_variable_only_if_it_changes_the_rate(key, is_found):
    values = {"factor": 1.0, "best": 1.0}
    recipe = recipe_with(from_function(lambda: lambda _: values["factor"]))
    guard = ScheduleGuard(recipe)

    values[key] = 0.5
    rates_of(recipe, guard)

    assert (bool(guard.check()), guard.obstacle, values[key]) == (is_found, "", 0.5)


@pytest.mark.parametrize("name", REPEATABLE)
def test_stored_state_continues_a_schedule_in_another_process(name):
    first, second = (recipe_with(REPEATABLE[name]) for _ in range(2))
    rates_of(first)

    text, tensors = encode_tree(scheduler_state(first.schedulers[0].scheduler), "scheduler")
    state = decode_tree(text, lambda key: tensors[key].clone())
    second.optimizer.load_state_dict(first.optimizer.state_dict())
    load_scheduler_state(second.schedulers[0].scheduler, state)

    assert rates_of(second) == rates_of(first)


SCRIPT = """
import greedw, torch
from tests.support.scripts.schedules import REPEATABLE, UNREPEATABLE
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = (REPEATABLE | UNREPEATABLE)[{name!r}](optimizer)
loader = torch.utils.data.DataLoader(torch.ones(4, 1))
loss = lambda model, batch: model(batch).sum()
for step in greedw.train(model, loader, optimizer, loss, epochs=4, scheduler=scheduler):
    pass
print(model.bias.item(), optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("own_steps", [0, 6])
@pytest.mark.parametrize("name", ["nested", "function", "callable", "factor", "reads"])
def test_job_continues_a_schedule_or_the_script_says_why_not(call, tmp_path, name, own_steps):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(name=name))
    run = functools.partial(call, printed_in_fork, "torch._dynamo", script)

    printed, warnings, jobs = run(has_jobs=True, own_steps=own_steps)

    assert printed == run(has_jobs=False)[0]
    if name in REPEATABLE:
        assert (warnings, jobs) == ([], [set(range(own_steps + 1, 17))])
    else:
        (warning,) = warnings
        assert "its learning rate schedule" in warning
