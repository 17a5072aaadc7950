"""A script that is killed and restarted ends like one that is not, with a stub as its job."""

import contextlib
import copy
import io
import shutil
import tempfile
import time
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import greedw

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

BEST_STEP = 6


def scripts(name):
    return import_module(f"greedw_p2p.adapters.{name}")


def frozen_zeros():
    return torch.nn.ParameterList([torch.zeros(1)]).requires_grad_(requires_grad=False)


class Killed(BaseException):
    pass


def planned_optimizer(recipe, step):
    """Return the state that members have, whose schedulers have already taken this step."""
    locked = {id(one): torch.zeros(1) for one in recipe.optimized}
    locked[id(recipe.optimizer.state)] = defaultdict(dict)
    optimizer, schedulers = copy.deepcopy((recipe.optimizer, recipe.schedulers), locked)
    vars(optimizer).pop("step", None)
    scripts("recipes.optimization").step_schedulers(schedulers, step)
    return optimizer.state_dict() | {"state": {}}


class Job:
    """A job whose loss and weights are the number of the step."""

    allows_local_sgd, return_step, allows_jobs = False, None, True
    own_time_s, excluding_time = staticmethod(time.monotonic), contextlib.nullcontext
    core_wait_s = staticmethod(lambda: 0.0)
    unread_variables = None
    stored_steps = staticmethod(list)
    prefers_own_steps = False

    def __init__(self, directory, kills=(), *, is_full=False):
        self.directory, self.kills, self.is_full = directory, list(kills), is_full
        self.settings, self.points, self.loaded = None, [], set()

    def wait_for_norm(self, _step):
        pass

    def values_of(self, _step):
        return {}

    def loss_of(self, step):
        self.reach(step)
        return float(step)

    def restart_path(self, step):
        return "" if self.is_full else f"{tempfile.mkdtemp(dir=self.directory)}/{step}"

    def record_resume_point(self, step, path):
        self.reach(f"saved {step}")
        self.points.append(scripts("session").ResumePoint(step, path))

    def requested_checkpoint(self, _step):
        return ""

    def note_own_steps(self, count, _step_s, _delay_s):
        assert not count

    def suggest_other_machine(self):
        pass

    def explain_alone(self, *_reason):
        pass

    def end_job(self, _own_steps, _total):
        pass

    def reach(self, place):
        if place in self.kills:
            self.kills.remove(place)
            self.is_full = False
            raise Killed

    def begin(self, recipe):
        self.settings = self.settings or scripts("recipes.recipe_summary").with_kept_steps(
            recipe.settings, 5
        )
        training = scripts("user_process.remote_training").RemoteTraining(recipe, self)
        training.restart(lambda: self)
        scripts("restart.own_states").restore_unused_parts(recipe, self.checkpoint)
        return training

    def run(self, script):
        """Run a script until it ends; return its result and its files."""

        def load(recipe, _job, step):
            assert step >= max((point.step for point in self.points), default=0)
            self.loaded.add(step)
            return SimpleNamespace(
                steps_done=step,
                optimizer=planned_optimizer(recipe, step),
                averages=[],
                lost_tensor=str,
                load_tensors=lambda _: [one.detach().fill_(step) for one in recipe.trained],
            )

        shutil.rmtree(out := self.directory / "out", ignore_errors=True)
        while True:
            point = self.points[-1] if self.points else None
            session = scripts("session").ScriptSession(False, self.begin, resume_point=point)
            self.checkpoint = session.restart_checkpoint
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(scripts("user_process.job_follower"), "KeptState", load)
                try:
                    result = script(session, patch, out)
                    self.reach("end")
                except Killed:
                    continue
            assert not self.kills
            return result, sorted(out.rglob("*"))


def assert_restarts_change_nothing(tmp_path, capsys, script):
    whole = Job(tmp_path)
    expected = whole.run(script)
    kills = [1, 2, *(step + 1 for step in sorted(whole.loaded)[:-1]), f"saved {BEST_STEP}", "end"]

    assert {point.step for point in whole.points} - {0} == whole.loaded
    assert Job(tmp_path, kills).run(script) == expected
    assert "cannot restore" not in capsys.readouterr().err


def lightning_script(patience=9, **options):
    lightning = pytest.importorskip("lightning.pytorch", reason="pip install lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.history = torch.nn.Linear(1, 1), []
            self.totals = defaultdict(list, bias=torch.zeros(1))
            self.average = frozen_zeros()

        def training_step(self, batch):
            self.log("loss", loss := self.net(batch).mean(), on_epoch=True)
            for name in ("sum", "min"):
                self.log(name, loss, on_step=False, on_epoch=True, reduce_fx=name)
            return loss

        def validation_step(self, _batch):
            self.log("score", abs(self.net.bias.item() - BEST_STEP))

        def on_train_epoch_end(self):
            self.average[0].data.lerp_(self.net.bias.data, 0.5)
            self.totals["means"].append(np.mean([self.current_epoch]))
            self.totals["bias"].add_(self.net.bias.item())
            self.history.append((self.current_epoch, self.net.bias.item()))

        def on_save_checkpoint(self, _checkpoint):
            self.history.append(self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.net.parameters(), 0.1)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    class Averaging(lightning.Callback):
        def __init__(self):
            self.average = frozen_zeros()

        def on_train_epoch_end(self, _trainer, module):
            self.average[0].data.lerp_(module.net.bias.data, 0.5)

    def script(session, patch, out):
        averaging = Averaging()
        patch.setattr(lightning.Trainer, "fit", lightning.Trainer.fit)
        for kind in (lightning.loggers.CSVLogger, lightning.loggers.TensorBoardLogger):
            patch.setattr(kind, "_get_next_version", kind._get_next_version)
        scripts("frameworks.fit_adapter").install(session, lightning)
        best = lightning.callbacks.ModelCheckpoint(monitor="score", save_last=True)
        trainer = lightning.Trainer(
            callbacks=[
                averaging,
                best,
                lightning.callbacks.EarlyStopping("score", patience=patience),
            ],
            logger=lightning.loggers.CSVLogger(out),
            log_every_n_steps=1,
            accelerator="cpu",
            enable_model_summary=False,
            **options,
        )
        module, log = Module(), Path(trainer.logger.log_dir, "metrics.csv")
        loader = torch.utils.data.DataLoader(torch.ones(11, 1), 2)
        trainer.fit(module, loader, [torch.ones(1)])
        return {
            "weights": module.net.bias.item(),
            "averages": [one.average[0].item() for one in (module, averaging)],
            "rate": trainer.optimizers[0].param_groups[0]["lr"],
            "position": (trainer.current_epoch, trainer.global_step),
            "best": best.best_model_path,
            "metrics": trainer.callback_metrics,
            "history": (module.history, module.totals),
            "log": log.read_text(),
        }

    return script


def trainer_script(patience=9, **options):
    pytest.importorskip("accelerate", reason="pip install transformers accelerate")
    transformers = import_module("transformers")

    class Model(torch.nn.Linear):
        def forward(self, labels):
            return {"loss": (self.bias - BEST_STEP).abs().sum(), "logits": labels}

    def script(session, patch, out):
        patch.setattr("gc.collect", lambda: 0)  # it would take most of the test's time
        patch.setattr(transformers.Trainer, "train", transformers.Trainer.train)
        scripts("frameworks.trainer_adapter").install(
            session, import_module("transformers.trainer")
        )
        arguments = transformers.TrainingArguments(
            str(out),
            per_device_train_batch_size=2,
            logging_steps=4,
            metric_for_best_model="loss",
            report_to="none",
            use_cpu=True,
            **options,
        )
        data, stopping = [{"labels": 1.0}] * 11, transformers.EarlyStoppingCallback(patience)
        trainer = transformers.Trainer(
            Model(1, 1), arguments, None, data, data[:1], callbacks=[stopping]
        )
        trainer.train()
        names = "step", "epoch", "loss", "eval_loss", "train_loss", "learning_rate"
        return {
            "weights": trainer.model.bias.item(),
            "best": trainer.state.best_model_checkpoint,
            "log": [list(map(entry.get, names)) for entry in trainer.state.log_history],
        }

    return script


@pytest.mark.parametrize(
    "options",
    [
        {"max_epochs": 5, "patience": 2},
        {"max_epochs": 3, "val_check_interval": 3, "accumulate_grad_batches": 2},
        {"max_epochs": 3, "val_check_interval": 2, "patience": 2},
        {"max_steps": 9},
    ],
)
def test_restarted_fit_has_the_same_weights_best_checkpoint_and_log(tmp_path, capsys, options):
    assert_restarts_change_nothing(tmp_path, capsys, lightning_script(**options))


BEST_MODEL = {"load_best_model_at_end": True, "save_total_limit": 1}


@pytest.mark.parametrize(
    "options",
    [
        {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "no", "max_steps": 11},
        {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 6, "patience": 2, **BEST_MODEL},
        {"eval_strategy": "epoch", "save_strategy": "epoch", **BEST_MODEL},
    ],
)
def test_restarted_trainer_has_the_same_weights_best_checkpoint_and_log(tmp_path, capsys, options):
    assert_restarts_change_nothing(tmp_path, capsys, trainer_script(**options))


@pytest.mark.parametrize(
    ("script", "options"),
    [
        (lightning_script, {"max_epochs": 3}),
        (trainer_script, {"eval_strategy": "epoch", "save_strategy": "epoch"}),
    ],
)
def test_script_continues_from_its_frameworks_own_checkpoint(tmp_path, script, options):
    job = Job(tmp_path, [8, 14], is_full=True)

    assert job.run(script(**options))[0]["weights"] == 18
    assert Path(job.points[0].path).is_relative_to(tmp_path / "out")


def test_restarted_loop_stays_ended_after_a_break_but_not_after_an_exception(tmp_path):
    job, printed = Job(tmp_path, ["body 4", "end"]), io.StringIO()
    reach = job.reach  # a restart would restore the job, if it were a variable of the script

    def script(session, patch, _out):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), epochs=9):
            printed.write(str(step.number))
            reach(f"body {step.number}")
            if step.number == BEST_STEP:
                break
        return model.bias.item()

    assert (job.run(script)[0], printed.getvalue()) == (BEST_STEP, "12343456")


class Patience:
    waited = 0


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("patience", [2, 9])
def test_restarted_loop_keeps_its_variables_and_its_best_weights(tmp_path, capsys, patience):
    def script(session, patch, _out):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        best, losses, stopper, live = 99.0, [], Patience(), model.state_dict()
        average = frozen_zeros()
        for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), epochs=7):
            losses.append(step.loss)
            if step.ends_epoch:
                stopper.waited += 1
                average[0].data.lerp_(model.bias.data, 0.5)
                if (score := abs(model.bias.item() - BEST_STEP)) < best:
                    best, stopper.waited = score, 0
                    kept = {name: value.clone() for name, value in live.items()}
                if stopper.waited == patience:
                    break
        assert (kept["bias"].item(), live["bias"].item()) == (BEST_STEP, step.number)
        return step, losses, average[0].item()

    assert_restarts_change_nothing(tmp_path, capsys, script)


def test_restarted_loop_keeps_the_state_of_a_scheduler_that_it_steps_itself(tmp_path, capsys):
    def script(session, patch, _out):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=99)
        for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), epochs=7):
            if step.ends_epoch:
                plateau.step(step.loss)
        return plateau.best, plateau.num_bad_epochs

    assert_restarts_change_nothing(tmp_path, capsys, script)
