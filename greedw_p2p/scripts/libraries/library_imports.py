"""Reports a script's imports of large libraries, so that workers import them at the same time."""

import sys
from collections.abc import Callable
from typing import Final

from greedw_p2p.scripts.script_code.origins import call_stack

LIBRARIES: Final = frozenset({
    "accelerate", "datasets", "diffusers", "lightning", "pandas", "peft", "pytorch_lightning",
    "scipy", "sentence_transformers", "sklearn", "timm", "torch", "torchaudio", "torchmetrics",
    "torchvision", "transformers", "trl",
})  # fmt: skip
"""Packages that are slow to import, and ignore the working directory and arguments meanwhile."""

MODULES_MAX: Final = 128
MODULE_CHARS_MAX: Final = 200


def is_library_module(name: str) -> bool:
    """Return whether a worker may import a module before it has the script."""
    return name.partition(".")[0] in LIBRARIES and not name.endswith("__main__")


class ImportWatcher:
    """An import finder that finds nothing, and reports the library modules that are requested."""

    def __init__(self, report: Callable[[tuple[str, ...]], None]) -> None:
        """``report`` gets all modules so far, in order, before the newest one is imported."""
        self._report = report
        self._modules: tuple[str, ...] = ("torch",)

    def start(self) -> None:
        """Report PyTorch, which every script needs, and watch for other libraries."""
        self._report(self._modules)
        sys.meta_path.insert(0, self)

    def stop(self) -> None:
        """Stop watching. Idempotent."""
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> None:
        """Report a module, unless the import of a reported one includes it."""
        del path, target
        has_room = len(self._modules) < MODULES_MAX and len(fullname) <= MODULE_CHARS_MAX
        is_new = is_library_module(fullname) and fullname not in self._modules
        if has_room and is_new and _is_outermost_import():
            self._modules += (fullname,)
            self._report(self._modules)


def _is_outermost_import() -> bool:
    """Return whether a module is being imported, and not only looked up, outside any library's."""
    is_import = False
    for frame in call_stack():
        function, module = frame.f_code.co_name, str(frame.f_globals.get("__name__"))
        is_import |= function == "_find_and_load"
        if function == "<module>" and is_library_module(module):
            return False
        if (module, function) == ("importlib.util", "find_spec") and not is_import:
            return False
    return is_import
