"""A guard leaves a script's schedule as it is, and a saved state continues that schedule."""

import contextlib
import cProfile
import functools
import random
import sqlite3
import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch
from torch.optim import lr_scheduler

from greedw_p2p.compute.pytorch.state.state_tree import decode_tree, encode_tree
from greedw_p2p.reduction.parts import add_rows
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler, step_schedulers
from greedw_p2p.scripts.recipes.recipe_summary import setting_names
from greedw_p2p.scripts.recipes.scheduler_state import (
    is_standard_schedule,
    load_scheduler_state,
    scheduler_state,
)
from greedw_p2p.scripts.recipes.step_values import PartValues, RowLayout
from greedw_p2p.scripts.recipes.used_settings import differing_setting, fingerprints_of
from tests.scripts.forked_jobs import printed_in_fork
from tests.support.scripts.schedules import (
    RANDOM,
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


@pytest.mark.parametrize("name", [*REPEATABLE, *UNREPEATABLE, *RANDOM])
def test_guard_leaves_the_rates_and_the_output_of_a_schedule_unchanged(name, capsys):
    create = (REPEATABLE | UNREPEATABLE | RANDOM)[name]
    expected = rates_of(recipe_with(create)), capsys.readouterr()
    recipe = recipe_with(create)
    guard = ScheduleGuard(recipe)

    assert (rates_of(recipe, guard), capsys.readouterr()) == expected
    if name in UNREPEATABLE:
        assert name in (guard.obstacle or guard.check())
    else:
        assert (guard.check(), guard.obstacle) == ("", "")


LIBRARY = """
import array, itertools, queue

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

class Configuration(dict):
    def get(self, name):
        return 1 / meter.add()
    __getattr__ = __getitem__ = get

meter, native = Meter(), array.array("i")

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
attribute = lambda step: Configuration().rate
item = lambda step: Configuration()["rate"]
looked_up = lambda step: Configuration().get("rate")
new_key = lambda step: cache.setdefault(len(cache), 1 / (len(cache) + 1))
in_native_code = lambda step: native.append(step) or 1 / len(native)
printed = lambda step: print(step) or 1.0
"""
STATELESS = ["cached", "temporary", "printed", "written"]
STATEFUL = [
    "counted", "appended", "metered", "iterated", "queued", "attribute", "item", "looked_up",
    "new_key", "in_native_code",
]  # fmt: skip


def library_in(monkeypatch):
    library = ModuleType("rate_library")
    monkeypatch.setitem(sys.modules, library.__name__, library)
    exec(LIBRARY, vars(library))  # noqa: S102
    return library


@pytest.mark.parametrize("profiler", [contextlib.nullcontext, cProfile.Profile])
@pytest.mark.parametrize("name", [*STATEFUL, *STATELESS])
def test_library_call_has_its_effect_once(name, profiler, monkeypatch, tmp_path, capsys):
    def run(create_guard):
        library = library_in(monkeypatch)
        library.path = tmp_path / "rates"
        library.path.write_text("")
        recipe = recipe_with(from_function(lambda: lambda step: getattr(library, name)(step) / 2))
        guard = create_guard(recipe)
        with profiler():
            return rates_of(recipe, guard), library.path.read_text(), capsys.readouterr()

    assert run(ScheduleGuard) == run(lambda _: None)


def test_schedule_inserts_each_row_into_its_database_once():
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table steps (step)")
        insert = functools.partial(database.executemany, "insert into steps values (?)")
        recipe = recipe_with(from_function(lambda: lambda step: insert([[step]]).rowcount))

        rates_of(recipe, ScheduleGuard(recipe))

        assert database.execute("select * from steps").fetchall() == [(n,) for n in range(7)]


def test_patched_scheduler_of_pytorch_is_not_copied(monkeypatch):
    recipe = recipe_with(lambda optimizer: lr_scheduler.StepLR(optimizer, 2))
    assert is_standard_schedule(recipe.schedulers)
    own = lr_scheduler.StepLR.get_lr
    calls = []
    patched = functools.wraps(own)(lambda self: calls.append(self) or own(self))
    monkeypatch.setattr(lr_scheduler.StepLR, "get_lr", patched)

    rates_of(recipe, ScheduleGuard(recipe))

    assert len(calls) == 6


@pytest.mark.parametrize("setting", ["lr", "dampening"])
@pytest.mark.parametrize("period", [1, 5])
@pytest.mark.parametrize("name", ["function", "sequence", "one cycle"])
def test_guard_finds_an_assigned_setting_without_a_job(name, period, setting):
    recipe = recipe_with(REPEATABLE[name])
    scheduler = recipe.schedulers[0].scheduler
    recipe.schedulers = [PeriodicScheduler(scheduler, period)]
    guard = ScheduleGuard(recipe)
    for step in range(1, 8):
        guard.end_own_step(step)
        step_schedulers(recipe.schedulers, step)
        assert not guard.check()

    recipe.optimizer.param_groups[0][setting] = 0.123

    assert "set the learning rate or another" in guard.check()


@pytest.mark.parametrize(
    ("factor", "step", "found"),
    [(1 + 1e-7, 5, ""), (1.001, 5, "lr"), (0.0, 5, "lr"), (-1.0, 5, "lr"), (0.5, 6, "")],
    ids=["rounding", "small change", "zero", "sign", "row of several steps"],
)
def test_row_shows_one_members_other_rate_in_the_smallest_of_many_groups(factor, step, found):
    layout = RowLayout(setting_names(recipe_with(REPEATABLE["function"])), 1)
    groups = [{"lr": 0.9**number, "momentum": 0.9} for number in range(200)]
    own = fingerprints_of(groups, 5)
    groups[-1]["lr"] *= factor
    part = PartValues({}, 0, 3, False, 3, 3)
    rows = [layout.encode([part], None, (), one) for one in (own, fingerprints_of(groups, step))]

    reported = layout.decode(add_rows(*rows), lambda: None)

    assert differing_setting(["momentum", "lr"], own, reported) == found


@pytest.mark.parametrize(("rate", "agrees"), [(1.0, True), (0.9, False)])
def test_state_is_compared_if_its_step_has_no_row(rate, agrees):
    guard = ScheduleGuard(recipe_with(REPEATABLE["function"]))
    used = fingerprints_of([{"lr": rate}], 0)
    state = SimpleNamespace(used_settings=used, optimizer={"param_groups": [{"momentum": 0}]})

    assert guard.compare_step(1, lambda _: {}) == ""
    assert guard.agrees_with(state) == agrees


def test_schedule_may_change_its_own_state_in_an_inherited_method(monkeypatch):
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
    assert (guard.check(), guard.obstacle) == ("", "")


@pytest.mark.parametrize(("key", "is_found"), [("factor", True), ("best", False)])
def test_guard_finds_a_changed_variable_only_if_the_schedule_names_it(key, is_found):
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
from tests.support.scripts.schedules import RANDOM, REPEATABLE, UNREPEATABLE
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = (REPEATABLE | UNREPEATABLE | RANDOM)[{name!r}](optimizer)
loader = torch.utils.data.DataLoader(torch.ones(4, 1))
loss = lambda model, batch: model(batch).sum()
for step in greedw.train(model, loader, optimizer, loss, epochs=4, scheduler=scheduler):
    {body}
print(model.bias.item(), optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("own_steps", [0, 6])
@pytest.mark.parametrize(
    "name", ["nested", "function", "callable", "weight decay", "factor", "reads"]
)
def test_job_continues_a_schedule_or_the_script_says_why_not(call, tmp_path, name, own_steps):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(name=name, body="pass"))
    run = functools.partial(call, printed_in_fork, "torch._dynamo", script)

    printed, warnings, jobs = run(has_jobs=True, own_steps=own_steps)

    assert printed == run(has_jobs=False)[0]
    if name in REPEATABLE:
        assert (warnings, jobs) == ([], [set(range(own_steps + 1, 17))])
    else:
        assert warnings
        assert all("its learning rate schedule" in warning for warning in warnings)
        assert sum(map(len, jobs)) <= 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "body", "text", "ends_in_job"),
    [
        ("numbers", "torch.rand(())", "gives other values", False),
        ("nested", "optimizer.param_groups[0]['lr'] *= 0.99", "gives other values", False),
        ("function", "scheduler.base_lrs[0] /= 1 + (step.number == 7)", "schedule of lr", True),
    ],
)
def test_script_leaves_a_job_that_reports_another_rate(
    call, tmp_path, name, body, text, ends_in_job
):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(name=name, body=body))
    run = functools.partial(call, printed_in_fork, "torch._dynamo", script)

    printed, (warning,), jobs = run(has_jobs=True, own_steps=2)

    assert printed == run(has_jobs=False)[0]
    assert text in warning
    assert (16 in jobs[-1]) == ends_in_job
