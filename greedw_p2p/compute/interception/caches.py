"""Decides which directories are caches. A directory that contains a project is never one.

Users also keep results below ``~/.cache`` or ``HF_HOME``, which may name a whole disk. Only the
directories that a library manages are therefore assumed to hold nothing else.
"""

import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import Final, NamedTuple

HUB_TOKEN_PATH: Final = "HF_TOKEN_PATH"  # noqa: S105 - a variable's name

_MANAGED_VARIABLES: Final = {
    "HF_MODULES_CACHE": "modules",
    "TORCH_EXTENSIONS_DIR": "extensions",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "TRITON_CACHE_DIR": "triton",
}
"""Compilers and imports read these caches without interception, so they need the real files. Only
a directory with this word in its name counts as the library's own, unlike ``/tmp``, for example."""

_GENERAL_VARIABLES: Final = (
    "CUDA_CACHE_PATH", "CUPY_CACHE_DIR", "HF_DATASETS_CACHE", "HF_HOME", "HF_HUB_CACHE",
    "HF_XET_CACHE", "HUGGINGFACE_HUB_CACHE", "KERAS_HOME", "MODELSCOPE_CACHE", "MPLCONFIGDIR",
    "NLTK_DATA", "NUMBA_CACHE_DIR", "PYTHONPYCACHEPREFIX", "SENTENCE_TRANSFORMERS_HOME",
    "TORCH_HOME", "TRANSFORMERS_CACHE", "XDG_CACHE_HOME",
)  # fmt: skip
_MANAGED_IN_HOME: Final = ("~/.cupy", "~/.nv", "~/.triton")
_GENERAL_IN_HOME: Final = ("~/.keras", "~/nltk_data")
_MANAGED_ENTRIES: Final = {
    "HF_HOME": ("hub", "modules", "xet"),
    "TORCH_HOME": ("hub",),
    "XDG_CACHE_HOME": (
        "flashinfer", "huggingface/hub", "huggingface/modules", "huggingface/xet", "torch/hub",
        "torch_extensions",
    ),
}  # fmt: skip


class CacheDirectories(NamedTuple):
    """The caches of this process, as paths without links. They need not exist."""

    named: list[str]
    """The caches that a variable or a convention names."""

    managed: list[str]
    """The directories that hold only a library's own files. Most are in or among ``named``."""

    def may_hold_results(self, path: str) -> bool:
        """Return whether a path is an entry of a cache, apart from the libraries' directories."""
        if any(_contains(path, one) for one in (*self.named, *self.managed)):
            return False
        is_managed = any(_contains(one, path) for one in self.managed)
        return not is_managed and any(_contains(one, path) for one in self.named)

    def roots(self) -> list[str]:
        """Return the named caches, and the managed directories outside them."""
        outside = [
            path for path in self.managed if not any(_contains(one, path) for one in self.named)
        ]
        return [*self.named, *outside]


def cache_directories(projects: Iterable[str]) -> CacheDirectories:
    """Return the directories in which libraries keep downloads and compiled code."""
    own = list(map(_real, projects))
    dedicated = (
        name
        for name, word in _MANAGED_VARIABLES.items()
        if word in PurePath(os.environ.get(name, "")).name
    )
    managed = _configured(dedicated, _MANAGED_IN_HOME)
    variables = *_GENERAL_VARIABLES, *_MANAGED_VARIABLES
    named = [_real("~/.cache"), *_configured(variables, _GENERAL_IN_HOME + _MANAGED_IN_HOME)]
    managed.extend(_managed_entries(own))

    def without_projects(paths: list[str]) -> list[str]:
        return [path for path in paths if not any(_contains(path, one) for one in own)]

    return CacheDirectories(without_projects(named), without_projects(managed))


def private_hub_login(variables: Mapping[str, str], directory: str) -> dict[str, str]:
    """Return the variable that keeps a login to Hugging Face in a directory; raises OSError.

    ``huggingface_hub.login`` would save its token in the cache, over that of the machine's owner.
    The directory gets a copy of that one.
    """
    cache = variables.get("XDG_CACHE_HOME") or "~/.cache"
    hub = variables.get("HF_HOME") or f"{cache}/huggingface"
    own, private = variables.get(HUB_TOKEN_PATH) or f"{hub}/token", hub_token_in(directory)
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        shutil.copyfile(os.path.expanduser(own), private)
    return {HUB_TOKEN_PATH: private}


def hub_token_in(directory: str) -> str:
    """Return the token's path for ``private_hub_login``."""
    return f"{directory}/token"


def _configured(variables: Iterable[str], defaults: Iterable[str]) -> list[str]:
    values = filter(None, map(os.environ.get, variables))
    return [*map(_real, values), *filter(os.path.isdir, map(_real, defaults))]


def _managed_entries(projects: list[str]) -> Iterator[str]:
    parents = [(os.environ.get(name), entries) for name, entries in _MANAGED_ENTRIES.items()]
    parents.append(("~/.cache", _MANAGED_ENTRIES["XDG_CACHE_HOME"]))
    for parent, entries in parents:
        if parent and _real(parent) not in projects:  # a project can have its own ``modules``
            yield from (_real(os.path.join(parent, entry)) for entry in entries)


def _real(path: str) -> str:
    return os.path.realpath(os.path.expanduser(path))


def _contains(directory: str, path: str) -> bool:
    return PurePath(path).is_relative_to(directory)
