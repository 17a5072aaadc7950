"""The shortened traversals of a model have the effects of the whole ones."""

from functools import partial, wraps
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from greedw_p2p.scripts.script_process.model_traversals import (  # noqa: E402
    OperationCounter,
    ensure_training_mode,
)


def nested(inner):
    model = torch.nn.Sequential(torch.nn.ModuleList(), torch.nn.ModuleDict({"inner": inner}))
    model.add_module("absent", None)
    return model


def test_model_in_training_mode_gets_no_assignment(monkeypatch):
    model = nested(torch.nn.Dropout())
    monkeypatch.setattr(torch.nn.Module, "__setattr__", lambda *_: pytest.fail("assigned"))
    ensure_training_mode(model)


@pytest.mark.parametrize("kind", ["Dropout", "Sequential"])
def test_inner_module_returns_to_training_mode(kind):
    inner = getattr(torch.nn, kind)().eval()
    ensure_training_mode(nested(inner))
    assert inner.training


@pytest.mark.parametrize("owner", ["class", "instance"])
def test_own_train_method_is_called(owner):
    calls = []

    @wraps(torch.nn.Module.train)
    def train(_module, mode):
        calls.append(mode)

    inner = type("Own", (torch.nn.Module,), {"train": train} if owner == "class" else {})()
    if owner == "instance":
        inner.train = partial(train, inner)
    ensure_training_mode(nested(inner))
    assert calls == [True]


def test_parameters_are_counted_again_after_the_weights_were_current():
    counts = iter([10, 20, 30])

    class Model:
        def num_parameters(self):
            return next(counts)

    model = Model()
    trainer = SimpleNamespace(model=model, floating_point_ops=lambda n: n * model.num_parameters())
    counter = OperationCounter(trainer, iter([True, True, False, True, True]).__next__)
    assert [counter.count(tokens) for tokens in (1, 3, 1, 1, 2)] == [10, 30, 20, 30, 60]
    assert not vars(model)


def test_model_may_have_a_number_named_like_the_counting_method():
    trainer = SimpleNamespace(model=SimpleNamespace(num_parameters=5), floating_point_ops=abs)
    assert OperationCounter(trainer, lambda: True).count(0) == 0
