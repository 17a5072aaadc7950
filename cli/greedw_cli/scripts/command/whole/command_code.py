"""Finds the code and the packages of a whole run's command, without running any of it."""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from greedw_cli.scripts.command.whole.command_packages import CommandPackages
from greedw_cli.scripts.command.whole.project_environment import Candidates, ProjectEnvironment
from greedw_cli.scripts.command.whole.uv_project import UvRun
from greedw_daemon.programs.environments.other_interpreter import interpreter_at
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.command_imports import CommandImports, own_search_path
from greedw_p2p.compute.shipping.declared_requirements import (
    PROJECT_FILE,
    Declaration,
    nearest_file,
    read_project,
)
from greedw_p2p.compute.shipping.distributions import GREEDW
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.local_packages import (
    find_local_packages,
    metadata_files,
    metadata_of,
)
from greedw_p2p.compute.shipping.own_modules import find_own_modules
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.record import pack, unpack


@dataclass(frozen=True, slots=True)
class CommandCode:
    """The findings, with absolute paths.

    Attributes:
        interpreter: that of the environment from which the packages are listed.
        words: those of the command and of its shell scripts.
        scripts: the Python files and shell scripts that are started.
        imported: the user's modules that they import.
        module_paths: the files and packages to send because no index has them.
        metadata: the files that describe those of them that are installed.
        needs_uv: whether the project has packages that only ``uv run`` itself can install.
        origin: the packages' sources; empty if greedw's environment is the only one.
    """

    interpreter: str
    words: Sequence[str]
    scripts: Sequence[Path]
    imported: Sequence[str]
    module_paths: Sequence[Path] = ()
    search_path: Sequence[Path] = ()
    console_scripts: Mapping[str, bytes] = field(default_factory=dict[str, bytes])
    metadata: Mapping[str, bytes] = field(default_factory=dict[str, bytes])
    packages: PackageList = field(default_factory=PackageList)
    needs_uv: bool = False
    origin: str = ""
    notes: Sequence[str] = ()


class _Search:
    """A command's imports in one environment."""

    def __init__(
        self,
        words: Sequence[str],
        python: str,
        search_path: Sequence[Path],
        uv: UvRun | None,
        candidates: Candidates,
    ) -> None:
        interpreter = interpreter_at(python)
        self.search_path = list(search_path)
        scripts = read_project(Path("__main__.py"), "").scripts
        self.code = CommandImports(words, search_path, interpreter, scripts)
        main = next((one for one in self.code.scripts if one.suffix == ".py"), Path("__main__.py"))
        self.environment = ProjectEnvironment(
            interpreter, main, uv, is_chosen=python in candidates.chosen
        )
        sources = _source_roots(main, self.environment.declaration.directories)
        if roots := [one for one in sources if _has_any(one, self.code.unfound)]:
            self.search_path += roots
            self.code = CommandImports(words, self.search_path, interpreter, scripts)

    def count_missing(self) -> int:
        """Count the imports that the environment lacks, or has only because greedw needs them."""
        environment = self.environment
        is_only_greedws = environment.is_tool and not environment.is_chosen
        own = environment.inventory.closure({GREEDW}) if is_only_greedws else set[str]()
        providers = (environment.inventory.providers.get(one, ()) for one in self.code.required)
        return len(self.code.absent) + sum(bool(own.intersection(one)) for one in providers)


def find_code(
    words: Sequence[str], candidates: Candidates, variables: Mapping[str, str], uv: UvRun | None
) -> CommandCode:
    """Search a command in the working directory; raises GreedwError."""
    search = _best_search(words, candidates, own_search_path(variables), uv)
    code, environment, search_path = search.code, search.environment, search.search_path
    inventory, declaration = environment.inventory, environment.declaration
    known = [Path.cwd(), *(script.parent for script in code.scripts), *search_path]
    found = ((name, file) for file, name in code.files.items())
    own = find_own_modules(found, known, FileAccesses(), inventory)
    providers = {name for module in code.modules for name in inventory.providers.get(module, ())}
    used = inventory.closure(providers | declaration.unindexed | {m.distribution for m in own})
    used |= inventory.required_by(declaration.requirements)
    modules = [module for module, names in inventory.providers.items() if used.intersection(names)]
    local = list(find_local_packages(inventory, modules)) if modules else []
    search_path += (m.path.parent for m in own if m.distribution or m.path.parent not in known)
    search_path += (package.directory for package in local)
    paths = [module.path for module in own]
    paths += (package.directory / name for package in local for name in package.sizes)
    sent = {*(one.distribution for one in own), *(one.distribution for one in local)} - {""}
    sent_modules = {module.name for module in own}.union(*(one.modules for one in local))
    packages = CommandPackages(code, environment, declaration, sent_modules, sent)
    metadata = metadata_files(inventory, sent)
    if declaration.name and declaration.version and declaration.name not in sent:
        metadata |= metadata_of(declaration.name, declaration.version)
    listed = packages.listed()
    try:
        unpack(pack(listed), PackageList)
    except MalformedMessageError as error:  # the host could only refuse it
        raise ProgramError(f"a package of the project has an invalid name: {error}") from error
    is_complete = not (listed.local or any(one.is_local for one in listed.imported))
    return CommandCode(
        environment.interpreter.python,
        code.words,
        code.scripts,
        list(code.files),
        paths,
        list(dict.fromkeys(search_path)),
        code.console_scripts,
        metadata,
        listed,
        needs_uv=uv is not None and (not is_complete or bool(packages.lacking_unindexed())),
        origin=_origin(environment, declaration),
        notes=[*environment.warnings, *filter(None, [declaration.problem]), *packages.notes()],
    )


def find_uv_code(words: Sequence[str], variables: Mapping[str, str]) -> CommandCode:
    """Search a command whose packages uv installs by itself, as on the user's machine."""
    search_path = own_search_path(variables)
    code = CommandImports(words[1:], search_path)
    files = list(code.files)
    return CommandCode(sys.executable, code.words, code.scripts, files, (), search_path)


def _best_search(
    words: Sequence[str], candidates: Candidates, search_path: Sequence[Path], uv: UvRun | None
) -> _Search:
    """Return the search in the first environment that lacks the fewest imports."""
    first, *others = candidates.all
    best = _Search(words, first, search_path, uv, candidates)
    if uv is not None or (candidates.chosen and best.environment.declaration.sources):
        return best
    for python in others:
        if not best.count_missing():
            break
        try:
            search = _Search(words, python, search_path, uv, candidates)
        except DataSetError:  # such as a shim of pyenv for a version that is not selected
            continue
        if python == sys.executable or not search.environment.contradicts_project():
            best = min(best, search, key=_Search.count_missing)
    return best


def _source_roots(main: Path, declared: Sequence[Path]) -> Iterator[Path]:
    """Yield the directories whose modules an installation of the project makes importable."""
    files = (nearest_file(main, name) for name in (PROJECT_FILE, "setup.py", "setup.cfg"))
    for directory in dict.fromkeys([*(file.parent for file in files if file), *declared]):
        yield from (directory / "src", directory)


def _has_any(root: Path, modules: set[str]) -> bool:
    return any((root / f"{one}.py").is_file() or any((root / one).glob("*.py")) for one in modules)


def _origin(environment: ProjectEnvironment, declaration: Declaration) -> str:
    interpreter, sources = environment.interpreter, list(declaration.sources)
    is_inside = interpreter.prefix.is_relative_to(Path.cwd())
    if is_inside or interpreter.python != sys.executable:
        name = os.path.relpath(interpreter.prefix) if is_inside else interpreter.prefix
        sources.insert(0, f"{name} (Python {interpreter.release})")
    return ", ".join(sources)
