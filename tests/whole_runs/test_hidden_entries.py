"""Of the hidden entries that a run writes, caches stay, results return, and credentials vanish."""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from greedw_cli.scripts.command.whole.outside_paths import home_outputs, source_literals
from tests.support.deliveries import contents, write
from tests.whole_runs.conftest import formed

LIBRARY = "exec(compile({!r}, '/site-packages/hub.py', 'exec'), globals() | {{'__name__': 'hub'}})"
"""Runs code as if an installed package did."""


@pytest.fixture(scope="module")
def theirs(tmp_path_factory):
    return tmp_path_factory.mktemp("bob")


@pytest.fixture(scope="module")
def shared_cluster(fork, theirs):
    with formed(HOME=str(theirs), XDG_CACHE_HOME=str(theirs / ".cache")) as cluster:
        yield cluster


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "ada").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    return tmp_path / "ada"


def finished(done):
    assert done.code == 0, done.err
    return done


def files_with(secret, *tops):
    """A daemon may delete its files meanwhile."""
    command = ["grep", "-rlsF", "-D", "skip", secret, *tops]
    return subprocess.run(command, capture_output=True, check=False, timeout=60).stdout


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("'~/results/a'", ["results/a"]),
        ("f'~/results/run_{seed}', f'~/run_{seed}'", ["results"]),
        ("os.environ['HOME'] + '/results'", ["results"]),
        ("Path.home() / '.study' / 'model.pt'", [".study"]),
        ("f'~/.study/run_{seed}.pt'", [".study"]),
        ("Path.home() / '.local' / 'share' / 'study'", [".local/share/study"]),
        ("os.path.join(os.environ['HOME'], '.local', 'state', 'study')", [".local/state/study"]),
        ("'~/.local/share', '~/.local/bin/tool', '~/.config/tool', '~/.bashrc'", []),
        ("'~/.netrc', '~/.ssh', '~/.aws/credentials', '~/.kaggle'", []),
        ("'~/.cache/study', '~/.pytorch/MNIST', '~/.tool/cache'", []),
    ],
)
def test_host_may_return_only_hidden_entries_that_are_no_settings(source, expected):
    found = home_outputs((one.path for one in source_literals([source.encode()])), "/ada")
    assert list(found) == [f"/ada/{one}" for one in expected]


@pytest.mark.slow
@pytest.mark.parametrize("has_own", [False, True])
def test_credentials_serve_their_run_and_stay_nowhere(office, home, theirs, monkeypatch, has_own):
    names = ".netrc", ".kaggle/kaggle.json", ".aws/credentials", ".config/tool/settings", ".plain/a"
    for name in names if has_own else ():
        write(theirs / name, "bob's\n")
    before, secret = contents(theirs), os.urandom(12).hex()
    monkeypatch.setenv("API_KEY", secret)
    Path("login.sh").write_text(
        f"for name in {shlex.join(names)}; do\n"
        '  file=~/$name; mkdir -p "${file%/*}"; echo "$API_KEY" >> "$file"; wc -l < "$file"\n'
        "done\n"
        'echo "$API_KEY" > ~/.new; mv ~/.new ~/.netrc; echo "$API_KEY" > "$HF_TOKEN_PATH"'
    )
    done = finished(office.greedw("run", "--on", "desk", "--env", "API_KEY", "sh", "login.sh"))
    assert done.out.split() == [str(1 + has_own)] * len(names)
    assert contents(theirs) == before
    assert not files_with(secret, home, theirs, office.cluster.directory, Path.cwd())
    assert not files_with("bob's", home, office.cluster.directory, Path.cwd())


@pytest.mark.slow
def test_credentials_leave_the_caches_and_named_entries(office, home, theirs, monkeypatch):
    write(theirs / ".cache/huggingface/token", "bob's")
    write(theirs / ".known/notes", "bob's")
    monkeypatch.setenv("API_KEY", secret := os.urandom(12).hex())
    Path("login.py").write_text(
        "import os; from pathlib import Path\n"
        "print(Path(os.environ['HF_TOKEN_PATH']).read_text())\n"
        "for name in ('~/.cache/hub/login', '~/.known/login', '~/.service/login'):\n"
        "    (path := Path(name).expanduser()).parent.mkdir(exist_ok=True)\n"
        "    path.write_text(os.environ['API_KEY'])"
    )
    done = finished(office.greedw("run", "--on", "desk", "--env", "API_KEY", "login.py"))
    assert done.out == "bob's\n"
    assert not files_with(secret, home, theirs, office.cluster.directory, Path.cwd())


@pytest.mark.slow
def test_caches_and_downloads_of_libraries_stay_on_the_host(office, home, theirs):
    write(theirs / ".begun/settings", "bob's")
    kept = {".cache/hub/a": 1, ".keras/keras.json": 1, "nltk_data/a": 1, ".zoo/labels": 1}
    kept |= dict.fromkeys((".zoo/model.pth", ".begun/model.pth", ".local/share/zoo/a"), 10**6)
    written = kept | {".zoo/token": 40, ".small/settings": 1}
    code = f"[write(Path.home() / n, ('a1' * size)[:size]) for n, size in {written}.items()]"
    Path("train.py").write_text(
        "from pathlib import Path\n"
        + LIBRARY.format(
            "def write(path, text):\n"
            f"    path.parent.mkdir(parents=True, exist_ok=True); path.write_text(text)\n{code}"
        )
    )
    done = finished(office.greedw("run", "--on", "desk", "train.py"))
    assert "warning" not in done.err
    assert {name for name in written if (theirs / name).exists()} == kept.keys()
    assert not any((home / name).exists() for name in written)


@pytest.mark.slow
@pytest.mark.parametrize("entry", [".study", ".local/share/study"])
@pytest.mark.parametrize("has_own", [False, True])
def test_result_in_a_named_hidden_entry_arrives(office, home, theirs, entry, has_own):
    entry += str(has_own)
    if has_own:
        write(theirs / entry / "notes", "bob's")
    Path("save.py").write_text(
        "import sys; from pathlib import Path\n"
        f"(path := Path('~/{entry}/model.pt').expanduser()).parent.mkdir(0o755, True, True)\n"
        "path.write_text(sys.argv[1])"
    )
    for text in ("first", "second"):
        finished(office.greedw("run", "--on", "desk", "save.py", text))
        assert contents(home / entry) == {"model.pt": text}
    assert (theirs / entry).exists() == has_own


@pytest.mark.slow
def test_result_in_an_unnamed_hidden_entry_fails_the_run_and_its_remedy_works(office, home):
    code = "write(Path.home() / '.RUNS'.lower() / str(time.time()) / 'model', 'model')"
    done = office.run(code)
    assert (done.code, (home / ".runs").exists()) == (1, False)
    command, option = re.search(r"For later runs: (.*), and add (--with \S+)\.", done.err).groups()
    subprocess.run(shlex.split(command), check=True, timeout=60)
    finished(office.run(code, *shlex.split(option)))
    assert [path.read_text() for path in home.glob(".runs/*/model")] == ["model"]


SAVES = {
    "computed": "write(Path.home() / '.CONFIG/COMPUTED/SCORES'.lower(), 'new')",
    "native": "top = os.path.expanduser('~/.config/native')\n"
    "os.system(f'mkdir -p {top}; printf new > {top}/scores')",
    "library": "top = Path.home() / '.config' / 'library'\n"
    + LIBRARY.format("top.mkdir(0o755, True, True); (top / 'scores').write_text('new')"),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", SAVES)
def test_scripts_own_setting_is_staged_and_fails_the_run_and_its_remedies_work(
    office, home, theirs, way
):
    name = f".config/{way}/scores"
    other = LIBRARY.format("(Path.home() / '.CONFIG/HUB'.lower()).write_text('a setting')")
    with Path("train.py").open("a") as script:
        print(SAVES[way], other, sep="\n", file=script)
    done = office.run("pass")
    assert (done.code, (home / name).exists(), (theirs / name).exists()) == (1, False, False), (
        done.err
    )
    (staged,) = Path("greedw-runs").glob(f"*/outside{home}")
    assert contents(staged) == {name: "new"}
    Path(".greedwignore").write_text(f"~/.config/{way}")
    finished(office.run("pass"))
    Path(".greedwignore").unlink()
    command, option = re.search(r"For later runs: (.*), and add (--with \S+)\.", done.err).groups()
    assert option == f"--with {home}/.config/{way}"
    subprocess.run(shlex.split(command), check=True, timeout=60)
    finished(office.run("pass", *shlex.split(option)))
    assert contents(home)[name] == "new"


@pytest.mark.slow
@pytest.mark.parametrize("entry", [".config/large", ".local/share/large", ".large"])
def test_scripts_own_file_in_a_hidden_entry_of_the_host_fails_the_run(office, home, theirs, entry):
    write(theirs / entry / "program", "x" * 10**6)
    done = office.run(f"write(Path.home() / {entry!r} / 'scores', 'new')")
    assert (done.code, f"~/{entry}/scores stays on that machine" in done.err) == (1, True), done.err


@pytest.mark.slow
def test_scripts_own_caches_stay_on_the_host(office, home, theirs):
    names = ".cache/study/features", ".local/bin/tool"
    finished(office.run(f"for name in {names}: write(Path.home() / name, 'new')"))
    finished(office.run(f"for name in {names}: write(Path.home() / name, 'newer')"))
    assert [(theirs / name).read_text() for name in names] == ["newer"] * 2
    assert not any((home / name).exists() for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("is_wanted", [True, False])
def test_result_in_an_unnamed_entry_of_the_host_fails_the_run_and_its_remedies_work(
    office, home, theirs, is_wanted
):
    (theirs / (entry := f"trials{is_wanted}")).mkdir()
    code = LIBRARY.format(f"write(Path.home() / {entry!r} / 'first' / 'score', 'new')")
    done = office.run(code)
    assert (done.code, f"~/{entry}/first/score stays on that machine" in done.err) == (1, True)
    with Path("train.py" if is_wanted else ".greedwignore").open("a") as file:
        print(f"OUTPUT = '~/{entry}'" if is_wanted else f"~/{entry}", file=file)
    finished(office.run(code))
    assert contents(home / entry) == ({"first/score": "new"} if is_wanted else {})


@pytest.mark.slow
def test_result_in_the_home_directory_itself_arrives_as_an_argument(office, home):
    done = office.run("write(Path.home() / 'MODEL'.lower(), 'model')")
    assert (done.code, "give it the full path as an argument" in done.err) == (1, True)
    finished(
        office.greedw("run", "--on", "desk", "train.py", "write(*sys.argv[2:])", home / "model", 1)
    )
    assert (home / "model").read_text() == "1"


@pytest.mark.slow
def test_results_on_the_users_own_machine_have_the_users_paths(office, theirs, monkeypatch):
    monkeypatch.setenv("HOME", str(theirs))
    write(theirs / "results/all.csv", "path\n")
    Path("save.py").write_text(
        "import json, os\n"
        "json.dump(os.getcwd() + '/a', open(os.path.expanduser('~/results/best.json'), 'w'))\n"
        "print(path := os.path.expanduser('~/results/all.csv'), file=open(path, 'a'))"
    )
    for _ in range(2):
        finished(office.greedw("run", "--on", "laptop", "save.py"))
    assert json.loads((theirs / "results/best.json").read_text()) == f"{Path.cwd()}/a"
    table = theirs / "results/all.csv"
    assert table.read_text() == f"path\n{table}\n{table}\n"
