"""A run that would lack data or its ``.env`` is refused, and each remedy works."""

import os
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from greedw_cli.scripts.command.whole.project_selection import ProjectSelection
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.credentials import CredentialCheck


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "study").mkdir()
    monkeypatch.chdir(tmp_path / "study")


def write(name, text="MAX_SAMPLES=100\n"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def check(*options, source="train.py", text="", words=()):
    """Return the selected names, or raise the refusal."""
    with closing(CredentialCheck(os.getcwd())) as credentials:
        files = ProjectSelection(os.getcwd(), (), credentials)
        for path in options[1::2]:
            files.add_named(os.path.abspath(path), is_given=True)
        files.check_settings({os.path.abspath(source): text.encode()}, words)
        files.check_data()
    return set(map(os.path.relpath, files.sizes))


def advised(text):
    return shlex.split(text[text.rindex("add --with") :])[1:]


@pytest.mark.parametrize(
    ("name", "command"),
    [
        (".env", {"text": "from dotenv import load_dotenv"}),
        ("../.env", {"text": "import os, dotenv"}),
        ("src/.env", {"source": "src/train.py", "text": "from decouple import config"}),
        (".env.local", {"text": "class Settings: env_file = '.env.local'"}),
        ("conf/.env", {"text": "path = f'{top}/conf/.env'"}),
        (".env", {"source": "train.sh", "text": "[ -f .env ] && . ./.env"}),
        (".env", {"words": ["uv", "run", "--env-file=.env", "train.py"]}),
        (".env", {"words": ["dotenv", "run", "python", "train.py"]}),
    ],
)
def test_loaded_settings_file_must_be_sent_or_ignored(name, command):
    write(name)
    with pytest.raises(ProgramError, match="may load its settings from") as refusal:
        check(**command)
    _, path = options = advised(refusal.value.hint)
    assert name in check(*options, **command)
    write(".greedwignore", path)
    assert name not in check(**command)


@pytest.mark.parametrize(
    "command",
    [
        {"text": "from .env import Maze\nself.env = gym.make('a.env')  # see .env"},
        {"text": "'''Needs no .env file.'''\nfrom .dotenv import load"},
        {"source": "train.sh", "text": "# source .env\npython -m lab.env"},
    ],
)
def test_settings_file_that_the_command_does_not_load_is_no_error(command):
    write(".env")
    assert ".env" not in check(**command)


def test_loader_without_a_file_or_with_an_environment_of_that_name_is_no_error():
    write(".env/pyvenv.cfg")
    assert check(text="import dotenv") == {"."}


@pytest.mark.parametrize(
    ("name", "text", "count"),
    [
        ("data/.{}.json", "[1]", 1),
        ("data/.{}.json", "[1]", 12),
        ("data/user-{}.json", '{"password": "hunter2"}', 12),
    ],
)
def test_incomplete_data_must_be_sent_or_ignored(name, text, count):
    for number in range(5):
        write(f"data/{number}.json", "[1]")
    names = {name.format(letter) for letter in "abcdefghijkl"[:count]}
    for one in names:
        write(one, text)
    with pytest.raises(ProgramError, match="the data is incomplete") as refusal:
        check()
    assert names <= check(*advised(refusal.value.hint))
    write(".greedwignore", "\n".join(names))
    assert not names & check()


def test_special_files_and_those_of_tools_are_no_data():
    for name in (*(f"{number}.json" for number in range(5)), ".DS_Store", "._0.json"):
        write(f"data/{name}", "[1]")
    os.mkfifo("data/5.json")
    assert len(check("--with", "data")) == 7


@pytest.mark.slow
def test_run_is_refused_before_its_start_and_follows_the_advice(office):
    write(".env")
    write("settings.py", "import os\nTEXT = os.path.exists('.env') and open('.env').read()")
    write("show.py", "import settings\nprint(settings.TEXT, end='')")
    done = office.greedw("run", "--on", "desk", "show.py")
    assert (done.code != 0, done.out) == (True, "")
    done = office.greedw("run", "--on", "desk", *advised(done.err), "show.py")
    assert (done.code, done.out) == (0, "MAX_SAMPLES=100\n")
