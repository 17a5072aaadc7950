"""An interrupted ``make everything`` continues, and omits only tests that have really passed."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.input_digests import digests_of_test_files

ROOT = Path(__file__).parents[3]
PLUGIN = "-p", "tests.support.resumption"
SERIAL = *PLUGIN, "-p", "no:xdist"
TWO_TESTS = "def test_1(): pass\ndef test_2(): pass\n"


@pytest.fixture
def write(pytester, monkeypatch):
    """Enter a project, and return a function that writes one of its files."""
    pytester.makeini("[pytest]")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # a file may change twice in one second
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("tests.support.input_digests.distributions", list)

    def write_file(name, text):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)

    return write_file


@pytest.fixture
def run(pytester):
    """Return a function that runs the project's tests, and returns the names of those that ran."""

    def run_tests(*options):
        reports = pytester.inline_run(*SERIAL, *options).getreports("pytest_runtest_logreport")
        return [report.head_line for report in reports if report.when == "setup"]

    return run_tests


def test_run_without_remaining_tests_succeeds_and_says_how_to_start_afresh(pytester, write):
    write("tests/a/test_a.py", TWO_TESTS)
    assert "left out" not in pytester.runpytest(*SERIAL).stdout.str()

    again = pytester.runpytest(*SERIAL)

    assert again.ret == pytest.ExitCode.OK
    again.stdout.fnmatch_lines(["2 tests were left out, * run make forget-passes"])
    assert pytester.runpytest(*SERIAL, "-k", "other").ret == pytest.ExitCode.NO_TESTS_COLLECTED


@pytest.mark.parametrize("body", ["assert False", "pytest.skip()", "pytest.xfail()"])
def test_failed_or_skipped_test_runs_again(write, run, body):
    write("tests/a/test_a.py", f"import pytest\n{TWO_TESTS}def test_3(): {body}")
    run()

    assert run() == ["test_3"]


@pytest.mark.parametrize("option", ["--collect-only", "--setup-only"])
def test_run_without_calls_stores_no_pass(write, run, option):
    write("tests/a/test_a.py", TWO_TESTS)
    run(option)

    assert run() == ["test_1", "test_2"]


def test_error_of_a_module_fixture_repeats_its_whole_file(write, run):
    fixture = "@pytest.fixture(scope='module', autouse=True)\ndef check():\n yield\n assert False\n"
    write("tests/a/test_a.py", f"import pytest\n{fixture}{TWO_TESTS}")
    write("tests/a/test_b.py", "def test_3(): pass")
    run()

    assert run() == ["test_1", "test_2"]


def test_changed_test_file_repeats_only_itself(write, run):
    write("tests/a/test_a.py", TWO_TESTS)
    write("tests/a/test_b.py", "def test_3(): pass")
    run()
    write("tests/a/test_a.py", TWO_TESTS + "# repaired")

    assert run() == ["test_1", "test_2"]


def test_longest_files_start_first_after_the_unknown_ones(write, run):
    report = "(report := (yield)).duration = len(item.name); return report"
    hook = f"@pytest.hookimpl(wrapper=True)\ndef pytest_runtest_makereport(item):\n {report}"
    write("tests/conftest.py", f"import pytest\n{hook}")
    write("tests/a/test_a.py", "def test_long(): pass")
    write("tests/a/test_b.py", TWO_TESTS)
    assert run() == ["test_long", "test_1", "test_2"]
    write("greedw_p2p/changed.py", "")
    write("tests/a/test_c.py", "def test_3(): pass")

    assert run() == ["test_3", "test_1", "test_2", "test_long"]


FILES = {
    "tests/a/test_plain.py": "",
    "tests/a/test_pages.py": 'ROOT / "docs" / "index.md"',
    "tests/benchmarks/test_chart.py": "",
    "tests/test_conventions.py": "",
}
READERS = {"pages", "chart", "conventions"}


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ("greedw_p2p/cluster/log/entry.py", {"plain", *READERS}),
        ("daemon/greedw_daemon/runtime.py", {"plain", *READERS}),
        ("cli/greedw_cli/web/page.html", {"plain", *READERS}),
        ("pyproject.toml", {"plain", *READERS}),
        ("tests/support/relay.py", {"plain", *READERS}),
        ("tests/b/samples/loop.py", {"plain", *READERS}),
        ("docs/index.md", READERS),
        ("README.md", READERS),
        ("benchmarks/chart.py", READERS),
        ("tests/a/test_plain.py", {"plain", "conventions"}),
        ("greedw_p2p/__pycache__/ids.pyc", set()),
        ("everything.log", set()),
    ],
)
def test_changed_path_changes_the_digests_of_its_readers(write, changed, repeated):
    for name, text in FILES.items():
        write(name, text)
    before = digests_of_test_files(Path.cwd())
    write(changed, "# changed")

    changes = digests_of_test_files(Path.cwd()).items() - before.items()

    assert {Path(name).stem.removeprefix("test_") for name, _ in changes} == repeated


@pytest.mark.slow
def test_interrupted_run_with_workers_continues_until_the_environment_changes(write):
    killing = "os.path.exists('go on') or os.killpg(0, signal.SIGKILL)"
    write("tests/a/test_a.py", f"import os, signal\n{TWO_TESTS}def test_3(): {killing}")

    def python(*words):
        command = sys.executable, "-m", *words
        return subprocess.run(
            command, capture_output=True, text=True, timeout=120, check=False, process_group=0
        )

    assert python("pytest", *PLUGIN).returncode == -signal.SIGKILL
    write("go on", "")
    continued = python("pytest", *PLUGIN, "-n2")
    assert "2 tests were left out" in continued.stdout
    assert " 1 passed" in continued.stdout

    complete = python("pytest", *PLUGIN, "-n2")
    assert (complete.returncode, "3 tests were left out" in complete.stdout) == (0, True)

    assert python("tests.support.stored_results").returncode == 0
    assert " 3 passed" in python("pytest", *PLUGIN).stdout

    write("other-1.dist-info/METADATA", "Name: other\nVersion: 1\n")
    assert " 3 passed" in python("pytest", *PLUGIN).stdout
