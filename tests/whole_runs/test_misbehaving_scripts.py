"""Each run ends, its ordinary results come home, and the project's next run works."""

import os
import random
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from greedw_daemon.cleaning.whole_run_files import WholeRunFiles
from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.whole_runs.directories import read_host_queue, read_sent_run
from greedw_daemon.whole_runs.origin.staging import locked_project
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase
from greedw_p2p.limits import OUTPUT_ROOM_PARTS
from tests.runs.conftest import small_disk
from tests.whole_runs.conftest import DISK_BYTES
from tests.whole_runs.misbehavior import ENDLESS, FILLING, FLOOD, LEFT, ODD

pytestmark = pytest.mark.slow

ENDED = {"finished", "failed", "stopped"}
INODES = 1500


def remount(daemon, option):
    subprocess.run(["mount", "-o", f"remount,{option}", daemon.state_dir], check=True)


def wait_for_end(office, run):
    office.wait(lambda: office.status(run)["state"] in ENDED, f"the end of {run}")
    return office.status(run)


def clean_host(office, run):
    def has_released():
        return not office.status(run, office.desk)

    office.wait(has_released, "the host to release the run")
    if any(office.desk.state_dir.glob(f"hosted/{run}.*")):
        done = office.greedw("clean", run, "--yes", on=office.desk)
        assert done.code == 0 or "not stored" in done.err, done.err


def is_protected(office, run):
    """Return whether the host has ended the attempt, and greedw clean would ask there."""
    files = WholeRunFiles(office.desk.state_dir)
    has_attempt = bool(read_host_queue(office.desk.state_dir).attempts)
    return not has_attempt and any(path.name == "files" for path in files.results[run])


def check_next_run(office):
    done = office.run("write('next', str(time.time()))")
    assert (done.code, "1 file has arrived" in done.err) == (0, True), done.err


def place_on_host(text):
    return Path(re.search(r"the host has the run's files in (\S+)", text)[1])


@pytest.mark.parametrize("name", ODD)
def test_odd_file_fails_no_run(office, name):
    done = office.run(f"write('model', 'weights')\n{ODD[name]}")
    assert (done.code, Path("model").read_text()) == (0, "weights"), done.err
    assert len(os.listdir("odd")) == {"names": 5, "types": 0}.get(name, 1)
    check_next_run(office)


@pytest.mark.parametrize("reason", LEFT)
def test_result_beyond_a_limit_stays_on_the_host_and_costs_no_other(office, reason):
    office.open("start")
    run = office.detach(f"gate('start'); write('model', 'weights')\n{LEFT[reason]}")
    done = office.greedw("run", "--attach", run)
    assert (done.code, Path("model").read_text()) == (1, "weights"), done.err
    assert reason in done.err
    assert reason in Path("greedw-runs", run, "reasons.txt").read_text()
    assert office.status(run)["state"] == "failed"
    check_next_run(office)

    assert reason in office.greedw("resume", run).err
    assert "have not reached its project" in office.greedw("clean", run, on=office.desk).err
    remove_tree(place_on_host(done.err) / "odd")
    assert office.greedw("resume", run).code == 0
    assert len(office.starts("start")) == 1


def test_resume_that_only_fetches_appends_no_row_again(office):
    Path("scores.csv").write_text("seed\n")
    run = office.detach(f"print(1, file=open('scores.csv', 'a'))\n{LEFT['it is sparse']}")
    done = office.greedw("run", "--attach", run)
    with Path("scores.csv").open("a") as table:
        print(2, file=table)
    os.truncate(place_on_host(done.err) / "odd/data.mdb", 6)
    done = office.greedw("resume", run)
    assert (done.code, Path("odd/data.mdb").read_text()) == (0, "header"), done.err
    assert Path("scores.csv").read_text() == "seed\n1\n2\n"


def test_clean_deletes_a_tree_of_any_depth(office):
    run = office.detach(LEFT["over 128 levels"])
    place = place_on_host(office.greedw("run", "--attach", run).err)
    assert (place / "odd").is_dir()
    clean_host(office, run)
    assert not place.exists()


def test_failed_command_resumes_with_the_results_that_were_left(office):
    code = (
        "if os.path.exists('odd'): os.truncate('odd/data.mdb', 6); sys.exit()\n"
        f"{LEFT['it is sparse']}; sys.exit(3)"
    )
    run = office.detach(code)
    assert office.greedw("run", "--attach", run).code == 3
    done = office.greedw("resume", run)
    assert (done.code, Path("odd/data.mdb").read_text()) == (0, "header"), done.err


def test_result_that_is_left_keeps_the_users_files_together(office):
    for name in ("model", "vocab"):
        Path(name).write_text("old")
    done = office.run("write('vocab', 'new'); os.truncate('model', 2**40)")
    assert (done.code, "belong together with model" in done.err) == (1, True), done.err
    assert [Path(name).read_text() for name in ("model", "vocab")] == ["old", "old"]


def test_sparse_result_arrives_with_its_holes_through_small_disks(
    own_office, tmp_path, monkeypatch
):
    office = own_office(has_small_disks=True)
    with small_disk(project := tmp_path / "small", 10_000_000):
        shutil.copy("train.py", project)
        monkeypatch.chdir(project)
        code = "f = open('a.npy', 'wb'); f.seek(10**8); f.write(b'data'); f.truncate(3 * 10**8)"
        done = office.run(code)
        assert done.code == 0, done.err
        with Path("a.npy").open("rb") as file:
            assert os.pread(file.fileno(), 6, 10**8 - 1) == b"\0data\0"
            assert file.seek(0, os.SEEK_END) == 3 * 10**8


@pytest.mark.parametrize("name", FILLING)
def test_run_that_fills_its_host_ends_by_itself(own_office, name):
    office = own_office(has_small_disks=True)
    remount(office.laptop, f"size={4 * DISK_BYTES}")
    remount(office.desk, f"nr_inodes={INODES if name in {'inodes', 'directories'} else 10**5}")
    run = office.detach(f"write('model', 'weights')\n{FILLING[name]}")
    done = office.greedw("run", "--attach", run)
    assert (done.code, Path("model").read_text()) == (1, "weights"), done.err
    assert "No space left on device" in done.out
    assert "left on the host" not in done.err
    shutil.rmtree("odd")
    clean_host(office, run)
    check_next_run(office)


def test_list_that_exceeds_the_full_host_keeps_the_model_and_a_resume_fetches_the_rest(own_office):
    office = own_office(has_small_disks=True)
    remount(office.laptop, f"size={4 * DISK_BYTES}")
    code = (
        "write('model', 'w' * 2_000_000)\n"
        "for n in range(4000): write(f\"{'d' * 250}/{'e' * 250}/{n:0250}\", '')\n"
        "try: write('filler', 'x' * 10**8)\n"
        "except OSError: pass"
    )
    run = office.detach(code)
    done = office.greedw("run", "--attach", run)
    assert (done.code, Path("model").stat().st_size) == (1, 2_000_000), done.err
    assert "no room for so long a list" in done.err
    remount(office.desk, f"size={2 * DISK_BYTES}")
    assert office.greedw("resume", run).code == 0
    assert len(os.listdir(Path("d" * 250, "e" * 250))) == 4000


@pytest.mark.parametrize("lack", ["space", "inodes", "project"])
def test_result_without_room_at_home_costs_no_other_and_a_resume_fetches_it(
    own_office, tmp_path, monkeypatch, lack
):
    office = own_office(has_small_disks=True)
    size = f"size={4 * DISK_BYTES}"
    for daemon in (office.desk, office.laptop) if lack == "project" else (office.desk,):
        remount(daemon, size)
    remount(office.laptop, f"nr_inodes={INODES if lack == 'inodes' else 10**5}")
    count, nbytes = (2 * INODES, 0) if lack == "inodes" else (1, DISK_BYTES)
    with small_disk(project := tmp_path / "small", 20_000_000):
        shutil.copy("train.py", project)
        monkeypatch.chdir(project)
        office.open("start")
        run = office.detach(
            "gate('start'); write('model', 'w' * 10**6)\n"
            f"for n in range({count}): write(f'cache/{{n}}', 'x' * {nbytes})"
        )
        done = office.greedw("run", "--attach", run)
        assert (done.code, Path("model").stat().st_size) == (1, 10**6), done.err
        assert "has no room for it" in done.err
        assert (place_on_host(done.err) / "cache/0").exists()
        office.wait(lambda: is_protected(office, run), "the host to protect the results")

        remount(office.laptop, f"{size},nr_inodes={10**5}")
        subprocess.run(["mount", "-o", f"remount,{size}", project], check=True)
        done = office.greedw("resume", run)
        assert (done.code, len(office.starts("start"))) == (0, 1), done.err
        assert [path.stat().st_size for path in Path("cache").iterdir()] == [nbytes] * count


def test_copy_of_a_running_run_yields_its_room_to_the_results(own_office):
    office = own_office(has_small_disks=True)
    remount(office.desk, f"size={4 * DISK_BYTES}")
    run = office.detach(
        "for n in range(700): write(f'{n}/frame', 'x' * 100_000)\n"
        "gate('go'); write('model', 'weights')"
    )
    office.wait(lambda: "not copied" in office.laptop.log(), "a full disk")
    office.open("go")
    status = wait_for_end(office, run)
    assert (status["state"], Path("model").read_text()) == ("failed", "weights")


@pytest.mark.parametrize("small", ["desk", "laptop"])
def test_output_leaves_the_room_to_the_model_and_keeps_its_end(own_office, small):
    office = own_office(has_small_disks=True)
    remount(office.laptop if small == "desk" else office.desk, f"size={40 * DISK_BYTES}")
    code = (
        f"for _ in range(100): {FLOOD}\n"
        "gate('printed'); write('model', 'w' * 30_000_000); print('accuracy', file=sys.stderr)"
    )
    run = office.detach(code)
    office.reach("printed")
    office.open("printed")
    assert wait_for_end(office, run)["state"] == "finished"
    assert Path("model").stat().st_size == 30_000_000
    output = Path("greedw-runs", run, "output.log").read_text()
    assert output.endswith("deprecated\naccuracy\n")
    assert "of output are omitted here" in output
    assert 2**20 < len(output) < 2**21 + DISK_BYTES / OUTPUT_ROOM_PARTS
    assert "some output" in office.greedw("jobs", run).out


def test_results_arrive_before_a_backlog_of_output(own_office):
    office = own_office(has_links=True)
    run = office.detach(f"gate('go')\nfor _ in range(50): {FLOOD}\nwrite('model', 'weights')")
    office.reach("go")
    office.cluster.set_link("laptop", mbit=4)
    office.open("go")
    office.wait(Path("model").exists, "the model")
    assert office.status(run)["state"] == "finishing"
    office.cluster.set_link("laptop", mbit=0)
    office.wait_for(run, "finished")
    assert Path("greedw-runs", run, "output.log").read_text().count("\n") == 50 * 40_000


@pytest.mark.parametrize("obstacle", ["slow link", "absent host", "missing project"])
def test_stop_after_the_command_ends_each_wait_and_a_resume_fetches_the_rest(
    own_office, tmp_path, obstacle
):
    office = own_office(has_links=True)
    run = office.detach("gate('go'); write('model', 'weights'); write('large', 'x' * 30_000_000)")
    office.reach("go")
    project = Path.cwd()
    if obstacle == "missing project":
        os.chdir(tmp_path)
        project.rename(tmp_path / "moved")
    else:
        office.cluster.set_link("laptop", mbit=2)
    office.open("go")
    office.wait_for(run, "no longer exists" if obstacle == "missing project" else "% of")
    if obstacle == "absent host":
        office.desk.kill()

    assert f"greedw resume {run}" in office.greedw("stop", run).out
    assert office.status(run)["state"] == "failed"
    assert (project / "model").exists() == (obstacle != "missing project")

    if obstacle == "absent host":
        office.cluster.start("desk")
    if obstacle == "missing project":
        (tmp_path / "moved").rename(project)
    office.cluster.set_link("laptop", mbit=0)
    done = office.greedw("resume", run)
    assert (done.code, len(office.starts("go"))) == (0, 1), done.err
    assert (project / "large").stat().st_size == 30_000_000


def test_stop_ends_the_wait_for_a_project_that_another_command_has_locked(office):
    run = office.detach("gate('go'); write('model', 'weights')")
    office.reach("go")
    with locked_project(str(Path.cwd()), is_shared=True):
        office.open("go")
        state_dir = office.laptop.state_dir
        office.wait(
            lambda: read_sent_run(state_dir, run).phase is SentPhase.DELIVERING, "the delivery"
        )
        assert f"greedw resume {run}" in office.greedw("stop", run).out
        assert office.status(run)["state"] == "failed"
    assert (office.greedw("resume", run).code, Path("model").read_text()) == (0, "weights")
    assert len(office.starts("go")) == 1


def test_stop_ends_the_wait_for_a_disk_without_any_room(own_office):
    office = own_office(has_small_disks=True)
    run = office.detach("gate('go'); write('model', 'weights')")
    office.reach("go")
    (filler := office.laptop.state_dir / "filler").write_bytes(bytes(DISK_BYTES - 5_000_000))
    office.open("go")
    office.wait_for(run, "laptop has no room")
    assert f"greedw resume {run}" in office.greedw("stop", run).out
    filler.unlink()
    assert (office.greedw("resume", run).code, Path("model").read_text()) == (0, "weights")


@pytest.mark.parametrize("seeds", [range(start, start + 8) for start in (0, 8, 16)], ids=str)
def test_drawn_script_with_a_stop_at_any_moment(own_office, seeds):
    office = own_office(has_small_disks=True)
    remount(office.desk, f"nr_inodes={2 * INODES}")
    for seed in seeds:
        rng = random.Random(seed)  # noqa: S311 - reproducible
        kind = rng.choice([ODD, LEFT, FILLING, ENDLESS])
        steps = [rng.choice(sorted(kind.values())), rng.choice([*sorted(ODD.values()), FLOOD])]
        first = steps[1].replace("odd", "other")
        code = f"write('model', '{seed}'); gate('saved-{seed}')\n{first}\n{steps[0]}"
        print(f"seed {seed}:\n{code}")  # noqa: T201 - shown after a failure
        office.open(f"saved-{seed}")
        run = office.detach(code)
        for pause_s in rng.choices([0, 0.2, 0.5, 1, 3], k=rng.randint(kind is ENDLESS, 2)):
            time.sleep(pause_s)
            done = office.greedw("stop", run)
            assert done.code == 0 or "already ended" in done.err, done.err
            assert office.status(run)["state"] in ENDED, done.out
        status = wait_for_end(office, run)
        if office.starts(f"saved-{seed}"):
            assert Path("model").read_text() == str(seed), status
        for name in ("model", "odd", "other"):
            remove_tree(Path(name))
        if kind in (FILLING, ENDLESS):  # the host keeps its full disk for a resume
            clean_host(office, run)
        check_next_run(office)
        clean_host(office, run)
        assert office.greedw("clean", run, "--yes").code == 0
