"""The names that the ``greedw_p2p`` and ``greedw_daemon`` packages export."""

import subprocess
import sys
from types import ModuleType

import pytest

import greedw_daemon
import greedw_p2p

pytestmark = pytest.mark.parametrize(
    "package", [greedw_p2p, greedw_daemon], ids=lambda package: package.__name__
)


def test_every_exported_name_resolves(package: ModuleType) -> None:
    assert {getattr(package, name).__name__ for name in package.__all__} == set(package.__all__)
    with pytest.raises(AttributeError, match="no attribute 'Nodes'"):
        package.Nodes  # noqa: B018


def test_package_imports_its_modules_lazily(package: ModuleType) -> None:
    count = "sum(name.startswith('greedw') for name in sys.modules)"
    program = f"import sys, {package.__name__}; print({count})"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stdout.split() == [b"1"]
