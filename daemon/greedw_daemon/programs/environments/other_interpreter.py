"""Describes a Python environment from outside. It needs no greedw, and may have an older Python."""

import json
import subprocess
import sys
from functools import cached_property
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from greedw_p2p.compute.shipping.interpreter import Interpreter, places_of
from greedw_p2p.errors import DataSetError

_PREAMBLE: Final = "import sys; sys.path[:] = filter(None, sys.path); import json\n"
"""The working directory may have a module with the name of a standard one."""

_DESCRIBE: Final = """\
import os, site, sysconfig
sites = getattr(site, "getsitepackages", list)() + [site.USER_SITE]
value = ["%d.%d.%d" % sys.version_info[:3], sys.prefix, sysconfig.get_path("stdlib"), sys.path,
         [one for one in sys.path if one in sites]]
"""
_LOCATE: Final = """\
import importlib.util
spec = importlib.util.find_spec(sys.argv[1])
value = list(spec.submodule_search_locations or [spec.origin or ""]) if spec else []
"""
_PRINT: Final = "print('\\n' + json.dumps(value))"
_TIMEOUT_S: Final = 60.0

_T = TypeVar("_T")


def interpreter_at(python: str) -> Interpreter:
    """Ask an interpreter for its description; raises DataSetError."""
    if python == sys.executable:
        return Interpreter.current()
    description = _ask(python, _DESCRIBE, tuple[str, str, str, list[str], list[str]])
    return _OtherInterpreter(python, *description)


class _OtherInterpreter(Interpreter):
    def _locate(self, module: str) -> list[str]:
        spec = PathFinder.find_spec(module, self.path)
        if spec is None and self._may_have(module):
            return _ask(self.python, _LOCATE, list[str], module)
        return places_of(spec)

    def _may_have(self, module: str) -> bool:
        """Return whether only the interpreter itself could find a module, with its import hooks."""
        extensions = (Path(one).glob(f"{module}.*.so") for one in self.path)
        return self._has_editable_packages or any(map(any, extensions))

    @cached_property
    def _has_editable_packages(self) -> bool:
        return bool(self.inventory.editable_sources())


def _ask(python: str, code: str, kind: type[_T], *arguments: str) -> _T:
    try:
        done = subprocess.run(  # noqa: S603 - an interpreter of this machine's user
            [python, "-c", _PREAMBLE + code + _PRINT, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise DataSetError(f"{python} cannot be run: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise DataSetError(f"{python} has not started within {_TIMEOUT_S:.0f} s") from error
    try:
        # The standard decoder accepts the surrogates of paths that are not valid UTF-8.
        return msgspec.convert(json.loads(done.stdout.rstrip().rpartition(b"\n")[2]), kind)
    except ValueError as error:
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise DataSetError(f"{python} cannot be run: {reason or 'it is not Python'}") from error
