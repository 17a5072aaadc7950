"""Decides whether greedw may override the ``devices`` that a script gives to Lightning or Fabric.

The override equals the script's own option only if the script does nothing else with that value.
Many projects also derive their strategy, initialization or gradient accumulation from it.

The search follows the value through the project's assignments and calls, in both directions.
Attributes and keys are matched by name. These uses are harmless: printing, a comparison
that has the same outcome for both numbers, the choice of plain DDP or of a device, and the settings
of a loader's workers. Any other use counts.
"""

import ast
import inspect
import linecache
import operator
import re
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from types import FrameType
from typing import Any, Final

from greedw_cli.scripts.rank_process.distributed.configurations import Configuration
from greedw_cli.scripts.rank_start.source_tree import SourceTree, last_name
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.script_code.own_code import is_own_module

_INTERMEDIARIES: Final = frozenset(
    {"hydra", "jsonargparse", "lightning", "lightning_fabric", "pytorch_lightning"}
)
_CONVERSIONS: Final = re.compile(
    r"int|join|len|list|map|max|min|range|str|tuple|parse(_\w*(device|gpu)\w*)?"
)
_MESSAGE: Final = re.compile(r"\w*(print|info|debug|warn|warning)(0|_once|_rank\w*)?")
_WITHOUT_EFFECT: Final = re.compile(
    rf"{_MESSAGE.pattern}|\w*Error|error|exit|log_hyperparams|isinstance|isdigit|add_argument"
    r"|device|set_device|set_num_threads"
)
_PLAIN_DDP: Final = re.compile(
    r"(\S+ = )?(None|'auto'|'ddp\w*'|[\w.]*DDPStrategy\((?!.*comm_).*\))"
)
_NEUTRAL_KEYWORDS: Final = re.compile(
    r"devices|num_nodes|num_workers|persistent_workers|pin_memory"
)
_COMPARISONS: Final[dict[type, Callable[[Any, Any], object]]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.Is: operator.is_,
    ast.IsNot: operator.is_not,
    ast.In: lambda value, values: value in values,
    ast.NotIn: lambda value, values: value not in values,
}

_Variable = tuple[ast.AST | None, str]
"""A name with its function. Globals, attributes and keys have none."""


def other_use_by_caller(options: Sequence[str], counts: tuple[int, int]) -> str:
    """Return the place of another use of the calling project's options, or an empty text.

    ``counts`` are the script's number of devices and that of the run.
    """
    skipped = _INTERMEDIARIES | GREEDW_MODULES | sys.stdlib_module_names
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    caller = next((one for one in frames if _package_of(one) not in skipped), None)
    if caller is None:
        return ""
    files = [caller.f_code.co_filename]
    for name, module in tuple(sys.modules.items()):
        if is_own_module(name) or name.partition(".")[0] == _package_of(caller):
            files.append(str(getattr(module, "__dict__", {}).get("__file__")))
    trees = [SourceTree(one, "".join(linecache.getlines(one))) for one in dict.fromkeys(files)]
    return other_use(trees, caller.f_lineno, options, counts, Configuration.of_process())


def other_use(
    trees: Sequence[SourceTree],
    line: int,
    options: Sequence[str],
    counts: tuple[int, int],
    configuration: Configuration,
) -> str:
    """Do the same for the call at a line of the first tree."""
    flow = _ValueFlow(trees, options)
    caller = trees[0]
    given = [
        (call, keyword.value)
        for call in caller.find(ast.Call)
        if call.lineno <= line <= (call.end_lineno or line)
        for keyword in call.keywords
        if keyword.arg in options
    ]
    for call, _ in given:
        if choice := _choice_between_calls(caller, call):
            return f"{caller.path}:{choice.lineno}"
    sources = (_variable(caller, one) for _, value in given for one in _origins(value))
    start = set(filter(None, sources))
    variables = flow.aliases(start if given else {(None, name) for name in options})
    keys = configuration.sources(name for scope, name in variables if scope is None)
    variables = flow.aliases(variables | {(None, key) for key in keys})
    uses = _Uses(trees, counts, builds_command=False)
    return uses.first(variables, flow.copied) or configuration.other_use(keys)


def other_use_of_arguments(
    trees: Sequence[SourceTree],
    given: Sequence[tuple[SourceTree, ast.expr]],
    counts: tuple[int, int],
) -> str:
    """Do the same for some expressions in the command line of a launcher."""
    flow = _ValueFlow(trees, ())
    origins = {one: _variable(tree, one) for tree, value in given for one in _origins(value)}
    variables = flow.aliases(set(filter(None, origins.values())))
    return _Uses(trees, counts, builds_command=True).first(variables, flow.copied.union(origins))


class _Uses:
    """Judges the reads of a number. A text with it is only a name, unless it may be a command."""

    def __init__(
        self, trees: Sequence[SourceTree], counts: tuple[int, int], *, builds_command: bool
    ) -> None:
        self._trees = trees
        self._counts = counts
        self._builds_command = builds_command

    def first(self, variables: set[_Variable], copied: set[ast.AST]) -> str:
        """Return the place of the first use that can change the result, or an empty text."""
        for tree in self._trees:
            if switch := _switch_with_other_effects(tree, variables):
                return f"{tree.path}:{switch.lineno}"
        for tree, node in self._reads(variables):
            is_same = node in copied or _has_same_outcome(tree, node, self._counts)
            if not (is_same or self._is_harmless(tree, node, set())):
                return f"{tree.path}:{node.lineno}"
        return ""

    def _reads(self, variables: set[_Variable]) -> Iterator[tuple[SourceTree, ast.expr]]:
        for tree in self._trees:
            for node in tree.find(ast.expr):
                is_read = not isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)
                if is_read and _variable(tree, node) in variables:
                    yield tree, node

    def _is_harmless(self, tree: SourceTree, node: ast.AST, followed: set[_Variable]) -> bool:
        for parent in tree.ancestors(node):
            match parent:
                case _ if _has_no_effect(parent):
                    return True
                case (
                    ast.JoinedStr()
                    | ast.Call(func=ast.Attribute(attr="format"))
                    | ast.BinOp(left=ast.Constant(value=str()))
                ):
                    if not self._builds_command:
                        return True
                case ast.Call(func=function) if not _CONVERSIONS.fullmatch(last_name(function)):
                    break
                case ast.Assign(targets=[ast.Name() as target]):
                    return self._is_only_reported((tree.scope_of(target), target.id), followed)
                case ast.stmt():
                    break
                case _:
                    pass
        return False

    def _is_only_reported(self, derived: _Variable, followed: set[_Variable]) -> bool:
        """A variable without any read may be used by a module that is not imported yet."""
        reads = [] if derived in followed else list(self._reads({derived}))
        return bool(reads) and all(self._is_harmless(*one, followed | {derived}) for one in reads)


class _ValueFlow:
    """The variables that are copied to each other. ``copied`` has the reads that only do that."""

    def __init__(self, trees: Sequence[SourceTree], options: Sequence[str]) -> None:
        self.copied: Final[set[ast.AST]] = set()
        self._options = options
        self._neighbors = defaultdict[_Variable, set[_Variable]](set)
        self._functions = defaultdict[str, list[ast.FunctionDef]](list)
        for tree in trees:
            for function in tree.find(ast.FunctionDef):
                named = tree.parents[function] if function.name == "__init__" else function
                self._functions[getattr(named, "name", "")].append(function)
                for name in options:  # a keyword may reach the function through another one
                    self._neighbors[None, name].add((function, name))
        for tree in trees:
            for node in tree.parents:
                for target, value in self._copies(tree, node):
                    self._connect(tree, target, value)

    def aliases(self, start: set[_Variable]) -> set[_Variable]:
        """Return all variables that may have the same value as the given ones."""
        found = set[_Variable]()
        while start:
            found |= start
            start = {other for one in start for other in self._neighbors[one]} - found
        return found

    def _connect(self, tree: SourceTree, target: _Variable | None, value: ast.expr) -> None:
        for node in _origins(value):
            if target and (source := _variable(tree, node)):
                self.copied.add(node)
                self._neighbors[source].add(target)
                self._neighbors[target].add(source)

    def _copies(
        self, tree: SourceTree, node: ast.AST
    ) -> Iterator[tuple[_Variable | None, ast.expr]]:
        match node:
            case ast.Assign(targets=targets, value=value):
                yield from ((_variable(tree, target), value) for target in targets)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                yield _variable(tree, target), value
            case ast.Return(value=ast.expr() as value):
                for function in tree.functions_around(node)[:1]:
                    yield (None, f"{function.name}()"), value
            case ast.Dict(keys=keys, values=values):
                for key, value in zip(keys, values, strict=True):
                    if isinstance(key, ast.Constant):
                        yield (None, str(key.value)), value
            case ast.Call() if not _CONVERSIONS.fullmatch(last_name(node.func)):
                yield from self._arguments(node)
            case _:
                pass

    def _arguments(self, call: ast.Call) -> Iterator[tuple[_Variable, ast.expr]]:
        name = last_name(call.func)
        for function in self._functions[name]:
            parameters = [one.arg for one in function.args.args if one.arg not in {"self", "cls"}]
            for parameter, value in zip(parameters, call.args, strict=False):
                yield (function, parameter), value
            yield from (((function, one.arg), one.value) for one in call.keywords if one.arg)
        for keyword in call.keywords:
            if keyword.arg and (keyword.arg in self._options or name == "dict"):
                yield (None, keyword.arg), keyword.value


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _variable(tree: SourceTree, node: ast.AST) -> _Variable | None:
    match node:
        case ast.Name(id=name):
            return tree.scope_of(node), name
        case (
            ast.Attribute(attr=name)
            | ast.Subscript(slice=ast.Constant(value=str(name)))
            | ast.Call(
                func=ast.Attribute(attr="get" | "getenv"), args=[ast.Constant(value=str(name)), *_]
            )
        ):
            return None, name
        case ast.Call(
            func=ast.Attribute(attr="link_arguments"), args=[ast.Constant(value=str(key)), *_]
        ):
            return None, key.rpartition(".")[2]  # LightningCLI copies that key to another one
        case ast.Subscript(value=ast.Attribute(attr="argv")):
            return None, ast.unparse(node)
        case ast.Call(func=ast.Name(id=name)) if not _CONVERSIONS.fullmatch(name):
            return None, f"{name}()"
        case _:
            return None


def _origins(value: ast.expr) -> Iterator[ast.expr]:
    """Yield the parts of an expression whose number of devices can become its own."""
    match value:
        case ast.IfExp():
            parts = [value.body, value.orelse]
        case ast.BoolOp():
            parts = value.values
        case ast.Call(func=ast.Name(id=name)) if _CONVERSIONS.fullmatch(name):
            parts = value.args
        case (
            ast.ListComp(generators=[ast.comprehension(iter=inner)])
            | ast.Call(func=ast.Attribute(value=inner, attr="split"))
            | ast.FormattedValue(value=inner)
            | ast.JoinedStr(values=[inner])
        ):
            parts = [inner]
        case _:
            yield value
            return
    for part in parts:
        yield from _origins(part)


def _choice_between_calls(tree: SourceTree, call: ast.Call) -> ast.If | None:
    """Return a condition whose other branch calls the same class with a strategy."""
    ancestors = list(tree.ancestors(call))
    for choice in ancestors:
        if isinstance(choice, ast.If):
            is_first = any(one in ancestors for one in choice.body)
            other = "\n".join(map(ast.unparse, choice.orelse if is_first else choice.body))
            if re.search(rf"\b{last_name(call.func)}\(.*strategy=(?!'ddp')", other):
                return choice
    return None


def _switch_with_other_effects(
    tree: SourceTree, variables: set[_Variable]
) -> ast.If | ast.IfExp | None:
    """Return a further use of a condition that selects a constant number of several devices."""
    choices: list[ast.If | ast.IfExp] = [*tree.find(ast.If), *tree.find(ast.IfExp)]

    def sets_devices(node: ast.AST) -> bool:
        if isinstance(node, ast.Assign):
            return _variable(tree, node.targets[0]) in variables
        return isinstance(node, ast.keyword) and node.arg == "devices"

    def other_effects(choice: ast.If | ast.IfExp) -> list[ast.AST]:
        if isinstance(choice, ast.IfExp):
            return [] if sets_devices(tree.parents[choice]) else [choice.body, choice.orelse]
        return [one for one in (*choice.body, *choice.orelse) if not sets_devices(one)]

    switches = set[str]()
    for number in tree.find(ast.Constant):
        if isinstance(number.value, int) and number.value > 1:
            around = list(islice(tree.ancestors(number), 2))
            if any(map(sets_devices, around)):
                tests = (one.test for one in around if isinstance(one, ast.If | ast.IfExp))
                switches.update(ast.dump(one) for one in tests if last_name(one))
    for choice in choices:
        effects = other_effects(choice) if switches and ast.dump(choice.test) in switches else []
        if not _are_neutral(effects):
            return choice
    return None


def _has_no_effect(node: ast.AST) -> bool:
    """Return whether the training's result is independent of the values inside a node."""
    match node:
        case ast.Call(func=function):
            return bool(_WITHOUT_EFFECT.fullmatch(last_name(function)))
        case ast.keyword(arg=str(name)):
            return bool(_NEUTRAL_KEYWORDS.fullmatch(name))
        case ast.Assign(targets=[ast.Subscript(slice=ast.Constant(value=str(name)))]):
            return name.endswith(("_VISIBLE_DEVICES", "_NUM_THREADS"))
        case ast.IfExp():
            return _are_neutral([node.body, node.orelse])
        case ast.If():
            return _are_neutral([*node.body, *node.orelse])
        case _:
            return isinstance(node, ast.Assert)


def _are_neutral(branches: Sequence[ast.AST]) -> bool:
    """Return whether the branches of a condition only print, or select plain DDP."""
    texts = [ast.unparse(one) for one in branches if not _is_message(one)]
    return not texts or (all(map(_PLAIN_DDP.fullmatch, texts)) and "ddp" in "".join(texts).lower())


def _is_message(node: ast.AST) -> bool:
    calls = [last_name(one.func) for one in ast.walk(node) if isinstance(one, ast.Call)]
    others = [name for name in calls if not _CONVERSIONS.fullmatch(name)]
    return isinstance(node, ast.Expr) and bool(others) and all(map(_MESSAGE.fullmatch, others))


def _has_same_outcome(tree: SourceTree, node: ast.AST, counts: tuple[int, int]) -> bool:
    match parent := tree.parents[node]:
        case ast.Call(func=ast.Name(id="int" | "len")) | ast.BoolOp():
            return _has_same_outcome(tree, parent, counts)
        case ast.If(test=test) | ast.IfExp(test=test) | ast.UnaryOp(op=ast.Not(), operand=test):
            return test is node and all(counts)
        case ast.Call(func=ast.Name(id="bool")):
            return all(counts)
        case ast.Compare(ops=[ast.Gt() | ast.LtE()], comparators=[ast.Call(func=limit)]):
            return last_name(limit) == "device_count"  # it only tests whether the devices exist
        case ast.Compare(ops=[_]):
            return len(_outcomes(parent, node, counts)) == 1
        case _:
            return False


def _outcomes(comparison: ast.Compare, node: ast.AST, counts: tuple[int, int]) -> set[object]:
    """Return the results for the numbers in a node's place, if the other operand is a constant."""
    compare = _COMPARISONS[type(comparison.ops[0])]
    with suppress(ValueError, TypeError):
        if node is comparison.left:
            return {compare(count, ast.literal_eval(comparison.comparators[0])) for count in counts}
        return {compare(ast.literal_eval(comparison.left), count) for count in counts}
    return set()
