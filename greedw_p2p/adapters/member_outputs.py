"""Keeps the frameworks on a member from logging, reporting and saving."""

from functools import wraps
from importlib import import_module
from typing import Final

from greedw_p2p.adapters.lightning_restart import LightningTrainer, Package
from greedw_p2p.adapters.recipe import class_names
from greedw_p2p.adapters.session import ScriptSession

_MEMBER_ARGUMENTS: Final = {
    "eval_on_start": False,
    "output_dir": ".trainer-output",
    "push_to_hub": False,
    "report_to": "none",
}
"""Training arguments with which a member writes and reports nothing outside the job's directory."""


def install_arguments(session: ScriptSession, module: Package) -> None:
    """On a member, override the training arguments that have outside effects."""
    finish = module.TrainingArguments.__post_init__

    @wraps(finish)
    def finish_on_member(arguments: object) -> None:
        vars(arguments).update(_MEMBER_ARGUMENTS)
        finish(arguments)

    if session.is_member:
        module.TrainingArguments.__post_init__ = finish_on_member


def silence_lightning(trainer: LightningTrainer, package: Package) -> None:
    """Keep a member's trainer from validating, logging and writing files."""
    trainer.num_sanity_val_steps = 0
    trainer.loggers = dummy_loggers(package)
    own = (one for one in trainer.callbacks if "SaveConfigCallback" not in class_names(one))
    trainer.callbacks = [c for c in own if not type(c).__module__.startswith(package.__name__)]  # pyright: ignore[reportUnknownArgumentType]


def dummy_loggers(package: Package) -> list[object]:
    """Return Lightning loggers that record nothing."""
    return [import_module(f"{package.__name__}.loggers.logger").DummyLogger()]
