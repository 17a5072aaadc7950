"""A restarted command's programs cost no earlier file, and other processes' changes stay."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from greedw_cli.scripts.supervisor.restart_tracer import RestartTracer
from greedw_daemon.runs.tracer_pipe import end_tracing

pytestmark = pytest.mark.slow

EXECUTION = "../run/execution"
EARLIER = {name: f"earlier {name}" for name in ("out/a.pt", "out/old/b.pt", "backup/a.pt", "log")}
SET_UP = """
import os, shutil, sys
from pathlib import Path
from greedw_cli.scripts.submitted_files import keep_earlier_files, release_earlier_files
execution = Path(sys.argv[1]).resolve()
keep_earlier_files(execution)
exec(sys.argv[2])
release_earlier_files(execution)
"""
PYTHON = f"{sys.executable} ../set_up.py {EXECUTION}"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    for name, text in EARLIER.items():
        path = tmp_path / "project" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path / "project")
    os.makedirs(EXECUTION)
    Path("../set_up.py").write_text(SET_UP)


def files():
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}


@contextmanager
def restarted(set_up, rest=":", *, has_saved_step=True, code=0):
    """Run a shell's set-up, the block, the training call, and then the rest of the command."""
    execution = Path(EXECUTION).resolve()
    words = ["sh", "-ec", f"{set_up}\necho; read _\n{rest}"]
    tracer = RestartTracer(execution, words, has_saved_step=has_saved_step)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, preexec_fn=tracer.enter, **pipes) as shell:  # noqa: PLW1509
        shell.stdout.readline()
        yield tracer._process
        end_tracing(execution)
        shell.communicate(b"\n", timeout=60)
    tracer.finish()
    assert shell.returncode == code


@pytest.mark.parametrize(
    "set_up",
    [
        "/bin/rm -r out; test ! -e out; mkdir out",
        "find . -name '*.pt' -delete",
        "rm -r backup; mv out backup; mkdir out",
        "mv out backup; mv log backup/a.pt",
        "echo header > log; echo more >> log; (cd out; : > a.pt)",
        "cp -r out/a.pt backup; cp log out/a.pt",
        "sed -i s/e/x/ log; truncate -s 0 out/a.pt; sort -o backup/a.pt log",
        "tar -C backup -c a.pt | tar -C out -x",
        "ln -s out link; echo > link/a.pt; rm link/old/b.pt link",
        "mkdir t; echo > t/a; mv t u; mv out u; rm -r u",
        f"{sys.executable} -I -c 'import shutil; shutil.rmtree(\"out\")'",
        f"{PYTHON} 'os.system(\"cd out && find . -delete\")'",
    ],
)
def test_earlier_files_are_back_at_the_training_call(set_up):
    with restarted(f"echo new > t0; mv t0 new; {set_up}", "cp out/a.pt seen; rm out/old/b.pt"):
        pass
    expected = EARLIER | {"new": "new\n", "seen": EARLIER["out/a.pt"]}
    del expected["out/old/b.pt"]
    assert files() == expected


def test_changes_of_another_process_stay():
    with restarted("echo header > log; rm out/a.pt"):
        os.rename("backup/a.pt", "backup/b.pt")
        Path("out/old/b.pt").write_text("other")
        with open("log", "a") as log:
            log.write("other")
    assert files() == {
        "backup/b.pt": EARLIER["backup/a.pt"],
        "out/a.pt": EARLIER["out/a.pt"],
        "out/old/b.pt": "other",
        "log": "header\nother",
        "log.before-restart-1": EARLIER["log"],
    }


def test_open_file_keeps_its_writer_and_its_earlier_content():
    with restarted("exec 5> log; rm out/a.pt", "echo later >&5"):
        Path("out/a.pt").write_text(EARLIER["out/a.pt"])
    assert files() == EARLIER | {"log": "later\n", "log.before-restart-1": EARLIER["log"]}


def test_set_up_replaces_a_new_file_of_its_launcher():
    code = 'Path("a").write_text("own"); shutil.copy("a", "t"); os.replace("t", "b")'
    with restarted(f"echo template | tee a > b; {PYTHON} '{code}'"):
        assert files() == EARLIER | {"a": "own", "b": "own"}


def test_training_from_its_beginning_gets_the_earlier_files_back_at_its_end():
    set_up = f"{sys.executable} -c 'import shutil; shutil.rmtree(\"backup\")'; mv out backup"
    rest = "mkdir out; printf 'earlier out/a.pt and more' > out/a.pt"
    with restarted(set_up, rest, has_saved_step=False):
        pass
    assert files() == EARLIER | {"out/a.pt": "earlier out/a.pt and more"}


def test_journal_outlasts_a_killed_tracer():
    with restarted("rm -r backup; mv out backup") as tracer:
        tracer.kill()
    assert files() == EARLIER


def test_command_is_stopped_before_a_change_that_cannot_be_saved(capfd):
    with restarted("rm -r ../run/earlier-files; : > log; rm -r out", code=-signal.SIGKILL):
        pass
    assert files() == EARLIER
    assert "project/log" in capfd.readouterr().err


def test_traced_programs_get_their_signals_and_outlast_the_tracer():
    set_up = "trap 'touch got' USR1; kill -USR1 $$; sleep 600 & echo $! > pid"
    with restarted(set_up, "kill $!; wait $!", code=128 + signal.SIGTERM):
        child = psutil.Process(int(Path("pid").read_text()))
        child.suspend()
        child.resume()
    assert os.path.exists("got")


@pytest.mark.parametrize(("command", "code"), [("cd out; sleep 0", 0), ("rm log; sleep 0", 1)])
def test_without_ptrace_only_a_plain_launcher_restarts(command, code, capfd):
    """A process has at most one tracer, so the second one fails."""
    words = ["sh", "-c", command]
    os.makedirs("../other/execution")
    paths = (Path(one).resolve() for one in (EXECUTION, "../other/execution"))
    tracers = [RestartTracer(path, words, has_saved_step=True) for path in paths]
    done = subprocess.run(words, preexec_fn=lambda: [one.enter() for one in tracers], check=False)
    for tracer in tracers:
        tracer.finish()
    assert done.returncode == code
    assert "ptrace fails" in capfd.readouterr().err
