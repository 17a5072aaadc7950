"""The metrics of ``greedw.train``: their definition, and their way back from unequal parts."""

import math
from functools import reduce

import pytest

import greedw
from greedw_p2p import GreedwError
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.reduction.parts import add_rows

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from greedw_p2p.scripts.frameworks.loop_metrics import LoopMetrics, step_metrics
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Recipe
from greedw_p2p.scripts.recipes.step_values import PartValues, RowLayout, collecting

COMBINED = (
    "hits",
    "hits[predicted == 1]",
    "logits",
    "(logits[:, 0] - logits[:, 1]).log()",
    "torch.tensor(hits.tolist())",
    "hits.float().mean()",
    "hits.float().mean(0)",
    "hits.sum()",
    "hits.float().sum().cpu()",
    "hits[predicted > 0].sum()",
    "(logits.topk(2).indices == labels[:, None]).any(1).float().mean()",
    "100 * (1 - hits.sum() / len(labels))",
    "sum([hits.sum(), (~hits).sum() * 2])",
    "cross_entropy(logits, labels) + 0.1 * torch.nn.functional.mse_loss(logits, 0 * logits)",
    "cross_entropy(logits, labels, reduction='sum').detach()",
    "torch.tensor(len(labels))",
    "model.weight.norm()",
)
WHOLE = (
    "logits.std()",
    "hits.any()",
    "hits.sum() / (predicted > 0).sum()",
    "hits.sum() / int((predicted > 0).sum())",
    "hits.sum() / len(hits[predicted > 0])",
    "hits.sum() / len(torch.where(predicted > 0)[0])",
    "hits[predicted > 0].float().mean()",
    "hits.sum() + 1",
    "hits.sum() + hits.float().mean()",
    "hits.sum() * hits.sum()",
    "hits.float().mean().sqrt()",
    "hits.sum() * 0.0",
    "torch.tensor(float(hits.numpy().max()))",
    "cross_entropy(logits, labels, ignore_index=3)",
    "hits > hits.float().mean()",
    "logits > logits.mean(0) + 100",
    "labels[hits].unique()",
    "hits[:1]",
    "logits.norm().reshape(1)",
)


def data_of(count):
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long() + (inputs[:, 1] > 0.5))


def new_model():
    torch.manual_seed(0)
    return torch.nn.Linear(4, 4)


def discovered(model, loss_function, accumulate=1):
    metrics, loader = LoopMetrics(loss_function), DataLoader(data_of(32), 16)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    parts = model, loader, SamplerOrders(loader, 2), optimizer, [], ScriptSettings(2, 2, accumulate)
    recipe = Recipe(*parts, metrics.loss, lambda _: 1, values=metrics)
    recipe.initialize()
    metrics.discover(recipe)
    return metrics


def untrained(expression):
    """Return a model and its metric, as found while it predicts a class that no sample has."""
    model = new_model()
    model.bias.data[3] = 5.0

    def loss_function(batch):
        logits, labels = model(batch[0]), batch[1]
        predicted = logits.argmax(1)
        names = {"logits": logits, "labels": labels, "predicted": predicted, "model": model}
        names["hits"] = predicted == labels
        return cross_entropy(logits, labels), {"metric": eval(expression, globals() | names)}  # noqa: S307

    return model, discovered(model, loss_function)


def recorded_by(metrics, rows):
    with collecting() as values:
        metrics.loss(data_of(32)[list(rows)], BatchPosition(0, 0))
    return values


@pytest.mark.slow
@pytest.mark.parametrize("expression", COMBINED)
def test_unequal_parts_give_the_metric_of_their_batch_after_training(expression):
    model, metrics = untrained(expression)
    model.bias.data[3] = -5.0
    layout = RowLayout(metrics.names, 1)
    parts = range(1), range(1, 5), range(5, 16)
    values = (PartValues(recorded_by(metrics, p), 0, len(p), False, 1, 1) for p in parts)
    row = reduce(add_rows, (layout.encode([one], None) for one in values))
    decoded = layout.decode(row, lambda: None)

    assert (layout.obstacle, metrics.divergence(decoded, 1)) == ("", None)
    found = step_metrics(metrics.returned(decoded, 1), [16])
    expected = step_metrics([recorded_by(metrics, range(16))], [16])
    assert expected.sums["metric"] != 0
    assert found.means == pytest.approx(expected.means, rel=1e-5, nan_ok=True)
    assert found.sums == pytest.approx(expected.sums, rel=1e-5, nan_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize("expression", WHOLE)
def test_metric_that_depends_on_the_parts_keeps_batches_whole_although_it_may_be_0(expression):
    _, metrics = untrained(expression)
    assert "the metric metric, which needs a whole" in RowLayout(metrics.names, 1).obstacle


@pytest.mark.slow
def test_metric_is_not_blamed_for_a_loss_whose_samples_interact():
    model = new_model()

    def loss_function(batch):
        scores = model(batch[0]) @ batch[0].T
        losses = cross_entropy(scores, torch.arange(len(scores)), reduction="none")
        return losses.mean(), {"losses": losses}

    assert not RowLayout(discovered(model, loss_function).names, 1).obstacle


@pytest.mark.slow
def test_step_without_a_row_is_left_to_the_script_only_if_it_has_metrics():
    model, metrics = untrained("hits")
    plain = discovered(model, lambda batch: model(batch[0]).mean())

    assert not metrics.divergence({}, 1).is_lasting
    assert (plain.names, plain.divergence({}, 1)) == ((), None)


@pytest.mark.slow
def test_metrics_that_exceed_a_row_are_refused():
    model = new_model()

    def loss_function(batch):
        return model(batch[0]).mean(), dict.fromkeys("abcdefgh", batch[1])

    with pytest.raises(GreedwError, match="8 metrics for each of 200 batches"):
        discovered(model, loss_function, accumulate=200)


def train(result_of, **options):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def loss_function(model, batch):
        return result_of(model(batch[0]).square().mean(), batch[1])

    loader = DataLoader(data_of(21), 8)
    return list(greedw.train(model, loader, optimizer, loss_function, epochs=1, **options))


@pytest.mark.parametrize("weight", [None, 3])
def test_step_has_the_means_and_sums_of_all_its_batches(weight):
    def result_of(loss, labels):
        metrics = {"all": labels, "some": labels[labels > 0], "none": labels[labels < 0]}
        metrics |= {"mean": labels.float().mean(), "count": labels.sum()}
        return loss if weight is None else (loss, weight), metrics

    (step,) = train(result_of, accumulate=3)

    labels = data_of(21).tensors[1].double()
    assert step.means["all"] == pytest.approx(step.means["mean"]) == labels.mean().item()
    assert step.means["some"] == labels[labels > 0].mean().item()
    assert step.sums["all"] == step.sums["some"] == step.sums["count"] == labels.sum().item()
    assert (math.isnan(step.means["none"]), step.sums["none"]) == (True, 0)


def test_metrics_leave_the_losses_as_they_are():
    plain = train(lambda loss, _: loss)
    measured = train(lambda loss, labels: (loss, {"labels": labels}))

    assert [step.loss for step in measured] == [step.loss for step in plain]
    assert {*plain} == {greedw.Step(s.number, s.epoch, s.loss, s.ends_epoch) for s in measured}


@pytest.mark.parametrize(
    ("result_of", "message"),
    [
        (lambda loss, _: (loss, {"loss": loss.item()}), "loss has the type float"),
        (lambda loss, _: (loss, {"loss": loss * 1j}), "loss has the type torch.complex64"),
        (lambda loss, _: (loss, {1: loss}), "the metric 1 is no string"),
        (lambda loss, _: {"loss": loss}, "returned dict"),
        (lambda loss, _: (loss, 2, {}), "returned tuple"),
    ],
)
def test_other_result_of_the_loss_function_is_refused(result_of, message):
    with pytest.raises(GreedwError, match=message):
        train(result_of)
