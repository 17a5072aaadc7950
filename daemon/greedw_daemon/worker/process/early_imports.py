"""Imports a script's libraries before the worker has the script.

That must not change what the script computes. The worker therefore exits, and its daemon starts
one without early imports, in these cases:

- An import fails, or draws random numbers, which the script would have drawn after its seed.
- The job has another value of a variable that PyTorch may have read (``pytorch_variables.py``).
- The script changes an environment variable that an import has read by name.
- With the job's files and the script's ``sys.path``, an imported name refers to another module.
"""

import importlib
import inspect
import os
import random
import sys
import traceback
from collections.abc import Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, NoReturn

import numpy as np

from greedw_daemon.worker.process.script_isolation import private_temporary_path
from greedw_p2p.compute import patches
from greedw_p2p.compute.interception.audit_events import on_audit_event
from greedw_p2p.compute.interception.caches import HUB_TOKEN_PATH, hub_token_in
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.relocation import has_packages
from greedw_p2p.compute.shipping.start_variables import HASH_SEED, START_VARIABLES
from greedw_p2p.scripts.libraries.library_imports import is_library_module
from greedw_p2p.scripts.libraries.pytorch_variables import is_pytorch_variable
from greedw_p2p.scripts.machine.debugging import MEMBER_VARIABLES
from greedw_p2p.scripts.running import seed_script

_HARMLESS_VARIABLES: Final = {
    # greedw sets these. The origins show the effect of PYTHONPATH.
    "PYTHONPATH", "TMPDIR", "TORCHINDUCTOR_CACHE_DIR",
    # greedw hides its default, and an assignment does not change a running process's hashes.
    HASH_SEED,
    # accelerate sets it for each search for a GPU. PyTorch does not keep its value.
    "PYTORCH_NVML_BASED_CUDA_CHECK",
}  # fmt: skip


class EarlyImports:
    """The libraries that this process has imported early, and what their imports depended on."""

    def __init__(self) -> None:
        self._packages: set[str] = set()
        self._variables: set[str] = set()
        self._pytorch_variables: set[str] = set()
        self._checking_pid = 0
        """The process that is loading the script. Its forked children must not exit."""

    def add(self, modules: Iterable[str], variables: Mapping[str, bytes]) -> None:
        """Import the modules that are installed, with the job's environment variables."""
        # This process has started with the others, and many scripts assign the hash seed.
        names = variables.keys() - START_VARIABLES
        os.environ.update({name: os.fsdecode(variables[name]) for name in names})
        os.environ.update(MEMBER_VARIABLES)
        self._variables |= names
        seed_script(0)
        before = set(sys.modules)
        try:
            with self._recording_variables(self._pytorch_variables):
                importlib.import_module("torch")
            generators = _generator_states()
            with self._announcing_login(), self._recording_variables(self._variables):
                for name in filter(is_library_module, modules):
                    _import_if_installed(name)
        except Exception as error:  # noqa: BLE001 - the script's own import reports it
            _give_up(f"an import has raised {type(error).__name__}")
        if _generator_states() != generators:
            _give_up("an import has drawn random numbers")
        self._packages |= {name for name in sys.modules.keys() - before if "." not in name}

    def check_pytorch(self, directory: Path) -> None:
        """Exit the process if the job in a directory would import PyTorch with other variables.

        The script's later assignments do not count, because they follow this import in any worker.
        """
        with suppress(ProgramError):  # loading the job reports it
            for name, value in LaunchSettings.read(directory).variables.items():
                is_read = name in self._pytorch_variables or is_pytorch_variable(name)
                if is_read and os.environ.get(name) != os.fsdecode(value):
                    _give_up(f"the job sets the variable {name}")

    @contextmanager
    def checking(self) -> Generator[None]:
        """Exit the process if the script that loads in this block would import differently."""
        origins = {name: _origin_of(name) for name in self._packages}
        self._checking_pid = os.getpid()
        self._variables -= _HARMLESS_VARIABLES
        expected = {**os.environ, HUB_TOKEN_PATH: hub_token_in(private_temporary_path())}
        if values := {name: expected.get(name) for name in self._variables}:
            on_audit_event("os.putenv", partial(self._check_variable, values))
        try:
            yield
        finally:
            self._checking_pid = 0
            for name, value in values.items():
                if os.environ.get(name) != value:
                    _give_up(f"the script deletes the variable {name}")
            if has_packages():
                _give_up("the job has packages of its own")
            for name, origin in origins.items():
                if _origin_of(name) != origin:
                    _give_up(f"the script has another module {name}")

    @contextmanager
    def _announcing_login(self) -> Generator[None]:
        """Show the imports the path of the private login, which ``isolate_script`` sets later."""
        with ExitStack() as stack:
            if HUB_TOKEN_PATH in os.environ:
                stack.callback(os.environ.__setitem__, HUB_TOKEN_PATH, os.environ[HUB_TOKEN_PATH])
            stack.callback(os.environ.pop, HUB_TOKEN_PATH, None)
            os.environ[HUB_TOKEN_PATH] = hub_token_in(private_temporary_path())
            yield

    @contextmanager
    def _recording_variables(self, names: set[str]) -> Generator[None]:
        environ: Any = os.environ
        encode = environ.encodekey  # every access by name calls it

        def record(name: str) -> object:
            # A scan of all variables would include those that many scripts set, such as
            # PYTHONHASHSEED.
            callers = islice(traceback.walk_stack(inspect.currentframe()), 3)
            if not any(frame.f_code.co_name in {"__iter__", "copy"} for frame, _ in callers):
                names.add(name)
            return encode(name)

        with patches.replace(environ, "encodekey", record):
            yield

    def _check_variable(self, values: Mapping[str, str | None], arguments: tuple[Any, ...]) -> None:
        """Check an assignment at once. Libraries delete all variables and then restore them."""
        if self._checking_pid == os.getpid():
            name, value = map(os.fsdecode, arguments)
            if values.get(name, value) != value:
                _give_up(f"the script changes the variable {name}")


def _import_if_installed(name: str) -> None:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise


def _origin_of(package: str) -> str | None:
    """Return the file from which a package would be imported now."""
    specs = (
        finder.find_spec(package, None) for finder in sys.meta_path if hasattr(finder, "find_spec")
    )
    return next((spec.origin for spec in specs if spec is not None), None)


def _generator_states() -> tuple[object, ...]:
    import torch  # noqa: PLC0415 - optional

    numpy_state = repr(np.random.get_state())  # noqa: NPY002 - scripts use the global generator
    return random.getstate(), numpy_state, torch.get_rng_state().tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


def _give_up(reason: str) -> NoReturn:
    os.write(2, f"greedw imports the libraries again, because {reason}\n".encode(errors="replace"))
    os._exit(0)  # the script could catch an exception
