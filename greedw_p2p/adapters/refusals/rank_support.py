"""Finds out whether a script that runs as one process is written for torchrun.

Such a script often creates its process group only if torchrun's variables are set. A plain loop may
read them too, for its log, so a read counts only together with the script's imports.
"""

import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any, Final, cast

from greedw_p2p.adapters.context.own_code import is_own_module
from greedw_p2p.programs.type_guards import attributes_of

_VARIABLES: Final = ("RANK", "LOCAL_RANK", "WORLD_SIZE")
_MAPPING_MODULES: Final = frozenset({__name__, "os", "collections.abc", "_collections_abc"})


class RankSupport(Enum):
    """The evidence that a script would exchange gradients as a rank."""

    NONE = auto()
    POSSIBLE = auto()
    EVIDENT = auto()
    OWN_RANKS = auto()
    """The script has a process group, but chooses the rank and the world size itself."""


class RankVariableWatch:
    """Records how the script's own code reads torchrun's variables."""

    def __init__(self) -> None:
        self._has_read = self._tests_launcher = False
        self._mapping = cast("Any", type(os.environ))
        read = self._read = self._mapping.__getitem__

        def read_watched(environment: object, key: object) -> object:
            if isinstance(key, str) and key in _VARIABLES:
                self._record(key)
            return read(environment, key)

        self._mapping.__getitem__ = read_watched

    def stop(self) -> None:
        """Remove the hook."""
        self._mapping.__getitem__ = self._read

    def support(self) -> RankSupport:
        """Return the evidence so far. The script must have imported PyTorch."""
        torch = sys.modules["torch"]
        if not torch.distributed.is_available():
            return RankSupport.NONE
        if torch.distributed.is_initialized():
            return RankSupport.EVIDENT if self._has_read else RankSupport.OWN_RANKS
        imported = set(map(id, _own_globals()))
        entries = torch.nn.parallel.DistributedDataParallel, torch.distributed.init_process_group
        has_entry = not imported.isdisjoint(map(id, entries))
        has_module = id(torch.distributed) in imported
        if (has_entry and self._has_read) or (has_module and self._tests_launcher):
            return RankSupport.EVIDENT
        if has_entry or has_module or self._tests_launcher:
            return RankSupport.POSSIBLE
        return RankSupport.NONE

    def _record(self, name: str) -> None:
        default: object = None
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            module = frame.f_globals.get("__name__")
            if module in _MAPPING_MODULES:
                if frame.f_code.co_name == "get":
                    default = frame.f_locals.get("default")
                continue
            if is_own_module(module):
                self._has_read = True
                # With a default of 0, the script cannot distinguish rank 0 from a single process.
                self._tests_launcher |= name == "WORLD_SIZE" or str(default) != "0"
            return


def is_missing_launcher(error: BaseException) -> bool:
    """Return whether a script has failed because torchrun's variables are not set."""
    frames = traceback.walk_tb(error.__traceback__)
    modules = [frame.f_globals.get("__name__") for frame, _ in frames]
    if isinstance(error, KeyError):
        return modules[-1:] == ["os"] and error.args[0] in _VARIABLES
    is_of_rendezvous = modules[-1:] == ["torch.distributed.rendezvous"]
    return is_of_rendezvous and "environment variable" in str(error)


def _own_globals() -> Iterator[object]:
    for name, module in tuple(sys.modules.items()):
        if is_own_module(name):
            yield from tuple(attributes_of(module).values())
