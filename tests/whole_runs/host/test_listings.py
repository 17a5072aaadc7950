"""Python's directory listings and change times on a host have the order of home."""

import ast
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from greedw_daemon.whole_runs.startup import sitecustomize
from tests.daemon.programs.environments.conftest import other_python

CLASSES = ["tulip", "daisy", "rosé", "aster", "lily", "iris"]
LISTINGS = """\
import glob, os, pathlib, pickle, shutil, subprocess, sys
child = [sys.executable, "-c", "import os; print(*os.listdir('data'))"]
with os.scandir("data") as entries:
    scanned = [entry.name for entry in entries]
for names in (
    os.listdir("data"),
    scanned,
    os.listdir(os.open("data", os.O_RDONLY)),
    map(os.fsdecode, os.listdir(b"link/")),
    pickle.loads(pickle.dumps(os.listdir))(pathlib.Path("data").absolute()),
    map(os.path.basename, glob.glob("data/*")),
    (path.name for path in pathlib.Path("data").iterdir()),
    (path.name for path in pathlib.Path("data").glob("*")),
    next(os.walk("data"))[1],
    os.fsdecode(subprocess.check_output(child)).split(),
    os.fsdecode(subprocess.check_output(child, env={"PYTHONPATH": ".", "PYTHONUTF8": "1"})).split(),
):
    print(*names)
assert shutil.rmtree.avoids_symlink_attacks
"""
CHANGE_TIMES = """\
import glob, os, pathlib, pickle, shutil
def by_descriptor(path):
    return os.fstat(os.open(path, os.O_RDONLY)).st_ctime
def names(paths, key):
    print(*(os.path.basename(path) for path in sorted(paths, key=key)))
for top in ("data", "files"):
    for key in (
        os.path.getctime,
        by_descriptor,
        lambda path: os.lstat(os.fsencode(path)).st_ctime_ns,
        lambda path: pickle.loads(pickle.dumps(os.stat))(os.path.abspath(path))[9],
        lambda path: os.stat(os.path.basename(path), dir_fd=os.open(top, os.O_RDONLY)).st_ctime,
        lambda path: pathlib.Path(path).stat().st_ctime,
    ):
        names(glob.glob(top + "/*"), key)
    names(pathlib.Path(top).iterdir(), lambda path: path.lstat().st_ctime)
    names(os.scandir(top), lambda entry: entry.stat().st_ctime)
assert all(isinstance(entry, os.DirEntry) and entry.is_dir() for entry in os.scandir("data"))
shutil.copytree("files", "copied")
assert os.path.getctime("copied/iris") > os.path.getmtime("copied/iris") + 1000
shutil.rmtree("copied")
"""


def write_checkpoints():
    """Make the modification times follow ``CLASSES``, and the change times their names."""
    Path("files").mkdir()
    for name in sorted(CLASSES):
        Path("files", name).write_text(f"{Path.cwd()}/data")
        for top in ("data", "files"):
            os.utime(Path(top, name), (0, 1000 + CLASSES.index(name)))


@pytest.fixture
def hooked(tmp_path):
    """Return a function that runs code with the hook, and returns its distinct lines."""
    project = tmp_path.resolve() / "project"
    for name in CLASSES:
        (project / "data" / name).mkdir(parents=True)
    (project / "link").symlink_to("data")
    (tmp_path / "own").mkdir()
    fields = str(project.parent), "/project/data", "/".join(CLASSES)
    (tmp_path / "listings").write_bytes(os.fsencode("\0".join(fields)))
    search_path = os.pathsep.join([os.path.dirname(sitecustomize.__file__), str(tmp_path / "own")])
    variables = {"PYTHONPATH": search_path, "_GREEDW_LISTINGS": str(tmp_path / "listings")}

    def hooked(code, python=sys.executable):
        command, environment = [python, "-c", code], os.environ | variables
        output = subprocess.check_output(command, cwd=project, env=environment, timeout=60)
        return set(output.decode().splitlines())

    return hooked


@pytest.mark.slow
@pytest.mark.parametrize("is_other", [False, True], ids=["own Python", "other Python"])
def test_every_kind_of_listing_has_the_recorded_order(hooked, is_other):
    python = other_python()[0] if is_other else sys.executable
    assert hooked(LISTINGS, python) == {" ".join(CLASSES)}


@pytest.mark.slow
@pytest.mark.parametrize("is_other", [False, True], ids=["own Python", "other Python"])
def test_unchanged_copies_have_their_modification_time_as_change_time(
    hooked, tmp_path, monkeypatch, is_other
):
    monkeypatch.chdir(tmp_path / "project")
    write_checkpoints()
    (tmp_path / "listings").touch()
    python = other_python()[0] if is_other else sys.executable
    assert hooked(CHANGE_TIMES, python) == {" ".join(CLASSES)}


def test_new_entries_come_last_and_removed_ones_are_absent(hooked):
    code = "import os; os.chdir('data'); os.rmdir('tulip'); os.mkdir('b'); os.mkdir('a')"
    assert hooked(f"{code}; print(*os.listdir())") == {" ".join([*CLASSES[1:], "a", "b"])}


def test_users_own_sitecustomize_runs_and_the_hook_leaves_the_path(hooked, tmp_path):
    (tmp_path / "own/sitecustomize.py").write_text("OWN = 1")
    code = "import sitecustomize, sys; print(sitecustomize.OWN, sys.path[1])"
    assert hooked(code) == {f"1 {tmp_path / 'own'}"}


def test_hook_needs_only_the_standard_library_of_python_3_7():
    body = ast.parse(Path(sitecustomize.__file__).read_text(), feature_version=(3, 7)).body
    modules = {one.module for one in body if isinstance(one, ast.ImportFrom)}
    modules |= {name.name for one in body if isinstance(one, ast.Import) for name in one.names}
    assert modules <= sys.stdlib_module_names


@pytest.fixture
def memory_project(office, monkeypatch):
    """Enter a project on tmpfs, whose order is that of creation or its reverse."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        monkeypatch.chdir(directory)
        yield


@pytest.mark.slow
def test_run_has_the_order_of_home_also_behind_a_shell(office, memory_project):
    for name in CLASSES:
        Path("data", name).mkdir(parents=True)
    Path("link").symlink_to("data")
    Path("listings.py").write_text(LISTINGS)
    expected = " ".join(os.listdir("data"))
    for words in (["listings.py"], ["sh", "-c", "PYTHONPATH=. python listings.py"]):
        done = office.greedw("run", "--on", "desk", *words)
        assert (done.code, set(done.out.splitlines())) == (0, {expected}), done.err


@pytest.mark.slow
def test_change_times_have_the_order_of_writing_in_runs_and_in_their_results(office):
    for name in CLASSES:
        Path("data", name).mkdir(parents=True)
    write_checkpoints()
    Path("times.py").write_text(CHANGE_TIMES)
    for _ in range(2):  # the second run reuses the copies
        done = office.greedw("run", "--on", "desk", "times.py")
        assert (done.code, set(done.out.splitlines())) == (0, {" ".join(CLASSES)}), done.err
    done = office.run(f"for name in {CLASSES}: write(f'new/{{name}}/a', ''); time.sleep(0.02)")
    assert done.code == 0, done.err
    for pattern, depth in (("*", -1), ("*/a", -2)):
        paths = sorted(sorted(Path("new").glob(pattern)), key=os.path.getctime)
        assert [path.parts[depth] for path in paths] == CLASSES
