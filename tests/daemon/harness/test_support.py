"""``tests/support`` is not installed: benchmarks can import it, and the packages must not."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


def test_installed_packages_import_nothing_from_the_tests() -> None:
    statement = re.compile(r"^\s*(?:from|import) (?:tests|support)\b", re.MULTILINE)
    files = [path for top in ("greedw_p2p", "daemon", "cli") for path in (ROOT / top).rglob("*.py")]
    assert files
    assert [path for path in files if statement.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.slow
def test_benchmark_finds_the_support_package_from_any_directory(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "benchmarks" / "recovery.py"), "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
