"""The table of private names, compared with greedw's source. No library is imported."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from greedw_p2p.scripts.libraries.private_names import (
    LIBRARIES,
    PRIVATE_NAMES,
    TESTED_RELEASES,
    RunKind,
)

ROOT = Path(__file__).parents[1]
RANKS = re.compile(r"/scripts/(rank_\w+|member_supervisor|supervisor/file_server)/|/ranks/probes/")
SKIPPED = (ROOT / "greedw_p2p/scripts/libraries/private_names.py", ROOT / "greedw_p2p/testing")
"""The table itself, and the simulator, which patches greedw's own classes."""

UNRELATED = {
    "the standard library": {
        "_TemporaryFileCloser", "_StringGlobber", "_asdict", "_exit", "_fields", "_find_and_load",
        "_collections_abc", "_frozen_importlib", "_getframe", "_make", "_replace", "_typeshed",
        "_thread", "_obj", "_wrapper", "_abc_", "_NormalAccessor", "_iterate_directories",
        "_select_from", "_samefile", "_stat", "_current_frames", "_bootstrap", "_csv",
        "_io", "_queue", "_socket",
    },
    "numba": {"_cache", "_load_data", "_rebuild", "_reduce"},
    "typer": {"_custom_shell_complete", "_usage_display_name"},
    "bitsandbytes, whose absent method fails loudly": {"_get_state_double_buffer"},
    "exceptions from the guards, so that a renamed one only counts as a change": {
        "_AttributeHolder", "_DeviceDtypeModuleMixin", "_LoggerConnector", "_compiled_call",
        "_current_fx_name", "_item_cache", "_last_compile_config", "_metric_attributes",
        "_opt_called", "_similarity", "_similarity_fn_name", "_similarity_pairwise", "_step_count",
        "_dynamo_", "_has_dynamo_",
    },
    "names without which only an interrupt's type is lost": {
        "_extract_tensors",
    },
    "names without which a job predicts another sample order, which a guard notices": {
        "_eval_dataloaders",
    },
    "names without which a harmless read only keeps a script's own padding": {
        "_tensor", "_update_causal_mask",
    },
    "names without which a trace only takes longer": {
        "_should_skip_dynamo",
    },
    "greedw": {
        "_GREEDW_EXECUTION", "_GREEDW_HOOK", "_Group", "_TOKEN", "_draw", "_own_modules",
        "_notebook", "_undone_variables", "_drawn_samples", "_generators", "_record",
        "_replay", "_seeded", "_greedw_returns_updates", "_is_in_call", "_GREEDW_WHOLE_RUN",
        "_GREEDW_HOST", "_GREEDW_HASH_SEED", "_GREEDW_LISTINGS", "_GREEDW_USE_LOG",
        "_GREEDW_USE_ROOT", "_GREEDW_KEEP_VARIABLES", "_GREEDW_WATCHED", "_GREEDW_WRITE_LOG",
        "_GREEDW_GPU_SLOT",
    },
    "no object, as parts of longer names": {
        "_ATTR", "_GLOBAL", "_METHOD", "_SUBSCR", "__pycache", "_epoch", "_hooks", "_like", "_loss",
        "_step", "_NUM_THREADS", "_VISIBLE_DEVICES",
    },
}  # fmt: skip
"""Private names that do not belong to a library of the table, by their owner."""

PRIVATE = re.compile(r"(?<!\w)_(?!\w*__(?!\w))\w*[A-Za-z]\w*")
DOTTED_NAME = re.compile(r"[\w.]+")
CANDIDATE = re.compile(
    r"""[."']_(?<!\bself\._)(?!_\w*__)|_(?<=[ (]_)\w+(=|( as \w+)?,\n)|import .*\b_|from _"""
    rf"|\(({'|'.join(LIBRARIES)})\."
)
"""Matches the files that may have a finding. Parsing all files would take several seconds."""


def names_in(source: str) -> Iterator[tuple[str, int]]:
    """Yield the private names that a file may use on foreign objects, each with its line."""
    nodes = list(ast.walk(ast.parse(source))) if CANDIDATE.search(source) else []
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    own_classes = {node.name for node in classes}
    own_members = _own_members(classes)
    ignored = _strings_without_names(nodes)
    for node in nodes:
        texts = []
        match node:
            case ast.Attribute(attr=name) if id(node) not in own_members:
                texts = [name]
            case ast.keyword(arg=str(name)):
                texts = [name]
            case ast.Import(names=aliases):
                texts = [alias.name for alias in aliases]
            case ast.ImportFrom(module=module, names=aliases):
                texts = [module or "", *(alias.name for alias in aliases)]
            case ast.Constant(value=str(text)) if id(node) not in ignored:
                texts = [text] if DOTTED_NAME.fullmatch(text) and text not in own_classes else []
            case ast.ClassDef():
                texts = _overrides(node)
        for text in texts:
            yield from ((name, node.lineno) for name in PRIVATE.findall(text))


def _own_members(classes: list[ast.ClassDef]) -> set[int]:
    """Return the ids of the attribute nodes that refer to members of the enclosing class."""
    found = set()
    for owner in classes:
        attributes = [node for node in ast.walk(owner) if isinstance(node, ast.Attribute)]
        inner = [n for n in attributes if _is_self(n.value)]
        defined = _defined_in(owner) | {n.attr for n in inner if isinstance(n.ctx, ast.Store)}
        found |= {id(node) for node in attributes if node.attr in defined}
        if not _has_foreign_base(owner):
            found |= set(map(id, inner))
    return found


def _is_self(node: ast.expr) -> bool:
    match node:
        case ast.Name(id="self" | "cls") | ast.Call(func=ast.Name(id="super")):
            return True
    return False


def _has_foreign_base(owner: ast.ClassDef) -> bool:
    return any(ast.unparse(base).partition(".")[0] in LIBRARIES for base in owner.bases)


def _defined_in(owner: ast.ClassDef) -> set[str]:
    names = set()
    for statement in owner.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
            case ast.Assign(targets=targets):
                names.update(map(ast.unparse, targets))
    return names


def _overrides(owner: ast.ClassDef) -> list[str]:
    """Return the members of a library's subclass that only the library can use."""
    if not _has_foreign_base(owner):
        return []
    used = {node.attr for node in ast.walk(owner) if isinstance(node, ast.Attribute)}
    return sorted(_defined_in(owner) - used)


def _strings_without_names(nodes: list[ast.AST]) -> set[int]:
    """Return the ids of docstrings, names of type variables, and endings of formatted names."""
    found = []
    for node in nodes:
        match node:
            case ast.Expr(value=text) | ast.Call(func=ast.Name(id="TypeVar"), args=[text, *_]):
                found.append(text)
            case ast.JoinedStr(values=[_, *parts]):
                found += [one for one in parts if str(getattr(one, "value", "")).startswith("_")]
    return set(map(id, found))


@cache
def source_names() -> list[tuple[str, Path, int]]:
    files = (path for top in ("greedw_p2p", "daemon", "cli") for path in (ROOT / top).rglob("*.py"))
    return [
        (name, path, line)
        for path in sorted(files)
        if not any(map(path.is_relative_to, SKIPPED))
        for name, line in names_in(path.read_text())
    ]


def names_of(row) -> set[str]:
    return set(PRIVATE.findall(f"{row.owner.module} {row.owner.class_name} {row.path}"))


def listed(kind: RunKind) -> set[str]:
    return {name for row in PRIVATE_NAMES if row.needed_by & kind for name in names_of(row)}


def test_table_lists_every_private_name_of_the_source_for_its_mode():
    unrelated = set().union(*UNRELATED.values())
    of_ranks = listed(RunKind.RANKS | RunKind.FASTEST_RANKS) | unrelated
    of_scripts = listed(RunKind.SCRIPTS) | unrelated
    unlisted = [
        f"{path.relative_to(ROOT)}:{line}: {name}"
        for name, path, line in source_names()
        if name not in (of_ranks if RANKS.search(str(path)) else of_scripts)
    ]
    assert unlisted == [], "add these to private_names.py, or to UNRELATED in this file"


def test_source_uses_every_row_of_the_table():
    used = {name for name, _, _ in source_names()}
    assert [(row.path, row.owner[:3]) for row in PRIVATE_NAMES if names_of(row) - used] == []


def test_no_row_is_also_listed_as_unrelated():
    assert listed(~RunKind(0)) & set().union(*UNRELATED.values()) == set()


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("trainer._new", ["_new"]),
        ("self._trainer._new = 1", ["_new", "_trainer"]),
        ("getattr(trainer, '_new', None)", ["_new"]),
        ("getattr(node, f'_saved_{key}')", ["_saved_"]),
        ("after_import('torch._new.config', f)", ["_new"]),
        ("import_module(f'{package}.loops._new')", ["_new"]),
        ("assigned(trainer, _new=1)", ["_new"]),
        ("import torch._new", ["_new"]),
        ("from torch._new import _other", ["_new", "_other"]),
        ("from torch import public, _new", ["_new"]),
        ("from torch import (\n _new,\n)", ["_new"]),
        ("class A(torch.Base):\n def _new(self): ...", ["_new"]),
        ("class A(torch.Base):\n def f(self): self._new()", ["_new"]),
        ("class A(torch.Base):\n def _own(self): self._own()", []),
        ("class A:\n def f(self, other): self._own = other._own", []),
        ("'_docstring'\nvalue.__dict__, f'{name}_step', 'a _word in a text'", []),
    ],
)
def test_scan_finds_each_form_of_a_private_name(source, expected):
    assert sorted(name for name, _ in names_in(source)) == expected


def test_makefile_tests_the_oldest_releases_of_the_table():
    makefile = (ROOT / "Makefile").read_text()

    def pins(target):
        recipe = re.search(rf"^{target}:.*\n((\t.*\n)+)", makefile, re.MULTILINE)[1]
        return dict(re.findall(r"([\w-]+)==([\d.]+)", recipe))

    libraries = [LIBRARIES[package] for package in ("torch", "transformers", "lightning")]
    assert {one.distribution: one.oldest for one in libraries}.items() <= pins("oldest").items()


def test_ci_pins_the_tested_releases_of_the_table():
    text = (ROOT / ".ci" / "run").read_text() + (ROOT / "tests" / "frameworks.txt").read_text()
    pins = dict(re.findall(r"(?:^|PYTORCH-)([a-z-]+)==([\d.]+)", text, re.MULTILINE))
    assert TESTED_RELEASES.items() <= pins.items()
