"""Modules and names that code outside this version depends on, so they must not be renamed.

Stored user programs import what the examples import, installed scripts call the entry points, and
the daemon of an earlier release runs the trial module of this one.
"""

import ast
import json
import pkgutil
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib import resources
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

ENTRY_POINTS = {"greedw": "greedw_cli.app:main", "greedwd": "greedw_daemon.__main__:main"}

PUBLIC_NAMES = (
    "greedw",
    "greedw.Step",
    "greedw.train",
    "greedw_cli",
    "greedw_daemon",
    "greedw_daemon.LocalCluster",
    "greedw_daemon.trial",
    "greedw_p2p",
    "greedw_p2p.Boot",
    "greedw_p2p.GreedwError",
    "greedw_p2p.Node",
    "greedw_p2p.SimCluster",
    "greedw_p2p.make_plan",
    # examples/digits.py
    "greedw_p2p.data.images.mnist",
    "greedw_p2p.data.images.mnist.load_digits",
    # The page about the simulator
    "greedw_p2p.testing.cluster",
    "greedw_p2p.testing.cluster.SimCluster",
    "greedw_p2p.testing.runner",
    "greedw_p2p.testing.runner.Run",
    # The scripts that build the documentation
    "greedw_cli.commands",
    "greedw_p2p.record.Record",
    "greedw_p2p.wire.codec.BULK_TYPES",
    "greedw_p2p.wire.codec.HANDSHAKE_TYPES",
    "greedw_p2p.wire.codec.KIND_OF",
    "greedw_p2p.wire.codec.TYPES_WITH_BODY",
)
"""Every module and name that the docs or examples import or name, in this or an earlier release.

Keep an entry when a page or example stops using it: users have copied it.
"""

PUBLIC_FILES = ("data/wordnet/definitions.tsv.gz",)
"""Files of ``greedw_p2p`` that examples read."""

TRIAL_KINDS = ("allreduce", "mnist-2nn", "mnist-cnn", "pagerank", "text-cnn", "weighted-pagerank")
"""The kinds of running jobs that the daemon of an earlier release passes to the trial module."""

_DOTTED = re.compile(r"\bgreedw_(?:p2p|daemon|cli)(?:\.\w+)+")
_FROM_IMPORT = re.compile(r"\bfrom (greedw_[\w.]+) import (\([^)]*\)|[\w, ]+)")


def names_in(text: str) -> Iterator[str]:
    """Yield the dotted greedw names that source code or Markdown imports or mentions."""
    for module, names in _FROM_IMPORT.findall(text):
        for node in ast.walk(ast.parse(f"from {module} import {names}")):
            if isinstance(node, ast.alias):
                yield f"{module}.{node.name}"
    yield from _DOTTED.findall(_FROM_IMPORT.sub("", text))


@pytest.mark.parametrize("name", PUBLIC_NAMES)
def test_public_name_can_be_imported(name: str) -> None:
    assert pkgutil.resolve_name(name) is not None


@pytest.mark.parametrize("path", PUBLIC_FILES)
def test_file_that_examples_read_is_in_the_package(path: str) -> None:
    assert resources.files("greedw_p2p").joinpath(path).is_file()


def test_docs_and_examples_use_only_listed_names() -> None:
    files = [ROOT / "README.md"]
    for directory in ("docs", "examples"):
        files += [path for path in (ROOT / directory).rglob("*") if path.suffix in {".md", ".py"}]
    used = {name: path for path in files for name in names_in(path.read_text(encoding="utf-8"))}
    assert used
    assert {name: path for name, path in used.items() if name not in PUBLIC_NAMES} == {}


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("from greedw_p2p import Node, a as b", ["greedw_p2p.Node", "greedw_p2p.a"]),
        ("from greedw_cli.a import (\n    b,\n    c,\n)", ["greedw_cli.a.b", "greedw_cli.a.c"]),
        ("import greedw_daemon.a.b as c", ["greedw_daemon.a.b"]),
        ("See `greedw_p2p.a`, or greedw_p2p/b.py.", ["greedw_p2p.a"]),
    ],
)
def test_names_are_found_in_every_form_of_import(text: str, names: list[str]) -> None:
    assert list(names_in(text)) == names


def test_console_entry_points_are_unchanged_and_callable() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["scripts"] == ENTRY_POINTS
    assert all(callable(pkgutil.resolve_name(target)) for target in ENTRY_POINTS.values())


@pytest.mark.parametrize("kinds", [(), pytest.param(TRIAL_KINDS, marks=pytest.mark.slow)])
def test_trial_output_is_what_the_daemon_of_an_earlier_release_expects(
    kinds: tuple[str, ...], tmp_path: Path
) -> None:
    # A copy of what the upgrader of protocol 11 runs and accepts. Do not call the current upgrader:
    # a change to both sides would pass, and every installed daemon would refuse to upgrade.
    done = subprocess.run(
        [sys.executable, "-P", "-m", "greedw_daemon.trial", *kinds],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        cwd=tmp_path,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode(errors="replace")
    assert "protocol" in json.loads(done.stdout.splitlines()[-1])
