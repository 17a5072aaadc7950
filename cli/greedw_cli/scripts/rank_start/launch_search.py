"""Finds out from a command's source whether it may start its own ranks.

The search covers the project and the installed packages that it imports, except for the frameworks
that greedw adapts. It follows names without regard to types. A launch that it finds, but that never
happens, only delays the other ranks until the first collective of rank 0. After a launch that it
misses, each rank has its own parent: torchrun then starts one process there, and the process group
of ``spawn`` is refused.
"""

import ast
import importlib.util
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from greedw_cli.scripts.rank_start.exit_messages import (
    EXIT,
    SEVERAL,
    is_file_check,
    launcher_requests,
)
from greedw_cli.scripts.rank_start.orders import (
    COUNT_OPTION,
    QUOTED_VARIABLE,
    RANK_VARIABLES,
    ScriptLaunches,
    place_of,
)
from greedw_cli.scripts.rank_start.shell_stages import ShellUse, shell_use
from greedw_cli.scripts.rank_start.source_tree import SourceTree, last_name
from greedw_p2p.compute.shipping.command_imports import CommandImports
from greedw_p2p.scripts.libraries.private_names import LIBRARIES

_LARGE_LIBRARIES: Final = frozenset({"matplotlib", "numpy", "pandas", "scipy", "sklearn"})
_TORCHRUN: Final = r"torchrun|torch\.distributed\.(?:run|launch)\b|accelerate\W+launch\b"
_SPAWN: Final = re.compile(r"torch\.multiprocessing\.(spawn\.)?(spawn|start_processes)")
_LIBRARY_CALL: Final = re.compile(r"torch\.distributed\.(run|launch)\.(main|run|launch)")
_PROGRAM_CALL: Final = re.compile(r"subprocess\.\w+|os\.(system|popen|exec\w+|\w*spawn\w*)")
_DISTRIBUTED: Final = re.compile(r"(?i)\bdist\b|distrib|ddp|_group|mesh|acceler|fabric|trainer")
_DEPTH_MAX: Final = 4
"""The assignments or calls through which a name is followed."""


class _Code(NamedTuple):
    tree: SourceTree
    node: ast.AST


def find_launches(code: CommandImports, notify: Callable[[str], None]) -> ScriptLaunches | None:
    """Describe the launches of a command, or return None if every rank must run all of it."""
    if re.search(rf"(^|[ /])({_TORCHRUN}) ", " ".join(code.words)):  # a shell starts the ranks
        return None
    packages = code.modules - LIBRARIES.keys() - _LARGE_LIBRARIES
    groups = [[*code.scripts, *map(Path, code.files)], *map(_package_files, packages)]
    launches = launches_in(dict(_read(files)) for files in groups)
    if launches is None or (use := shell_use(code)) is ShellUse.WRAPPER:
        return launches
    if launches.lookups:
        notify(
            "note: the stages of this shell script run as under torchrun, so they skip any code "
            "for a missing RANK. If a stage needs that code, give it its own greedw run"
        )
    # Unlike torchrun, spawn cannot work with a parent on every rank.
    spawns = (one for files in groups for one in _Project(dict(_read(files))).spawns())
    if use is ShellUse.STAGES and any(spawns):
        return ScriptLaunches(rank_lookups=launches.rank_lookups, only_spawns=True)
    return None


def launches_in(projects: Iterable[Mapping[str, str]]) -> ScriptLaunches | None:
    """Do the same for a project and then its packages, each with its sources by path."""
    launches = list[_Code]()
    conditions = list[_Code]()
    count_files = set[str]()
    guarded = set[str]()
    rank_lookups: tuple[str, ...] | None = None
    is_optional = False
    for sources in projects:
        project = _Project(sources)
        if rank_lookups is None:
            rank_lookups = project.rank_lookups()
        for launch in project.launches():
            launches.append(launch)
            if re.search(COUNT_OPTION, project.text_behind(launch)):
                count_files.update(one.tree.path for one in project.parts_behind(launch))
            for condition, may_guard in project.conditions_of(launch, _DEPTH_MAX):
                parts = project.parts_behind(condition) if may_guard else []
                if any(_is_variable(one.node) for one in parts):
                    conditions += parts
                    guarded.update(_places(launch))
                    is_optional |= any(isinstance(one.node, ast.BoolOp) for one in parts)
                elif "__name__" not in ast.unparse(condition.node):
                    is_optional = True
    if not launches:
        return None
    return ScriptLaunches(
        lookups=tuple(sorted({place for one in conditions for place in _lookups(one)})),
        is_optional=is_optional,
        preparation=tuple(sorted({place for one in launches for place in _preparation(one)})),
        count_files=_absolute(count_files),
        guarded=tuple(sorted(guarded)),
        rank_lookups=rank_lookups or (),
        lookup_files=_absolute(one.tree.path for one in conditions),
    )


def asks_for_launcher(launches: ScriptLaunches, output: str) -> bool:
    """Return whether a parent's last output shows an exit for lack of torchrun's variables."""
    files = {Path(os.fsdecode(one)) for one in launches.lookup_files}
    project = _Project(dict(_read(files)))
    return any(re.search(pattern, output) for pattern in project.launcher_requests())


class _Project:
    """Parses only the files whose text can matter."""

    def __init__(self, sources: Mapping[str, str]) -> None:
        self._sources = sources
        self._tree = cache(self._parse)
        self._trees_with = cache(self._search)
        self._definitions = cache(_definitions)

    def rank_lookups(self) -> tuple[str, ...]:
        """Return the places of ``os.environ["RANK"]``, if no code expects a missing variable."""
        places = set[str]()
        for tree in self._trees_with(QUOTED_VARIABLE):
            for name in (one for one in tree.find(ast.Constant) if _is_variable(one)):
                lookup = tree.parents[name]
                may_fail = any(isinstance(one, ast.Try | ast.With) for one in tree.ancestors(name))
                if may_fail or not isinstance(lookup, ast.Subscript):
                    return ()
                if isinstance(lookup.ctx, ast.Load) and name.value in {"RANK", "LOCAL_RANK"}:
                    places.add(place_of(tree.path, lookup.lineno))
        return tuple(sorted(places))

    def launcher_requests(self) -> Iterator[str]:
        """Yield a pattern for the output of each exit that asks for torchrun."""
        for tree in map(self._tree, self._sources):
            yield from launcher_requests(tree, partial(self._text_in, tree))

    def spawns(self) -> Iterator[_Code]:
        """Yield the calls of ``torch.multiprocessing`` that start ranks."""
        if any("torch" in one and "multiprocessing" in one for one in self._sources.values()):
            for tree in self._trees_with(r"spawn\b|start_processes"):
                calls = (_Code(tree, call) for call in _calls_of(tree, _SPAWN))
                yield from filter(self._may_train, calls)

    def launches(self) -> Iterator[_Code]:
        """Yield all calls that start ranks."""
        yield from self.spawns()
        if not any("torch" in one or "accelerate" in one for one in self._sources.values()):
            return
        mentions = self._trees_with(rf"{_TORCHRUN}|torch\.distributed import (run|launch)")
        for tree in mentions:
            yield from (_Code(tree, call) for call in _calls_of(tree, _LIBRARY_CALL))
        for tree in self._trees_with(r"subprocess|os\.(system|popen|exec)") if mentions else ():
            for call in _program_calls(tree):
                arguments = (_Code(tree, one) for one in (*call.args, *call.keywords))
                if any(re.search(_TORCHRUN, self.text_behind(one)) for one in arguments):
                    yield _Code(tree, call)

    def conditions_of(
        self, code: _Code, depth: int, *, may_guard: bool = True
    ) -> Iterator[tuple[_Code, bool]]:
        """Yield the conditions of a call and of its function's calls, innermost first.

        Each comes with whether it may be the test for a launcher. The first enclosing condition
        that does not just ask for several devices is the last such candidate.
        """
        inner = code.node
        for outer in code.tree.ancestors(inner):
            for early in _early_exits(outer, inner):
                yield _Code(code.tree, early.test), may_guard
            if isinstance(outer, ast.If) and inner is not outer.test:
                is_count = inner in outer.body and bool(SEVERAL.fullmatch(ast.unparse(outer.test)))
                yield _Code(code.tree, outer.test), may_guard and not is_count
                may_guard &= is_count
            if isinstance(outer, ast.FunctionDef):
                for caller in self._callers(code.tree, outer.name) if depth else ():
                    yield from self.conditions_of(caller, depth - 1, may_guard=may_guard)
                return
            inner = outer

    def parts_behind(self, code: _Code) -> list[_Code]:
        """Return the nodes of an expression, and of the definitions of its names."""
        others = self._trees_with(f"{_TORCHRUN}|{QUOTED_VARIABLE}")
        found: dict[_Code, None] = {}
        level = [code]
        for _ in range(_DEPTH_MAX):
            parts = [_Code(one.tree, node) for one in level for node in _parts(one.node)]
            names = {(one.tree, last_name(one.node)) for one in parts if one not in found}
            found.update(dict.fromkeys(parts))
            level = [one for tree, name in names for one in self._defined(name, tree, others)]
        return list(found)

    def text_behind(self, code: _Code) -> str:
        """Return the names and the constants from which an expression is computed."""
        nodes = (one.node for one in self.parts_behind(code))
        return " ".join(
            repr(one.value) if isinstance(one, ast.Constant) else last_name(one) for one in nodes
        )

    def _text_in(self, tree: SourceTree, node: ast.AST) -> str:
        return self.text_behind(_Code(tree, node))

    def _defined(self, name: str, own: SourceTree, others: list[SourceTree]) -> list[_Code]:
        trees = [own] if name in self._definitions(own) else others
        return [_Code(one, node) for one in trees for node in self._definitions(one).get(name, ())]

    def _callers(self, own: SourceTree, name: str) -> Iterator[_Code]:
        for tree in {own, *self._trees_with(QUOTED_VARIABLE)}:
            calls = (one for one in tree.find(ast.Call) if last_name(one.func) == name)
            yield from (_Code(tree, one) for one in calls)

    def _may_train(self, spawn: _Code) -> bool:
        """Return False for processes that evidently do other work, such as preparing data."""
        call = spawn.node
        assert isinstance(call, ast.Call), "a launch is a call"
        target = call.args[0] if call.args else call
        if last_name(target) not in self._definitions(spawn.tree):
            return True
        groups = {path for path, text in self._sources.items() if "init_process_group" in text}
        text = self.text_behind(_Code(spawn.tree, target))
        return groups != {spawn.tree.path} or bool(_DISTRIBUTED.search(text))

    def _parse(self, path: str) -> SourceTree:
        return SourceTree(path, self._sources[path])

    def _search(self, pattern: str) -> list[SourceTree]:
        return [self._tree(one) for one, text in self._sources.items() if re.search(pattern, text)]


def _absolute(paths: Iterable[str]) -> tuple[bytes, ...]:
    return tuple(sorted({os.fsencode(os.path.abspath(one)) for one in paths}))


def _package_files(name: str) -> list[Path]:
    with suppress(ImportError, ValueError):
        if spec := importlib.util.find_spec(name):
            directories = map(Path, spec.submodule_search_locations or ())
            files = (file for one in directories for file in one.rglob("*.py"))
            return [Path(spec.origin or ""), *(one for one in files if not one.match("test_*"))]
    return []


def _read(files: Iterable[Path]) -> Iterator[tuple[str, str]]:
    for file in files:
        with suppress(OSError):
            if file.suffix in {".py", ""}:
                yield str(file), file.read_text(encoding="utf-8-sig", errors="replace")


def _calls_of(tree: SourceTree, functions: re.Pattern[str]) -> Iterator[ast.Call]:
    """Yield the calls of imported functions, which are matched by their full names."""
    imported: dict[str, str] = {}
    for alias in tree.find(ast.alias):
        module = getattr(tree.parents[alias], "module", None)
        imported[alias.asname or alias.name] = f"{module}.{alias.name}" if module else alias.name
    for call in tree.find(ast.Call):
        first, dot, rest = ast.unparse(call.func).partition(".")
        if functions.fullmatch(imported.get(first, first) + dot + rest):
            yield call


def _program_calls(tree: SourceTree) -> list[ast.Call]:
    """Return the calls that start a program, also through a function of the same file."""
    direct = list(_calls_of(tree, _PROGRAM_CALL))
    wrappers = {function.name for call in direct for function in tree.functions_around(call)}
    return direct + [call for call in tree.find(ast.Call) if last_name(call.func) in wrappers]


def _definitions(tree: SourceTree) -> dict[str, list[ast.AST]]:
    """Return the code that contributes to each name or attribute of a file."""
    found: dict[str, list[ast.AST]] = {}
    for node in tree.parents:
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                found.setdefault(name, []).append(node)
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
                statement = next(one for one in tree.ancestors(node) if isinstance(one, ast.stmt))
                if value := getattr(statement, "value", None):
                    found.setdefault(last_name(node), []).append(value)
            case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="append" | "extend")):
                found.setdefault(name, []).append(node)
            case _:
                pass
    return found


def _parts(node: ast.AST) -> Iterator[ast.AST]:
    """Yield nodes in the order of the source, without docstrings, errors and tests for rank 0."""
    match node:
        case (
            ast.Expr(value=ast.Constant())
            | ast.Raise()
            | ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[ast.Constant(value=0 | "0")])
        ):
            return
        case _:
            yield node
    for child in ast.iter_child_nodes(node):
        yield from _parts(child)


def _early_exits(outer: ast.AST, inner: ast.AST) -> Iterator[ast.If]:
    """Yield the conditions that can end a block before one of its statements."""
    body: list[ast.AST] = getattr(outer, "body", []) if isinstance(inner, ast.stmt) else []
    for one in body[: body.index(inner)] if inner in body else ():
        if isinstance(one, ast.If) and EXIT.match(ast.unparse(one.body[-1])):
            yield one


def _preparation(launch: _Code) -> Iterator[str]:
    """Yield the places from which the script reaches a launch without a further condition."""
    tree, inner = launch
    for outer in tree.ancestors(inner):
        if isinstance(outer, ast.If | ast.FunctionDef) and isinstance(inner, ast.stmt):
            block = (
                outer.orelse if isinstance(outer, ast.If) and inner in outer.orelse else outer.body
            )
            earlier = [one for one in block if one.lineno < inner.lineno and not is_file_check(one)]
            exits = [one.end_lineno or 0 for one in earlier if EXIT.search(ast.unparse(one))]
            first = max(exits) + 1 if exits else block[0].lineno
            yield from (place_of(tree.path, line) for line in range(first, inner.lineno))
            return
        inner = outer


def _is_variable(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and node.value in RANK_VARIABLES


def _lookups(code: _Code) -> Iterator[str]:
    """Yield the places of a lookup. A module's constants count together, so that they agree."""
    tree, node = code
    if not _is_variable(node):
        return
    names = [node]
    if not tree.functions_around(node):
        constants = (one for one in tree.find(ast.Assign) if one.col_offset == 0)
        names += [name for one in constants for name in ast.walk(one) if _is_variable(name)]
    for name in names:
        yield from _places(_Code(tree, tree.parents[name]))


def _places(code: _Code) -> Iterator[str]:
    """Yield the places of an expression's lines."""
    if isinstance(node := code.node, ast.expr):
        lines = range(node.lineno, (node.end_lineno or node.lineno) + 1)
        yield from (place_of(code.tree.path, line) for line in lines)
