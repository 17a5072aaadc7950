"""The copy of the build from which a run imports."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.runs import stored_build
from greedw_daemon.runs.stored_build import hold_copy
from tests.support.shell.releases import install_copy


@pytest.fixture
def builds(tmp_path):
    return tmp_path / "builds"


def install(place, code):
    package = place / "site-packages" / "package"
    package.mkdir(parents=True, exist_ok=True)
    (package / "module.py").write_text(code)
    return [package]


def ended_run(packages, builds):
    copy, lock = hold_copy(packages, builds)
    os.close(lock)
    return copy


def code_in(copy):
    return (copy / "site-packages" / "package" / "module.py").read_text()


def test_runs_of_one_build_share_a_copy(tmp_path, builds, monkeypatch):
    packages = install(tmp_path, "first")
    copy = ended_run(packages, builds)
    monkeypatch.delattr(shutil, "copytree")
    assert ended_run(packages, builds) == copy


def test_next_run_sees_an_edit_and_the_old_copy_stays_until_its_run_ends(tmp_path, builds):
    old, lock = hold_copy(install(tmp_path, "first"), builds)
    packages = install(tmp_path, "second")
    new = ended_run(packages, builds)
    assert (code_in(old), code_in(new)) == ("first", "second")
    os.close(lock)
    ended_run(packages, builds)
    assert list(builds.iterdir()) == [new]


def test_copy_of_another_environment_stays_until_that_is_removed(tmp_path, builds):
    other = ended_run(install(tmp_path / "other", "code"), builds)
    packages = install(tmp_path, "code")
    own = ended_run(packages, builds)
    assert set(builds.iterdir()) == {own, other}
    shutil.rmtree(tmp_path / "other")
    ended_run(packages, builds)
    assert list(builds.iterdir()) == [own]


def test_run_that_a_script_starts_keeps_its_copy(tmp_path, builds):
    copy = ended_run(install(tmp_path, "code"), builds)
    assert ended_run([copy / "site-packages" / "package"], builds) == copy


def test_no_copy_is_kept_of_a_build_that_changes_meanwhile(tmp_path, builds, monkeypatch):
    monkeypatch.setattr(stored_build.cache_dirs, "share_with", lambda _: install(tmp_path, "next"))
    with pytest.raises(OSError, match="being installed"):
        hold_copy(install(tmp_path, "first"), builds)
    assert not list(builds.iterdir())


SUPERVISOR = """
import os, pathlib, subprocess, sys
from greedw_daemon.runs.hook_variables import with_hook
from greedw_daemon.runs.stored_build import use_stored_build

use_stored_build()
for file in sys.argv[1:]:  # the installation
    pathlib.Path(file).write_text("def install(): print('new', flush=True)")
from greedw_daemon.runs import late
late.install()
variables = with_hook(os.environ, pathlib.Path(), "greedw_cli.late")
subprocess.run([sys.executable, "-c", ""], env=variables, check=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("cache", "expected"), [("cache", "old"), (os.devnull, "new")])
def test_supervisor_and_script_import_from_the_copy_if_it_can_be_stored(tmp_path, cache, expected):
    installed = install_copy(tmp_path / "site-packages")
    files = [installed / "greedw_daemon/runs/late.py", installed / "greedw_cli/late.py"]
    for file in files:
        file.write_text("def install(): print('old', end='\\n', flush=True)")
    variables = {"PYTHONPATH": str(installed), "XDG_CACHE_HOME": str(Path(tmp_path, cache))}
    output = subprocess.check_output(
        [sys.executable, "-P", "-c", SUPERVISOR, *files], env=os.environ | variables, text=True
    )
    assert output.split() == [expected] * 2
