"""Imports a script's libraries before the worker has the script.

That must not change what the script computes. The worker therefore exits, and its daemon starts
one without early imports, in these cases:

- An import fails, or draws random numbers, which the script would have drawn after its seed.
- The script changes an environment variable that an import has read.
- A directory that the script has put in front of ``sys.path`` has a module of an imported name.
"""

import importlib
import importlib.util
import os
import random
import sys
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from importlib.machinery import PathFinder
from itertools import takewhile
from typing import Any, NoReturn

import numpy as np

from greedw_p2p.programs.library_imports import is_library_module
from greedw_p2p.programs.scripts.debugging import MEMBER_VARIABLES
from greedw_p2p.programs.seeding import seed_future_generators


class EarlyImports:
    """The libraries that this process has imported early, and what their imports depended on."""

    def __init__(self) -> None:
        self._packages: set[str] = set()
        self._variables: set[str] = set()
        self._is_checking = False

    def add(self, modules: Iterable[str], variables: Mapping[str, bytes]) -> None:
        """Import the modules that are installed, with the job's environment variables."""
        os.environ.update({name: os.fsdecode(value) for name, value in variables.items()})
        os.environ.update(MEMBER_VARIABLES)
        seed_future_generators()
        before = set(sys.modules)
        try:
            # A script always starts with PyTorch imported, so its variables do not count.
            torch = importlib.import_module("torch")
            generators = _generator_states(torch)
            with self._recording_variables():
                for name in filter(is_library_module, modules):
                    _import_if_installed(name)
        except Exception:  # noqa: BLE001 - the script's own import reports it
            _give_up()
        if _generator_states(torch) != generators:
            _give_up()
        self._packages |= {name for name in sys.modules.keys() - before if "." not in name}

    @contextmanager
    def checking(self) -> Generator[None]:
        """Exit the process if the script that loads in this block would import differently."""
        path, self._is_checking = set(sys.path), True
        if self._variables:
            sys.addaudithook(self._check_variable)
        try:
            yield
        finally:
            self._is_checking = False
            added = list(takewhile(lambda directory: directory not in path, sys.path))
            found = (PathFinder.find_spec(name, added) for name in self._packages)
            if any(spec is not None and spec.has_location for spec in found):
                _give_up()

    @contextmanager
    def _recording_variables(self) -> Generator[None]:
        environ: Any = os.environ
        encode = environ.encodekey  # every access by name calls it

        def record(name: str) -> object:
            self._variables.add(name)
            return encode(name)

        environ.encodekey = record
        try:
            yield
        finally:
            environ.encodekey = encode

    def _check_variable(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._is_checking and event in {"os.putenv", "os.unsetenv"}:
            name, *value = map(os.fsdecode, arguments)
            if name in self._variables and os.environ.get(name) != next(iter(value), None):
                _give_up()


def _import_if_installed(name: str) -> None:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise


def _generator_states(torch: Any) -> tuple[object, ...]:  # noqa: ANN401
    numpy_state = repr(np.random.get_state())  # noqa: NPY002 - scripts use the global generator
    return random.getstate(), numpy_state, torch.get_rng_state().tolist()


def _give_up() -> NoReturn:
    os._exit(0)  # the script could catch an exception
