"""The values that Lightning's step records, from the parts of a batch back to the script.

A stub replaces the job. The learning rate is 0, so it can compute each step in the same process.
"""

from functools import reduce
from types import SimpleNamespace

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.reduction.parts import add_rows

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

BATCH, ACCUMULATE = 8, 2


@pytest.fixture
def metrics():
    return pytest.importorskip("torchmetrics", reason="pip install lightning")


def follow_job(module, loader):
    """Replace a module's step by a job whose members compute three and five samples of a batch."""
    from greedw_p2p.scripts.frameworks.lightning_values import LightningValues, loss_in  # noqa: PLC0415
    from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders  # noqa: PLC0415
    from greedw_p2p.scripts.objects.side_effects import assigned  # noqa: PLC0415
    from greedw_p2p.scripts.recipes.recipe import BatchPosition, Recipe  # noqa: PLC0415
    from greedw_p2p.scripts.recipes.step_values import (  # noqa: PLC0415
        BatchValues,
        PartValues,
        RowLayout,
        collecting,
    )

    own_step, settings = module.training_step, ScriptSettings(6, len(loader), ACCUMULATE)

    def step_at(batch, position):
        progress = module.trainer.fit_loop.epoch_progress.current
        epoch = position.step // settings.steps_per_epoch
        with assigned(progress, processed=epoch, completed=epoch):
            return own_step(batch, position.batch)

    def loss(batch, position):
        with values.recording():
            output = step_at(batch, position)
        return loss_in(output)

    def rows(step):
        for index in range(settings.batches_in(step)):
            number = step % settings.steps_per_epoch * ACCUMULATE + index
            batch = range(number * BATCH, (number + 1) * BATCH)
            for part in [batch] if layout.obstacle else [batch[:3], batch[3:]]:
                with collecting() as found:
                    loss(loader.dataset[list(part)], BatchPosition(step, number))
                size = len(part)
                yield layout.encode(
                    [PartValues(found, index, size, size == BATCH, size, size)], None
                )

    def replay(batch, batch_idx):
        if module.global_step in getattr(module, "own_steps", ()):
            output = own_step(batch, batch_idx)
            values.remove_incomplete()
            return output
        returned = layout.decode(reduce(add_rows, rows(module.global_step)), lambda: None)
        if BatchValues(returned, 0).has_unexpected or values.missing_monitor(returned):
            module.own_steps = range(settings.steps)
            return replay(batch, batch_idx)
        return values.replay(torch.ones((), requires_grad=True), returned)

    values, orders = LightningValues(module, step_at), SamplerOrders(loader, len(loader))
    parts = module, loader, orders, module.trainer.optimizers[0], [], settings
    values.discover(Recipe(*parts, loss, lambda _: 1, values=values, has_read_step=lambda: True))
    layout, module.training_step = RowLayout(values.names, ACCUMULATE), replay
    return layout.obstacle


@pytest.fixture
def fit():
    """Return a function that trains a module's class, and returns what the script has seen."""
    lightning = pytest.importorskip("lightning.pytorch", reason="pip install lightning")

    class Base(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.seen = torch.nn.Linear(4, 3), {}
            self.build()

        def build(self):
            pass

        def on_train_start(self):
            self.obstacle = self.is_job and follow_job(self, self.trainer.train_dataloader)

        def forward(self, batch):
            logits = self.net(batch[0])
            return logits, torch.nn.functional.cross_entropy(logits, batch[1])

        def note(self, **values):
            self.seen |= {f"{n} {len(self.seen)}": float(one) for n, one in values.items()}

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.0)

    class Notes(lightning.Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.note(**trainer.callback_metrics)

        def on_train_end(self, trainer, module):
            module.note(**trainer.callback_metrics)

    def run(hooks, *, is_job, callbacks=()):
        torch.manual_seed(0)
        module = type("Module", (hooks, Base), {"is_job": is_job})()
        data = torch.utils.data.TensorDataset(torch.randn(40, 4), torch.randint(3, (40,)))
        trainer = lightning.Trainer(
            max_epochs=2,
            accumulate_grad_batches=ACCUMULATE,
            callbacks=[Notes(), *callbacks],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            accelerator="cpu",
        )
        trainer.fit(module, torch.utils.data.DataLoader(data, BATCH))
        return module.seen, module.obstacle

    run.lightning = lightning
    return run


@pytest.fixture
def check_same(fit, capsys):
    """Return a function that compares a job with python, and returns why batches stay whole."""

    def check(hooks, **options):
        expected, _ = fit(hooks, is_job=False)
        found, obstacle = fit(hooks, is_job=True, **options)
        assert expected
        assert list(found) == list(expected)
        assert found == pytest.approx(expected, rel=1e-4, abs=1e-6)
        assert "warning:" not in capsys.readouterr().err
        return obstacle

    return check


def test_logged_appended_and_returned_scalars_are_those_of_python(check_same):
    class Hooks:
        def build(self):
            self.outputs, self.history, self.unread = [], {}, []

        def training_step(self, batch, index):
            logits, loss = self(batch)
            hits = logits.argmax(1) == batch[1]
            self.log("loss", loss, on_epoch=True, batch_size=len(logits))
            self.log_dict({"accuracy": hits.float().mean(), "epoch": float(self.current_epoch)})
            if index % 2:
                self.log("odd", logits.sum(), on_epoch=True, reduce_fx="sum")
            if self.current_epoch:
                self.log("late", logits.mean().item())
            self.outputs.append({"loss": loss.detach(), "hits": hits.sum(), "size": len(hits)})
            self.history.setdefault("loss", []).append(loss.item())
            self.unread.append(logits)
            return {"loss": loss, "square": logits.square().mean(), "logits": logits}

        def on_train_batch_end(self, outputs, batch, index):
            self.note(square=outputs["square"])

        def on_train_epoch_end(self):
            for output in self.outputs:
                assert (output["hits"].dtype, type(output["size"])) == (torch.int64, int)
                self.note(**output)
            self.note(history=sum(self.history["loss"]))
            self.outputs.clear()

    assert not check_same(Hooks)


def test_values_of_single_positions_are_those_of_python(check_same):
    class Hooks:
        def training_step(self, batch, index):
            _, loss = self(batch)
            if (self.current_epoch, index) in {(0, 0), (0, 1), (1, 0), (1, 4)}:
                self.log(f"loss_{self.current_epoch}_{index}", loss)
            return loss

    assert not check_same(Hooks)


def test_metrics_end_each_batch_and_epoch_with_the_values_of_python(check_same, metrics):
    classes = {"task": "multiclass", "num_classes": 3, "average": "macro"}

    class Hooks:
        def build(self):
            self.f1, self.mean = metrics.F1Score(**classes), metrics.MeanMetric()
            self.group = metrics.MetricCollection(
                [metrics.Precision(**classes), metrics.Recall(**classes)]
            )
            self.error, self.r2 = metrics.MeanSquaredError(), metrics.R2Score()
            self.matrix = metrics.ConfusionMatrix("multiclass", num_classes=3)

        def training_step(self, batch, index):
            logits, _ = self(batch)
            loss = self.error(logits, batch[0][:, :3].contiguous())
            self.mean(loss)
            self.log("mean", self.mean, on_step=False, on_epoch=True)
            self.log("f1", self.f1(logits, batch[1]))
            self.r2.update(logits[:, 0], batch[0][:, 0])
            self.log("running_r2", self.r2.compute())
            self.group.update(logits, batch[1])
            self.matrix.update(logits, batch[1])
            return loss

        def on_train_epoch_end(self):
            self.note(f1=self.f1.compute(), error=self.error.compute(), **self.group.compute())
            self.note(cell=self.matrix.compute()[1, 2])
            self.f1.reset()
            self.group.reset()

    assert not check_same(Hooks)


def test_value_that_is_no_mean_is_absent_with_one_warning(fit, capsys, metrics, monkeypatch):
    monkeypatch.setitem(globals(), "ACCUMULATE", 1)

    class Hooks:
        def build(self):
            self.auroc, self.mean = metrics.AUROC("multiclass", num_classes=3), metrics.MeanMetric()

        def training_step(self, batch, index):
            logits, loss = self(batch)
            self.auroc.update(logits, batch[1])
            self.log("auroc", self.auroc, on_step=False, on_epoch=True)
            self.mean.update(logits.mean(1))
            self.log_dict({"loss": loss, "root": loss.sqrt(), "scaled": 2 * self.mean.compute()})
            return loss

    seen, obstacle = fit(Hooks, is_job=True)

    assert ({name.split()[0] for name in seen}, obstacle) == ({"loss"}, "")
    warnings = capsys.readouterr().err
    assert [warnings.count(f"value {name}") for name in ("root", "auroc", "scaled")] == [1, 1, 1]


def test_value_that_is_no_mean_keeps_accumulated_batches_whole(check_same):
    class Hooks:
        def training_step(self, batch, index):
            loss = self(batch)[1]
            self.log("root", loss.sqrt())
            return loss

    assert (
        check_same(Hooks) == "the script records the logged value root, which needs a whole batch"
    )


@pytest.mark.parametrize("steps", [{0, 1, 2}, {0, 1, 2, 3}, {0, 1, 2, 5}, {0, 3, 4, 5}], ids=str)
def test_value_of_the_scripts_own_steps_is_that_of_python_or_absent(fit, metrics, steps):
    class Hooks:
        own_steps = steps

        def build(self):
            self.auroc = metrics.AUROC("multiclass", num_classes=3)

        def training_step(self, batch, index):
            logits, loss = self(batch)
            self.auroc.update(logits, batch[1])
            values = {"auroc": self.auroc, "root": loss.sqrt(), "loss": loss}
            self.log_dict(values, on_step=False, on_epoch=True)
            return loss

        def on_train_epoch_end(self):
            shown = self.trainer.callback_metrics
            epochs.append({name: float(value) for name, value in shown.items()})

    epochs = []
    fit(Hooks, is_job=False)
    fit(Hooks, is_job=True)

    for first, expected, found in zip((0, 3), epochs[:2], epochs[2:], strict=True):
        is_own = steps >= set(range(first, first + 3))
        names = expected if is_own else ("loss", "root")
        assert found == pytest.approx({name: expected[name] for name in names})


@pytest.mark.parametrize("steps", [(), (0, 1, 2)], ids=str)
def test_script_computes_a_monitored_value_that_no_trial_has_shown(fit, steps):
    class Hooks:
        own_steps = steps

        def training_step(self, batch, index):
            _, loss = self(batch)
            if index == 2:
                self.log("rare", loss, on_step=False, on_epoch=True)
            return loss

    stopping = fit.lightning.callbacks.EarlyStopping
    expected, _ = fit(Hooks, is_job=False, callbacks=[stopping("rare")])

    assert fit(Hooks, is_job=True, callbacks=[stopping("rare")])[0] == expected


def test_trainer_logs_no_mean_of_only_the_scripts_own_batches():
    from greedw_p2p.scripts.frameworks.trainer_values import TrainerValues  # noqa: PLC0415

    store = {"rare": [1.0]}
    logged = []
    trainer = SimpleNamespace(
        _metrics={"train": store},
        state=SimpleNamespace(global_step=1),
        log=lambda logs: logged.append(sorted(logs | store)),
    )
    values = TrainerValues(trainer)

    values.replay({})
    for _ in range(2):
        values.note_own_step()
        store["rare"] = [2.0]
        values.log({"loss": 1.0})

    assert logged == [["loss"], ["loss", "rare"]]


def test_batches_stay_whole_for_such_a_value_if_the_script_depends_on_it(fit, check_same, metrics):
    class Monitored:
        def training_step(self, batch, index):
            self.log("root", (loss := self(batch)[1]).sqrt())
            return loss

    class Largest:
        def build(self):
            self.largest = metrics.MaxMetric()

        def training_step(self, batch, index):
            logits, loss = self(batch)
            self.largest.update(logits.flatten())
            return loss

        def on_train_epoch_end(self):
            self.note(largest=self.largest.compute())

    stopping = fit.lightning.callbacks.EarlyStopping("root")
    assert "value root" in check_same(Monitored, callbacks=[stopping])
    assert "self.largest" in check_same(Largest)


@pytest.mark.parametrize("name", ["self.predictions", "self.ranks", "output logits"])
def test_value_that_cannot_return_is_refused_if_the_script_reads_it(fit, metrics, name):
    class Hooks:
        def build(self):
            self.predictions, self.ranks = [], metrics.SpearmanCorrCoef()

        def training_step(self, batch, index):
            logits, loss = self(batch)
            if name == "self.predictions":
                self.predictions.append(logits)
            if name == "self.ranks":
                self.ranks.update(logits[:, 0], logits[:, 1])
            return {"loss": loss, "logits": logits} if name == "output logits" else loss

        def on_train_batch_end(self, outputs, batch, index):
            raise AssertionError(outputs["logits"], len(self.predictions), self.ranks.compute())

    with pytest.raises(ProgramError, match=name) as refusal:
        fit(Hooks, is_job=True)
    remedy = "AUROC(thresholds=100)" if name == "self.ranks" else "such as Accuracy or MeanMetric"
    assert remedy in refusal.value.hint
