"""A run on another machine is like the same command in a copy of the project."""

import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.whole_runs.conftest import WAIT_S, python, tree

pytestmark = pytest.mark.slow

MANY_CHANGES = r"""
import shutil, subprocess
print(max(Path("old").iterdir(), key=os.path.getmtime), os.listdir("empty"), Path.cwd().name)
print(subprocess.check_output("./tool"), Path("newest").read_text(), sys.stdin.read())
open("log.txt", "a").write("second\n")
write("out/a b/\udcff\x1b[2J.pt", "model")
write("out/empty.txt", "")
os.symlink("empty.txt", "out/last")
os.mkdir("out/later")
os.chmod("out/empty.txt", 0o700)
os.rename("old/a.pt", "old/c.pt")
shutil.rmtree("stale")
print("a problem", file=sys.stderr)
sys.exit(3)
"""


def write(name, text="x"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("host", ["desk", "laptop"])
def test_output_exit_code_and_files_equal_those_of_a_copy(office, tmp_path, host):
    for age, name in enumerate(["old/a.pt", "old/b.pt", "stale/deep/x", "log.txt"]):
        write(name, name)
        os.utime(name, (1e9 - age, 1e9 - age))
    write(".gitignore", "*.pt")
    write("tool", "#!/bin/sh\necho tool")
    os.chmod("tool", 0o700)
    os.mkdir("empty")
    os.symlink("old/b.pt", "newest")
    copy = shutil.copytree(".", tmp_path / "copy" / "project", symlinks=True)
    expected = python("train.py", MANY_CHANGES, cwd=copy)

    done = office.run(MANY_CHANGES, on=host)
    assert (done.code, done.out) == (3, expected.stdout), done.err
    assert tree() == tree(copy)
    lines = "\n".join(one for one in done.err.splitlines() if not one.startswith("Waiting"))
    assert f"a problem\nThe run has ended with exit code 3 on {host}. 4 files have" in lines
    assert "\x1b" not in done.err + office.greedw("status").out
    (replaced,) = Path("greedw-runs").glob("*/replaced")
    for name in ("log.txt", "old/a.pt", "stale/deep/x"):
        assert (replaced / name).read_text() == name


def test_absolute_and_outside_paths_lead_to_the_copy(office, tmp_path):
    project = Path.cwd()
    write("../data/a.txt", "named")
    write("../linked/b.txt", "linked")
    write("../unsent/c.txt")
    os.symlink(tmp_path / "linked", "link")
    write("helper.py", f"OUT = '{project}/out'\nOTHER = '../unsent'")
    write(
        "main.py",
        "import helper, json, os, sys\n"
        "print(open(sys.argv[1] + '/a.txt').read(), open('link/b.txt').read())\n"
        "os.mkdir(helper.OUT), os.mkdir(sys.argv[2])\n"
        "json.dump(sys.argv[1], open(helper.OUT + '/arguments.json', 'w'))\n"
        "open(sys.argv[2] + '/model', 'w').write('model'), open('link/b.txt', 'w').write('new')",
    )
    write("go.sh", f'cd {project} && python main.py "$@"')
    done = office.greedw(
        "run", "--on", "desk", "bash", "go.sh", tmp_path / "data", tmp_path / "new"
    )
    assert (done.code, done.out) == (0, "named linked\n"), done.err
    assert json.loads(Path("out/arguments.json").read_text()) == str(tmp_path / "data")
    assert "3 files have arrived" in done.err
    assert f"which are not sent: {tmp_path}/unsent" in done.err
    assert (tmp_path / "new/model").read_text() == "model"
    assert Path("link/b.txt").read_text() == "new"
    (replaced,) = Path("greedw-runs").glob("*/replaced-outside")
    assert Path(f"{replaced}{tmp_path}/linked/b.txt").read_text() == "linked"


def test_research_project_with_shared_data_and_a_fixed_output(office, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    write("../shared/images", "x" * 21_000_000)
    write("../elsewhere/old")
    write(".weights/start.pt", "start")
    os.symlink(tmp_path / "shared", "data")
    write(".greedwignore", f"{tmp_path}/shared")
    write("settings.yaml", "copy: ../elsewhere/new.pt")
    code = (
        "print(os.environ['WANDB_MODE'], os.listdir('data'), Path(sys.argv[2]).read_text());"
        "[write(f'out/{one}', sys.argv[3]) for one in ('model', '.hydra/config.yaml', '.lock')];"
        "write('out/best.txt', os.path.abspath('out/model'));"
        "open(Path('settings.yaml').read_text().split()[1], 'w')"
    )
    for text in ("first", "second"):
        done = office.greedw("run", "--on", "desk", "train.py", code, ".weights/start.pt", text)
        assert (done.code, done.out) == (0, "offline ['images'] start\n"), done.err
        assert Path(Path("out/best.txt").read_text()).read_text() == text
        assert Path("out/.hydra/config.yaml").read_text() == text
        assert Path("../elsewhere/new.pt").exists()


def test_run_inside_a_whole_run_is_refused(office):
    state_dir = bytes(office.desk.state_dir).hex()
    inner = f"'-m', 'greedw_cli', '--state-dir', bytes.fromhex('{state_dir}'), 'run', 'train.py'"
    done = office.run(f"os.execv(sys.executable, [sys.executable, {inner}])")
    assert done.code == 2
    assert "that contains it" in done.err


def test_omitted_files_are_listed_and_a_large_project_is_refused(office):
    for name in (".env", ".settings", "venv/pyvenv.cfg", "old/model.pt"):
        write(name)
    write("key.pem", "-----BEGIN PRIVATE KEY-----\n" + "A" * 64)
    write("data/large", "x" * 21_000_000)
    os.mkfifo("pipe")
    code = "print(sorted(os.listdir()))"
    done = office.run(code)
    assert done.code == 6
    assert "data/ 21 MB" in done.err
    assert "desk accepts at most 20" in done.err
    write(".greedwignore", "data/\nold/*")
    done = office.run(code, "--with", ".settings")
    assert done.out == "['.settings', 'old', 'train.py']\n", done.err
    (note,) = (line for line in done.err.splitlines() if "not sent:" in line)
    assert all(name in note for name in (".env", "key.pem", "data/", "model.pt", "pipe"))
    assert "venv/" not in note, "the host builds its own environment"
    assert "It has changed no file" in done.err
    assert sorted(path.name for path in Path("greedw-runs").glob("*/*")) == [
        "command",
        "output.log",
    ]


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("--on dsek train.py", 2, "desk, laptop, any"),
        ("--on desk trian.py", 2, "trian.py is not a file"),
        ("--on desk python trian.py", 2, "trian.py is not a file"),
        ("--on desk no-such-program", 127, "no-such-program cannot be started there"),
        ("--on desk --without desk train.py", 2, "both name desk"),
        ("--on desk --resume train.py", 2, "does not apply with --on"),
        ("--on desk --together train.py", 2, "does not apply with --on"),
        ("--detach trian.py", 2, "trian.py is not a file"),
    ],
)
def test_mistake_is_explained(office, words, code, text):
    done = office.greedw("run", *words.split())
    assert done.code == code, done.err
    assert text in done.err


def test_home_directory_is_refused(office, monkeypatch):
    monkeypatch.setenv("HOME", os.getcwd())
    assert "is a home or shared directory" in office.run("pass").err


def test_queued_run_has_the_submitted_files_and_overwrites_no_other_result(office):
    code = "gate('go'); write('out/model', Path('rate').read_text())"
    source = Path("train.py").read_text()
    runs = []
    for rate in ("first", "second"):
        write("rate", rate)
        own = f"{code}; write('out/{rate}', ''); print('loss of {rate}')"
        runs.append(office.detach(own, "--without", "laptop", on="any"))
    write("rate", "edited")
    office.wait_for(runs[1], f"{runs[0]}, which uses the device of desk")
    assert re.search(f"{runs[0]} +running +desk", office.greedw("status", on=office.desk).out)
    assert "more than one run" in office.greedw("stop", "train").err
    office.open("go")
    office.wait_until_idle()
    winner = Path("out/model").read_text()
    loser, run = ("second", runs[1]) if winner == "first" else ("first", runs[0])
    assert sorted(os.listdir("out")) == sorted(["model", winner])
    assert Path("greedw-runs", run, "files/out/model").read_text() == loser
    assert Path("greedw-runs", run, "output.log").read_text() == f"loss of {loser}\n"
    assert (Path("train.py").read_text(), Path("rate").read_text()) == (source, "edited")
    (other,) = set(runs) - {run}
    assert f"conflict: out/model came from the run {other}" in office.greedw("status").out
    done = office.greedw("run", "--attach", run)
    assert (done.code, done.out) == (1, f"loss of {loser}\n")


def test_stopped_run_returns_its_files_and_resumes_in_its_directory(office):
    write("data", "data")
    run = office.detach(
        "old = list(Path().glob('out/*.pt')); n = len(old); [one.unlink() for one in old];"
        "write(f'out/{n}.pt', Path('data').read_text()); write('out/log', str(n)); gate(str(n))"
    )
    office.reach("0")
    assert office.greedw("clean", run).code == office.greedw("resume", run).code == 5
    assert "2 files have arrived" in office.greedw("stop").out
    assert office.status(run)["state"] == "stopped"
    write("data", "edited")
    office.open("1")
    done = office.greedw("resume")
    assert done.code == 0, done.err
    assert {one.name: one.read_text() for one in Path("out").iterdir()} == {
        "1.pt": "data",
        "log": "1",
    }
    office.wait(lambda: not list(office.desk.state_dir.glob(f"hosted/{run}*")), "the release")
    assert office.greedw("clean", run).code == 0
    assert not office.status(run)


def test_terminal_shows_output_at_once_and_a_second_ctrl_c_interrupts(office):
    code = (
        "print('terminal', sys.stderr.isatty(), end='\\r')\n"
        "try: gate('never')\nexcept KeyboardInterrupt: write('saved', ''); sys.exit(9)"
    )
    reader, terminal = os.openpty()
    shown = b""

    def show(text):
        nonlocal shown
        while text not in shown:
            assert select.select([reader], [], [], WAIT_S)[0], shown
            shown += os.read(reader, 4096)

    words = "--state-dir", office.laptop.state_dir, "run", "--on", "desk", "train.py", code
    with subprocess.Popen(
        [sys.executable, "-m", "greedw_cli", *words],
        stdout=terminal,
        stderr=terminal,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as command:
        try:
            show(b"terminal True\r")
            office.reach("never")
            command.send_signal(signal.SIGINT)
            show(b"Detaching")
            command.send_signal(signal.SIGINT)
            assert command.wait(WAIT_S) == 9
        finally:
            command.kill()
            os.close(reader)
            os.close(terminal)
    assert Path("saved").exists()


def test_background_process_finishes_before_the_results_are_listed(office):
    done = office.greedw("run", "--on", "desk", "sh", "-c", "(sleep 1; echo late > model) &")
    assert (done.code, Path("model").read_text()) == (0, "late\n")


def test_waiting_run_moves_to_the_machine_that_becomes_idle(office):
    runs = [office.detach(f"gate('{n}')", on="any") for n in range(3)]
    assert [office.status(run)["whole"]["host"] for run in runs] == ["desk", "laptop", "desk"]
    office.open("1", "2")
    assert office.wait_for(runs[2], "finished")["whole"]["host"] == "laptop"
    office.reach("0")
    assert [len(office.starts(n)) for n in range(3)] == [1, 1, 1]
