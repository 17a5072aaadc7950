"""Decides which paths a host may change. Only the origin's own records count.

A host may change the project, and the other paths that were sent or named. There, it may not change
code that the user runs:

1. repositories, environments, and the hidden entries at the top that configure a tool;
2. source that no run has created;
3. a new file that Python or a build tool would run in the place of the user's own.
"""

import os
import re
import sys
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from typing import Final

from greedw_daemon.whole_runs.origin.command_source import CommandSource
from greedw_daemon.whole_runs.origin.delivery_records import CreatedPaths
from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.path_lists import RESULTS_DIRECTORY
from greedw_daemon.whole_runs.result_kinds import is_source
from greedw_p2p.compute.shipping.exclusions import is_environment
from greedw_p2p.compute.shipping.file_access import REPOSITORIES
from greedw_p2p.compute.shipping.file_layout import is_within

_RESERVED: Final = frozenset({RESULTS_DIRECTORY, "__pycache__", ".envrc", *REPOSITORIES})
_HIDDEN_SETTINGS: Final = re.compile(r"\.(git.*|greedw.*|v?env.*|.*rc|.*profile|ssh|vscode|idea)")
_HIDDEN_OUTPUT: Final = re.compile(
    r"cache|te?mp|lock|log|checkpoint|done|complete|coverage|hypothesis|benchmarks|data|output"
    r"|result|hydra|neptune|aim|comet|wandb|metaflow|snakemake|lr_find|scale_batch|pl_auto|nfs"
)
_RUN_BY_TOOLS: Final = re.compile(
    r"(conftest|setup|noxfile|(site|user)customize)\.py|(GNU)?makefile|dockerfile|pyproject\.toml"
    r"|setup\.cfg|requirements.*\.txt",
    re.IGNORECASE,
)
_MODULE: Final = re.compile(r"([A-Za-z_]\w*)\.(pyc?|(.+\.)?so)")


class ProtectedPaths:
    """The rules for one attempt's results. Its methods block."""

    def __init__(
        self, fetched: FetchedResults, source: CommandSource, created: CreatedPaths
    ) -> None:
        self._fetched = fetched
        self._source = source
        self._created = created
        self._tops = {fetched.working, *fetched.places}
        self._is_closed_directory = cache(self._closes_contents)
        self._has_own_modules = cache(self._finds_own_modules)

    def has(self, name: str) -> bool:
        """Return whether a path in one of the run's places must stay as it is."""
        parent, base = os.path.split(name)
        if self._is_closed_directory(parent) or self._is_closed(name):
            return True
        if os.path.lexists(name):
            return is_source(name) and not self._created.has(name)
        if base.startswith("__init__."):
            parent, package = os.path.split(parent)
            return self._has_own_modules(parent) and self._hides_module(parent, package)
        module = _MODULE.fullmatch(base)
        if not (module or _RUN_BY_TOOLS.fullmatch(base)) or not self._has_own_modules(parent):
            return False
        is_run = _RUN_BY_TOOLS.fullmatch(base) or (module and self._hides_module(parent, module[1]))
        return bool(is_run) and not self._source.mentions(base)

    def _hides_module(self, directory: str, module: str) -> bool:
        if module in sys.stdlib_module_names or os.path.exists(f"{directory}/{module}.py"):
            return True
        with suppress(ImportError, ValueError):
            # A directory without __init__.py is found too, if it is in the working directory.
            if module.isidentifier() and (found := find_spec(module)) and found.origin:
                return True
        return self._source.imports(module)

    def _finds_own_modules(self, directory: str) -> bool:
        if directory in {self._fetched.project, self._fetched.working}:
            return True
        with suppress(OSError):
            modules = (f"{directory}/{one}" for one in os.listdir(directory) if one.endswith(".py"))
            return not all(map(self._created.has, modules))
        return False

    def _closes_contents(self, path: str) -> bool:
        if not self._fetched.has_place_for(path):
            return False
        return self._is_closed_directory(os.path.dirname(path)) or self._is_closed(path)

    def _is_closed(self, path: str) -> bool:
        parent, base = os.path.split(path)
        is_setting = base.startswith(".") and parent in self._tops and not self._is_output(base)
        is_reserved = base.lower() in _RESERVED or (os.path.isdir(path) and is_environment(path))
        return (is_setting or is_reserved) and not is_within(self._fetched.working, path)

    def _is_output(self, hidden: str) -> bool:
        if _HIDDEN_SETTINGS.fullmatch(hidden.lower()):
            return False
        return bool(_HIDDEN_OUTPUT.search(hidden)) or self._source.mentions(hidden)
