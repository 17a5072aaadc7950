"""Finds the Python code and the packages of a command without running or importing any of it."""

import ast
import os
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from itertools import filterfalse, pairwise
from pathlib import Path
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, Inventory, name_of
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES, is_library_path
from greedw_p2p.compute.shipping.imports import (
    PARSE_ERRORS,
    ImportedModule,
    files_of,
    imports_of,
    read_source,
)
from greedw_p2p.compute.shipping.interpreter import Interpreter, places_of
from greedw_p2p.limits import MIB

_SHELL_WORD: Final = re.compile(r"""[^\s"'=;&|<>(){}`\\]+""")
_SKIPPED: Final = re.compile(r"""(?m)(^|\s)#.*|(\$\w+|[})`])["']*/""")
"""A comment, or the computed start of a path, whose rest must not look like an absolute path."""

_DEVELOPMENT_EXTRA: Final = re.compile(r"all|dev|test|doc|quality|lint|typ|bench|example|serv")

_IMPORT_LINE: Final = re.compile(rb"(?m)^(?:lazy +)?(?:import|from) +(\w[\w.]*)")
_IMPLIED: Final = {"torch.utils.tensorboard": "tensorboard"}
"""The modules that import a package which their own distribution does not require."""


class CommandImports:
    """The code that a command in the working directory can reach."""

    def __init__(
        self,
        words: Sequence[str],
        search_path: Sequence[Path],
        interpreter: Interpreter | None = None,
        entry_points: Mapping[str, str] | None = None,
    ) -> None:
        """``entry_points`` are the commands that an installation of the project would add."""
        self._interpreter = interpreter or Interpreter.current()
        self._entry_points = entry_points or {}
        self.scripts: Final[list[Path]] = []
        """The Python files and shell scripts that are started."""

        self.console_scripts: Final[dict[str, bytes]] = {}
        self.words: Final[list[str]] = []
        """The words of the command and of its shell scripts."""

        self.files: Final[dict[str, str]] = {}
        """The module name of each file outside the libraries."""

        self.modules: Final[set[str]] = set()
        self.required: Final[set[str]] = set()
        """The installed top-level modules, and those that are imported unconditionally."""

        self.absent: Final[set[str]] = set()
        """The modules that are imported unconditionally, but that this machine lacks."""

        self.unfound: Final[set[str]] = set()
        """Like ``absent``, with the conditional imports."""

        self._search_path = [os.getcwd(), *map(str, search_path)]
        self._pending: list[tuple[bytes, Path, Path, bool]] = []
        self._add_words(words)
        while self._pending:
            self._add_source(*self._pending.pop(0))

    def _add_words(self, words: Sequence[str]) -> None:
        self.words.extend(words)
        here = Path.cwd()
        for before, word in pairwise(["", *words]):
            if before == "-m":
                self._pending.append((os.fsencode(f"import {word}.__main__"), here, here, True))
            elif before == "-c" and not os.path.isfile(word):
                self._pending.append((os.fsencode(word), here, here, True))
                self._add_words(_shell_words(word))
            else:
                with suppress(OSError, ValueError):
                    self._add_program(word, is_first=len(self.words) == len(words) and not before)

    def _add_program(self, word: str, *, is_first: bool) -> None:
        directories = [os.path.dirname(self._interpreter.python), *os.get_exec_path()]
        if is_first and word in self._entry_points and not os.path.isfile(word):
            self.console_scripts[word] = source = _console_script(self._entry_points[word])
            self._pending.append((source, Path.cwd(), Path.cwd(), True))
            return
        found = word if os.path.isfile(word) else shutil.which(word, path=":".join(directories))
        if found is None or (path := Path(os.path.abspath(found))) in self.scripts:
            return
        with path.open("rb") as file:
            source = file.read(MIB)
        is_python = re.match(rb"#!(/bin/sh\n'''exec')?.*python", source)
        is_shell = not is_python and (path.suffix == ".sh" or source.startswith(b"#!"))
        if str(path.parent) in directories and path.parent != Path.cwd():
            if is_python:
                self.console_scripts[path.name] = source
                self._pending.append((source, path, path.parent, is_first))
        elif is_shell:
            self.scripts.append(path)
            self._add_words(_shell_words(os.fsdecode(source)))
        elif is_python or path.suffix == ".py" or (is_first and b"\0" not in source):
            self._search_path.insert(len(self.scripts), str(path.parent))
            self.scripts.append(path)
            self._pending.append((source, path, path.parent, True))

    def _add_source(self, source: bytes, file: Path, root: Path, is_certain: bool) -> None:  # noqa: FBT001
        try:
            tree = ast.parse(source)
        except PARSE_ERRORS:  # the command's Python may be newer than this one
            names = (ast.alias(name.decode()) for name in _IMPORT_LINE.findall(source))
            tree, is_certain = ast.Module([ast.Import(list(names))], []), False
        plain: list[ast.stmt] = [s for s in tree.body if isinstance(s, ast.Import | ast.ImportFrom)]
        certain = set(imports_of(ast.Module(plain if is_certain else [], [])))
        for imported in dict.fromkeys(imports_of(tree)):
            if implied := _IMPLIED.get(".".join(imported.parts[:3])):
                line = f"import {implied}".encode()
                self._pending.append((line, file, root, imported in certain))
            for base in [root] if imported.level else self._roots(imported, imported in certain):
                with suppress(OSError, IndexError, ProgramError, *PARSE_ERRORS):
                    for path in files_of(imported, file, base):
                        if str(path) not in self.files:
                            name = ".".join(path.relative_to(base).with_suffix("").parts)
                            self.files[str(path)] = name.removesuffix(".__init__")
                            self._pending.append(
                                (read_source(path), path, base, imported in certain)
                            )

    def _roots(self, imported: ImportedModule, is_certain: bool) -> Iterator[Path]:  # noqa: FBT001
        """Yield the directories that hold a module of the user, or record an installed one."""
        top = imported.parts[0]
        if top in sys.stdlib_module_names or top in GREEDW_MODULES or top in {"", "__main__"}:
            return
        interpreter, spec = self._interpreter, PathFinder.find_spec(top, self._search_path)
        places = places_of(spec)
        if spec is None or spec.origin is None:  # a plain directory does not hide a package
            places = interpreter.locate(top) or places
        if not places:
            self.unfound.add(top)
            self.absent.update([top] * is_certain)
        for place in filterfalse(interpreter.is_standard, places):
            is_library = interpreter.is_library(place)
            if not is_library:
                yield Path(place).parent
            if is_library or os.path.dirname(place) not in self._search_path:
                self.modules.add(top)
                self.required.update([top] * is_certain)


def own_search_path(variables: Mapping[str, str] = os.environ) -> list[Path]:
    """Return the entries of ``PYTHONPATH`` that are not libraries."""
    entries = filter(None, variables.get("PYTHONPATH", "").split(os.pathsep))
    return [Path(os.path.abspath(one)) for one in entries if not is_library_path(f"{one}/")]


def _console_script(entry_point: str) -> bytes:
    module, _, function = (one.strip() for one in entry_point.partition("[")[0].partition(":"))
    name = function.partition(".")[0]
    return f"from {module} import {name}\nraise SystemExit({function}())\n".encode()


def _shell_words(text: str) -> list[str]:
    return _SHELL_WORD.findall(_SKIPPED.sub(" ", text))


def optional_modules(modules: Iterable[str]) -> set[str]:
    """Return the installed modules that the extras of some modules' distributions offer."""
    inventory = Inventory()
    providers = inventory.providers
    used = {name for module in modules for name in providers.get(module, ())}
    offered = {
        name_of(requirement)
        for name in inventory.closure(used) - inventory.closure({GREEDW, *PYTORCH})
        for extra in inventory.extras_of(name)
        if not _DEVELOPMENT_EXTRA.search(extra)
        for requirement in inventory.requirements_of(name, extra)
    }
    return {module for module, names in providers.items() if offered.intersection(names)}
