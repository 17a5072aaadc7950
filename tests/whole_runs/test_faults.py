"""Whole runs through killed daemons, lost processes and full disks."""

import contextlib
import os
import signal
from pathlib import Path

import msgspec
import pytest

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.control import calls
from greedw_daemon.whole_runs.directories import read_sent_run, sent_record_path
from greedw_p2p.errors import Exit
from tests.runs.conftest import enlarge_disk, small_disk
from tests.whole_runs.conftest import WAIT_S

pytestmark = pytest.mark.slow


def fill(path, *, free_bytes=0):
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(2**16))
    os.truncate(path, path.stat().st_size - free_bytes)


@pytest.mark.boundary
def test_sweep_continues_without_the_laptop_and_through_a_restart_of_its_host(own_office):
    office = own_office()
    office.laptop.send(calls.SetTieBreaker("laptop"))
    codes = (f"gate('{n}'); write('out/{n}', 'model')" for n in range(3))
    runs = [office.detach(code, "--max-restarts", "2") for code in codes]
    office.reach("0")
    assert len(list(office.desk.state_dir.glob("hosted/**/train.py"))) == 1
    office.laptop.kill()
    office.restart(office.desk)
    office.wait_for(runs[1], runs[0], on=office.desk)
    assert office.greedw("stop", runs[1], on=office.desk).code == 0
    office.open("0", "2")
    office.wait_for(runs[2], "laptop to fetch its results", on=office.desk)
    assert len(list(office.desk.state_dir.glob("hosted/**/train.py"))) == 1
    assert "have not reached its project" in office.greedw("clean", runs[0], on=office.desk).err
    office.cluster.start("laptop")
    for run, state in zip(runs, ["finished", "stopped", "finished"], strict=True):
        office.wait_for(run, state)
    assert sorted(os.listdir("out")) == ["0", "2"]
    assert [len(office.starts(n)) for n in range(3)] == [1, 0, 1]


def test_lost_command_returns_its_files_and_restarts_only_within_the_limit(office):
    code = "print('start', file=open('log', 'a'), flush=True); gate('never')"
    run = office.detach(code, "--max-restarts", "1")
    for times in (1, 2):
        os.kill(office.reach("never", times), signal.SIGKILL)
    done = office.greedw("run", "--attach", run)
    assert done.code == 1
    assert "has failed on desk: its processes are gone" in done.err
    assert Path("log").read_text() == "start\n" * 2


def test_run_leaves_a_silent_host_only_after_its_eviction(own_office):
    office = own_office("attic")
    run = office.detach("gate('go')", "--max-restarts", "1", "--without", "laptop", on="any")
    host = office.status(run)["whole"]["host"]
    supervisor = office.reach("go")
    office.cluster.daemons[host].kill()
    os.kill(supervisor, signal.SIGKILL)
    wait = office.wait_for(run, f"{host}, which is not connected")["waits_for"]
    assert len(office.starts("go")) == 1
    assert office.greedw(*wait.split()[-2:]).code == 0
    office.open("go")
    assert office.wait_for(run, "finished")["whole"]["host"] not in {host, "laptop"}


def test_suspended_host_keeps_its_run_and_gets_no_new_one(own_office):
    office = own_office()
    run = office.detach("gate('go'); write('model', 'trained')")
    office.reach("go")
    office.desk.freeze()
    office.wait_for(run, "desk, which is not connected")
    others = [office.detach("gate('other')", on="any") for _ in range(3)]
    office.open("other", "go")
    assert {office.wait_for(one, "finished")["whole"]["host"] for one in others} == {"laptop"}
    office.desk.thaw()
    office.wait_for(run, "finished")
    assert (Path("model").read_text(), len(office.starts("go"))) == ("trained", 1)


def test_credential_is_never_stored_and_a_queued_run_waits_for_it(own_office, monkeypatch):
    office = own_office()
    monkeypatch.setenv("SERVICE_API_KEY", secret := "k3Yq81LmZp0aXv77")
    office.detach("gate('go')")
    code = "key = os.environ['SERVICE_API_KEY']; print(key, key[:2], end='')"
    run = office.detach(code, "--env", "SERVICE_API_KEY")
    office.reach("go")
    monkeypatch.delenv("SERVICE_API_KEY")
    office.laptop.kill()
    office.restart(office.desk)
    office.cluster.start("laptop")
    office.open("go")
    office.wait_for(run, "keeps SERVICE_API_KEY only in memory")
    monkeypatch.setenv("SERVICE_API_KEY", secret)
    assert office.greedw("run", "--attach", run).out == "*" * len(secret) + " k3"
    files = filter(Path.is_file, office.cluster.directory.rglob("*"))
    assert not any(secret.encode() in file.read_bytes() for file in files)


def test_owners_settings_apply(own_office):
    office = own_office(GREEDW_PROGRAMS="own", GREEDW_SHARE="0.5")
    done = office.run("pass")
    assert done.code == 6
    assert "greedw up --programs" in done.err
    run = office.detach("gate('never')", on="any")
    office.wait_for(run, "laptop, whose owner limits greedw")
    assert "is stopped" in office.greedw("stop", run).out
    assert not office.starts("never")


def test_full_disk_on_the_host_is_explained_and_loses_nothing(own_office):
    office = own_office(has_small_disks=True)
    for free_bytes in (5_000_000, 0):
        fill(office.desk.state_dir / "filler", free_bytes=free_bytes)
        done = office.run("pass")
        assert done.code == 6, done.err
        assert "desk cannot run it" in done.err
        assert "space" in done.err
    (office.desk.state_dir / "filler").unlink()
    first = office.detach("write('model', 'early'); gate('go'); write('large', 'x' * 10**6)")
    second = office.detach("write('later', 'later')")
    office.reach("go")
    fill(office.desk.state_dir / "filler")
    office.open("go")
    done = office.greedw("run", "--attach", first)
    assert (done.code, Path("model").read_text()) == (1, "early")
    assert "No space left on device" in done.out
    office.wait_for(second, "desk has no room")
    enlarge_disk(office.desk.state_dir)
    office.wait_for(second, "finished")


@pytest.mark.parametrize("full", ["state directory", "project"])
def test_full_disk_at_home_is_explained_and_loses_nothing(own_office, monkeypatch, tmp_path, full):
    office = own_office(has_small_disks=True)
    with small_disk(project := tmp_path / "small", 10_000_000):
        (project / "train.py").write_text(Path("train.py").read_text())
        monkeypatch.chdir(project)
        Path("model").write_text("earlier")
        run = office.detach("gate('go'); write('model', 'x' * 3_000_000)")
        office.wait_for(run, "running")
        filler = (project if full == "project" else office.laptop.state_dir) / "filler"
        fill(filler)
        office.open("go")
        done = office.greedw("run", "--attach", run)
        assert done.code == 1
        assert "space" in done.err
        assert f"greedw run --attach {run}" in done.err
        assert Path("model").read_text() == "earlier"
        filler.unlink()
        assert office.greedw("run", "--attach", run).code == 0
        assert Path("model").read_text() == "x" * 3_000_000
        assert Path("greedw-runs", run, "replaced/model").read_text() == "earlier"


def test_attached_command_advises_no_deletion_after_a_newer_daemon_has_stored_its_run(office):
    attached = office.start("run", "--on", "desk", "train.py", "gate('a'); write('model', 'm')")
    office.reach("a")
    run = office.laptop.status()["runs"][-1]["id"]
    office.wait_for(run, "running")
    assert any("has started on desk" in line for line in attached.stderr)
    stored = read_sent_run(office.laptop.state_dir, run)
    newer = msgspec.msgpack.encode([*msgspec.structs.astuple(stored), "new field"])
    write_file(sent_record_path(office.laptop.state_dir, run), newer)
    _, error = attached.communicate(timeout=WAIT_S)
    assert attached.returncode == Exit.INCOMPATIBLE
    assert f"greedw run --attach {run}" in error
    assert "delete" not in error
    office.open("a")
    office.wait_for(run, "finished")
    assert Path("model").read_text() == "m"
