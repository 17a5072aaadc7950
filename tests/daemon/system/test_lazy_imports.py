"""A process with deferred imports loads only what it uses, and stays with its own release."""

import subprocess
import sys

import pytest

UPGRADED = """
import pathlib, shutil, sys
from greedw_daemon.system.lazy_imports import defer_imports

defer_imports()
from greedw_cli import changed, invalid, same
from greedw_cli.removed import inner

assert ("greedw_cli.changed" in sys.modules) == (sys.version_info < (3, 15))
pathlib.Path("greedw_cli/changed.py").write_text("RELEASE = 'new one'")
pathlib.Path("greedw_cli/invalid.py").write_text("half written (")
shutil.rmtree("greedw_cli/removed")
print(same.RELEASE, changed.RELEASE, invalid.RELEASE, inner.RELEASE)
"""

COMMAND = """
import atexit, sys
from greedw_cli.app import main

atexit.register(lambda: print(sorted({"numpy", "structlog"} & sys.modules.keys())))
main()
"""


def python(*arguments, cwd):
    command = [sys.executable, "-c", *arguments]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=60, check=False)


def test_module_that_loads_after_an_upgrade_is_of_the_earlier_release(tmp_path):
    (tmp_path / "greedw_cli/removed").mkdir(parents=True)
    for name in ("__init__", "same", "changed", "invalid", "removed/__init__", "removed/inner"):
        (tmp_path / f"greedw_cli/{name}.py").write_text("RELEASE = 'old'")
    done = python(UPGRADED, cwd=tmp_path)
    assert (done.stdout, done.stderr) == ("old old old old\n", "")


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 15), reason="it has no lazy imports")
def test_submission_loads_no_unused_library(tmp_path):
    (tmp_path / "train.py").touch()
    done = python(COMMAND, "--state-dir", "state", "run", "--on", "any", "train.py", cwd=tmp_path)
    assert "no daemon is running" in done.stderr
    assert done.stdout == "[]\n"
