"""Selects the files that are sent with a script, and their places in the job's directory.

A script's *projects* contain its working directory, its main file and its own modules. Their source
and configuration are sent as a whole (``project_files.py``), and their data as far as the script
uses it (``file_selection.py``).

The job's directory corresponds to the working directory's project, or to a parent of it if source
is nearby or the script reads a path such as ``../data``. Other projects are copied to ``.source``,
``.source-2`` and so on.
"""

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec

from greedw_p2p.compute.program_errors import ProgramError, format_names
from greedw_p2p.compute.shipping.absolute_paths import AbsolutePaths
from greedw_p2p.compute.shipping.bundle import Bundle, collect, is_valid_name, read_file
from greedw_p2p.compute.shipping.command_data import argument_parts
from greedw_p2p.compute.shipping.credentials import is_secret_module
from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.exclusions import IgnoredUseError, PathExclusions, with_options
from greedw_p2p.compute.shipping.file_access import REPOSITORIES, FileAccesses, is_library_path
from greedw_p2p.compute.shipping.file_layout import (
    CONFIGURATION_BYTES_MAX,
    CONFIGURATION_SUFFIXES,
    INSTALLED_PREFIX,
    FileLayout,
    decoded,
    encoded,
    is_below,
    is_within,
    replace_prefix,
)
from greedw_p2p.compute.shipping.file_selection import (
    PRIVATE_NOTE,
    FileSelection,
    check_given,
    parents_of,
    select_files,
)
from greedw_p2p.compute.shipping.hosted_scripts import copy_root
from greedw_p2p.compute.shipping.local_packages import (
    LocalPackage,
    find_local_packages,
    metadata_files,
)
from greedw_p2p.compute.shipping.own_modules import (
    find_own_modules,
    leading_import_path,
    module_files,
)
from greedw_p2p.compute.shipping.project_files import (
    CONFIGURATIONS_MAX,
    PROJECT_BYTES_MAX,
    PROJECT_FILES_MAX,
    is_general_directory,
    marked_project,
    outputs_in,
    project_files,
    rule_directories,
)
from greedw_p2p.limits import ABSOLUTE_BYTES_MAX, ABSOLUTE_FILES_MAX, MIB

_LEVELS_UP_MAX: Final = 2
"""A directory is nearby if it shares a parent this close to the working directory."""

_SOURCE: Final = ".source"


@dataclass(frozen=True, slots=True)
class ScriptUse:
    """A script's use of this machine's files, up to its first step. Paths are absolute."""

    file: Path | None
    """The main file, unless it is installed."""

    working: Path
    search_path: Sequence[Path]
    """The user's part of ``sys.path`` at the script's start."""

    arguments: Sequence[str]
    """The arguments, and the values of ``--env``. The paths among them are sent."""

    accesses: FileAccesses
    """The record of ``start_recording``."""

    modules: Iterable[str]
    """The names of the modules that the script has loaded."""

    extra: Sequence[Path] = ()
    """The paths of ``--with``."""

    excluded: Path | None = None
    """A path that the members do not need, although the script has read it."""

    inherited: Sequence[str] = ()
    """The values of the variables that a launcher has set."""

    found_files: Sequence[tuple[str, str]] | None = None
    """For a script that has not run: the name and the file of each module outside the libraries."""

    running_source: dict[Path, bytes] = field(default_factory=dict[Path, bytes])
    """The loaded source files, which each selection adds to. A later job must get the code that the
    script runs, even if the user has edited it since."""

    places: Sequence[Path] = ()
    """Further directories that count as projects. The other machines lack a hosted run's data."""


@dataclass(frozen=True, slots=True)
class ScriptSelection:
    """The files of a script's job."""

    bundle: Bundle
    """The source and configuration. Its main file is empty if the script is installed."""

    imported: Bundle
    """The Python files that the script uses."""

    data: FileSelection
    layout: FileLayout
    modules: frozenset[str]
    distributions: frozenset[str]
    """The top-level modules and the distributions that are sent, and need no installation."""


def select_script_files(use: ScriptUse) -> ScriptSelection:
    """Select a script's files, in the process that runs it.

    Raises:
        ProgramError: a file that the script needs cannot be sent.
    """
    return _ScriptSelector(use).select()


def check_extra_paths(use: ScriptUse) -> None:
    """Raise ProgramError for a mistake in ``--with``, without the time for a selection."""
    paths = [Path(os.path.abspath(one)) for one in use.extra]
    if all(path.is_relative_to(use.working) for path in paths):
        for path in paths:
            check_given(path, str(use.working))
    else:
        _ScriptSelector(use).check_extra_paths()


class _ScriptSelector:
    def __init__(self, use: ScriptUse) -> None:
        self._use, self._inventory = use, Inventory()
        self._main = [use.working, *([use.file.parent] if use.file else [])]
        given = [*self._main, *filter(Path.is_dir, use.search_path)]
        given = [one for one in given if one in self._main or not is_library_path(f"{one}/")]
        known = [*given, *filter(None, map(marked_project, given))]
        files = module_files(use.modules) if use.found_files is None else use.found_files
        self._modules = find_own_modules(files, known, use.accesses, self._inventory)
        self._aliases = _aliases(use)
        self._main = list(map(self._real, self._main))
        parents = [self._real(module.path).parent for module in self._modules]
        # An unused entry of PYTHONPATH counts only if it is nearby.
        sources = [*self._main, *parents, *filter(self._is_nearby, map(self._real, given))]
        self._projects = list(dict.fromkeys((*self._find_projects(sources), *use.places)))
        self._accesses = self._with_arguments()
        self._layout = self._lay_out([*sources, *self._projects])
        own = (*sources, *self._projects)
        self._own = {str(parent) for one in own for parent in (one, *one.parents)}
        self._withheld: set[str] = set()
        self._modified: set[str] = set()
        self._notes: list[str] = []
        self._warnings: list[str] = []
        self._exclusions = PathExclusions(rule_directories(*self._main, *self._projects))

    def select(self) -> ScriptSelection:
        imported = self._imported_source()
        texts = *self._use.arguments, *self._use.inherited
        source = map(os.fsdecode, imported.files.values())
        absolute = AbsolutePaths(self._layout, self._accesses, [*texts, *source])
        self._find_listed_inputs(absolute)
        sizes, directories = self._select_within_limits(imported, absolute)
        files = self._bundled_files(imported, sizes)
        sizes = {name: size for name, size in sizes.items() if name not in files}
        if private := sorted(self._withheld - sizes.keys() - files.keys()):
            shown = [os.path.relpath(self._layout.path_of(n), self._use.working) for n in private]
            first = with_options(shown[:1])
            self._notes.append(PRIVATE_NOTE.format(names=format_names(shown), first=first))
        sent = *files, *sizes, *directories
        listed = {os.path.join(os.sep, path) for path in self._accesses.listed}
        # A hosted script reaches its host's own directories through links, unlike the members.
        listed |= {os.path.realpath(path) for path in listed if copy_root(path)}
        layout = self._with_editable_modules().with_orders(sent, listed)
        texts += tuple(map(os.fsdecode, files.values()))
        layout = absolute.added_to(layout, texts, (*files, *sizes), directories, self._own)
        loaded = sys.modules if self._use.found_files is None else self._use.modules
        local = list(find_local_packages(self._inventory, set(loaded)))
        for package in local:
            layout = _with_package(layout, package, sizes)
        distributions = {module.distribution for module in self._modules} - {""}
        distributions.update(package.distribution for package in local)
        return ScriptSelection(
            Bundle(imported.main, files | metadata_files(self._inventory, distributions)),
            imported,
            FileSelection(
                sizes,
                tuple(sorted(directories)),
                tuple(self._notes),
                frozenset(self._modified),
                tuple(self._warnings),
            ),
            layout,
            frozenset(module.name for module in self._modules).union(
                *(one.modules for one in local)
            ),
            frozenset(distributions),
        )

    def check_extra_paths(self) -> None:
        places = list(decoded(self._layout.directories))
        for path in self._extra_paths():
            check_given(path, next(filter(path.is_relative_to, places), places[0]))

    def _extra_paths(self) -> list[Path]:
        return [self._real(Path(os.path.abspath(one))) for one in self._use.extra]

    # -- directories ------------------------------------------------------------------------------

    def _real(self, path: Path) -> Path:
        """Return a path without the aliases of the project's directories."""
        return Path(replace_prefix(str(path), self._aliases) or path)

    def _name(self, path: str | Path) -> str:
        name = self._layout.name_of(self._real(Path(path)))
        assert name is not None, "the layout covers all source directories"
        return name

    def _is_nearby(self, directory: Path) -> bool:
        working = self._use.working
        common = Path(os.path.commonpath([directory, working]))
        is_close = common in working.parents[:_LEVELS_UP_MAX] and common.parent != common
        return common == working or is_close

    def _find_projects(self, sources: Iterable[Path]) -> list[Path]:
        """Return the directories whose source is sent as a whole, the most important first."""
        projects: list[Path] = []
        for source in dict.fromkeys(sources):
            # A parent on the import path may hold all of the user's projects.
            is_parent = source in self._use.working.parents and source not in self._main
            if marked := marked_project(source):
                projects.append(marked)
            elif not is_parent and not is_general_directory(source):
                projects.append(source)
        packages = (self._real(module.path) for module in self._modules if module.path.is_dir())
        projects += (one for one in packages if not is_general_directory(one))
        # A nested directory is searched separately only if it is a project of its own.
        return [
            one
            for one in dict.fromkeys(projects)
            if one == marked_project(one) or set(one.parents).isdisjoint(projects)
        ]

    def _with_arguments(self) -> FileAccesses:
        """Return the script's accesses without aliases, and with the paths among its arguments."""
        found, directories, files = self._use.accesses, set[str](), set[str]()
        for word in argument_parts(self._use.arguments):
            path = os.path.normpath(self._use.working / (spelled := os.path.expanduser(word)))
            if os.path.exists(path):
                named = directories if os.path.isdir(path) else files
                named.add(path if os.path.isabs(spelled) else path[1:])
        # A directory of checkpoints that the script has not opened is its output directory.
        used = {os.path.dirname(path.lstrip(os.sep)) for path in found.read | found.tested}
        used.update(path.lstrip(os.sep) for path in found.listed)
        unused = (d for d in directories if not any(is_within(u, d.lstrip(os.sep)) for u in used))
        outputs = {os.path.join(d, name) for d in unused for name in outputs_in(Path(os.sep, d))}
        found = replace(
            found,
            listed=found.listed | directories,
            written=found.written | outputs,
            tested=found.tested | files,
            named=frozenset((directories - found.listed) | (files - found.tested)),
        )
        return _mapped(found, lambda path: replace_prefix(path, self._aliases) or path)

    def _lay_out(self, sources: Sequence[Path]) -> FileLayout:
        working, found = self._use.working, self._accesses
        top = (working, *working.parents)[: _LEVELS_UP_MAX + 1][-1]
        words = (w for w in argument_parts(self._use.arguments) if w.startswith(os.pardir))
        named = (Path(os.path.normpath(working / word)) for word in words)
        read = {os.path.dirname(p) for p in found.read | found.tested if not os.path.isabs(p)}
        inputs = [Path(os.sep, one) for one in read]
        inputs += (one.parent for one in named if os.path.isdir(one) and any(one.glob("[!.]*")))
        near = [one for one in sources if self._is_nearby(one) or working.is_relative_to(one)]
        root = os.path.commonpath([*near, *(one for one in inputs if one.is_relative_to(top))])
        directories = {root: os.curdir}
        for source in map(str, sorted(sources)):
            if replace_prefix(source, directories) is None:
                count = len(directories)
                directories[source] = f"{_SOURCE}-{count}" if count > 1 else _SOURCE
        paths = {str(one): str(one) for one in self._projects}
        aliases = {a: p for a, p in self._aliases.items() if replace_prefix(p, paths)}
        data = self._use.accesses.sampled or self._use.accesses.listed or self._use.accesses.read
        used = {a: p for a, p in aliases.items() if any(is_within(one, a) for one in data)}
        paths = used | paths | aliases
        home = {os.path.expanduser("~"): "~", os.path.realpath(os.path.expanduser("~")): "~"}
        # A hosted script's places may include its home directory, but a single ~ is an operator.
        inner = {one: path for one, path in paths.items() if one not in home}
        paths |= {
            short: path for one, path in inner.items() if (short := replace_prefix(one, home))
        }
        spellings = {one: replace_prefix(path, directories) or "" for one, path in paths.items()}
        return FileLayout(encoded(directories), spellings=encoded(spellings))

    # -- files ------------------------------------------------------------------------------------

    def _imported_source(self) -> Bundle:
        """Return the main file, the loaded modules, and the modules that it imports later."""
        main = self._use.file
        paths = [file for module in self._modules for file in module.files if file.endswith(".py")]
        running = self._use.running_source
        for file in filter(None, (main, *map(Path, paths))):
            if file not in running:
                running[file] = read_file(file, self._name(file))
        if main and main.suffix == ".py" and main.resolve().parent in self._use.search_path:
            later = (str(main.parent / name) for name in collect(main).files)
            paths += (path for path in later if not self._is_ignored(path))
        main_name = self._name(main) if main else ""
        files = {main_name: running[main]} if main else {}
        for path in paths:
            if (name := self._name(path)) not in files:
                file = Path(path)
                content = running[file] if file in running else read_file(file, name)
                if is_secret_module(name, content):
                    self._withheld.add(name)
                else:
                    files[name] = content
        return Bundle(main_name, files)

    def _is_ignored(self, path: str) -> bool:
        is_given = any(map(self._real(Path(path)).is_relative_to, self._extra_paths()))
        return not is_given and self._exclusions.is_ignored(path)

    def _find_listed_inputs(self, absolute: AbsolutePaths) -> None:
        """Treat a listed directory as input if ``makedirs`` is the only sign of an output."""
        found = self._accesses
        outputs = {parent for path in found.written for parent in parents_of(path)}
        inputs = {
            path
            for path in (found.written & self._use.accesses.listed) - outputs
            if is_below(self._layout.name_of(path) or os.sep, absolute.names)
            and os.path.isabs(path)
            and os.path.isdir(path)
            and not found.is_changed_by_run(os.stat(path))
            and not outputs_in(Path(path))
        }
        self._accesses = replace(found, written=found.written - inputs)

    def _select_within_limits(
        self, imported: Bundle, absolute: AbsolutePaths
    ) -> tuple[dict[str, int], set[str]]:
        """Like ``_select_data``, but without large data sets at absolute paths."""
        sizes, directories = dict[str, int](), set[str]()
        try:
            sizes, directories = self._select_data(imported, set())
            large = absolute.too_large(sizes)
        except ProgramError as error:  # there may be too many files; others are raised again
            if isinstance(error, IgnoredUseError) or not (large := absolute.names):
                raise
        if large:
            self._notes.clear()
            self._warnings.clear()
            everything, (sizes, directories) = sizes, self._select_data(imported, large)
            if not everything or sizes != everything:
                absolute.shared, paths = large, sorted(map(self._layout.path_of, large))
                self._notes.append(
                    f"data at an absolute path is not sent beyond {ABSOLUTE_FILES_MAX:,} files or "
                    f"{ABSOLUTE_BYTES_MAX >> 30} GiB, so each machine needs {format_names(paths)}. "
                    "To send it, use a relative path or --with"
                )
        return sizes, directories | set(filter(is_valid_name, absolute.tested_directories()))

    def _select_data(self, imported: Bundle, shared: set[str]) -> tuple[dict[str, int], set[str]]:
        """Return the sizes of the other files that the script needs, and its empty directories."""
        sizes, directories = dict[str, int](), set[str]()
        places = decoded(self._layout.directories)
        given = self._extra_paths()
        compiled = [file for one in self._modules for file in one.files if file[-3:] != ".py"]
        if ignored := list(filter(self._is_ignored, compiled)):
            raise IgnoredUseError([os.path.relpath(one, self._use.working) for one in ignored])
        given += (self._real(Path(file)) for file in compiled)
        spelled = [
            word for word in argument_parts(self._use.arguments) if word.startswith((os.sep, "~"))
        ]
        for place, prefix in places.items():
            others = [other for other in places if other != place]
            extra = [one for one in given if not any(map(one.is_relative_to, others))]
            inside = (n for n in imported.files if is_within(self._layout.path_of(n), place))
            source = Bundle("", {os.path.relpath(n, prefix): imported.files[n] for n in inside})
            own = [os.path.relpath(one, place) for one in self._own if is_within(one, place)]
            accesses = self._accesses_in(place, shared)
            found = select_files(
                source, Path(place), extra, spelled, accesses, own, working=self._use.working
            )
            sizes |= {os.path.normpath(f"{prefix}/{n}"): size for n, size in found.sizes.items()}
            directories.update(os.path.normpath(f"{prefix}/{n}") for n in found.directories)
            self._modified.update(os.path.normpath(f"{prefix}/{n}") for n in found.modified)
            self._notes += found.notes
            self._warnings += found.warnings
        # Tools find a project's root by its repository, whose content is not sent.
        for path in (
            Path(os.sep, one) for one in self._accesses.tested if one.endswith(REPOSITORIES)
        ):
            if path.name in REPOSITORIES and path.parent in self._projects:
                directories.add(self._name(path))
        return sizes, directories - sizes.keys()

    def _accesses_in(self, place: str, shared: set[str]) -> FileAccesses:
        """Return the accesses that the copy of a directory must serve, relative to it."""
        projects, excluded = list(map(str, self._projects)), self._use.excluded
        main = [str(one) for one in self._main if self._is_nearby(one) and one.parent != one]

        def rebased(recorded: str) -> str | None:
            path = os.path.normpath(os.path.join(os.sep, recorded))
            if not is_within(path, place) or (excluded and is_within(path, str(excluded))):
                return None
            if shared and os.path.isabs(recorded) and is_below(self._name(path), shared):
                return None
            if not os.path.isabs(recorded) or any(is_within(path, one) for one in projects):
                return replace_prefix(path, {place: os.curdir})
            return path if any(is_within(path, one) for one in main) else None

        return _mapped(self._accesses, rebased)

    def _bundled_files(self, imported: Bundle, sizes: dict[str, int]) -> dict[str, bytes]:
        """Return the source and configuration. Used files beyond the limits go to ``sizes``."""
        sizes |= {name: len(content) for name, content in imported.files.items()}
        read = (p for p in self._accesses.read if p.endswith((".py", *CONFIGURATION_SUFFIXES)))
        nearest = sorted(read, key=lambda path: (path.count(os.sep), path))[:CONFIGURATIONS_MAX]
        names = (self._layout.name_of(os.path.join(os.sep, path)) for path in nearest)
        small = (n for n in names if n and n in sizes and sizes[n] <= CONFIGURATION_BYTES_MAX)
        wanted = {name: sizes[name] for name in (*imported.files, *small)} | self._project_sizes()
        files, free_bytes, omitted = dict[str, bytes](), PROJECT_BYTES_MAX, list[str]()
        for name, size in wanted.items():
            if name == imported.main or (size <= free_bytes and len(files) < PROJECT_FILES_MAX):
                path = self._layout.path_of(name)
                if (content := imported.files.get(name)) is None:
                    content = read_file(Path(path), name)
                if name in sizes or not self._is_private(path, name):
                    files[name], free_bytes = content, free_bytes - size
                else:
                    self._withheld.add(name)
            elif name not in sizes:
                omitted.append(name)
        if omitted:
            self._notes.append(
                f"the project's source and configuration exceed the limit of {PROJECT_FILES_MAX:,} "
                f"files or {PROJECT_BYTES_MAX // MIB} MiB. These files are unused so far, and are "
                f"not sent: {format_names(omitted)}. Send them with --with, or add other files to "
                ".gitignore"
            )
        return files

    def _is_private(self, path: str, name: str) -> bool:
        """Judge a file that the script has not used."""
        try:
            return self._exclusions.is_credential(path, name, os.stat(path), is_used=False)
        except OSError:
            return True

    def _project_sizes(self) -> dict[str, int]:
        """Return the sizes of the projects' files, with markers and Python source first."""
        accesses = replace(
            self._accesses, written=frozenset(os.path.join("/", p) for p in self._accesses.written)
        )
        found = {
            name: size
            for project in self._projects
            for path, size in project_files(project, accesses, self._own, self._exclusions)
            if is_valid_name(name := self._name(path)) and os.access(path, os.R_OK)
        }
        ranked = sorted(found, key=lambda name: os.path.splitext(name)[1] not in {"", ".py"})
        return {name: found[name] for name in ranked}

    # -- editable installations -------------------------------------------------------------------

    def _with_editable_modules(self) -> FileLayout:
        """Return the layout with the modules that the environment makes importable."""
        trailing = sys.path[len(leading_import_path()) :]
        modules, import_path = dict[str, bytes](), set[bytes]()
        for module in self._modules:
            file = module.path / "__init__.py" if module.path.is_dir() else module.path
            if module.distribution and file.is_file():
                modules[module.name] = os.fsencode(self._name(file))
            if module.distribution or str(module.path.parent) in trailing:
                import_path.add(os.fsencode(self._name(module.path.parent)))
        return msgspec.structs.replace(
            self._layout, modules=modules, import_path=tuple(sorted(import_path))
        )


def _with_package(layout: FileLayout, package: LocalPackage, sizes: dict[str, int]) -> FileLayout:
    """Add an installed package's files to ``sizes``, and return a layout that imports them."""
    directories = decoded(layout.directories)
    prefix = directories.setdefault(
        str(package.directory), f"{INSTALLED_PREFIX}-{len(directories)}"
    )
    sizes |= {os.path.normpath(f"{prefix}/{name}"): size for name, size in package.sizes.items()}
    modules = {
        module: os.fsencode(f"{prefix}/{file}")
        for module in package.modules
        for file in (f"{module}.py", f"{module}/__init__.py")
        if file in package.sizes
    }
    return msgspec.structs.replace(
        layout,
        directories=encoded(directories),
        modules=layout.modules | modules,
        import_path=tuple(sorted({*layout.import_path, os.fsencode(prefix)})),
    )


def _aliases(use: ScriptUse) -> dict[str, str]:
    """Return other paths of the project's files, each with its path in the project.

    They are the shell's spelling of the project, and the targets of its symbolic links that the
    script has resolved.
    """
    project, aliases = marked_project(use.working) or use.working, dict[str, str]()
    for spelled in map(Path, (os.environ.get("PWD", os.sep), use.file or os.sep)):
        for parent in (spelled, *spelled.parents):
            if parent.is_absolute() and parent != project == parent.resolve():
                aliases[str(parent)] = str(project)
    for link in sorted(os.path.join(os.sep, path) for path in use.accesses.resolved):
        target = Path(os.path.realpath(link))
        is_inner = is_within(link, str(project)) and "/." not in link.removeprefix(str(project))
        is_apart = not target.is_relative_to(project) and not project.is_relative_to(target)
        if is_inner and is_apart and target.is_dir() and not is_general_directory(project):
            aliases[str(target)] = link
    return aliases


def _mapped(accesses: FileAccesses, function: Callable[[str], str | None]) -> FileAccesses:
    sets = accesses.read, accesses.listed, accesses.written, accesses.tested, accesses.sampled
    read, listed, written, tested, sampled = (
        frozenset(filter(None, map(function, paths))) for paths in sets
    )
    probed = frozenset(filter(None, map(function, accesses.probed)))
    named = frozenset(filter(None, map(function, accesses.named)))
    return FileAccesses(
        read, listed, written, tested, sampled, accesses.started_ns, probed=probed, named=named
    )
