"""``greedw.train`` without a cluster, compared with the loop that it replaces."""

import copy

import pytest

import greedw
from greedw_p2p import GreedwError
from greedw_p2p.description.program_settings import ScriptSettings

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
data = torch.utils.data


def samples():
    inputs = torch.randn(50, 3, generator=torch.Generator().manual_seed(0))
    return data.TensorDataset(inputs, inputs.sum(1, keepdim=True))


def loader_of(**options):
    return data.DataLoader(samples(), 8, generator=torch.Generator().manual_seed(3), **options)


def mean_loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def parts_of(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


@pytest.mark.parametrize("options", [{}, {"shuffle": True}, {"shuffle": True, "drop_last": True}])
@pytest.mark.parametrize("interval", ["step", "epoch"])
def test_train_has_the_bits_of_a_hand_written_loop(options, interval):
    model = torch.nn.Linear(3, 1)
    plain, loader, expected = copy.deepcopy(model), loader_of(**options), []
    optimizer, scheduler = parts_of(plain)
    for _ in range(3):
        for batch in loader:
            optimizer.zero_grad()
            (loss := mean_loss(plain, batch)).backward()
            torch.nn.utils.clip_grad_norm_(plain.parameters(), 1.0)
            optimizer.step()
            expected.append(loss.item())
            if interval == "step":
                scheduler.step()
        if interval == "epoch":
            scheduler.step()

    optimizer, scheduler = parts_of(model)
    schedule = {"scheduler": scheduler, "scheduler_interval": interval, "clip_norm": 1.0}
    steps = list(
        greedw.train(model, loader_of(**options), optimizer, mean_loss, epochs=3, **schedule)
    )

    assert [step.loss for step in steps] == expected
    assert [step.epoch for step in steps if step.ends_epoch] == [1, 2, 3]
    assert torch.equal(model.weight, plain.weight)


def test_accumulated_sums_and_weights_equal_one_large_batch():
    def weighted(model, batch):
        is_counted = batch[0][:, :1] > 0
        return ((model(batch[0]) - batch[1]).square() * is_counted).sum(), is_counted.sum()

    model = torch.nn.Linear(3, 1)
    losses = []
    for size, accumulate in ((24, 1), (8, 3)):
        trained, loader = copy.deepcopy(model), data.DataLoader(samples(), size)
        optimizer = torch.optim.SGD(trained.parameters(), 0.1)
        steps = greedw.train(trained, loader, optimizer, weighted, steps=7, accumulate=accumulate)
        losses.append([step.loss for step in steps])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    assert len(losses[0]) == 7


def test_first_step_continues_the_order_of_an_interrupted_run():
    whole = torch.nn.Linear(3, 1)
    resumed = copy.deepcopy(whole)

    def train(model, **length):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = data.DataLoader(samples(), 8, shuffle=True)
        return [step.loss for step in greedw.train(model, loader, optimizer, mean_loss, **length)]

    assert train(resumed, steps=9) + train(resumed, steps=20, first_step=9) == train(
        whole, steps=20
    )


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(samples())


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (lambda: data.DataLoader(Stream(), 8), "streaming data sets"),
        (lambda: list(loader_of()), "not a DataLoader"),
        (lambda: data.DataLoader(samples(), None), "batch_size=None"),
        (lambda: data.DataLoader(samples(), batch_sampler=[[0], [1, 2], [3]]), "vary in size"),
    ],
)
def test_unsupported_loader_is_refused_by_name(loader, message):
    model = torch.nn.Linear(3, 1)
    with pytest.raises(GreedwError, match=message):
        list(greedw.train(model, loader(), parts_of(model)[0], mean_loss, epochs=1))


def test_scheduler_that_needs_a_metric_is_refused():
    model = torch.nn.Linear(3, 1)
    optimizer, _ = parts_of(model)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    with pytest.raises(GreedwError, match="cannot step ReduceLROnPlateau"):
        greedw.train(model, loader_of(), optimizer, mean_loss, epochs=1, scheduler=plateau)


@pytest.mark.parametrize(
    "options", [{}, {"epochs": 1, "steps": 1}, {"epochs": 0}, {"steps": 2, "first_step": 3}]
)
def test_invalid_length_is_refused(options):
    model = torch.nn.Linear(3, 1)
    with pytest.raises(ValueError, match=r"epochs|first_step"):
        greedw.train(model, loader_of(), parts_of(model)[0], mean_loss, **options)


@pytest.mark.parametrize("accumulate", [1, 2, 3, 5])
@pytest.mark.parametrize("interval", [1, 2, 4, 7])
def test_each_validation_within_an_epoch_finds_its_state_kept(accumulate, interval):
    settings = ScriptSettings(1000, 17, accumulate, keep_every_batches=interval)
    needed = {batch // accumulate for batch in range(interval, 18, interval)} - {0}
    for epoch in range(3):
        first = epoch * settings.steps_per_epoch
        kept = {n for n in range(1, settings.steps_per_epoch) if settings.keeps(first + n)}
        assert kept >= needed - {settings.steps_per_epoch}
        assert len(kept - needed) <= 1
