"""A script that is killed and restarted ends like one that is not, with a stub as its job."""

import contextlib
import copy
import io
import runpy
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from functools import partial
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import greedw
from greedw_p2p.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

BEST_STEP = 6


def scripts(name):
    return import_module(f"greedw_p2p.scripts.{name}")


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


class Job(contextlib.nullcontext):
    """A job whose loss and weights are the number of the step.

    Without a library's base class, a restart would restore it as an object of the script.
    """

    allows_local_sgd, return_step, allows_jobs = False, None, True
    own_time_s, excluding_time = staticmethod(time.monotonic), contextlib.nullcontext
    core_wait_s = staticmethod(lambda: 0.0)
    unread_variables, has_worker_thread = None, False
    stored_steps = staticmethod(list)
    prefers_own_steps = False

    def __init__(self, directory, kills=(), *, is_full=False):
        self.directory, self.kills, self.is_full = directory, list(kills), is_full
        self.settings, self.points, self.loaded = None, [], set()
        self.shared_directory = None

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
            self.is_full = self.shared_directory is not None
            raise Killed

    def begin(self, recipe):
        self.settings = self.settings or scripts("recipes.recipe_summary").with_kept_steps(
            recipe.settings, 5
        )
        training = scripts("script_process.remote_training").RemoteTraining(recipe, self)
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
            session.shared_directory = self.shared_directory
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(scripts("script_process.job_follower"), "KeptState", load)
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
    assert "cannot be" not in capsys.readouterr().err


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
        train = partial(greedw.train, model, loader, optimizer, lambda m, b: m(b).sum(), epochs=9)
        for number, step in enumerate(train(), 1):
            printed.write(str(number))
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


def test_restarted_loop_keeps_a_table_and_assigns_its_files_again(tmp_path, capsys):
    pandas = pytest.importorskip("pandas", reason="pip install pandas")

    def script(session, patch, _out):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        table = pandas.DataFrame(columns=["step", "loss"])
        for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), epochs=7):
            if step.ends_epoch:
                table.loc[len(table)] = step.number, step.loss
                saved = {"weights": model.state_dict()}
                with (tmp_path / "last.pt").open("wb") as file:
                    torch.save(saved, file)
        return table.to_dict()

    assert_restarts_change_nothing(tmp_path, capsys, script)


def test_step_whose_variables_cannot_be_written_is_no_resume_point(tmp_path, monkeypatch, capsys):
    def write(*_):
        raise OSError("injected")

    def script(session, patch, _out):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        steps = greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), epochs=3)
        return [step.number for step in steps]

    monkeypatch.setattr(scripts("restart.checkpoint").RestartCheckpoint, "write", write)

    assert Job(tmp_path, [4]).run(script)[0] == [1, 2, 3, 4, 5, 6]
    assert "injected" in capsys.readouterr().err


TRACKER = """
best = 99.0

def is_best(score):
    global best
    earlier, best = best, min(best, score)
    return score < earlier
"""

KEEPING_BEST = """
import argparse, copy, dataclasses, torch, greedw, tracker

best_score, best_model, trained, epochs = 99.0, None, None, 0
settings, scores, saved = argparse.Namespace(best=99.0), [], []

@dataclasses.dataclass
class Result:
    score: float

class Stopper:
    lowest = 99.0
    def __init__(self):
        self.best = 99.0

def make_comparison():
    best = 99.0
    def is_best(score):
        nonlocal best
        earlier, best = best, min(best, score)
        return score < earlier
    return is_best

is_best = make_comparison()

def evaluate(model, stopper, local):
    global best_score, best_model, trained
    score, trained = abs(model.bias.item() - 6), model
    scores.append(Result(score))
    comparisons = {
        "global": score < best_score, "module": tracker.is_best(score), "closure": is_best(score),
        "namespace": score < settings.best, "class": score < Stopper.lowest,
        "object": score < stopper.best, "local": score < local["best"],
    }
    saved.extend((name, score) for name, is_better in comparisons.items() if is_better)
    if score < best_score:
        best_model = copy.deepcopy(model)
    best_score = min(best_score, score)
    settings.best = Stopper.lowest = stopper.best = local["best"] = best_score

def begin_epoch(model):
    global epochs
    epochs += 1
    model.decay *= 0.5

class Model(torch.nn.Linear):
    def forward(self, labels):
        return {"loss": self.bias.sum(), "logits": labels}

def main():
    model, stopper, local, data = Model(1, 1), Stopper(), {"best": 99.0}, [{"labels": 1.0}] * 12
    model.decay = 1.0
    loader, seen = torch.utils.data.DataLoader(data, 2), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if FRAMEWORK == "trainer":
        import transformers

        class Hooks(transformers.TrainerCallback):
            def on_epoch_begin(self, *_, **__):
                begin_epoch(model)

        class Trainer(transformers.Trainer):
            evaluations = 0
            def evaluate(self, *_, **__):
                self.evaluations += 1
                seen.append(self.evaluations)
                evaluate(model, stopper, local)
                return {}

        arguments = transformers.TrainingArguments(
            OUT, per_device_train_batch_size=2, eval_strategy="steps", eval_steps=2,
            save_steps=2, report_to="none", use_cpu=True,
        )
        Trainer(model, arguments, None, data, data, callbacks=[Hooks()]).train()
    elif FRAMEWORK == "lightning":
        import lightning.pytorch as pl

        class Task(pl.LightningModule):
            def __init__(self):
                super().__init__()
                self.model = model
            def on_train_epoch_start(self):
                begin_epoch(model)
            def training_step(self, batch):
                return self.model(**batch)["loss"]
            def validation_step(self, _batch):
                evaluate(model, stopper, local)
            def configure_optimizers(self):
                return optimizer

        pl.Trainer(
            max_epochs=3, val_check_interval=2, num_sanity_val_steps=0, accelerator="cpu",
            logger=False, default_root_dir=OUT, enable_model_summary=False,
        ).fit(Task(), loader, [torch.ones(1)])
    else:
        loss = lambda model, batch: model(**batch)["loss"]
        steps = greedw.train(model, loader, optimizer, loss, epochs=3, keep_every=2)
        for number, step in enumerate(step for step in steps if step.number % 2 == 0):
            seen.append(number)
            evaluate(model, stopper, local)
    assert trained is model
    return best_model.bias.item(), saved, [one.score for one in scores], seen, epochs, model.decay

result = main()
"""


@pytest.fixture(params=["trainer", "lightning", "loop"])
def keeping_best(request, tmp_path):
    framework = request.param
    (tmp_path / "tracker.py").write_text(TRACKER)
    (file := tmp_path / "script.py").write_text(KEEPING_BEST)

    def script(session, patch, out):
        if framework == "trainer":
            module = pytest.importorskip("transformers.trainer", reason="pip install transformers")
            patch.setattr(module.Trainer, "train", module.Trainer.train)
            scripts("frameworks.trainer_adapter").install(session, module)
        elif framework == "lightning":
            module = pytest.importorskip("lightning.pytorch", reason="pip install lightning")
            patch.setattr(module.Trainer, "fit", module.Trainer.fit)
            for kind in (module.loggers.CSVLogger, module.loggers.TensorBoardLogger):
                patch.setattr(kind, "_get_next_version", kind._get_next_version)
            scripts("frameworks.fit_adapter").install(session, module)
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        patch.setattr("gc.collect", lambda: 0)
        patch.syspath_prepend(tmp_path)
        try:
            names = runpy.run_path(file, {"FRAMEWORK": framework, "OUT": str(out)}, "__main__")
        finally:
            sys.modules.pop("tracker", None)
        return names["result"]

    return script


def test_restarted_script_keeps_its_best_score_in_any_variable(tmp_path, capsys, keeping_best):
    expected = Job(tmp_path).run(keeping_best)

    assert expected[0][0] == BEST_STEP
    assert Job(tmp_path, [3, 7, 9, 13, 15, "end"]).run(keeping_best) == expected
    assert "cannot be" not in capsys.readouterr().err


def test_script_keeps_its_best_score_beside_a_full_checkpoint(tmp_path, capsys, keeping_best):
    job = Job(tmp_path, [7, 13], is_full=True)
    job.shared_directory = Path(tempfile.mkdtemp(dir=tmp_path))

    (best, saved, *_), _ = job.run(keeping_best)

    assert (best, saved) == Job(tmp_path).run(keeping_best)[0][:2]
    assert len(list(job.shared_directory.iterdir())) == 2
    assert "warning" not in capsys.readouterr().err


def test_loop_whose_counter_cannot_be_restored_is_restarted_after_the_remedy(tmp_path):
    numbers = []

    def script(session, patch, _out, *, is_corrected=False):
        patch.setattr(scripts("frameworks.plain_loop"), "SESSIONS", [session])
        model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        length = {"steps": 6} if is_corrected else {"epochs": 9}
        steps = greedw.train(model, loader, optimizer, lambda m, b: m(b).sum(), **length)
        if is_corrected:
            for step in steps:
                numbers.append(step.number)  # noqa: PERF401
        else:
            for _ in zip(range(6), steps, strict=False):
                pass

    with pytest.raises(CheckpointError, match=r"zip\(\) would count its steps from the") as error:
        Job(tmp_path, [4]).run(script)
    assert "the argument steps, and start a new run" in error.value.hint

    Job(tmp_path, [4]).run(partial(script, is_corrected=True))

    assert numbers == [1, 2, 3, 4, 5, 6]
