"""A script's saved state has all that has changed since its set-up, and little else."""

import copy
import itertools
import mmap
import threading
from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.guards.step_guards import InputGuard
from greedw_p2p.scripts.restart import own_states
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.second_models import SecondModels
from greedw_p2p.scripts.restart.start_state import load_start, save_start, stored_parameters
from greedw_p2p.scripts.script_process.pending_guard import PendingGuard
from tests.support.scripts.saved_states import Model, set_up
from tests.support.scripts.schedules import Delayed, Shaped, by_closure, rates_of

pytestmark = pytest.mark.filterwarnings("ignore")


def save(recipe, changes, path, **parts):
    optimized = set(map(id, recipe.optimized))
    return own_states.save_own_state(recipe, path / "restart", parts, changes, optimized)


def train(recipe):
    recipe.model(torch.ones(2, 1)).backward()
    recipe.optimizer.step()
    recipe.model.average.bias.data.add_(1)
    recipe.model.average.updates = 1
    rates_of(recipe)


@pytest.mark.parametrize("scheduler", [Delayed, lambda one: Shaped(one, by_closure())])
def test_state_has_a_frozen_average_and_the_schedule_but_no_unchanged_weights(tmp_path, scheduler):
    recipe, changes = set_up(scheduler)
    train(recipe)
    checkpoint = save(recipe, changes, tmp_path)
    restarted, _ = set_up(scheduler)

    load_start(restarted, checkpoint.path / OWN_STATE)

    states = [
        (r.model.state_dict(), r.optimizer.state_dict()["state"]) for r in (restarted, recipe)
    ]
    torch.testing.assert_close(*states, rtol=0, atol=0)
    assert restarted.model.average.updates == 1
    assert rates_of(restarted) == rates_of(recipe)
    assert checkpoint.nbytes < 200_000


@pytest.mark.parametrize("name", ["frozen", "table"])
def test_state_has_a_large_frozen_tensor_once_it_has_changed(tmp_path, name):
    recipe, changes = set_up()
    getattr(recipe.model, name).data[-1] = 2
    restarted, _ = set_up()

    load_start(restarted, save(recipe, changes, tmp_path).path / OWN_STATE)

    assert getattr(restarted.model, name)[-1] == 2


def test_checkpoint_beside_a_job_has_the_parts_that_no_step_uses(tmp_path):
    recipe, changes = set_up()
    assert not own_states.unused_parts(recipe, changes)
    train(recipe)
    recipe.model.average.lock = threading.Lock()
    checkpoint = RestartCheckpoint(tmp_path / "restart")
    checkpoint.write(own_states.unused_parts(recipe, changes))
    restarted, _ = set_up()

    own_states.restore_unused_parts(restarted, checkpoint)

    assert restarted.model.average.bias == recipe.model.average.bias
    assert restarted.model.net.bias != recipe.model.net.bias
    with pytest.raises(CheckpointError, match=r"it needs average\.lock of the model"):
        restarted.model.average.lock.acquire()


def test_only_the_changed_tensors_of_a_second_model_are_saved():
    def callback():
        model = Model()
        owner = SimpleNamespace(trained=model, copy=copy.deepcopy(model))
        return owner, SecondModels([owner], model)

    owner, models = callback()
    for model in (owner.trained, owner.copy):
        model.net.bias.data.fill_(7)
    restarted, restarted_models = callback()

    restarted_models.restore(state := models.state(list))

    assert list(state) == ["SimpleNamespace.copy.net.bias"]
    assert restarted.copy.net.bias == 7


def test_error_names_the_object_that_cannot_be_stored(tmp_path):
    recipe, changes = set_up()
    with pytest.raises(CheckpointError, match=r"loop\.history\.1 is a SimpleNamespace"):
        save(recipe, changes, tmp_path, loop={"history": [1, SimpleNamespace()]})

    recipe.optimizer.param_groups[0]["owner"] = SimpleNamespace()
    with pytest.raises(CheckpointError, match=r"param_groups\.0\.owner is a SimpleNamespace"):
        save(recipe, changes, tmp_path)

    factors = itertools.repeat(1.0)
    with pytest.raises(CheckpointError, match=r"shape\.factors of the scheduler cannot be stored"):
        save(*set_up(lambda one: Shaped(one, lambda _: next(factors))), tmp_path)
    assert not list(tmp_path.iterdir())


class Relabeled(torch.utils.data.Dataset):
    def __init__(self):
        self.label = mmap.mmap(-1, 1)

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.rand(1) + self.label[0] * (index == 37)


def test_hand_over_finds_one_sample_that_has_changed_through_shared_memory(monkeypatch):
    monkeypatch.setattr("greedw_p2p.scripts.guards.sample_digests._READING_S", 600)
    data = Relabeled()
    recipe, changes = set_up(data=data)
    guard = PendingGuard(
        recipe, InputGuard(recipe, 0, changes.ignored), ScheduleGuard(recipe.optimization)
    )
    assert guard.check_hand_over(0, None) is None

    data.label[0] = 1

    found = guard.check_hand_over(0, None)
    assert found.is_lasting
    assert "its samples have changed" in found.text


def test_changed_frozen_average_is_in_a_checkpoint_without_changes(tmp_path):
    recipe, changes = set_up()
    train(recipe)

    save_start(recipe, tmp_path / "state", trained_before=changes.changed_unused_parameters())

    expected = recipe.model.average.bias, *recipe.model.net.parameters()
    assert stored_parameters(recipe.module, tmp_path / "state") == set(map(id, expected))
