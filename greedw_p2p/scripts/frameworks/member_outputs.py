"""Keeps the frameworks on a member from reporting to outside services.

Their paths stay those of the user's process, because the worker's overlay receives the files.

A running script of version 0.5.0 may import this module, so it must not import the other adapters.
"""

from contextlib import suppress
from functools import wraps
from importlib import import_module
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.scripts.machine.script_device import allow_cpu
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.session import ScriptSession

LightningTrainer = Any
Package = Any

_MEMBER_ARGUMENTS: Final = {"eval_on_start": False, "push_to_hub": False, "report_to": "none"}
_LOCAL_LOGGERS: Final = frozenset({"CSVLogger", "DummyLogger", "TensorBoardLogger", "WandbLogger"})
"""Loggers that only write files, or that a variable disables."""

_REPORTS: Final = (
    "after_save_checkpoint", "finalize", "log_graph", "log_hyperparams", "log_metrics", "save",
)  # fmt: skip


def install_arguments(session: ScriptSession, module: Package) -> None:
    """Adapt the training arguments to this machine, and remove a member's outside effects."""
    finish = module.TrainingArguments.__post_init__

    @wraps(finish)
    def adapt_and_finish(arguments: object) -> None:
        if session.is_silent:
            vars(arguments).update(_MEMBER_ARGUMENTS)
        allow_cpu(arguments)
        finish(arguments)

    patches.replace(module.TrainingArguments, "__post_init__", adapt_and_finish)


def silence_lightning(trainer: LightningTrainer, package: Package) -> None:
    """Keep a member's trainer from validating, and its loggers from reaching their services."""
    trainer.num_sanity_val_steps = 0
    experiment = import_module(f"{package.__name__}.loggers.logger").DummyLogger().experiment
    for logger in trainer.loggers:
        if "WandbLogger" in class_names(logger):  # an argument overrides WANDB_MODE
            getattr(logger, "_wandb_init", {})["mode"] = "disabled"
        elif not _LOCAL_LOGGERS & class_names(logger):
            _disconnect(logger, experiment)
    for callback in trainer.callbacks:
        if "SaveConfigCallback" in class_names(callback):  # the user's process has saved it
            callback.overwrite = True
        elif "ProgressBar" in class_names(callback):
            with suppress(NotImplementedError):
                callback.disable()


def dummy_loggers(package: Package) -> list[object]:
    """Return Lightning loggers that record nothing."""
    return [import_module(f"{package.__name__}.loggers.logger").DummyLogger()]


def _disconnect(logger: Any, experiment: object) -> None:  # noqa: ANN401
    """Make a logger behave as on a further rank of DDP, with its own class and attributes."""
    own = logger.__class__
    members = dict.fromkeys(_REPORTS, patches.do_nothing) | {
        "experiment": property(lambda _: experiment)
    }
    logger.__class__ = type(own.__name__, (own,), members | {"__module__": own.__module__})
