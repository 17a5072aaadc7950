"""The later runs of a project are as right as the first, and cost only their changes."""

import os
import shutil
from pathlib import Path

import pytest

from greedw_cli.scripts.command.whole import earlier_runs, sweeps
from greedw_daemon.store.packs import locate
from greedw_p2p.compute.shipping.manifest import hash_file
from tests.whole_runs.conftest import tree

pytestmark = pytest.mark.slow

TRACKER = """
import sqlite3
with sqlite3.connect("tracker.db") as db:
    db.execute("create table if not exists places (path)")
    db.execute("insert into places values (?)", [os.path.abspath("artifacts")])
    place = db.execute("select * from places").fetchone()[0]
write(f"{place}/%s", "model")
"""
PICKLED_TRACKER = """
import pickle
if not os.path.exists("tracker.pkl"):
    Path("tracker.pkl").write_bytes(pickle.dumps(os.path.abspath("artifacts")))
write(pickle.loads(Path("tracker.pkl").read_bytes()) + "/%s", "model")
"""
LARGE = "Path('%s').write_bytes(os.urandom(2_000_000)); print(os.stat('%s').st_ino)"


def finished(done):
    assert done.code == 0, done.err
    return done


def copy_on(daemon):
    """Return the directory in which a host runs this test's project."""
    (found,) = daemon.state_dir.glob(f"hosted/projects/*/files{Path.cwd()}")
    return found


def wait_for_release(office, host="desk"):
    state_dir = office.cluster.daemons[host].state_dir
    pending = "hosted/*.*/[0-9]*", "hosted/*.*/finished"
    office.wait(lambda: not any(list(state_dir.glob(one)) for one in pending), "the release")


@pytest.mark.boundary
def test_tracker_that_remembers_its_directory_returns_every_model(office):
    first = office.run(TRACKER % "failed" + "sys.exit(1)")
    assert first.code == 1
    assert "absolute paths" not in first.err + finished(office.run(TRACKER % "second")).err
    assert office.greedw("clean", "caches", on=office.desk).code == 0
    assert "warning" not in finished(office.run(TRACKER % "third")).err
    assert sorted(os.listdir("artifacts")) == ["failed", "second", "third"]


def test_file_that_another_device_writes_into_an_idle_copy_is_kept_and_comes_home(office):
    finished(office.run(PICKLED_TRACKER % "first"))
    done = office.run(PICKLED_TRACKER % "stray", on="laptop")
    assert done.code == 1
    assert "it has read tracker.pkl, whose absolute paths of a run on another device" in done.err
    assert office.greedw("clean", "caches", on=office.desk).code == 0
    assert "its project" in office.greedw("clean", on=office.desk).out
    done = finished(office.run("print(os.listdir('artifacts'))"))
    assert done.out == "['first']\n"
    (recovered,) = Path("greedw-runs").glob("*/recovered/artifacts/stray")
    assert recovered.read_text() == "model"
    assert str(recovered) in done.err


def test_list_that_was_translated_on_its_way_home_works_in_the_next_run(office):
    finished(office.run("write('clip', 'sound'); write('list.txt', os.path.abspath('clip'))"))
    assert Path("list.txt").read_text() == os.path.abspath("clip")
    done = finished(office.run("print(os.path.samefile(Path('list.txt').read_text(), 'clip'))"))
    assert done.out == "True\n"
    assert "warning" not in done.err


def test_traceback_has_the_users_paths(office):
    done = office.run("1 / 0")
    assert f'File "{Path.cwd()}/train.py"' in done.err
    assert str(office.desk.state_dir) not in done.err


def test_unchanged_data_and_own_results_are_neither_copied_nor_sent(office):
    Path("data").write_bytes(os.urandom(2_000_000))
    first = finished(office.run(f"print(os.stat('data').st_ino); {LARGE % ('model', 'model')}"))
    wait_for_release(office)
    for _ in range(2):
        done = finished(office.run("[print(os.stat(name).st_ino) for name in ('data', 'model')]"))
        assert done.out == first.out
    assert list(locate(office.desk.state_dir, [hash_file("model")]).values()) == [None]


def test_queued_run_keeps_an_own_result_that_the_running_one_overwrites(own_office):
    office = own_office()
    finished(office.run(LARGE % ("model", "model")))
    shutil.copy("model", "../expected")
    wait_for_release(office)
    office.detach("gate('go'); open('model', 'r+b').write(b'changed')")
    office.reach("go")
    second = office.detach(
        "import shutil; shutil.copy('model', 'seen')", "--without", "laptop", on="any"
    )
    office.laptop.kill()
    office.open("go")
    office.wait_for(second, "laptop to fetch its results", on=office.desk)
    office.cluster.start("laptop")
    office.wait_for(second, "failed")  # at home, it would have read the changed model
    seen = Path("greedw-runs", second, "files/seen")
    assert seen.read_bytes() == Path("../expected").read_bytes()


def test_result_of_a_failed_run_serves_both_the_next_run_and_a_resume(office):
    code = f"print(os.path.exists('model')); {LARGE % ('model', 'model')}; sys.exit(1)"
    run = office.detach(code)
    office.wait_for(run, "failed")
    wait_for_release(office)
    finished(office.run("pass"))
    assert (copy_on(office.desk) / "model").read_bytes() == Path("model").read_bytes()
    assert list(locate(office.desk.state_dir, [hash_file("model")]).values()) == [None]
    assert office.greedw("resume", run).out.startswith("True\n")


def test_new_environment_is_no_result_but_a_model_beside_it_is(office):
    code = "import venv; venv.create('.venv'); venv.create('env'); write('env/model', 'model')"
    done = finished(office.run(code))
    assert "1 file has arrived" in done.err
    assert "warning" not in done.err
    assert sorted(tree()) == ["env", "env/model", "train.py"]
    assert sorted(path.name for path in Path("greedw-runs").glob("*/*")) == [
        "command",
        "output.log",
    ]


def test_new_results_that_are_most_of_the_project_get_one_note(office, monkeypatch):
    monkeypatch.setattr(earlier_runs, "_LARGE_RESULTS_BYTES", 10**6)

    def notes():
        sizes = {str(path): path.stat().st_size for path in Path.cwd().iterdir()}
        runs = earlier_runs.EarlierRuns(office.laptop.state_dir, os.getcwd())
        return list(runs.notes(sizes))

    finished(office.run(LARGE % ("model", "model")))
    (note,) = notes()
    assert "2 MB of the project are new results" in note
    for receipt in office.laptop.state_dir.glob("sent/*/*/receipt"):
        os.utime(receipt, (0, 0))
    assert not notes()


def test_runs_of_one_module_are_one_task():
    modules = (["-m", "lab.fit", "1"], ["-m", "lab.fit", "2"], ["-m", "lab.score"])
    first, second, other = (sweeps.task_of((), words) for words in modules)
    assert first == second != other


@pytest.mark.parametrize("is_deleted", [False, True])
def test_results_reach_a_project_that_was_moved_or_deleted(office, monkeypatch, is_deleted):
    project = Path.cwd()
    run = office.detach("gate('go'); write('out/model', 'model')")
    office.reach("go")
    moved = project.rename(project.with_name("paper"))
    monkeypatch.chdir(project.parent)
    office.open("go")
    done = office.greedw("run", "--attach", run)
    assert done.code == 1
    assert f"{project} no longer exists; it may have been moved or renamed" in done.err
    if is_deleted:
        project.mkdir()
    else:
        monkeypatch.chdir(moved)
    finished(office.greedw("run", "--attach", run))
    assert ((project if is_deleted else moved) / "out/model").read_text() == "model"
