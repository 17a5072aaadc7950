"""A developer follows the README, and then the set-up in CONTRIBUTING.md. This needs an index."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_p2p.compute.shipping.distributions import GREEDW, Inventory

ROOT = Path(__file__).parents[3]

COMPILE_KERNEL = """
from greedw_p2p.kernels.cache import KernelCache
import numba

@numba.njit
def double(value):
    return 2 * value

double._cache = KernelCache(double.py_func)
double(1)
"""


def link_dependencies(packages):
    inventory = Inventory()
    found = (inventory.distributions[name] for name in inventory.closure({GREEDW}) - {GREEDW})
    tops = {file.parts[0]: one for one in found for file in one.files}
    for name in tops.keys() - {"..", "__pycache__"}:
        (packages / name).symlink_to(tops[name].locate_file(name))


@pytest.mark.slow
def test_editable_installation_replaces_one_that_has_cached_kernels(tmp_path, monkeypatch):
    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=300)

    for name in "PYTHONPATH", "NUMBA_CACHE_DIR":
        monkeypatch.delenv(name, raising=False)
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "tests")
    source = shutil.copytree(ROOT, tmp_path / "source", symlinks=True, ignore=ignored)
    run(sys.executable, "-m", "venv", "venv")
    (packages,) = tmp_path.glob("venv/lib/*/site-packages")
    link_dependencies(packages)
    install = "venv/bin/pip", "install", "--no-deps", "--no-compile"
    run(*install, source)
    (tmp_path / "kernel.py").write_text(COMPILE_KERNEL)
    run("venv/bin/python", "kernel.py")
    assert any(packages.rglob("kernel.double-*"))

    run(*install, "--editable", source)

    origin = run("venv/bin/python", "-c", "import greedw_p2p; print(greedw_p2p.__file__)")
    assert origin.strip() == str(source / "greedw_p2p" / "__init__.py")
    assert "greedw" in run("venv/bin/greedw", "--version")
