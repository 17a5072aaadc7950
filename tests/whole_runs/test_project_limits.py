"""A project beyond a limit gets a short error with its name, within 1 GB and 10 s of CPU time."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from greedw_cli.scripts.command.whole import project_selection
from greedw_cli.scripts.command.whole.commands import interpret
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.command_data import select_data
from greedw_p2p.compute.shipping.credentials import CredentialCheck
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.limits import PATH_DEPTH_MAX
from greedw_p2p.record import pack, unpack
from tests.limits.capped import assert_refused, capped_greedw, sparse

pytestmark = pytest.mark.slow

NESTED = "[" * 2000 + "]" * 2000
POETRY = '[tool.poetry.dependencies]\nnumpy = "*"\n'


def submit(office, *words):
    return capped_greedw("--state-dir", office.laptop.state_dir, "run", "--on", "desk", *words)


def create(files):
    for name, content in files.items():
        if callable(content):
            content(name)
        else:
            Path(name).write_text(content)


def directories(name, levels):
    return lambda _: subprocess.run(["mkdir", "-p", f"{name}/" * levels], check=True)


def chain_of_links(name):
    for number in range(300):
        os.makedirs(f"../outside/{number}")
        os.symlink(f"../{number + 1}", f"../outside/{number}/next")
    os.symlink("../outside/0", name)


REFUSED = {
    "levels": ({"runs": directories("runs/1/code", 170)}, "the limit is 128"),
    "length": ({"x" * 50: directories("x" * 250, 20)}, "the limit is 3 KiB"),
    "large requirements": ({"requirements.txt": sparse}, "the limit is 8 MiB"),
    "large include": ({"a.txt": sparse, "requirements.txt": "-r a.txt"}, "the limit is 8 MiB"),
    "entries": ({"requirements.txt": "a\n" * 4_000_000}, "the limit is 10,000"),
    "includes": ({"requirements.txt": "-r a\n" * 10**6, "a": ""}, "the limit is 10,000"),
    "entries of two files": (
        {"requirements.txt": "a\n" * 10_000, "pyproject.toml": 'project.dependencies = ["b"]'},
        "the limit is 10,000",
    ),
    "entry": ({"requirements.txt": "a" + ">1," * 100_000}, "the limit is 65,536 characters"),
    "marker": ({"requirements.txt": "a; " + "(" * 2000}, "the limit is 100 levels"),
    "version": ({"requirements.txt": "numpy>" + "1" * 5000}, "the limit is 1,000 digits"),
    "lock": ({"poetry.lock": f"a = {NESTED}", "pyproject.toml": POETRY}, "100 levels"),
    "lock pipe": ({"poetry.lock": os.mkfifo, "pyproject.toml": POETRY}, "not a regular file"),
    "metadata": ({"train.py": f"# /// script\n# a = {NESTED}\n# ///\n"}, "100 levels"),
    "module": ({"helper.py": sparse, "train.py": "import helper"}, "the limit is 64 MiB"),
    "ignore file": ({".greedwignore": sparse}, "the limit is 4 MiB"),
    "ignore lines": ({".greedwignore": "a\n" * 200_001}, "the limit is 200,000"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_project_is_refused(case, office):
    files, reason = REFUSED[case]
    create(files)
    assert_refused(submit(office, "train.py", "pass"), next(iter(files)), reason)


def test_chain_of_links_is_refused(office):
    chain_of_links("data")
    assert_refused(submit(office, "train.py", "pass"), "outside", "the limit is 128")


def test_notebook_is_refused(office):
    sparse("train.ipynb")
    assert_refused(submit(office, "train.ipynb"), "train.ipynb", "the limit is 512 MiB")


def test_arguments_are_refused(office):
    done = submit(office, "train.py", *["x" * 100_000] * 21)
    assert_refused(done, "arguments", "the limit is 2 MiB")


ACCEPTED = {
    "nested project file": ({"pyproject.toml": f"a = {NESTED}"}, "the limit is 100 levels"),
    "large project file": ({"pyproject.toml": "#\n" * 10**6}, "the limit is 1 MiB"),
    "large setup.py": ({"setup.py": "#\n" * 10**6}, "the limit is 1 MiB"),
    "setup.cfg": ({"setup.cfg": "[a]\n" + "x\n" * 500_000}, "the limit is 10,000"),
    "nested setup.py": ({"setup.py": "1" + "+1" * 100_000}, "nested too deeply"),
    "blanks": ({"setup.cfg": f"[a]\nx{' ' * 10**6}y"}, "2 files"),
    "long number": ({"pyproject.toml": f"a = {'1' * 5000}"}, "the limit is 1,000 digits"),
    "pipes": (
        dict.fromkeys(("pyproject.toml", "requirements.txt", ".greedwignore"), os.mkfifo),
        "pyproject.toml, requirements.txt (unreadable or special)",
    ),
    "backtracking": ({".greedwignore": "*a" * 20 + "*b", "b" + "a" * 200: ""}, "2 files"),
    "unused nested source": ({"unused.py": f"a = {NESTED}"}, "2 files"),
    "newline": ({"new\nline": "x" * 9000, ".new\nline": "x"}, r"(largest: new\nline 9"),
}


@pytest.mark.parametrize("case", ACCEPTED)
def test_project_runs_as_with_python(case, office):
    files, text = ACCEPTED[case]
    create(files)
    done = submit(office, "train.py", "print('trained')")
    assert (done.code, done.out) == (0, "trained\n"), done
    assert text in done.err
    assert "\nline" not in done.err


def test_long_arguments_arrive(office):
    words = "x" * 130_000, "/a" * 60_000, " " * 130_000, "a=" * 30_000
    done = submit(office, "train.py", "print(*map(len, sys.argv[2:]))", *words)
    assert (done.code, done.out) == (0, "130000 120000 130000 60000\n"), done.err[-2000:]


def test_tree_at_the_limit_is_sent_and_a_deeper_one_can_be_ignored(office):
    levels = PATH_DEPTH_MAX - os.getcwd().count("/") - 1
    deepest = Path("d/" * levels, "file")
    deepest.parent.mkdir(parents=True)
    deepest.write_text("deep")
    code = f"print(Path({str(deepest)!r}).read_text())"
    assert submit(office, "train.py", code).out == "deep\n"
    shutil.copytree("d", "copy/d")
    assert_refused(submit(office, "train.py", code), "copy/d/d/", "list that in .greedwignore")
    Path(".greedwignore").write_text("copy/")
    assert submit(office, "train.py", code).out == "deep\n"


def test_advice_for_an_omitted_script_works_in_a_shell(office):
    name = "a $(touch injected)\n.py"
    create({name: "print('trained')", ".greedwignore": "a*"})
    advice = re.search(r"add (--with .*)", submit(office, name).err)[1]
    printed = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {advice}"], text=True)
    assert submit(office, *printed.split("\0")[:-1], name).out == "trained\n"
    assert not Path("injected").exists()


def test_too_many_files_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(project_selection, "DATA_FILES_MAX", 5)
    (tmp_path / "data").mkdir()
    create({tmp_path / "data" / str(number): "x" for number in range(4)})
    with (
        closing(CredentialCheck(str(tmp_path))) as check,
        pytest.raises(ProgramError, match=r"too many files; the limit is 5 .*largest: .*data/"),
    ):
        project_selection.ProjectSelection(str(tmp_path), (), check)


def test_data_of_ranks_omits_only_the_levels_beyond_the_limit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    directories("d", 1200)("")
    try:
        Path("d/d/file").write_text("data")
        assert select_data([], [str(tmp_path)], []) == {str(tmp_path / "d/d/file"): 4}
    finally:
        subprocess.run(["rm", "-r", "d"], check=True)  # shutil.rmtree recurses


PROGRAM = """
def model(): ...
def data(): ...
def loss(model, batch): ...
"""


@pytest.mark.parametrize(
    "command",
    [
        "train program.py --with runs",
        "check program.py --with runs",
        "run --ranks 2 --with runs train.py pass",
    ],
)
def test_given_tree_of_a_job_or_of_ranks_is_refused(command, office):
    create({"program.py": PROGRAM, "runs": directories("runs/1/code", 170)})
    done = capped_greedw("--state-dir", office.laptop.state_dir, *command.split())
    assert_refused(done, "runs", "the limit is 128")


def test_local_script_runs_beside_inputs_beyond_their_limits(office):
    create({"runs": directories("runs/1/code", 170), ".gitignore": sparse, "setup.py": sparse})
    done = capped_greedw("--state-dir", office.laptop.state_dir, "run", "train.py", "print(1)")
    assert (done.code, done.out) == (0, "1\n"), done
    assert "Traceback" not in done.err


def test_host_gets_all_declared_packages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = [f"package-{number}" for number in range(2000)]
    create({"train.py": "", "requirements.txt": "\n".join(names)})
    _, code = interpret(["train.py"], sys.executable, tmp_path, ())
    assert list(unpack(pack(code.packages), PackageList).declared) == names
