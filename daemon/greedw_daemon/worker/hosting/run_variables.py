"""The variables that a daemon keeps from the shell that has started it.

A run's result must not depend on that shell, and a colleague's run must not get its keys. Workers,
ranks and whole runs therefore inherit only the variables that describe the machine: its account,
programs, devices, caches and network. All others come from the run's own command.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from greedw_p2p.compute.shipping.launch import is_secret_variable

KEEP_ALL: Final = {"_GREEDW_KEEP_VARIABLES": "1"}
"""Marks a daemon that belongs to one command, such as a Slurm job, and has its variables."""

_MACHINE: Final = re.compile(
    r"""HOME | USER | LOGNAME | SHELL | PATH | TMPDIR | TZ | LANG | LANGUAGE | (LC|XDG|DBUS|WSL)_\w+
    | PYTHON(HOME|USERBASE|NOUSERSITE|PYCACHEPREFIX|DONTWRITEBYTECODE) | VIRTUAL_ENV | PYENV_ROOT
    | (CONDA|PIP|UV|NUMBA|SSL_CERT|_?GREEDW)_\w+ | (REQUESTS|CURL)_CA_BUNDLE
    | LD_LIBRARY_PATH | LD_PRELOAD | LIBRARY_PATH | CPATH | CC | CXX | JAVA_HOME | OMP_WAIT_POLICY
    | CUDA_(HOME|PATH|DEVICE_ORDER|CACHE_\w+|MPS_\w+) | (HIP|HSA|ROCM|ROCR|NVIDIA_DRIVER)_\w+
    | \w+_VISIBLE_DEVICES | TORCH_CUDA_ARCH_LIST | TRITON_\w+_PATH
    | (HF|TORCH|KERAS|SENTENCE_TRANSFORMERS)_HOME | HF_ENDPOINT
    | (HF_HUB|HF_DATASETS|TRANSFORMERS)_OFFLINE
    | TORCH_EXTENSIONS_DIR | MPLCONFIGDIR | NLTK_DATA""",
    re.VERBOSE,
)
_CACHE: Final = re.compile(r"\w+_CACHE(_DIR)?")
"""Such a variable counts only if it is a path, unlike ``USE_CACHE=0``."""

_PROXY: Final = re.compile(r"(HTTPS?|ALL|NO)_PROXY", re.IGNORECASE)
"""Runs need these even with a password."""

_DAEMON_ONLY: Final = re.compile(r"UV_\w+|NO_COLOR|SLURM_JOB_ID")
"""The installer needs the password of a private index."""

_INVITATION: Final = "GREEDW_JOIN"
_SEARCH_PATH: Final = "PYTHONPATH"
_INSTALLED: Final = (".dist-info", "greedw_p2p")


def run_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return those of a daemon's variables that a user's code inherits."""
    if KEEP_ALL.items() <= environment.items():
        return dict(environment)
    kept = {name: value for name, value in environment.items() if _describes_machine(name, value)}
    directories = environment.get(_SEARCH_PATH, "").split(os.pathsep)
    if libraries := list(filter(_has_packages, directories)):
        kept[_SEARCH_PATH] = os.pathsep.join(libraries)
    return kept


def daemon_variables(shell: Mapping[str, str]) -> dict[str, str]:
    """Return those of a shell's variables with which ``greedw up`` starts a daemon."""
    own = {name: value for name, value in shell.items() if _DAEMON_ONLY.fullmatch(name)}
    kept = run_variables(shell) | own
    kept.pop(_INVITATION, None)
    return kept


def _describes_machine(name: str, value: str) -> bool:
    if _PROXY.fullmatch(name):
        return True
    is_cache = _CACHE.fullmatch(name) and value.startswith((os.sep, "~"))
    is_listed = bool(is_cache or _MACHINE.fullmatch(name)) and name != _INVITATION
    return is_listed and not is_secret_variable(name, value)


def _has_packages(directory: str) -> bool:
    """Distinguish installed packages, as from an HPC module, from the source of a project."""
    with suppress(OSError):
        return any(entry.endswith(_INSTALLED) for entry in os.listdir(directory))
    return False
