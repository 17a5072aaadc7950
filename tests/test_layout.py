"""The layout of the packages, and the module names in strings, which ``lint-imports`` misses."""

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.conventions.source_rules import ROOT, parsed

LIBRARY_PACKAGES_MAX = 12
HOMES = {"greedw_p2p": ROOT, "greedw_daemon": ROOT / "daemon", "greedw_cli": ROOT / "cli"}
DOTTED = re.compile(r"\bgreedw_(?:p2p|daemon|cli)(?:\.[A-Za-z]\w*)+")

STARTED_ACROSS_LAYERS = {
    # greedwd starts the user's command on a member.
    "greedw_cli.scripts.command.hosted_training",
    "greedw_cli.scripts.member_supervisor.main",
    "greedw_daemon.whole_runs.supervisor",
    # It tries a new build, and a supervisor ends its job, in a new process.
    "greedw_daemon.trial",
    "greedw_cli.scripts.followed_job",
    # One process of ``greedw run`` starts another.
    "greedw_cli.scripts.rank_process.launching.follower",
    "greedw_cli.scripts.supervisor.main",
    # ``sitecustomize`` loads a hook into the user's command.
    "greedw_cli.scripts.rank_process.process_hook",
    "greedw_cli.scripts.script_process.process_hook",
}
"""The entry points that a module may name although it may not import them."""

ONLY_COMPARED = {
    "greedw_cli.scripts.script_process.training_process",
    "greedw_daemon.runs.termination",
}
"""The names by which a module recognizes a frame or an import. It never loads them."""


def sources() -> Iterator[tuple[str, Path]]:
    for package, home in HOMES.items():
        for path in sorted((home / package).rglob("*.py")):
            yield ".".join(path.relative_to(home).with_suffix("").parts), path


def exists(name: str) -> bool:
    """Return whether a name is a module, or a word of a module's source."""
    package, *parts = name.split(".")
    path = HOMES[package] / package
    while parts and (path / parts[0] / "__init__.py").is_file():
        path /= parts.pop(0)
    is_module = parts and (path / f"{parts[0]}.py").is_file()
    file = path / (f"{parts.pop(0)}.py" if is_module else "__init__.py")
    return not parts or re.search(rf"\b{parts[0]}\b", file.read_text()) is not None


def names_in_strings(tree: ast.Module) -> Iterator[str]:
    """Yield the dotted names of greedw in all strings but docstrings."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and node not in docstrings:
            yield from DOTTED.findall(str(node.value))


def forbidden_pairs() -> Iterator[tuple[str, str]]:
    """Yield each package with each package that the layers of ``pyproject.toml`` keep from it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    for contract in project["tool"]["importlinter"]["contracts"]:
        prefix = "".join(f"{one}." for one in contract.get("containers", ()))
        above: list[str] = []
        for layer in contract.get("layers", ()):
            names = [f"{prefix}{name}." for name in re.findall(r"[\w.]+", layer)]
            others = [*above, *(names if "|" in layer else ())]
            yield from ((name, other) for name in names for other in others if other != name)
            above += names


def is_forbidden(module: str, name: str, pairs: list[tuple[str, str]]) -> bool:
    return any(f"{module}.".startswith(low) and f"{name}.".startswith(high) for low, high in pairs)


def test_library_has_few_packages_and_its_docstring_names_each():
    packages = {path.parent.name for path in (ROOT / "greedw_p2p").glob("*/__init__.py")}
    docstring = ast.get_docstring(parsed(ROOT / "greedw_p2p/__init__.py"))
    assert len(packages) <= LIBRARY_PACKAGES_MAX
    assert [name for name in sorted(packages) if f"``{name}``" not in docstring] == []


@pytest.mark.boundary
@pytest.mark.slow
def test_strings_and_docstrings_name_only_existing_modules():
    names = {name for _, path in sources() for name in DOTTED.findall(path.read_text())}
    assert [name for name in sorted(names) if not exists(name)] == []


@pytest.mark.boundary
@pytest.mark.slow
def test_strings_cross_the_layers_only_to_start_an_entry_point():
    pairs = list(forbidden_pairs())
    found = {
        name: module
        for module, path in sources()
        for name in names_in_strings(parsed(path))
        if is_forbidden(module, name, pairs)
    }
    assert set(found) == STARTED_ACROSS_LAYERS | ONLY_COMPARED, found


def test_moved_module_and_forbidden_name_are_found():
    pairs = list(forbidden_pairs())
    tree = ast.parse('"greedw_cli.web"\nrun("-m", "greedw_cli.app")')

    assert exists("greedw_p2p.cluster.node.core.Node")
    assert not exists("greedw_p2p.plan.moved_away")
    assert list(names_in_strings(tree)) == ["greedw_cli.app"]
    assert is_forbidden("greedw_daemon.daemon", "greedw_cli.app", pairs)
    assert is_forbidden("greedw_cli.scripts.command.run", "greedw_cli.scripts.supervisor", pairs)
    assert not is_forbidden("greedw_cli.app", "greedw_daemon.daemon", pairs)
