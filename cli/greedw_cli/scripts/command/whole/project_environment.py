"""The Python environment and the declaration from which a whole run gets its packages.

``docs/whole-runs.md`` has the precedence.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

from packaging.specifiers import InvalidSpecifier, SpecifierSet

from greedw_cli.scripts.command.whole.uv_project import LOCK_FILE, UvRun, with_lock
from greedw_daemon.programs.environments.interpreters import is_own_interpreter
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.declared_requirements import (
    PROJECT_FILE,
    Declaration,
    nearest_file,
    parse_entries,
    read_declaration,
    read_inline_metadata,
    read_project,
    read_requirements_file,
    read_text,
    workspace_root,
)
from greedw_p2p.compute.shipping.distributions import GREEDW, name_of
from greedw_p2p.compute.shipping.interpreter import Interpreter
from greedw_p2p.limits import SETTINGS_BYTES_MAX

PYTHON_VERSION_FILE: Final = ".python-version"

_DIRECTORIES: Final = (".venv", "venv", "env", ".env", ".conda", ".pixi/envs/default")
_TOOL_MARKERS: Final = ("uv-receipt.toml", "pipx_metadata.json")
_INSTALLERS: Final = frozenset({"pip", "setuptools", "wheel"})
_VERSIONED_PYTHON: Final = re.compile(r"python3\.\d+")
_RELEASE: Final = re.compile(r"(?m)^[ \t]*(?:c?python[-@]?)?(3\.\d{1,3})")
_MINORS: Final = range(7, 20)


@dataclass(frozen=True, slots=True)
class Candidates:
    """The interpreters that may have a command's packages.

    Attributes:
        chosen: those that the user has activated, named or created for the project.
        others: those to consider if no chosen one has the command's imports.
    """

    chosen: tuple[str, ...]
    others: tuple[str, ...] = ()

    @property
    def all(self) -> tuple[str, ...]:
        """All interpreters, the most probable first."""
        return tuple(dict.fromkeys((*self.chosen, *self.others)))


def find_candidates(
    words: Sequence[str], setting: str, project: Path, uv: UvRun | None
) -> Candidates:
    """Return the candidates for a command, given the interpreter for programs."""
    if named := _named_interpreter(words[0] if words else ""):
        return Candidates((named,))
    if uv is not None:
        return Candidates(tuple(_in_project(project, _DIRECTORIES[:1]))[:1], (sys.executable,))
    if setting != sys.executable:
        return Candidates((setting,))
    active, base = _active("VIRTUAL_ENV", "CONDA_PREFIX")[:1], ()
    if (
        active
        and not os.environ.get("VIRTUAL_ENV")
        and os.environ.get("CONDA_DEFAULT_ENV") == "base"
    ):
        active, base = (), active  # conda activates it in every shell
    on_path = shutil.which("python") or shutil.which("python3") or sys.executable
    others = sys.executable, *base, _own_if_equal(os.path.abspath(on_path))
    own = tuple(_in_project(project, _DIRECTORIES))
    if own and active == (sys.executable,) and _is_tool(Interpreter.current()):
        active = ()
    return Candidates((*active, *own), others)


class ProjectEnvironment:
    """An environment of the user, with the project's declaration for its Python."""

    def __init__(
        self, interpreter: Interpreter, main: Path, uv: UvRun | None, *, is_chosen: bool
    ) -> None:
        """``is_chosen`` means that ``python`` would run the project in it, as in ``Candidates``."""
        self.is_chosen: Final = is_chosen
        self.interpreter: Final = interpreter
        self.inventory: Final = interpreter.inventory
        self.main: Final = main
        self.uv: Final = uv
        self.warnings: Final[list[str]] = []

    @cached_property
    def greedws_packages(self) -> set[str]:
        """The distributions whose versions greedw's installation has chosen."""
        if self.is_tool:
            return set(self.inventory.versions)
        return set() if self.is_chosen else self.inventory.closure({GREEDW})

    @cached_property
    def is_tool(self) -> bool:
        """Whether the environment exists for greedw, so that it says nothing about the project."""
        return _is_tool(self.interpreter)

    @cached_property
    def python(self) -> str:
        """The specifier of the versions of Python that the run may get."""
        if self.uv is not None and self.uv.python:
            return _specifier_of(self.uv.python)
        declared = read_declaration(self.main)
        try:
            required = SpecifierSet(declared.python)
        except InvalidSpecifier:
            self.warnings.append(f"requires-python is invalid, and is ignored: {declared.python}")
            required = SpecifierSet()
        is_replaced = self.uv is not None and (
            declared.is_inline or self.interpreter.version not in required
        )
        if not self.is_tool and not is_replaced and (self.uv is None or not self._is_own):
            return _specifier_of(self.interpreter.release)
        return ("" if declared.is_inline else self._pinned_python) or str(required)

    @cached_property
    def _pinned_python(self) -> str:
        file = nearest_file(self.main, PYTHON_VERSION_FILE)
        named = _RELEASE.search(read_text(file, SETTINGS_BYTES_MAX)) if file else None
        return _specifier_of(named[1]) if named else ""

    def contradicts_project(self) -> bool:
        """Return whether the environment has another Python or other versions than are declared."""
        unmet = self.inventory.unsatisfied(self.declaration.requirements)
        has_other_python = self.interpreter.version not in SpecifierSet(self._pinned_python)
        return has_other_python or any(name_of(one) in self.inventory.versions for one in unmet)

    @cached_property
    def marker_version(self) -> str:
        """The version of Python for which the declaration is read."""
        own, admitted = self.interpreter.version, SpecifierSet(self.python)
        minors = sorted(_MINORS, key=lambda minor: abs(minor - int(own.split(".")[1])))
        return next(iter(admitted.filter([own, *(f"3.{minor}.99" for minor in minors)])), own)

    @cached_property
    def declaration(self) -> Declaration:
        """The declaration, with the versions of ``uv.lock``; raises ProgramError."""
        python, uv = self.marker_version, self.uv
        declared = read_inline_metadata(self.main, python)
        if not declared.is_inline:
            declared = self._project_declaration()
        added = [] if uv is None else uv.values_of("-w", "--with")
        entries = (one for text in added for one in re.split(r",(?=\s*[^\W\d][^]]*$)", text))
        return parse_entries("--with", entries, python).before(declared)

    @property
    def _is_own(self) -> bool:
        return self.interpreter.python == sys.executable

    def _project_declaration(self) -> Declaration:
        python, uv = self.marker_version, self.uv
        project = read_project(self.main, python, [] if uv is None else uv.values_of("--extra"))
        listed = read_requirements_file(self.main, python)
        file, has_lock = nearest_file(self.main, PROJECT_FILE), nearest_file(self.main, LOCK_FILE)
        attempts = [["--frozen"]] if has_lock else []
        if uv is not None and uv.may_lock and project.name:
            attempts.insert(0, [])
        directory, selections = file.parent if file else Path.cwd(), uv.selections if uv else []
        for options in attempts:
            try:
                locked = with_lock(project, directory, python, [*options, *selections])
            except ProgramError as error:
                if uv is not None and options:
                    raise
                self.warnings.append(f"the run may not get the locked versions: {error}")
            else:
                return locked if uv is not None else locked.before(listed)
        return project if uv is not None and project.name else listed.before(project)


def _is_tool(interpreter: Interpreter) -> bool:
    inventory = interpreter.inventory
    if GREEDW not in inventory.versions:
        return False
    has_marker = any((interpreter.prefix / name).exists() for name in _TOOL_MARKERS)
    return has_marker or not inventory.versions.keys() - inventory.closure({GREEDW, *_INSTALLERS})


def _named_interpreter(program: str) -> str:
    """Return the interpreter that a command's first word names, or that of its environment."""
    if _VERSIONED_PYTHON.fullmatch(program):
        return _own_if_equal(os.path.abspath(found)) if (found := shutil.which(program)) else ""
    path = Path(os.path.abspath(program))
    if os.sep not in program or not path.is_file():
        return ""
    if re.fullmatch(r"python[.\d]*", path.name):
        return _own_if_equal(str(path))
    is_installed = any((path.parent.parent / one).exists() for one in ("pyvenv.cfg", "conda-meta"))
    return _python_in(path.parent.parent) if is_installed else ""


def _active(*variables: str) -> tuple[str, ...]:
    found: list[str] = []
    for prefix in filter(None, map(os.environ.get, variables)):
        python = _python_in(Path(prefix))
        # A user who calls another environment's greedw instead of this one's means that one.
        if python == sys.executable or (python and not Path(prefix, "bin", "greedw").exists()):
            found.append(python)
    return tuple(found)


def _in_project(project: Path, names: Sequence[str]) -> Iterator[str]:
    top = workspace_root() or project
    for directory in (Path.cwd(), *Path.cwd().parents):
        if directory.is_relative_to(top):
            yield from filter(None, (_python_in(directory / name) for name in names))


def _python_in(prefix: Path) -> str:
    if prefix.name == ".venv" and prefix.is_file():  # pipenv writes its environment's path there
        prefix = prefix.parent / read_text(prefix, SETTINGS_BYTES_MAX).strip()
    python = os.path.abspath(prefix / "bin" / "python")
    return _own_if_equal(python) if os.path.isfile(python) else ""


def _own_if_equal(python: str) -> str:
    return sys.executable if is_own_interpreter(python) else python


def _specifier_of(version: str) -> str:
    return f"=={version}.*" if version.count(".") == 1 else f"=={version}"
