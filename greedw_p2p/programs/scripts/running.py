"""Runs a script as ``python`` would, with an adapter for each framework that it imports."""

import gc
import os
import runpy
import sys
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Final

from greedw_p2p.programs.errors import CONVERSION_HINT, ProgramError
from greedw_p2p.programs.import_hooks import after_import
from greedw_p2p.programs.pytorch.tensors import torch
from greedw_p2p.programs.scripts import hugging_face, lightning_fit
from greedw_p2p.programs.scripts.outline import ScriptLaunch
from greedw_p2p.programs.scripts.recipe import adversarial_error, reinforcement_error
from greedw_p2p.programs.scripts.session import SESSIONS, ScriptSession
from greedw_p2p.programs.seeding import seed_future_generators, seed_global_generators

_ADAPTERS: Final = {
    "transformers.training_args": hugging_face.install_arguments,
    "transformers.trainer": hugging_face.install,
    "lightning.pytorch": lightning_fit.install,
    "pytorch_lightning": lightning_fit.install,
}
_ENVIRONMENT_PACKAGES: Final = ("gym", "gymnasium", "torchrl", "stable_baselines3", "pettingzoo")
"""Packages of reinforcement learning."""


def run_on_member(session: ScriptSession, launch: ScriptLaunch, directory: Path) -> None:
    """Repeat the user's process, with the job's files in ``directory``."""
    run_script(session, directory / os.fsdecode(launch.path), launch.seed)


def run_script(session: ScriptSession, path: Path, seed: int, source: bytes | None = None) -> None:
    """Run a script as the main module. ``sys.argv`` must hold its arguments.

    ``source`` replaces the content of the file.
    """
    SESSIONS[:] = [session]
    for name, install in _ADAPTERS.items():
        after_import(name, partial(install, session))
    optimizers = import_module("torch.optim.optimizer")
    optimizers.register_optimizer_step_pre_hook(partial(_refuse_own_loop, session, path.name))
    sys.path.insert(0, str(path.resolve().parent))
    seed_future_generators()
    seed_global_generators(seed)
    if source is None:
        runpy.run_path(str(path), run_name="__main__")
        return
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = sys.argv[0] = str(path)
    exec(compile(source, path, "exec", dont_inherit=True), vars(main))  # noqa: S102


def _refuse_own_loop(session: ScriptSession, name: str, *_: object) -> None:
    """Raise ProgramError if the script steps an optimizer outside a supported training call."""
    if session.is_claimed:
        return
    if package := next((one for one in _ENVIRONMENT_PACKAGES if one in sys.modules), ""):
        raise reinforcement_error(f"{name} uses {package}")
    kinds = map(type, gc.get_objects())
    optimizers = (kind for kind in kinds if issubclass(kind, torch.optim.Optimizer))
    if (count := sum(not kind.__module__.startswith("accelerate.") for kind in optimizers)) > 1:
        raise adversarial_error(f"{name} has {count} optimizers")
    raise ProgramError(
        f"{name} has its own training loop, which would run on this machine only",
        hint=CONVERSION_HINT,
    )
