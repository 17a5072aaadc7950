"""Prepares a process for a script, with an adapter for each framework that the script imports.

Nothing here imports a library before the script does.
"""

import os
import random
import runpy
import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import, before_import, remove_hooks_of
from greedw_p2p.compute.interception.audit_events import on_audit_event
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.seeding import (
    seed_future_generators,
    seed_global_generators,
    seed_unused_devices,
)
from greedw_p2p.scripts.machine.device_use import claim_before_first_model
from greedw_p2p.scripts.script_code.invocation import EntryPointKind, is_installed
from greedw_p2p.scripts.script_code.origins import call_stack
from greedw_p2p.scripts.session import SESSIONS, ScriptSession

if TYPE_CHECKING:
    from greedw_p2p.scripts.recipes.recipe_summary import ScriptLaunch

_ADAPTERS: Final = {
    "torch.optim.swa_utils": ("greedw_p2p.scripts.recipes.weight_averages", "track_averages"),
    "huggingface_hub.hf_api": ("greedw_p2p.scripts.frameworks.member_uploads", "install_hub"),
    "transformers.utils.hub": (
        "greedw_p2p.scripts.frameworks.member_uploads",
        "install_transformers",
    ),
    "transformers.training_args": (
        "greedw_p2p.scripts.frameworks.member_outputs",
        "install_arguments",
    ),
    "transformers.trainer": ("greedw_p2p.scripts.frameworks.trainer_adapter", "install"),
    "lightning.pytorch": ("greedw_p2p.scripts.frameworks.fit_adapter", "install"),
    "pytorch_lightning": ("greedw_p2p.scripts.frameworks.fit_adapter", "install"),
}

TRAINING_CALLS: Final = {
    "greedw": "train",
    "transformers.trainer": "Trainer.train",
    "lightning.pytorch": "Trainer.fit",
    "pytorch_lightning": "Trainer.fit",
}
"""The functions that start a job, by module."""

_DRAWING_MODULE: Final = "rich.style"
"""A module whose import draws a random number. A worker imports it before it runs the script."""


def install_adapters(session: ScriptSession) -> None:
    """Direct this process's training calls to a session."""

    def install(adapter: str, function: str, module: ModuleType) -> None:
        getattr(import_module(adapter), function)(session, module)

    SESSIONS[:] = [session]
    for name, adapter in _ADAPTERS.items():
        after_import(name, partial(install, *adapter))


def remove_adapters() -> None:
    """Undo ``install_adapters``, and the hooks of ``seed_script``."""
    SESSIONS.clear()
    adapters = (adapter for adapter, _ in _ADAPTERS.values())
    remove_hooks_of({__name__, seed_future_generators.__module__, *adapters})


def seed_script(seed: int) -> None:
    """Make a script's set-up draw the same numbers in the user's process and on the members."""
    seed_future_generators()
    seed_global_generators(seed)
    seed_unused_devices()
    after_import("numpy.random", partial(_separate_library_entropy, seed))
    undo_import_draw()


def undo_import_draw() -> None:
    """Keep a later import of greedw's console from advancing the script's random numbers."""
    if _DRAWING_MODULE not in sys.modules:
        states: list[Any] = []
        before_import(_DRAWING_MODULE, lambda: states.append(random.getstate()))
        after_import(_DRAWING_MODULE, lambda _: random.setstate(states.pop()))


def _separate_library_entropy(seed: int, module: Any) -> None:  # noqa: ANN401
    """Keep the unseeded generators that a library creates at import from shifting the script's.

    A worker may have imported the library, such as ``scipy.stats``, before it runs the script.
    """
    own, sources = module.bit_generator.randbits, dict[str, random.Random]()

    def entropy(bits: int) -> object:
        importing = next(
            (f.f_globals for f in call_stack() if f.f_code.co_name == "<module>"), None
        )
        name, file = (str((importing or {}).get(key, "")) for key in ("__name__", "__file__"))
        if name == "__main__" or not file or not is_installed(Path(file)):
            return own(bits)
        return sources.setdefault(name, random.Random(f"{seed} {name}")).getrandbits(bits)  # noqa: S311

    patches.replace(module.bit_generator, "randbits", entropy)


def run_on_member(session: ScriptSession, launch: "ScriptLaunch", directory: Path) -> None:
    """Repeat the user's process, with the job's files in ``directory``.

    ``sys.argv`` must hold the arguments.
    """
    from greedw_p2p.compute.shipping import relocation  # noqa: PLC0415 - imports libraries

    path, target = directory / os.fsdecode(launch.path), os.fsdecode(launch.target)
    if launch.search_path is None:
        sys.path.insert(0, str(path.resolve().parent))
    else:
        own = (relocation.copy_of(os.fsdecode(entry)) for entry in launch.search_path)
        if sys.path[0] == str(directory):  # a program's entry, which could hide a package
            del sys.path[0]
        sys.path[:0] = own
    if launch.python_path:  # for the script's subprocesses
        given = os.fsdecode(launch.python_path).split(os.pathsep)
        entries = (relocation.copy_of(one) if os.path.isabs(one) else one for one in given)
        inherited = filter(None, [os.environ.get("PYTHONPATH")])
        os.environ["PYTHONPATH"] = os.pathsep.join([*entries, *inherited])
    session.earlier_trainings[:] = launch.earlier_trainings
    install_adapters(session)
    claim_before_first_model(lambda: True)
    seed_script(launch.seed)
    if launch.search_path is None:  # version 0.3 also counted the generators of libraries
        seed_future_generators()
    on_audit_event("os.exec", partial(_refuse_exec, os.getpid()))
    match launch.kind:
        case EntryPointKind.FILE:
            runpy.run_path(str(path), run_name="__main__")
        case EntryPointKind.INSTALLED:
            path = _installed_file(target)
            sys.path.insert(0, str(path.parent))
            runpy.run_path(str(path), run_name="__main__")
        case EntryPointKind.MODULE:
            runpy.run_module(target, run_name="__main__", alter_sys=True)
        case EntryPointKind.CODE:
            sys.argv[0] = launch.name
            run_source(os.fsencode(relocation.translate(target)), launch.name)


def run_source(source: bytes, path: str) -> None:
    """Run source code as the main module, as if it were the content of a file."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = path
    if not os.path.isfile(path):  # or multiprocessing would run the file in spawned processes
        main.__spec__ = ModuleSpec("__main__", None)
    exec(compile(source, path, "exec", dont_inherit=True), vars(main))  # noqa: S102


def _refuse_exec(worker: int, _arguments: object) -> None:
    if os.getpid() == worker:
        raise ProgramError(
            "the script replaces its process with exec in a worker, but not in the user's process",
            hint="pass the variable that it tests with --env",
        )


def _installed_file(name: str) -> Path:
    for entry in sys.path:
        if (path := Path(entry, name)).exists():
            return path
    raise ProgramError(
        f"no installed package has the file {name}",
        hint="install the same version of its package as on the submitting machine",
    )
