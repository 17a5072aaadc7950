"""The requirements in the own formats of Poetry and setuptools, as entries of the standard one."""

import ast
import configparser
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec
from packaging.specifiers import Specifier
from packaging.utils import canonicalize_name
from packaging.version import Version

_CLAUSE: Final = re.compile(r"(?:([\^~=<>!]{1,3})\s*)?([^\s,\^~=<>]+)")
"""Commas or spaces separate the clauses of a constraint."""


class _Locked(msgspec.Struct, frozen=True):
    name: str
    version: str


class PoetryDependency(msgspec.Struct, frozen=True):
    """The long form of a dependency. One from a path or URL has no version."""

    version: str = ""
    extras: tuple[str, ...] = ()
    optional: bool = False
    markers: str = ""


PoetryTable = Mapping[str, str | PoetryDependency | list[PoetryDependency]]


def poetry_entries(table: PoetryTable, lock: Mapping[str, object]) -> Iterator[str]:
    """Yield the dependencies of ``tool.poetry``, in the versions of its lock if that has them."""
    locked = defaultdict[str, list[str]](list)
    with suppress(ValueError, KeyError):
        for package in msgspec.convert(lock["package"], list[_Locked]):
            locked[package.name].append(package.version)
    for name, given in table.items():
        if name == "python" or isinstance(given, list):  # a list has one version for each platform
            yield from [name] * (name != "python")
            continue
        dependency = PoetryDependency(given) if isinstance(given, str) else given
        if dependency.optional:
            continue
        if not dependency.version:
            yield f"{name} @ its-source"
            continue
        versions = locked[canonicalize_name(name)]
        specifier = poetry_specifier(versions[0] if len(versions) == 1 else dependency.version)
        marker = dependency.markers and f"; {dependency.markers}"
        yield f"{name}[{','.join(dependency.extras)}]{specifier}{marker}"


def poetry_specifier(text: str) -> str:
    """Convert a constraint such as ``^1.2,!=1.3``.

    Alternatives have no standard form, and admit all versions. So does an invalid clause.
    """
    bounds: list[str] = []
    for operator, version in [] if "|" in text else _CLAUSE.findall(text):
        with suppress(ValueError):
            bounds += _bounds_of(operator, version.partition("+")[0])
    return ",".join(bounds)


def _bounds_of(operator: str, text: str) -> list[str]:
    """Convert a clause without a local label; raises ValueError."""
    stem, wildcard, _ = text.partition(".*")
    version = Version(stem)
    if operator not in {"^", "~"}:
        standard = "==" if operator in {"", "="} else operator
        suffix = wildcard if standard in {"==", "!="} else ""
        return [str(Specifier(f"{standard}{version}{suffix}"))]
    parts = version.release[:3]
    first_nonzero = next((n for n, part in enumerate(parts) if part), len(parts) - 1)
    raised = first_nonzero if operator == "^" else min(1, len(parts) - 1)
    upper = ".".join(map(str, [*parts[:raised], parts[raised] + 1]))
    epoch = f"{version.epoch}!" if version.epoch else ""
    return [f">={version}", f"<{epoch}{upper}"]


def setup_cfg_entries(lines: Iterable[str]) -> list[str]:
    """Return ``install_requires`` of a ``setup.cfg``."""
    parser = configparser.ConfigParser(interpolation=None, inline_comment_prefixes="#")
    with suppress(configparser.Error):
        parser.read_file(lines)
        return parser.get("options", "install_requires").splitlines()
    return []


def setup_py_entries(text: str) -> list[str]:
    """Return ``install_requires`` of a ``setup.py`` if it is a literal."""
    with suppress(ValueError, SyntaxError, TypeError):
        nodes = list(ast.walk(ast.parse(text)))
        assigned = {ast.unparse(n.targets[0]): n.value for n in nodes if isinstance(n, ast.Assign)}
        for node in nodes:
            if isinstance(node, ast.keyword) and node.arg == "install_requires":
                value = ast.literal_eval(assigned.get(ast.unparse(node.value), node.value))
                return value.splitlines() if isinstance(value, str) else list(map(str, value))
    return []
