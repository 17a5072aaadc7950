"""The names that the ``greedw_p2p`` package exports."""

import subprocess
import sys

import pytest

import greedw_p2p


def test_every_exported_name_resolves() -> None:
    assert {getattr(greedw_p2p, name).__name__ for name in greedw_p2p.__all__} == set(
        greedw_p2p.__all__
    )
    with pytest.raises(AttributeError, match="no attribute 'Nodes'"):
        greedw_p2p.Nodes  # noqa: B018


def test_package_imports_its_modules_lazily() -> None:
    program = (
        "import sys, greedw_p2p; print(sum(name.startswith('greedw') for name in sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stdout.split() == [b"1"]
