"""A user program: a Python file that defines a model, its data and its loss.

It must define ``model()``, ``data()``, which returns the training and the held-out samples, and
``loss(model, batch)``, the mean over the batch's samples. These functions are optional:

- ``correct(model, batch)``: the number of correctly predicted samples;
- ``metrics(model, batch)``: a dict of further values to report for held-out samples;
- ``optimizer(model, steps)``: PyTorch optimizers and schedulers, in place of the job's options;
- ``collate(samples)``: a batch from a list of samples;
- ``param_groups(model)``: optimizer settings for groups of parameters;
- ``gradient(model, batch)``: the gradient, for a model of numpy arrays.

A program does not need to import greedw.
"""

import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from greedw_p2p.compute.program_errors import TRAINING_CALLS_HINT, ProgramError, wrap_user_errors
from greedw_p2p.compute.programs.observations import Inspection
from greedw_p2p.compute.programs.option_notes import batch_notes, option_notes
from greedw_p2p.compute.programs.program import Functions, Program, SampleOrders
from greedw_p2p.data.permutation import EpochOrders

REQUIRED_FUNCTIONS: Final = ("model", "data", "loss")
SECOND_PARAMETERS: Final = {"optimizer": "steps", "metrics": "batch"}
"""Functions that are called only if their second parameter has this name. Programs for earlier
versions may have helpers with the same names."""

_last_imported: Final[list["FunctionProgram"]] = []
"""The last program that this process imported. Its modules are unloaded before the next import."""


class FunctionProgram(Program):
    """The program that the functions of an imported file define."""

    creates_models = True
    sets_module_modes = declares_weight = repeats_samples = False
    zero_loss = 0.0

    def _load(self, path: Path) -> Functions:
        module = self._module = self._import_main(path)
        for name in REQUIRED_FUNCTIONS:
            if not callable(getattr(module, name, None)):
                hint = f"a program has the functions {', '.join(REQUIRED_FUNCTIONS)}"
                if name == "model":
                    hint += f". This may be a script for greedw run. {TRAINING_CALLS_HINT}"
                raise ProgramError(f"{self.name} defines no function {name}()", hint=hint)
        return Functions._make(map(self._function, Functions._fields))

    @property
    def epoch_samples(self) -> int:
        """The size of the training set."""
        return len(self.train)

    def orders(self, seed: int) -> SampleOrders:
        """Return a seeded permutation for each epoch."""
        return _shuffled(seed, len(self.train))

    def variables(self) -> Iterator[tuple[object, str, Any]]:
        """Yield the global variables of the program's own modules, the main one first."""
        return self._module_variables(self._module)

    def notes(self, inspection: Inspection) -> Iterator[str]:
        """Yield notes on the micro-batches, on unused functions and on the options."""
        yield from batch_notes(inspection)
        yield from self._function_notes()
        yield from option_notes(self, inspection)

    def _function_notes(self) -> Iterator[str]:
        """Yield notes on ``optimizer()`` and ``metrics()`` if they have no effect."""
        for name, used in (("optimizer", self.optimizer), ("metrics", self.metrics)):
            if used is None and inspect.isfunction(getattr(self._module, name, None)):
                yield (
                    f"{name}() is not called: greedw calls it only if it is defined as "
                    f"{name}(model, {SECOND_PARAMETERS[name]})"
                )
        if self.metrics is not None and not len(self.held_out):
            yield "metrics() is not called: data() holds no samples out"
        if self.optimizer is not None and self.param_groups is not None:
            yield "the settings in param_groups() apply only if optimizer() passes them on"

    def _function(self, name: str) -> Callable[..., Any] | None:
        """Return a function; None if it is missing or does not match ``SECOND_PARAMETERS``."""
        function: Callable[..., Any] | None = getattr(self._module, name, None)
        if function is None or name not in SECOND_PARAMETERS:
            return function
        with suppress(TypeError, ValueError):  # not a function, or one without a signature
            if [*inspect.signature(function).parameters][1:2] == [SECOND_PARAMETERS[name]]:
                return function
        return None

    def _own_prefix(self, name: str) -> str:
        return f"{self.directory}{os.sep}{name.partition('.')[0]}"

    def _import_main(self, path: Path) -> ModuleType:
        # Use the file's own name, so that the program's other files and processes can import it
        # too.
        name = path.stem
        for earlier in _last_imported:
            for own in earlier._own_modules():  # noqa: SLF001
                del sys.modules[own]
        self._preloaded_modules = set(sys.modules)
        _last_imported[:] = [self]
        loaded = sys.modules.get(name)
        if loaded is not None:
            raise ProgramError(
                f"{self.name} has the name of a module that is loaded already",
                hint="give it another name",
            )
        spec = importlib.util.spec_from_file_location(name, path)
        if spec is None or spec.loader is None:
            raise ProgramError(
                f"{self.name} is not a Python file", hint="its name must end with .py"
            )
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        with wrap_user_errors(self.directory, self.name):
            spec.loader.exec_module(module)
        return module


@lru_cache(maxsize=1)
def _shuffled(seed: int, samples: int) -> EpochOrders:
    return EpochOrders.of_program(seed, samples)
