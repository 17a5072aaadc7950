"""Project conventions that no linter checks, and tests that each check can fail."""

import ast
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

from tests.support.conventions.library_patches import unregistered_patches
from tests.support.conventions.source_rules import ROOT, Finding, check, parsed

FUNCTION_LINES_MAX = 100
LONG_FILE = 300
SUBJECT_LINES = 60
"""Minimum size, in lines, at which an unconnected part of a long file counts as a subject."""

FRAGMENT_LINES = 40
ENTRY_MODULES = {"greedw_cli.app"}
"""Modules that are deliberately short because they run before anything else is imported."""

PACKAGES = ("greedw_p2p", "daemon/greedw_daemon", "cli/greedw_cli")
IMPURE = ("compute", "data", "kernels", "loading", "scripts")
"""The library's numerical packages. The rest of the library is the core."""

INTEGERS_ONLY = ("config.py", "ids.py", "cluster/log", "plan")
"""Modules that must not use floats. Their results must be equal on every host, or nodes would build
different trees."""

EXECUTES_DATA = re.compile(
    r"(_?pickle|cloudpickle|code|dill|joblib|marshal|multiprocessing|shelve|yaml)(\..*)?"
    r"|(.*\.)?(\w*[pP]ickler|read_pickle|ProcessPoolExecutor)"
    r"|torch\.(multiprocessing.*|(\w+\.)?load)"
)
"""Modules and names that can run data as code. The queues of ``multiprocessing`` use pickle."""

KNOWN_EXECUTION = {
    ("batch_memory.py", "imports multiprocessing.reduction.ForkingPickler"),
    ("cells.py", "calls compile"),
    ("changed_objects.py", "imports pickle"),
    ("changed_objects.py", "uses pickle.Pickler"),
    ("contents.py", "imports pickle"),
    ("contents.py", "uses pickle.Pickler"),
    ("launch_commands.py", "imports yaml.YAMLError"),
    ("configurations.py", "imports yaml.SafeLoader"),
    ("configurations.py", "imports yaml.YAMLError"),
    ("launch_commands.py", "imports yaml.safe_load"),
    ("long_values.py", "imports pickle"),
    ("long_values.py", "uses pickle.Pickler"),
    ("long_values.py", "uses pickle.Unpickler"),
    ("pickled_values.py", "imports pickle"),
    ("pickled_values.py", "uses pickle.Pickler"),
    ("pickled_values.py", "uses pickle.Unpickler"),
    ("running.py", "calls compile"),
    ("running.py", "calls exec"),
    ("script_changes.py", "imports pickle"),
    ("script_changes.py", "uses pickle.Pickler"),
    ("script_changes.py", "uses pickle.Unpickler"),
    ("simulation_pool.py", "imports multiprocessing"),
    ("simulation_pool.py", "uses concurrent.futures.ProcessPoolExecutor"),
    ("spawn_arguments.py", "imports multiprocessing.spawn.prepare"),
    ("spawn_arguments.py", "imports pickle"),
    ("spawn_arguments.py", "uses pickle.Pickler"),
    ("spawn_arguments.py", "uses torch.load"),
    ("start_state.py", "uses torch.load with weights_only"),
    ("submitted_files.py", "calls compile"),
    ("own_code.py", "calls compile"),
}
"""The uses of pickle, YAML and ``exec`` that ``docs/security.md`` describes."""

UNREGISTERED = {
    "the registry": {("patches.py", "setattr"), ("patches.py", "delattr")},
    "greedw's own objects": {
        ("local_cluster.py", "setattr"), ("mutant.py", "setattr"), ("tasks.py", "setattr"),
        ("kernels.py", "LOOPS.provide"), ("loop_variables.py", "setattr"),
        ("step_writes.py", "vars(module)['_buffers']"), ("padding_trace.py", "setattr"),
        ("sitecustomize.py", "module.__path__"),
    },
    "data, such as a script's variables, tensors and gradients": {
        ("contents.py", "delattr"), ("contents.py", "setattr"), ("first_step_record.py", "setattr"),
        ("fixed_draws.py", "setattr"), ("generators.py", "setattr"), ("interceptor.py", "setattr"),
        ("job_follower.py", "setattr"), ("metric_watch.py", "setattr"),
        ("parameter_gradients.py", "setattr"), ("saving.py", "setattr"),
        ("python_variables.py", "setattr"), ("variables.py", "setattr"),
        ("tensor_undo.py", "setattr"), ("tensors.py", "setattr"), ("trainer_values.py", "setattr"),
        ("script_variables.py", "setattr"),
    },
    "a hook that runs without greedw": {
        ("greedw_use_log.py", "setattr"), ("sitecustomize.py", "setattr"),
    },
    "short-lived objects, which the registry would keep alive": {
        ("import_hooks.py", "loader.exec_module"), ("spawning.py", "process.join"),
        ("loader_hooks.py", "fetcher.fetch"), ("loader_hooks.py", "iterator._next_data"),
        ("loader_workers.py", "fetcher.fetch"), ("executed_code.py", "frame.f_trace"),
    },
}  # fmt: skip
"""The assignments that look like patches of a library, and need no ``patches.replace``."""


VAGUE_NAMES = {
    "base", "common", "helper", "helpers", "manager", "misc", "shared", "stuff", "tools", "util",
    "utils",
}  # fmt: skip
ORDER_DOES_NOT_MATTER = {
    "all", "any", "bool", "frozenset", "len", "max", "min", "set", "sorted", "sum",
}  # fmt: skip

LINUX_NAME = re.compile(
    r"memfd_create|pidfd_\w+|prctl|syscall|malloc_trim|sched_.et\w+|posix_fa\w+|fdatasync"
    r"|epoll|unshare|setns|splice|(CLONE|MADV|MFD|F_SEAL|EPOLL|TIOC|SIOC)_?[A-Z_]+|F_ADD_SEALS"
    r"|O_(TMPFILE|PATH|DIRECT|NOATIME)|SOCK_(CLOEXEC|NONBLOCK|SEQPACKET)|SO_PEERCRED|POLLRDHUP"
    r"|MSG_CMSG_CLOEXEC|MAP_POPULATE|CLOCK_BOOTTIME|RUSAGE_THREAD|TCP_(INFO|CORK|QUICKACK)"
)
LINUX_PATH = re.compile(r"/(proc|sys)(/|$)")
SYSTEM_PACKAGE = ROOT / "daemon/greedw_daemon/system"
LINUX_IN_LIBRARY = {"greedw_p2p/kernels/cache.py", "greedw_p2p/compute/programs/gpu_probe.py"}
"""The library cannot import the daemon. Each of these files works without its one Linux path."""


def python_files(*directories: str) -> list[Path]:
    return sorted(path for directory in directories for path in (ROOT / directory).rglob("*.py"))


def core_files() -> list[Path]:
    library = ROOT / "greedw_p2p"
    return [
        path
        for path in python_files("greedw_p2p")
        if path.relative_to(library).parts[0] not in IMPURE
    ]


# -- rules -------------------------------------------------------------------------------------


def executes_data(tree: ast.Module) -> Iterator[Finding]:
    """Find constructs that can execute bytes from a peer or a file as code."""
    restricted = {
        node.func
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and any(k.arg == "weights_only" and ast.unparse(k.value) == "True" for k in node.keywords)
    }
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                modules = [alias.name for alias in names]
            case ast.ImportFrom(module=str(module), names=names):
                modules = [f"{module}.{alias.name}" for alias in names]
            case ast.Call(
                func=ast.Name(id="import_module") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(module))],
            ):
                modules = [module]
            case ast.Attribute(attr=name) if re.search(r"^load$|[pP]ickle|^ProcessPool", name):
                if EXECUTES_DATA.fullmatch(used := ast.unparse(node)) or "torch" in used:
                    yield node.lineno, f"uses {used}{' with weights_only' * (node in restricted)}"
                continue
            case ast.Call(func=ast.Name(id="eval" | "exec" | "compile" | "__import__" as name)):
                yield node.lineno, f"calls {name}"
                continue
            case ast.keyword(arg="allow_pickle", value=value) if ast.unparse(value) != "False":
                yield node.lineno, "allows pickle"
                continue
            case _:
                continue
        yield from (
            (node.lineno, f"imports {module}")
            for module in modules
            if EXECUTES_DATA.fullmatch(module)
        )


def unseeded_randomness(tree: ast.Module) -> Iterator[Finding]:
    """Find uses of ``random`` other than a seeded ``random.Random``."""
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(module="random", names=names):
                for alias in names:
                    if alias.name != "Random":
                        yield node.lineno, f"imports random.{alias.name}"
            case ast.Attribute(value=ast.Name(id="random"), attr=attr) if attr != "Random":
                yield node.lineno, f"uses random.{attr}"
            case ast.Call(
                func=ast.Attribute(value=ast.Name(id="random"), attr="Random")
                | ast.Name(id="Random"),
                args=[],
            ):
                yield node.lineno, "creates a Random without a seed"
            case _:
                pass


def depends_on_the_process(tree: ast.Module) -> Iterator[Finding]:
    """Find values that differ between two processes with equal data."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id="hash" | "id" as name)):
                yield node.lineno, f"calls {name}()"
            case _:
                pass


def floats(tree: ast.Module) -> Iterator[Finding]:
    """Find float literals, conversions and true division. Annotations are allowed."""
    for node in ast.walk(tree):
        match node:
            case ast.Constant(value=float(value)):
                yield node.lineno, f"the float {value}"
            case ast.BinOp(op=ast.Div()) | ast.AugAssign(op=ast.Div()):
                yield node.lineno, "true division"
            case ast.Call(func=ast.Name(id="float")):
                yield node.lineno, "a conversion to float"
            case _:
                pass


def iterates_a_set(tree: ast.Module) -> Iterator[Finding]:
    """Find iteration over an evident set where the order is observable.

    Recognizes literals, comprehensions, ``set(...)``, set operators on these, and names that the
    same file binds or annotates as sets. This is a heuristic; other tests compare plans across
    processes with different hash seeds.
    """
    names = set(_names_of_sets(tree))
    harmless = set(_in_order_free_calls(tree))
    for node in ast.walk(tree):
        iterated: list[ast.expr] = []
        match node:
            case ast.For(iter=over):
                iterated = [over]
            case ast.ListComp() | ast.DictComp() | ast.GeneratorExp() if node not in harmless:
                iterated = [generator.iter for generator in node.generators]
            case ast.Call(
                func=ast.Name(id="list" | "tuple" | "iter" | "enumerate" | "next" | "zip" | "map")
            ):
                iterated = node.args
            case ast.Call(func=ast.Attribute(attr="pop", value=over), args=[]):
                iterated = [over]
            case ast.Starred(value=over):
                iterated = [over]
            case _:
                continue
        yield from (
            (over.lineno, f"iterates the set {ast.unparse(over)}")
            for over in iterated
            if _is_set(over, names)
        )


def _names_of_sets(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=targets, value=value) if _is_set(value, set()):
                yield from (ast.unparse(target) for target in targets)
            case ast.AnnAssign(target=target, annotation=annotation) if _is_set_annotation(
                annotation
            ):
                yield ast.unparse(target)
            case ast.arg(arg=name, annotation=ast.expr() as annotation) if _is_set_annotation(
                annotation
            ):
                yield name
            case _:
                pass


def _is_set_annotation(annotation: ast.expr) -> bool:
    return re.match(r"(Abstract)?(frozen)?[sS]et\b", ast.unparse(annotation)) is not None


def _is_set(node: ast.expr, names: set[str]) -> bool:
    match node:
        case ast.Set() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.Name() | ast.Attribute():
            return ast.unparse(node) in names
        case ast.BinOp(op=ast.BitOr() | ast.BitAnd() | ast.BitXor() | ast.Sub()):
            return _is_set(node.left, names) or _is_set(node.right, names)
        case _:
            return False


def _in_order_free_calls(tree: ast.Module) -> Iterator[ast.expr]:
    """Yield the sole arguments of calls whose result does not depend on iteration order."""
    for node in ast.walk(tree):
        match node:
            # With a key, the first of equal items wins, so the order is observable.
            case ast.Call(func=ast.Name(id=name), args=[only], keywords=keywords) if (
                name in ORDER_DOES_NOT_MATTER and not keywords
            ):
                yield only
            case _:
                pass


def linux_only(tree: ast.Module) -> Iterator[Finding]:
    """Find Linux-only names and paths, except for the wrappers of the package ``system``."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="system_calls")):
                continue
            case (
                ast.Attribute(attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "hasattr"),
                    args=[_, ast.Constant(value=str(name)), *_],
                )
            ):
                names = [name]
            case ast.ImportFrom(module=str(module)) if not module.startswith("greedw_"):
                names = [alias.name for alias in node.names]
            case ast.Constant(value=str(text)) if LINUX_PATH.match(text):
                yield node.lineno, f"uses {text}"
                continue
            case _:
                continue
        yield from ((node.lineno, f"uses {name}") for name in names if LINUX_NAME.fullmatch(name))


def imports_a_test_file(tree: ast.Module) -> Iterator[Finding]:
    """Find imports of test files, which would also run their skips and module-level set-up."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            statement = ast.unparse(node)
            if re.search(r"\btest_", statement):
                yield node.lineno, f"{statement}; move the shared code to tests/support"


def discards_exceptions(tree: ast.Module) -> Iterator[Finding]:
    """Find code that catches every exception, and neither names nor raises it."""
    broad = re.compile(r"\b(Base)?Exception\b")
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id="suppress") | ast.Attribute(attr="suppress")):
                caught = ast.unparse(node)
            case ast.ExceptHandler(type=kind, name=None) if not isinstance(
                node.body[-1], ast.Raise
            ):
                caught = "BaseException" if kind is None else ast.unparse(kind)
            case _:
                continue
        if broad.search(caught):
            yield node.lineno, "discards any exception; call attempt(), and handle Unknown"


def long_functions(tree: ast.Module) -> Iterator[Finding]:
    """Find functions longer than ``FUNCTION_LINES_MAX`` lines, excluding the docstring."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = node.body[1:] if ast.get_docstring(node) else node.body
            lines = body[-1].end_lineno - body[0].lineno + 1 if body else 0
            if lines > FUNCTION_LINES_MAX:
                yield node.lineno, f"{node.name} has {lines} lines"


def several_subjects(tree: ast.Module) -> Iterator[Finding]:
    """Find long files with several unconnected parts, each large enough for its own file."""
    if max((node.end_lineno or 0 for node in tree.body), default=0) <= LONG_FILE:
        return
    defined = _defined(tree)
    groups: list[tuple[set[str], list[ast.stmt]]] = []
    for node in tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom | ast.Expr | ast.If):
            continue
        names = {n.id for n in ast.walk(node) if isinstance(n, ast.Name)}
        names |= {n.name for n in [node] if isinstance(n, ast.ClassDef | ast.FunctionDef)}
        # Quoted annotations also refer to names.
        names |= {str(n.value) for n in ast.walk(node) if isinstance(n, ast.Constant)}
        names &= defined
        nodes = [node]
        for group in [group for group in groups if group[0] & names]:
            names, nodes = names | group[0], [*group[1], *nodes]
            groups.remove(group)
        groups.append((names, nodes))
    sizes = {min(n.lineno for n in nodes): sum(map(_lines, nodes)) for _, nodes in groups}
    large = {line: size for line, size in sizes.items() if size >= SUBJECT_LINES}
    if len(large) > 1:
        yield from ((line, f"a separate subject of {size} lines") for line, size in large.items())


def _lines(node: ast.stmt) -> int:
    return (node.end_lineno or node.lineno) - node.lineno + 1


def _defined(tree: ast.Module) -> set[str]:
    found = {n.id for s in tree.body for n in ast.walk(s) if _is_bound(s, n)}
    return found | {n.name for n in tree.body if isinstance(n, ast.ClassDef | ast.FunctionDef)}


def _is_bound(statement: ast.stmt, node: ast.AST) -> bool:
    is_constant = isinstance(statement, ast.Assign | ast.AnnAssign)
    return is_constant and isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)


Imports = dict[str, tuple[int, set[str]]]
"""Line count and imported modules of each module, including imports inside functions."""


def imports_of(files: Iterable[Path]) -> Imports:
    trees = {_module(path): parsed(path) for path in files}
    return {
        module: (_lines_of(tree), set(_imported(tree, set(trees))) - {module})
        for module, tree in trees.items()
    }


def _module(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    start = next(i for i, part in enumerate(parts) if part.startswith("greedw_"))
    return ".".join(parts[start:]).removesuffix(".__init__")


def _lines_of(tree: ast.Module) -> int:
    return max((node.end_lineno or 0 for node in tree.body), default=0)


def _imported(tree: ast.Module, known: set[str]) -> Iterator[str]:
    for_types = {
        id(node)
        for block in tree.body
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
        for node in ast.walk(block)
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module and id(node) not in for_types:
            for alias in node.names:
                full = f"{node.module}.{alias.name}"
                yield from {full if full in known else node.module} & known


def fragments(imports: Imports) -> list[str]:
    """Find short modules whose only importer is in the same package and should absorb them."""
    users: dict[str, list[str]] = {module: [] for module in imports}
    for module, (_, imported) in imports.items():
        for each in imported:
            users[each].append(module)
    return [
        f"{module} belongs in {users[module][0]}"
        for module, (lines, _) in imports.items()
        if lines < FRAGMENT_LINES
        and len(users[module]) == 1
        and module.rpartition(".")[0] == users[module][0].rpartition(".")[0]
        and module not in ENTRY_MODULES
    ]


def import_cycles(imports: Imports) -> list[str]:
    """Return the modules that are part of an import cycle."""
    left = {module: set(imported) for module, (_, imported) in imports.items()}
    while free := [module for module, imported in left.items() if not imported & left.keys()]:
        for module in free:
            del left[module]
    while free := [m for m in left if not any(m in imported for imported in left.values())]:
        for module in free:
            del left[module]
    return sorted(left)


# -- the project follows the rules -------------------------------------------------------------


@pytest.mark.boundary
@pytest.mark.slow
def test_functions_fit_on_two_screens() -> None:
    assert check(python_files(*PACKAGES), long_functions) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_long_files_have_one_subject() -> None:
    assert check(python_files(*PACKAGES), several_subjects) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_no_file_is_a_fragment_of_another() -> None:
    assert fragments(imports_of(python_files(*PACKAGES))) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_imports_have_no_cycle() -> None:
    assert import_cycles(imports_of(python_files(*PACKAGES))) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_public_class_names_are_unique() -> None:
    homes: dict[str, list[str]] = {}
    for path in python_files(*PACKAGES):
        for node in parsed(path).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                homes.setdefault(node.name, []).append(str(path.relative_to(ROOT)))
    assert {name: where for name, where in homes.items() if len(where) > 1} == {}


@pytest.mark.boundary
@pytest.mark.slow
def test_modules_have_descriptive_names() -> None:
    names = {path.relative_to(ROOT): path.stem for path in python_files(*PACKAGES)}
    assert [path for path, name in names.items() if name in VAGUE_NAMES] == []


@pytest.mark.boundary
@pytest.mark.slow
def test_no_code_executes_data_except_for_the_documented_uses() -> None:
    files = python_files(*PACKAGES, "cli/greedw")
    found = [(path.name, what) for path in files for _, what in executes_data(parsed(path))]
    assert set(found) == KNOWN_EXECUTION


@pytest.mark.boundary
@pytest.mark.slow
def test_only_the_system_package_makes_linux_only_calls() -> None:
    files = [path for path in python_files(*PACKAGES) if path.parent != SYSTEM_PACKAGE]
    found = check(files, linux_only)
    assert sorted(line.partition(":")[0] for line in found) == sorted(LINUX_IN_LIBRARY), found


@pytest.mark.boundary
@pytest.mark.slow
def test_libraries_are_patched_only_through_the_registry() -> None:
    files = python_files(*PACKAGES, "cli/greedw")
    found = {(path.name, what) for path in files for _, what in unregistered_patches(parsed(path))}
    assert found == set().union(*UNREGISTERED.values())


@pytest.mark.boundary
@pytest.mark.slow
def test_adapters_discard_no_unknown_exception() -> None:
    assert check(python_files("greedw_p2p/scripts"), discards_exceptions) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_core_uses_only_seeded_random_generators() -> None:
    assert check(core_files(), unseeded_randomness) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_core_uses_no_value_that_differs_between_processes() -> None:
    assert check(core_files(), depends_on_the_process) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_core_never_iterates_a_set() -> None:
    assert check(core_files(), iterates_a_set) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_agreed_values_are_computed_in_integers() -> None:
    files = [
        path
        for path in core_files()
        if any(path.is_relative_to(ROOT / "greedw_p2p" / one) for one in INTEGERS_ONLY)
        and path.parent.name != "explain"  # it only reports
    ]
    assert len(files) > len(INTEGERS_ONLY)
    assert check(files, floats) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_no_file_imports_from_a_test_file() -> None:
    # Parsing all files would take seconds.
    mention = re.compile(rb"(?<!def )\btest_")
    files = [p for p in python_files("tests", "benchmarks") if mention.search(p.read_bytes())]
    assert check(files, imports_a_test_file) == []


@pytest.mark.boundary
@pytest.mark.slow
def test_code_has_no_todo_markers() -> None:
    marks = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b")
    found = [
        path.relative_to(ROOT)
        for path in python_files(*PACKAGES)
        if marks.search(path.read_text(encoding="utf-8"))
    ]
    assert found == []


# -- each check can fail -----------------------------------------------------------------------


def _call_chain(name: str) -> str:
    """Return source for a chain of functions, long enough that two chains are two subjects."""
    return "".join(f"def {name}{i}():\n    {name}{i + 1}()\n" for i in range(LONG_FILE // 4 + 1))


def test_import_cycle_is_found() -> None:
    cycle = {"a": (9, {"b"}), "b": (9, {"c", "d"}), "c": (9, {"b"}), "d": (9, set())}
    assert import_cycles(cycle) == ["b", "c"]
    assert import_cycles(cycle | {"c": (9, {"d"})}) == []


def test_short_file_with_one_user_is_a_fragment() -> None:
    one: Imports = {"p.a": (99, {"p.b"}), "p.b": (9, set())}
    assert fragments(one) == ["p.b belongs in p.a"]
    assert fragments(one | {"p.c": (99, {"p.b"})}) == []
    assert fragments({"q.a": (99, {"p.b"}), "p.b": (9, set())}) == []


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (executes_data, "import pickle"),
        (unregistered_patches, "module.caching_allocator_warmup = skip"),
        (unregistered_patches, "import time\nalias: Any = time\nalias.sleep = watched"),
        (unregistered_patches, "from os import environ\ndel environ.encodekey"),
        (unregistered_patches, "import_module('peft').LIMIT = 1"),
        (unregistered_patches, "vars(module)['start'] = start"),
        (unregistered_patches, "def log(): pass\ntrainer.log, count = log, 1"),
        (unregistered_patches, "stack.callback(setattr, owner, name, own)"),
        (discards_exceptions, "with dry_run(), suppress(Exception): check()"),
        (discards_exceptions, "with contextlib.suppress(OSError, BaseException): check()"),
        (discards_exceptions, "try: check()\nexcept Exception: pass"),
        (long_functions, "def long():\n" + "    step()\n" * (FUNCTION_LINES_MAX + 1)),
        (several_subjects, _call_chain("a") + _call_chain("b")),
        (executes_data, "from yaml import load"),
        (executes_data, "import concurrent.futures, dill"),
        (executes_data, "eval(text)"),
        (executes_data, "from multiprocessing.reduction import ForkingPickler"),
        (executes_data, "importlib.import_module('pickle')"),
        (executes_data, "torch.load(path, weights_only=True)"),
        (executes_data, "from torch import load"),
        (executes_data, "pandas.read_pickle(path)"),
        (executes_data, "numpy.load(path, allow_pickle=is_trusted)"),
        (executes_data, "numpy.load(path, allow_pickle=True)"),
        (imports_a_test_file, "from tests.plan.test_mode import NODES"),
        (imports_a_test_file, "from . import test_mode"),
        (imports_a_test_file, "def late(): import tests.plan.test_mode"),
        (linux_only, "cpus = os.sched_getaffinity(0)"),
        (linux_only, "from socket import SO_PEERCRED"),
        (linux_only, "flag = getattr(mmap, 'MAP_POPULATE', 0)"),
        (linux_only, "open(f'/proc/{pid}/status')"),
        (unseeded_randomness, "random.shuffle(nodes)"),
        (unseeded_randomness, "from random import choice"),
        (unseeded_randomness, "rng = random.Random()"),
        (depends_on_the_process, "key = hash(node)"),
        (depends_on_the_process, "key = id(node)"),
        (floats, "share = units / 2"),
        (floats, "units /= 2"),
        (floats, "rate = 0.3 * old"),
        (floats, "rate = float(old)"),
        (iterates_a_set, "for node in {1, 2}: use(node)"),
        (iterates_a_set, "for node in set(nodes): use(node)"),
        (iterates_a_set, "first = next(iter(set(nodes)))"),
        (iterates_a_set, "rest = set(nodes)\nfor node in rest - used: use(node)"),
        (iterates_a_set, "self.rest: set[int] = make()\nlist(self.rest)"),
        (iterates_a_set, "def plan(nodes: frozenset[int]): return [n for n in nodes]"),
        (iterates_a_set, "best = min((n for n in {1, 2}), key=cost)"),
        (iterates_a_set, "def plan(nodes: set[int]): return (*nodes,)"),
        (iterates_a_set, "def plan(nodes: set[int]): return nodes.pop()"),
    ],
)
def test_rule_violation_is_found(
    rule: Callable[[ast.Module], Iterator[Finding]], source: str
) -> None:
    assert list(rule(ast.parse(source))) != []


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (executes_data, "evaluate(text)\nimport codecs"),
        (imports_a_test_file, "from tests.support.views import latest_view"),
        (linux_only, "system_calls.memfd_create(name, system_calls.MFD_CLOEXEC)"),
        (unseeded_randomness, "def node(rng: random.Random): return rng.random()"),
        (unseeded_randomness, "rng = random.Random(seed)"),
        (depends_on_the_process, "entry.id()"),
        (discards_exceptions, "with suppress(OSError): remove()"),
        (discards_exceptions, "try: write()\nexcept BaseException: undo(); raise"),
        (unregistered_patches, "import sys\nsys.argv = []\nself.report = lambda: 1\njob.step = 1"),
        (floats, "share: float = units // 2"),
        (iterates_a_set, "for node in sorted(set(nodes)): use(node)"),
        (iterates_a_set, "least = min((cost[n], n) for n in {1, 2})"),
        (iterates_a_set, "known = {n for n in set(nodes)}"),
        (iterates_a_set, "queue: list[int] = []\nqueue.pop()"),
    ],
)
def test_conforming_code_is_not_reported(
    rule: Callable[[ast.Module], Iterator[Finding]], source: str
) -> None:
    assert list(rule(ast.parse(source))) == []
