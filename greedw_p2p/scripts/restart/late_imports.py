"""Reports the script's modules that are imported during a training, and repeats those imports.

A restart skips the steps that have imported them. It can only restore their variables if they have
been recorded between the import and their first change.
"""

import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from importlib import import_module
from importlib.machinery import SourceFileLoader
from types import ModuleType

from greedw_p2p.compute import patches
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.objects.side_effects import (
    generator_states,
    saved_generators,
    set_generator_states,
)
from greedw_p2p.scripts.script_code.own_code import is_own_module


def watch_imports(method: Callable[[Sequence[str], bytes], None]) -> patches.AttributePatch:
    """Call a method after each import of the script's modules, while its object and the patch last.

    It gets the names of the imported module, and of those that this one has imported in turn.
    If the import has drawn random numbers, it also gets the generators' states from before it.
    """
    execute = SourceFileLoader.exec_module
    running = ContextVar[list[str] | None]("running", default=None)  # of each thread

    def execute_and_report(loader: SourceFileLoader, module: ModuleType) -> None:
        name = module.__name__
        if not is_own_module(name):
            execute(loader, module)
        elif names := running.get():
            names.append(name)
            execute(loader, module)
        else:
            states = generator_states()
            running.set(names := [name])
            try:
                execute(loader, module)
            finally:
                running.set(None)
            if report := reference():
                report(names, b"" if generator_states() == states else states)

    patch = patches.replace(SourceFileLoader, "exec_module", execute_and_report)
    reference = weakref.WeakMethod(method, lambda _: patch.restore())
    return patch


def import_again(name: str, states: bytes = b"") -> bool:
    """Import a module with the generators' earlier states, and return whether that has worked.

    The global generators stay as they are, because their saved states include those draws.
    """
    restore_generators = saved_generators()
    try:
        if states:
            set_generator_states(states)
        return not isinstance(attempt(import_module, name), Unknown)
    finally:
        restore_generators()
