"""The requirements that a project declares, read without a package index and without running code.

Inline metadata (PEP 723) applies alone. Otherwise ``requirements.txt`` and ``pyproject.toml`` both
apply, and the first takes precedence for a package that both name.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from tomllib import TOMLDecodeError
from typing import Final, Self, TypeVar

import msgspec
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from greedw_p2p.compute.program_errors import ProgramError, format_name
from greedw_p2p.compute.shipping.distributions import GREEDW, marker_values, name_of
from greedw_p2p.compute.shipping.file_layout import may_be_path
from greedw_p2p.compute.shipping.imports import PARSE_ERRORS
from greedw_p2p.compute.shipping.project_files import marked_project
from greedw_p2p.compute.shipping.tool_metadata import (
    PoetryTable,
    poetry_entries,
    poetry_specifier,
    setup_cfg_entries,
    setup_py_entries,
)
from greedw_p2p.data.decoding import decode_line, utf8_of
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.data.nested_text import check_requirement, load_toml, nesting_error
from greedw_p2p.limits import (
    DECLARATION_BYTES_MAX,
    NESTING_MAX,
    PACKAGES_MAX,
    PROJECT_FILE_BYTES_MAX,
    REQUIREMENT_CHARS_MAX,
    SOURCE_BYTES_MAX,
)

REQUIREMENTS_FILE: Final = "requirements.txt"
PROJECT_FILE: Final = "pyproject.toml"

_METADATA: Final = re.compile(
    r"(?m)^# /// script\n(?P<content>(?:#(?: .*)?\n)+?)(?:(?P<end># ///$)|(?!#(?: .*)?\n))"
)
"""A block without its end matches too, so that its lines are searched only once."""

_COMMENT_OR_HASH: Final = re.compile(r"(^|\s)(#.*|--hash[= ]\S+)|(?<=\S)\s+--(?!\s).*")
_INCLUDE: Final = re.compile(r"(-r|--requirement|-c|--constraint)[=\s]*(\S.*)")
_NAMED_URL: Final = re.compile(r"^([\w.-]++)\s*+(?:\[.*?\])?\s*+@|[#&]egg=([\w.-]+)")
_INNER_BLANKS: Final = re.compile(r"(?<=\S)\s+")
_EDITABLE: Final = re.compile(r"(-e|--editable)[=\s]*")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_CONDA_PATH: Final = re.compile(
    r"file:.*(feedstock_root|conda-bld|croot|rattler-build|/ci/|/work$)"
)
"""The build directory that ``pip freeze`` prints for a package of conda."""

_ARCHIVES: Final = (".whl", ".zip", ".tar.gz")
_LOCAL_LABEL: Final = re.compile(r"\+[\w.-]+")

_T = TypeVar("_T")
_Table = dict[str, object]


class _Uv(msgspec.Struct, frozen=True):
    sources: dict[str, _Table | list[_Table]] = {}


class _Poetry(msgspec.Struct, frozen=True):
    dependencies: PoetryTable = {}


class _Tools(msgspec.Struct, frozen=True):
    uv: _Uv = _Uv()
    poetry: _Poetry = _Poetry()


class _Project(msgspec.Struct, frozen=True, rename="kebab"):
    """The table ``project`` of ``pyproject.toml``, or a script's inline metadata."""

    name: str = ""
    version: str = ""
    requires_python: str = ""
    dependencies: tuple[str, ...] = ()
    optional_dependencies: dict[str, tuple[str, ...]] = {}
    scripts: dict[str, str] = {}
    tool: _Tools = _Tools()


class _ProjectFile(msgspec.Struct, frozen=True):
    project: _Project = _Project()
    tool: _Tools = _Tools()


@dataclass(frozen=True, slots=True)
class Declaration:
    """The requirements in some files that apply to one version of Python.

    Attributes:
        sources: the names of the files.
        requirements: without markers, and without local labels such as ``+cpu``.
        ignored: the options, paths and URLs, which greedw never installs.
        unindexed: the known names of the packages from a path or URL.
        directories: the paths among them.
        python: the specifier of ``requires-python``.
        problem: the reason for which a file does not apply; usually empty.
        name: that of the project in ``pyproject.toml``, which also gives the remaining fields.
    """

    sources: tuple[str, ...] = ()
    requirements: tuple[Requirement, ...] = ()
    ignored: tuple[str, ...] = ()
    unindexed: frozenset[str] = frozenset()
    directories: tuple[Path, ...] = ()
    python: str = ""
    is_inline: bool = False
    problem: str = ""
    name: str = ""
    version: str = ""
    scripts: dict[str, str] = field(default_factory=dict[str, str])

    @property
    def source(self) -> str:
        """The files' names for a message."""
        return " and ".join(self.sources)

    def before(self, other: Self) -> Self:
        """Add the packages of a declaration with a lower precedence; raises ProgramError."""
        unindexed = self.unindexed | (other.unindexed - set(map(name_of, self.requirements)))
        taken = {*map(name_of, self.requirements), *unindexed}
        added = (one for one in other.requirements if name_of(one) not in taken)
        sources = *self.sources, *other.sources
        return replace(
            self if self.name or self.is_inline else other,
            sources=sources,
            requirements=tuple(_counted(" and ".join(sources), (*self.requirements, *added))),
            ignored=(*self.ignored, *other.ignored),
            unindexed=unindexed,
            directories=(*self.directories, *other.directories),
            python=self.python or other.python,
            problem=self.problem or other.problem,
        )


def read_declaration(program: Path, python: str = "", extras: Collection[str] = ()) -> Declaration:
    """Return a program's declaration for a version of Python, by default that of this process.

    The program need not exist, as for an installed command. ``extras`` are those of the project.

    Raises:
        ProgramError: a file is unreadable or invalid.
    """
    if (inline := read_inline_metadata(program, python)).is_inline:
        return inline
    return read_requirements_file(program, python).before(read_project(program, python, extras))


def read_inline_metadata(program: Path, python: str) -> Declaration:
    """Like ``read_declaration``, for the program's own text."""
    blocks = _METADATA.finditer(read_text(program, SOURCE_BYTES_MAX) if program.is_file() else "")
    if (block := next((one for one in blocks if one["end"]), None)) is None:
        return Declaration()
    text = "".join(f"{line[2:]}\n" for line in block["content"].splitlines())
    hint = 'it must be TOML, such as: # dependencies = ["transformers>=5"]'
    script = _decoded(text, _Project, f"the '# /// script' block of {program.name}", hint)
    parsed = _with_sources(parse_entries(program.name, script.dependencies, python), script.tool)
    return replace(parsed, python=script.requires_python, is_inline=True)


def read_requirements_file(program: Path, python: str) -> Declaration:
    """Like ``read_declaration``, for the nearest ``requirements.txt`` with its includes."""
    if (path := nearest_file(program, REQUIREMENTS_FILE)) is None:
        return Declaration()
    lines = _counted(path.name, _lines_of(path, set(), is_constraint=False))
    parsed = parse_entries(path.name, (line for line, is_limit in lines if not is_limit), python)
    limits = parse_entries(path.name, (line for line, is_limit in lines if is_limit), python)
    specifiers = defaultdict[str, SpecifierSet](SpecifierSet)
    for limit in limits.requirements:
        specifiers[name_of(limit)] &= limit.specifier
    for requirement in parsed.requirements:
        requirement.specifier &= specifiers[name_of(requirement)]
    return parsed


def read_project(program: Path, python: str, extras: Collection[str] = ()) -> Declaration:
    """Like ``read_declaration``, for the nearest ``pyproject.toml``, or else that of setuptools."""
    declared = _read_project_file(program, python, extras)
    for name in ("setup.cfg", "setup.py"):
        if not declared.requirements and (path := nearest_file(program, name)):
            declared = declared.before(_read_setup_file(path, python))
    return declared


def _read_project_file(program: Path, python: str, extras: Collection[str]) -> Declaration:
    if (path := nearest_file(program, PROJECT_FILE)) is None:
        return Declaration()
    try:
        content = _decoded(read_text(path, PROJECT_FILE_BYTES_MAX), _ProjectFile, path.name, "")
    except ProgramError as error:
        return _ignored_file(error)
    project, poetry = content.project, content.tool.poetry.dependencies
    own = canonicalize_name(project.name) if _NAME.fullmatch(project.name) else ""
    offered = {canonicalize_name(n): group for n, group in project.optional_dependencies.items()}
    added = list(project.dependencies or _poetry_entries(poetry, path))
    entries: list[str] = []
    pending = set(extras)
    while added or pending:  # a project may require its own extras
        entries = _counted(path.name, [*entries, *added])
        found = parse_entries(path.name, added, python).requirements
        pending.update(*(one.extras for one in found if name_of(one) == own))
        names = sorted(set(map(canonicalize_name, pending)))
        added = [entry for name in names for entry in offered.pop(name, ())]
        pending.clear()
    parsed = parse_entries(path.name, entries, python)
    parsed = replace(parsed, unindexed=parsed.unindexed | ({own} - {""}))
    return replace(
        _with_sources(parsed, content.tool),
        python=project.requires_python or poetry_specifier(str(poetry.get("python", ""))),
        name=own,
        version=project.version,
        scripts=project.scripts,
    )


def _read_setup_file(path: Path, python: str) -> Declaration:
    try:
        entries = _setuptools_entries(path)
    except ProgramError as error:
        return _ignored_file(error)
    return parse_entries(path.name, entries, python)


def _ignored_file(error: ProgramError) -> Declaration:
    """A project's file also serves other tools, and ``python`` runs the script without it."""
    return Declaration(problem=f"{error}. The packages that it declares are ignored")


def nearest_file(program: Path, name: str) -> Path | None:
    """Return a file beside a program, or above it within the project or the working directory."""
    directory, working = program.absolute().parent, Path.cwd()
    top = workspace_root() or marked_project(working) or working
    above = (one for one in directory.parents if one.is_relative_to(top))
    return next((one / name for one in (directory, *above) if (one / name).is_file()), None)


def workspace_root() -> Path | None:
    """Return the root of the uv workspace that contains the working directory."""
    for directory in (Path.cwd(), *Path.cwd().parents):
        with suppress(OSError):
            content = read_regular(directory / PROJECT_FILE, DECLARATION_BYTES_MAX)
            if b"[tool.uv.workspace]" in content:
                return directory
    return None


def parse_entries(source: str, entries: Iterable[str], python: str) -> Declaration:
    """Return the declaration with some lines of ``requirements.txt``; raises ProgramError."""
    requirements: list[Requirement] = []
    ignored: list[str] = []
    for entry in _stripped(source, entries):
        _check_entry(source, entry)
        with suppress(ValueError, KeyError, RecursionError):  # from the syntax or from a marker
            requirement = Requirement(entry)
            marker, requirement.marker = requirement.marker, None
            is_greedw = name_of(requirement) in {GREEDW, "greedw"}  # the module is named so
            if is_greedw or (marker is not None and not marker.evaluate(marker_values(python))):
                continue
            if _CONDA_PATH.match(requirement.url or ""):
                requirement.url = None
            if not requirement.url and not requirement.name.endswith(_ARCHIVES):
                # A label names the build for one machine, and public indexes have no labels.
                text = _LOCAL_LABEL.sub("", str(requirement.specifier))
                requirement.specifier = SpecifierSet(text)
                requirements.append(requirement)
                continue
        ignored.append(entry)
    places = [place for entry in ignored if (place := place_of(entry))]
    unindexed = frozenset(name_at(place) for place in places) - {""}
    directories = tuple(Path(one).absolute() for one in places if os.path.isdir(one))
    indexed = tuple(one for one in requirements if name_of(one) not in unindexed)
    sources = (source,) if indexed or ignored else ()
    return Declaration(sources, indexed, tuple(ignored), unindexed, directories)


def place_of(entry: str) -> str:
    """Return the path or URL of an ignored entry; empty for an option or the project itself."""
    place = _EDITABLE.sub("", entry, count=1) if _EDITABLE.match(entry) else entry
    is_own = place.partition("[")[0].rstrip("/") == os.curdir
    return "" if is_own or place.startswith("-") else place


def name_at(place: str) -> str:
    """Return the probable name of the package at a path or URL; may be empty."""
    if named := _NAMED_URL.search(place):
        name = named[1] or named[2]
    elif not may_be_path(place):
        name = ""
    elif os.path.isfile(file := os.path.join(place, PROJECT_FILE)) or os.path.isfile(
        file := os.path.join(place, "setup.py")
    ):
        found = re.search(r"""\bname\s*=\s*["']([^"']+)""", read_text(Path(file)))
        name = found[1] if found else ""
    else:  # such as a repository with a revision, or a wheel with its version
        path = re.sub(r"/archive/.*|(?<!//git)@[^:]*$|[#?\[;].*", "", place).rstrip("/ ")
        name = re.sub(r"\.git$|-\d.*|\.(whl|zip|tar\.gz)$", "", path.rpartition("/")[2])
    return canonicalize_name(name) if _NAME.fullmatch(name) else ""


def _with_sources(parsed: Declaration, tools: _Tools) -> Declaration:
    """Remove the project itself, and the packages that uv takes from a path or URL."""
    unindexed = set[str]()
    for name, given in tools.uv.sources.items():
        if any("index" not in one for one in (given if isinstance(given, list) else [given])):
            unindexed.update(filter(None, [name_at(name)]))
    ignored = (one.name for one in parsed.requirements if name_of(one) in unindexed)
    excluded = parsed.unindexed | unindexed
    return replace(
        parsed,
        requirements=tuple(one for one in parsed.requirements if name_of(one) not in excluded),
        ignored=(*parsed.ignored, *ignored),
        unindexed=excluded,
    )


def _lines_of(
    path: Path, seen: set[Path], depth: int = 0, *, is_constraint: bool
) -> Iterator[tuple[str, bool]]:
    """Yield the entries of a file and of its includes, and whether they only constrain."""
    if depth > NESTING_MAX:
        raise _read_error(path.name, nesting_error())
    seen.add(path.resolve())
    lines = read_text(path).replace("\\\n", " ").splitlines()
    entries = (line if "#egg=" in line else _COMMENT_OR_HASH.sub("", line) for line in lines)
    for entry in _stripped(path.name, entries):
        include = _INCLUDE.fullmatch(entry)
        if include is None or not os.path.isfile(included := path.parent / include[2]):
            yield entry, is_constraint
        elif included.resolve() not in seen:
            constrains = is_constraint or "-c" in include[1]
            yield from _lines_of(included, seen, depth + 1, is_constraint=constrains)


def _stripped(source: str, lines: Iterable[str]) -> list[str]:
    return _counted(source, (entry for line in lines if (entry := line.strip())))


def _counted(source: str, entries: Iterable[_T]) -> list[_T]:
    found = list(islice(entries, PACKAGES_MAX + 1))
    if len(found) > PACKAGES_MAX:
        raise _read_error(source, f"it has too many entries; the limit is {PACKAGES_MAX:,}")
    return found


def _check_entry(source: str, entry: str) -> None:
    if len(entry) > REQUIREMENT_CHARS_MAX:
        problem = f"an entry is too long; the limit is {REQUIREMENT_CHARS_MAX:,} characters"
        raise _read_error(source, problem)
    try:
        check_requirement(entry)
    except ValueError as error:
        raise _read_error(source, error) from error


def _poetry_entries(table: PoetryTable, project_file: Path) -> list[str]:
    if not table:
        return []
    path = project_file.with_name("poetry.lock")
    try:
        lock = load_toml(read_text(path)) if os.path.exists(path) else {}
    except TOMLDecodeError:  # as after a merge conflict; the constraints still apply
        lock = {}
    except ValueError as error:
        raise _read_error(path.name, error) from error
    return _counted(project_file.name, poetry_entries(table, lock))


def _setuptools_entries(path: Path) -> list[str]:
    text = read_text(path, PROJECT_FILE_BYTES_MAX)
    if path.suffix == ".cfg":
        # configparser needs quadratic time for invalid lines, and for a run of blanks.
        lines = _counted(path.name, filter(str.strip, text.split("\n")))
        return setup_cfg_entries(_INNER_BLANKS.sub(" ", line) for line in lines)
    try:
        return setup_py_entries(text)
    except PARSE_ERRORS as error:
        raise _read_error(path.name, "it is nested too deeply for Python's parser") from error


def _decoded(text: str, kind: type[_T], subject: str, hint: str) -> _T:
    try:
        return msgspec.convert(load_toml(text), kind)
    except (ValueError, msgspec.ValidationError) as error:
        raise ProgramError(f"{subject} is invalid: {error}", hint=hint) from error


def read_text(path: Path, nbytes_max: int = DECLARATION_BYTES_MAX) -> str:
    """Read a file; raises ProgramError. PowerShell saves the output of ``pip freeze`` in UTF-16."""
    try:
        content = read_regular(path, nbytes_max)
    except OSError as error:
        raise _read_error(path.name, error.strerror) from error
    return decode_line(utf8_of(content)).replace("\r", "\n")


def _read_error(name: str, reason: object) -> ProgramError:
    return ProgramError(f"{format_name(name)} cannot be read: {reason}")
