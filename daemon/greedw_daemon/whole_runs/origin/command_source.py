"""Reads a command's source on the origin, for the facts that its results do not show.

A new table looks the same whether its run has appended to it or has written it anew, but only in
the first case would it keep the rows of an earlier run. The analysis ignores the order of
statements. If it finds both kinds of access or none, the delivery does not merge the table.
"""

import ast
import os
import re
import warnings
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.limits import MIB

_SUFFIXES: Final = ".py", ".sh", ".yaml", ".yml"
_FILE_BYTES_MAX: Final = MIB
_WORD: Final = re.compile(r"[\w-]+")
_REDIRECTION: Final = re.compile(r"(>>|\btee\s+-a\s|>|\btee\s)\s*([^\s;|&<>)]+)")
_SHELL_TEST: Final = re.compile(r"(\[|\btest)\s+(!\s+)?-[efs]\s")
_VARIABLE: Final = re.compile(r"\$\{?\w+\}?")
_FILE_NAME: Final = re.compile(r".*\.[A-Za-z]\w*")
_EXISTENCE_TESTS: Final = frozenset({"exists", "lexists", "isfile", "is_file", "getsize", "stat"})
_MODULES_WITH_OPEN: Final = frozenset({"io", "codecs", "builtins"})
_DEFAULT_MODES: Final = {
    **dict.fromkeys(("open", "read_csv", "read_json", "read_text", "loadtxt"), "r"),
    **dict.fromkeys(("to_csv", "to_json", "savetxt", "write_text", "CSVLogger"), "w"),
    **dict.fromkeys(("FileHandler", "basicConfig"), "a"),
    **dict.fromkeys(("remove", "unlink"), "w"),
}
_PATH_KEYWORDS: Final = frozenset({"file", "filename", "fname", "path", "path_or_buf"})
_PATH_METHODS: Final = frozenset({"open", "read_text", "write_text", "unlink"})
_OPTION: Final = "<option>"
"""The scope of the default values of a command's options."""

_Function = ast.FunctionDef | ast.AsyncFunctionDef


class TableUse(Enum):
    """What a command does with the rows that a table already has."""

    KEEPS = auto()
    DISCARDS = auto()
    UNKNOWN = auto()


class _Access(NamedTuple):
    """One place that opens a file. ``names`` are glob patterns, and ``mode`` is r, w or a."""

    names: Collection[str]
    mode: str
    is_fixed: bool
    """Whether the source decides the file's name, so that no argument can."""


class CommandSource:
    """The command's words, and the submitted files that they lead to by name. This blocks."""

    def __init__(
        self, words: Sequence[str], submitted: Iterable[PathState], appended: Collection[str] = ()
    ) -> None:
        """``appended`` has the files that the host has seen the command open only for appending."""
        self._appended = appended
        self._words = words
        self._submitted = submitted

    def mentions(self, name: str) -> bool:
        """Return whether the command or its source spells out a file's name."""
        texts = (text for text in (*self._words, *self._files.values()) if name in text)
        return any(re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", text) for text in texts)

    def imports(self, module: str) -> bool:
        """Return whether the source imports a top-level module."""
        pattern = re.compile(rf"\b(from +|import +([\w., ]+, *)?){re.escape(module)}\b")
        return any(map(pattern.search, (*self._words, *self._files.values())))

    def use_of(self, table: str) -> TableUse:
        """Return how the command opens a file."""
        use = self._use_in_source(table)
        return TableUse.KEEPS if use is TableUse.UNKNOWN and table in self._appended else use

    def _use_in_source(self, table: str) -> TableUse:
        name = os.path.basename(table)
        modes = {one.mode for one in self._accesses if any(fnmatchcase(name, n) for n in one.names)}
        if not modes and self.mentions(name):
            modes = {one.mode for one in self._accesses if not one.is_fixed} - {"r"}
            if len(modes) > 1:
                return TableUse.UNKNOWN
        if "w" in modes:
            return TableUse.UNKNOWN if "r" in modes else TableUse.DISCARDS
        return TableUse.KEEPS if "a" in modes else TableUse.UNKNOWN

    @cached_property
    def _files(self) -> dict[str, str]:
        by_word = defaultdict[str, list[str]](list)
        for state in self._submitted:
            is_small = state.content is not None and state.content.nbytes <= _FILE_BYTES_MAX
            if is_small and state.name.endswith(_SUFFIXES):
                path = Path(state.name)
                by_word[path.parent.name if path.stem[:2] == "__" else path.stem].append(state.name)
        texts: dict[str, str] = {}
        pending = list(self._words)
        while pending:
            for word in by_word.keys() & _WORD.findall(pending.pop()):
                for name in by_word.pop(word):
                    with suppress(OSError):
                        texts[name] = Path(name).read_text(errors="replace")
                        pending.append(texts[name])
        return texts

    @cached_property
    def _accesses(self) -> list[_Access]:
        python = (text for name, text in self._files.items() if name.endswith(".py"))
        shell = (text for name, text in self._files.items() if name.endswith(".sh"))
        found = [one for text in (*self._words, *shell) for one in _redirections(text)]
        return [*found, *_PythonSource((*self._words, *python)).accesses()]


def _redirections(text: str) -> Iterator[_Access]:
    previous = ""
    for line in text.splitlines():
        is_tested = _SHELL_TEST.search(line) or _SHELL_TEST.search(previous.partition("if ")[2])
        previous = line
        for operator, target in _REDIRECTION.findall(line):
            name = _VARIABLE.sub("*", os.path.basename(re.sub("[\"']", "", target)))
            is_append = operator == ">>" or "-a" in operator
            if is_append or not is_tested:
                yield _Access([name] * (name != "*"), "a" if is_append else "w", name != "*")


class _PythonSource:
    """The calls of some modules, and the expressions that each variable may have."""

    def __init__(self, texts: Iterable[str]) -> None:
        self._values = defaultdict[tuple[str, str], list[tuple[str, ast.expr]]](list)
        self._parameters: dict[str, list[str]] = {}
        self._calls: list[tuple[str, ast.Call, tuple[ast.expr, ...]]] = []
        for text in texts:
            with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self._visit(ast.parse(text), "", ())
        for scope, call, _ in self._calls:
            self._bind_arguments(scope, call)

    def accesses(self) -> Iterator[_Access]:
        """Yield the accesses. One that only creates a missing file discards nothing."""
        for scope, call, conditions in self._calls:
            if (function := _name_of(call.func)) not in _DEFAULT_MODES:
                continue
            path, mode = self._path_and_mode(scope, call)
            tests = (node for one in conditions for _, node in self._sources(scope, one))
            is_tested = any(_name_of(node) in _EXISTENCE_TESTS for node in tests)
            if path is None or (mode == "w" and is_tested and function not in {"remove", "unlink"}):
                continue
            found = [(at, _pattern_of(node)) for at, node in self._sources(scope, path)]
            names = [(at, name) for at, name in found if _FILE_NAME.fullmatch(name)]
            yield _Access([name for _, name in names], mode, any(at != _OPTION for at, _ in names))

    def _path_and_mode(self, scope: str, call: ast.Call) -> tuple[ast.expr | None, str]:
        function, given = _name_of(call.func), list(call.args)
        is_method = isinstance(call.func, ast.Attribute) and function in _PATH_METHODS
        if is_method and isinstance(call.func, ast.Attribute):
            is_module = _name_of(call.func.value) in {*_MODULES_WITH_OPEN, "os"}
            given = given if is_module else [call.func.value, *given]
        keywords = {one.arg: one.value for one in call.keywords}
        paths = *given[:1], *(value for name, value in keywords.items() if name in _PATH_KEYWORDS)
        modes = [keywords[name] for name in ("mode", "filemode", "append") if name in keywords]
        modes += given[1:2] if function in {"open", "FileHandler"} else ()
        nodes = (node for one in modes for _, node in self._sources(scope, one))
        values = [node.value for node in nodes if isinstance(node, ast.Constant)]
        letters = {"a" if one is True else str(one).strip("bt+") for one in values}
        mode = next((one for one in "aw" if one in letters), _DEFAULT_MODES[function])
        return next(iter(paths), None), mode

    def _visit(self, node: ast.AST, scope: str, conditions: tuple[ast.expr, ...]) -> None:
        if isinstance(node, _Function):
            scope = node.name
            names = [one.arg for one in node.args.args]
            self._parameters[scope] = [name for name in names if name != "self"]
            for name, default in zip(reversed(names), reversed(node.args.defaults), strict=False):
                self._values[scope, name].append(("", default))
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                owner = scope if isinstance(target, ast.Name) else ""
                self._values[owner, _name_of(target)].append((scope, node.value))
        elif isinstance(node, ast.Call):
            self._calls.append((scope, node, conditions))
        elif isinstance(node, ast.If):
            conditions = *conditions, node.test
        for child in ast.iter_child_nodes(node):
            self._visit(child, scope, conditions)

    def _bind_arguments(self, scope: str, call: ast.Call) -> None:
        function = _name_of(call.func)
        keywords = {one.arg: one.value for one in call.keywords if one.arg}
        is_file_method = function == "write" and isinstance(call.func, ast.Attribute)
        if function == "add_argument" and "default" in keywords:
            for flag in call.args:
                name = _pattern_of(flag).lstrip("-").replace("-", "_")
                self._values["", name].append((_OPTION, keywords["default"]))
        elif function in self._parameters and not is_file_method:
            positional = zip(self._parameters[function], call.args, strict=False)
            for name, value in (*positional, *keywords.items()):
                self._values[function, name].append((scope, value))

    def _sources(self, scope: str, value: ast.expr) -> Iterator[tuple[str, ast.AST]]:
        """Yield the parts of an expression and of its variables' values, each with its scope."""
        pending: list[tuple[str, ast.AST]] = [(scope, value)]
        seen = set[tuple[str, str]]()
        while pending:
            scope, node = pending.pop()
            yield scope, node
            if isinstance(node, ast.JoinedStr):
                pending += ((scope, one) for one in node.values[-1:] if not _pattern_of(one))
                continue
            pending += ((scope, child) for child in ast.iter_child_nodes(node))
            is_local = isinstance(node, ast.Name) and (scope, node.id) in self._values
            key = scope if is_local else "", _name_of(node)
            if key[1] and key not in seen:
                seen.add(key)
                pending += self._values.get(key, ())


def _name_of(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _pattern_of(node: ast.AST) -> str:
    """Return a glob pattern for the last component of a string; empty for any other node."""
    if isinstance(node, ast.JoinedStr):
        parts = (str(one.value) if isinstance(one, ast.Constant) else "*" for one in node.values)
        return os.path.basename("".join(parts))
    if not (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        return ""
    name = os.path.basename(node.value).replace("{}", "*").replace("%s", "*")
    return f"*{name}" if node.value[:1] in "._" and "/" not in node.value and name else name
