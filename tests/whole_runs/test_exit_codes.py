"""Exit code 0 means that a run has done its work, and that its results are at their paths."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

APPENDING = """\
import csv, os, runpy, sys
runpy.run_path("train.py")
is_new = not os.path.exists("scores.csv")
with open("scores.csv", "a") as table:
    csv.writer(table).writerows([["seed", "score"]] * is_new + [[sys.argv[2], 0.5]])
"""


def test_sweep_with_one_output_fails_and_works_with_its_remedy(office):
    def sweep(gate, output):
        code = f"gate('{gate}'); write({output}, str(os.getpid()))"
        runs = [office.detach(f"n = {n}; {code}", on=on) for n, on in enumerate(["desk", "laptop"])]
        office.open(gate)
        return runs, office.greedw("jobs", "--follow")

    runs, done = sweep("first", "'out/model'")
    assert done.code == 1
    assert "Give each run its own output" in done.out
    (failed,) = (run for run in runs if office.status(run)["state"] == "failed")
    assert "greedw resume" not in office.greedw("jobs", failed).out
    assert office.greedw("jobs", failed, "--follow").code == 1
    done = office.greedw("run", "--attach", failed)
    assert done.code == 1
    assert "its results have not arrived: out/model" in done.err

    Path("train.py").write_text(Path("train.py").read_text() + "\n")
    assert sweep("second", "f'out/{n}/model'")[1].code == 0
    assert sorted(os.listdir("out")) == ["0", "1", "model"]


def test_runs_on_two_hosts_create_one_table(office):
    Path("score.py").write_text(APPENDING)
    for seed, host in enumerate(["desk", "laptop"]):
        office.greedw("run", "--on", host, "--detach", "score.py", "gate('go')", seed)
    office.open("go")
    assert office.greedw("jobs", "--follow").code == 0
    header, *rows = Path("scores.csv").read_text().splitlines()
    assert (header, sorted(rows)) == ("seed,score", ["0,0.5", "1,0.5"])


def test_write_to_the_home_directory_arrives_or_fails_with_a_remedy(
    own_office, tmp_path, monkeypatch
):
    home, theirs = tmp_path / "ada", tmp_path / "bob"
    for path in (home / "models", theirs / "models", theirs / "data/cats"):
        path.mkdir(parents=True)
    (theirs / "data/cats/1").write_text("cat")
    (home / "data").mkdir()
    office = own_office(HOME=str(theirs))
    monkeypatch.setenv("HOME", str(home))
    Path("save.py").write_text(
        "import os, sys; from pathlib import Path\n"
        "print([names for _, _, names in os.walk(os.path.expanduser('~/data'))])\n"
        "os.makedirs(os.path.expanduser('~/.tool'), exist_ok=True)\n"
        "(Path.home() / 'plots').mkdir(exist_ok=True)\n"
        "for name in ('~/models/best', '~/plots/loss', '~/.tool/cache'):\n"
        "    Path(name).expanduser().write_text(sys.argv[1])"
    )
    for text in ("first", "second"):
        done = office.greedw("run", "--on", "desk", "save.py", text)
        assert (done.code, done.out) == (0, "[[], ['1']]\n"), done.err
        for path in (home / "models/best", home / "plots/loss", theirs / ".tool/cache"):
            assert path.read_text() == text
    assert not (home / ".tool").exists()

    code = "write(Path.home() / 'ELSEWHERE'.lower() / 'model', 'model')"
    done = office.run(code)
    assert (done.code, (home / "elsewhere").exists()) == (1, False)
    command, option = re.search(r"For later runs: (.*), and add (--with \S+)\.", done.err).groups()
    subprocess.run(shlex.split(command), check=True, timeout=60)
    assert office.run(code, *shlex.split(option)).code == 0
    assert (home / "elsewhere/model").read_text() == "model"


@pytest.mark.parametrize("hosts_home", ["ada", "bob"])
def test_table_in_the_hosts_home_directory_gives_each_row_once(
    own_office, tmp_path, monkeypatch, hosts_home
):
    for name in ("bob", "ada"):
        (tmp_path / name / "results").mkdir(parents=True)
        (tmp_path / name / "results/all.csv").write_text(f"run\n{name}\n")
    office = own_office(HOME=str(tmp_path / hosts_home))
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    Path("row.py").write_text(
        "import os; print('row', file=open(os.path.expanduser('~/results/all.csv'), 'a'))"
    )
    for _ in range(2):
        done = office.greedw("run", "--on", "desk", "row.py")
        assert done.code == 0, done.err
    assert (tmp_path / "ada/results/all.csv").read_text() == "run\nada\nrow\nrow\n"


def test_waiting_background_process_fails_the_run_unless_the_command_waits(office):
    command = "(sleep 12; echo late > model) &"
    done = office.greedw("run", "--on", "desk", "sh", "-c", command)
    assert (done.code, Path("model").exists()) == (1, False)
    assert "idle background processes were ended" in done.err
    for words in (f"{command} wait", "sleep 600 & kill $!"):
        assert office.greedw("run", "--on", "desk", "sh", "-c", words).code == 0
    assert Path("model").read_text() == "late\n"


@pytest.mark.parametrize("options", [["--on", "desk"], ["--detach"]])
def test_redirected_input_cannot_be_mistaken_for_an_empty_one(office, tmp_path, options):
    (tmp_path / "samples").write_text("sample\n")
    with (tmp_path / "samples").open() as samples:
        command = office.start("run", *options, "train.py", "sys.stdin.read()", stdin=samples)
        out, err = command.communicate(timeout=120)
        assert samples.read() == "sample\n", "the input is left to the shell's loop"
    if "--detach" in options:
        done = office.greedw("run", "--attach", out.strip())
        command.returncode, err = done.code, done.err + done.out
    assert command.returncode == 1
    assert "Bad file descriptor" in err
