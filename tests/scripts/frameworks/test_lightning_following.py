"""Lightning's loop in the user's process, with a stub in place of the job."""

import signal

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def lightning():
    return pytest.importorskip("lightning.pytorch", reason="pip install lightning")


@pytest.fixture
def fit(lightning, monkeypatch):
    """Return a function that follows 3 epochs of 4 steps, with the given hooks of the module."""
    from greedw_p2p.scripts.frameworks import fit_adapter  # noqa: PLC0415
    from greedw_p2p.scripts.script_process import job_follower  # noqa: PLC0415
    from greedw_p2p.scripts.session import ScriptSession  # noqa: PLC0415
    from tests.scripts.forked_jobs import ForkedRun, ForkedState  # noqa: PLC0415

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.penalty = torch.nn.Linear(1, 1), 1.0

        def training_step(self, batch):
            return self.net(batch).square().mean() + self.penalty * self.current_epoch

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def run(callbacks=(), **hooks):
        trainer = lightning.Trainer(
            max_epochs=3,
            callbacks=list(callbacks),
            logger=False,
            enable_checkpointing=bool(callbacks),
            enable_progress_bar=False,
            accelerator="cpu",
        )
        module = type("Module", (Regression,), hooks)()
        trainer.fit(module, torch.utils.data.DataLoader(torch.ones(4, 1)))

    def unchanged_weights(recipe):
        steps = range(recipe.settings.steps + 1)
        state = {}, recipe.optimizer.state_dict(), []
        return dict.fromkeys(steps, 1.0), dict.fromkeys(steps, state), {step: {} for step in steps}

    monkeypatch.setattr("tests.scripts.forked_jobs.train", unchanged_weights)
    monkeypatch.setattr("tests.scripts.forked_jobs.in_fork", lambda function: function())
    monkeypatch.setattr(job_follower, "KeptState", ForkedState)
    monkeypatch.setattr(lightning.Trainer, "fit", lightning.Trainer.fit)
    fit_adapter.install(ScriptSession(is_member=False, begin=ForkedRun().begin), lightning)
    return run


@pytest.mark.parametrize(("step", "is_saved"), [(4, True), (6, False)])
def test_an_exception_saves_a_checkpoint_only_after_a_kept_step(
    fit, lightning, tmp_path, step, is_saved
):
    def fail(module, *_):
        if module.global_step == step:
            raise ZeroDivisionError

    callback = lightning.callbacks.OnExceptionCheckpoint(tmp_path)
    with pytest.raises(ZeroDivisionError):
        fit([callback], on_train_batch_start=fail)

    assert (tmp_path / "on_exception.ckpt").exists() == is_saved


def test_lightning_does_not_turn_sigterm_into_a_normal_exit(fit):
    handlers = set()
    fit(on_train_batch_end=lambda *_: handlers.add(signal.getsignal(signal.SIGTERM)))

    assert handlers == {signal.getsignal(signal.SIGTERM)}


def test_a_changed_variable_counts_although_the_loss_uses_it_only_in_later_epochs(fit, capsys):
    def anneal(module):
        module.penalty /= 2

    fit(on_train_epoch_start=anneal)

    assert "after step 4 the script has changed penalty of the model" in capsys.readouterr().err
