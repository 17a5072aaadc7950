"""Finds out whether a script that runs as one process is written for torchrun.

Such a script often creates its process group only if torchrun's variables are set. A plain loop may
read them too, for its log, so a read counts only together with the script's imports. An installed
package counts as a part of the script if the loop runs inside it.
"""

import os
import sys
import traceback
from collections.abc import Callable, Container, Iterator
from enum import Enum, auto
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.scripts.script_code.origins import call_stack
from greedw_p2p.scripts.script_code.own_code import is_own_module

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
    """Records which modules read torchrun's variables."""

    def __init__(self) -> None:
        self._readers: Final = set[str]()
        self._testers: Final = set[str]()
        """The readers that can distinguish rank 0 from a single process."""

        read = type(os.environ).__getitem__

        def read_watched(environment: Any, key: Any) -> object:  # noqa: ANN401
            if isinstance(key, str) and key in _VARIABLES:
                self._record(key)
            return read(environment, key)

        self.patch: Final = patches.replace(type(os.environ), "__getitem__", read_watched)

    def support(self, packages: Container[str]) -> RankSupport:
        """Return the evidence in the script and in some packages. PyTorch must be imported."""

        def is_relevant(module: str) -> bool:
            return module.partition(".")[0] in packages or is_own_module(module)

        has_read = any(map(is_relevant, tuple(self._readers)))
        tests_launcher = any(map(is_relevant, tuple(self._testers)))
        import torch  # noqa: PLC0415 - the script has imported it

        if not torch.distributed.is_available():
            return RankSupport.NONE
        if torch.distributed.is_initialized():
            return RankSupport.EVIDENT if has_read else RankSupport.OWN_RANKS
        imported = set(map(id, _globals_of(is_relevant)))
        entries = torch.nn.parallel.DistributedDataParallel, torch.distributed.init_process_group
        has_entry = not imported.isdisjoint(map(id, entries))
        has_module = id(torch.distributed) in imported
        if (has_entry and has_read) or (has_module and tests_launcher):
            return RankSupport.EVIDENT
        if has_entry or has_module or tests_launcher:
            return RankSupport.POSSIBLE
        return RankSupport.NONE

    def _record(self, name: str) -> None:
        default: object = None
        for frame in call_stack():
            module = frame.f_globals.get("__name__")
            if module in _MAPPING_MODULES:
                if frame.f_code.co_name == "get":
                    default = frame.f_locals.get("default")
                continue
            self._readers.add(str(module))
            if name == "WORLD_SIZE" or str(default) != "0":
                self._testers.add(str(module))
            return


def is_missing_launcher(error: BaseException) -> bool:
    """Return whether a script has failed because torchrun's variables are not set."""
    frames = traceback.walk_tb(error.__traceback__)
    modules = [frame.f_globals.get("__name__") for frame, _ in frames]
    if isinstance(error, KeyError):
        return modules[-1:] == ["os"] and error.args[0] in _VARIABLES
    is_of_rendezvous = modules[-1:] == ["torch.distributed.rendezvous"]
    return is_of_rendezvous and "environment variable" in str(error)


def _globals_of(is_relevant: Callable[[str], bool]) -> Iterator[object]:
    for name, module in tuple(sys.modules.items()):
        if is_relevant(name):
            yield from tuple(attributes_of(module).values())
