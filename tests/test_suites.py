"""The selection of tests for ``.ci/run``, ``make affected`` and ``make everything``."""

import re
import subprocess
from pathlib import Path

import pytest

from tests import affected
from tests.affected import ROOT, RULES, affected_files

ALL_FILES = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py"))


def test_every_rule_names_an_existing_path_and_existing_tests():
    assert [path for path in RULES if not (ROOT / path).exists()] == []
    patterns = {pattern for patterns in RULES.values() for pattern in patterns}
    assert [one for one in patterns if not any((ROOT / "tests").glob(one))] == []


def test_every_file_with_slow_tests_is_selected_by_some_rule():
    selected = affected_files(map(str, RULES))
    slow = [name for name in ALL_FILES if re.search(r"mark\.slow", (ROOT / name).read_text())]
    in_directories = [name for name in slow if name.count("/") > 1]
    assert sorted(set(in_directories) - set(selected)) == []


def test_every_package_selects_the_test_directory_of_its_name():
    missing = [
        str(path)
        for path, patterns in RULES.items()
        if path.parts[0] in {"greedw_p2p", "daemon"}
        for tests in [Path(*(part for part in path.parts if not part.startswith("greedw_")))]
        if (ROOT / "tests" / tests).is_dir()
        if not any(map(tests.is_relative_to, patterns))
    ]
    assert missing == []


@pytest.mark.parametrize(
    ("changed", "included", "excluded"),
    [
        ("greedw_p2p/cluster/log/entry.py", "simulation/test_mutants.py", "scripts/test_run.py"),
        ("cli/greedw_cli/setup/up.py", "shell/test_ssh_setup.py", "simulation/test_mutants.py"),
        (
            "greedw_p2p/compute/shipping/bundle.py",
            "whole_runs/test_commands.py",
            "shell/test_up.py",
        ),
        ("cli/greedw_cli/jobs/stop.py", "whole_runs/test_sweeps.py", "simulation/test_mutants.py"),
        (
            "greedw_p2p/description/passes/meter.py",
            "daemon/worker/test_calibration.py",
            "shell/test_up.py",
        ),
        ("greedw_p2p/cluster/device_access/owner.py", "ranks/test_runs.py", "shell/test_up.py"),
        (
            "greedw_p2p/cluster/ranks/coordinator.py",
            "runs/test_run_contract.py",
            "scripts/test_run.py",
        ),
        ("docs/tutorial.md", "shell/test_ssh_setup.py", "shell/test_up.py"),
        ("tests/shell/test_up.py", "shell/test_up.py", "shell/test_lab.py"),
        ("tests/shell/conftest.py", "ranks/test_runs.py", "simulation/test_mutants.py"),
        ("tests/support/ranks/shared_disk.py", "ranks/test_files.py", "shell/test_up.py"),
        ("tests/support/conventions/source_rules.py", "test_conventions.py", "shell/test_up.py"),
        (
            "tests/daemon/jobs/conftest.py",
            "daemon/store/test_inventory.py",
            "simulation/test_mutants.py",
        ),
    ],
)
def test_changed_path_selects_the_tests_that_concern_it(changed, included, excluded):
    files = affected_files([changed])
    assert f"tests/{included}" in files
    assert f"tests/{excluded}" in set(ALL_FILES) - set(files)


@pytest.mark.parametrize("changed", ["greedw_p2p/new/a.py", "tests/support/a.py", "pyproject.toml"])
def test_path_without_a_rule_selects_all_tests(changed):
    assert affected_files([changed]) == ALL_FILES


def test_manual_and_deleted_test_select_nothing():
    assert affected_files(["docs/cli.md", "tests/shell/test_deleted.py"]) == []


def test_changes_include_untracked_files_and_both_names_of_a_moved_file(tmp_path, monkeypatch):
    def git(*words):
        identity = "-c", "user.name=a", "-c", "user.email=a@example.org"
        subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True)

    monkeypatch.setattr(affected, "ROOT", tmp_path)
    for name in ("old.py", "same.py"):
        (tmp_path / name).write_text(name)
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "-m", "first")
    git("mv", "old.py", "moved.py")
    (tmp_path / "new file.py").touch()

    assert sorted(affected.changed_since("HEAD")) == ["moved.py", "new file.py", "old.py"]
    with pytest.raises(SystemExit, match="cannot list the changes since 'nothing'"):
        affected.changed_since("nothing")


def test_skipped_before_selects_the_skipped_tests_and_modules_of_the_previous_run(pytester):
    pytester.makeini("[pytest]\nmarkers = skipped_before")
    pytester.makepyfile(
        test_module="import pytest; pytest.importorskip('later')\ndef test_a(): pass",
        test_function="import pytest\ndef test_b(): pytest.importorskip('later')\n"
        "def test_c(): pass",
    )
    options = "-p", "tests.support.skipped_before", "-p", "no:xdist"
    selection = "-m", "skipped_before"

    assert pytester.runpytest(*options, *selection).ret == pytest.ExitCode.USAGE_ERROR
    pytester.runpytest(*options).assert_outcomes(passed=1, skipped=2)
    pytester.makepyfile(later="")
    pytester.runpytest(*options, *selection).assert_outcomes(passed=2, deselected=1)
