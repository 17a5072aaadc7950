"""The thread in which a member runs a script up to its first training step.

The thread is suspended, not unwound, because an exception would run the script's ``finally`` blocks
and delete its temporary directories.
"""

import os
import queue
import signal
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from greedw_p2p.compute import patches
from greedw_p2p.compute.interception.overlay_policy import temporary_overlay
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import copy_batch
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.seeding import seed_global_generators
from greedw_p2p.compute.pytorch.devices import disable_cuda_graphs
from greedw_p2p.compute.pytorch.tensors import Optimizer, torch
from greedw_p2p.compute.shipping.launch import original_projects
from greedw_p2p.scripts.libraries.library_checks import LibraryCheck
from greedw_p2p.scripts.libraries.private_names import RunKind
from greedw_p2p.scripts.loaders.reading import disable_loader_workers
from greedw_p2p.scripts.machine.debugging import MEMBER_VARIABLES, disable_interaction
from greedw_p2p.scripts.machine.thread_state import ThreadDefaults
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import (
    ScriptLaunch,
)
from greedw_p2p.scripts.running import run_on_member
from greedw_p2p.scripts.session import ScriptSession


class ScriptThread:
    """The thread that runs a script. It never runs at the same time as its caller."""

    _settings: ThreadDefaults

    def __init__(self, launch: ScriptLaunch, directory: Path) -> None:
        self._launch, self._directory = launch, directory
        self._events: queue.Queue[Recipe | BaseException | None] = queue.Queue()
        self._may_continue = threading.Event()
        self._batches: list[Batch] = []
        self._hook: Any = None
        self._seed_batch: Callable[[int], None] = seed_global_generators

    def start(self) -> Recipe:
        """Run the script until it is about to compute its first batch."""
        os.environ.update(MEMBER_VARIABLES)
        # Every training call needs these names, and the next lines replace some of them.
        LibraryCheck(RunKind.PLAIN_LOOP).check_at_import()
        disable_interaction()
        disable_loader_workers()
        disable_cuda_graphs()  # the set-up may already call the model
        # Workers and commands have a permanent overlay, but other callers have none.
        with temporary_overlay(self._directory, original_projects(self._directory)):
            thread = threading.Thread(target=self._run, name="script", daemon=True)
            recipe = self._next_event(thread.start)
        assert recipe is not None, "a recipe precedes the first optimizer step"
        self._hook.remove()
        self._settings.adopt()
        return recipe

    def compute_first_step(self, optimizer: Optimizer) -> list[Batch]:
        """Let the framework compute its first gradient, and return the batches that it used.

        Before each batch, the generators are seeded with the batch's index.
        """
        assert not self._may_continue.is_set(), "the thread stays suspended after its first step"
        self._watch_optimizer(optimizer)
        try:
            self._next_event(self._may_continue.set)
        finally:
            self._hook.remove()
        batches, self._batches = self._batches, []
        return batches

    def _next_event(self, resume: Callable[[], None]) -> Recipe | None:
        # The signal handlers and the number of threads belong to the worker.
        threads = torch.get_num_threads()
        with patches.replace(signal, "signal", partial(_set_in_child, signal.signal, os.getpid())):
            resume()
            event = self._events.get()
        torch.set_num_threads(threads)
        if isinstance(event, BaseException):
            raise event
        return event

    def _run(self) -> None:
        session = ScriptSession(True, self._begin, self._watch_optimizer, self._record_batch)  # noqa: FBT003
        try:
            run_on_member(session, self._launch, self._directory)
        except BaseException as error:  # noqa: BLE001 - raised again by ``_next_event``
            self._events.put(error)
        else:
            self._events.put(ProgramError(f"{self._launch.name} has ended without training"))

    def _begin(self, recipe: Recipe) -> None:
        recipe.orders.adopt(self._launch.order)
        recipe.discover()
        self._seed_batch, self._settings = recipe.seed, ThreadDefaults()
        self._events.put(recipe)
        self._may_continue.wait()

    def _record_batch(self, batch: Batch) -> None:
        self._batches.append(copy_batch(batch))
        self._seed_batch(len(self._batches) - 1)

    def _watch_optimizer(self, optimizer: Optimizer) -> None:
        self._hook = optimizer.register_step_pre_hook(self._suspend_before_step)

    def _suspend_before_step(self, _: Optimizer, args: tuple[Any, ...], kwargs: Any) -> None:  # noqa: ANN401
        # Lightning computes the gradient in a closure. The first argument is the optimizer.
        for closure in filter(None, (*args[1:], kwargs.get("closure"))):
            closure()
        self._events.put(None)
        threading.Event().wait()


def _set_in_child(set_handler: Callable[..., object], worker: int, *arguments: object) -> object:
    return signal.SIG_DFL if os.getpid() == worker else set_handler(*arguments)
