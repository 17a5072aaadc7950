"""All kinds of run keep the same paths on the user's machine, and send ordinary data."""

import json
import os
import re
import shlex
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from greedw_cli.scripts.command.whole.project_selection import ProjectSelection
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import credentials, file_cache
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.command_data import select_data
from greedw_p2p.compute.shipping.credentials import CredentialCheck
from greedw_p2p.compute.shipping.exclusions import IgnoredUseError, PathExclusions
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_selection import select_files
from greedw_p2p.compute.shipping.script_files import ScriptUse, select_script_files
from greedw_p2p.data import input_files

HEX = "3f9a" * 10
TOKEN = "hf_" + "ab" * 17
HASHES = "".join(f"{number:04}{HEX}\n" for number in range(20))


class Selected(NamedTuple):
    files: set[str]
    notes: str = ""
    warnings: str = ""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "project"


def create(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return set(files)


def samples(pattern, text, count=5):
    return {pattern.format(n): text.replace("#", str(n)) for n in range(count)}


def whole(given=(), named=()):
    with closing(CredentialCheck(os.getcwd())) as check:
        selection = ProjectSelection(os.getcwd(), list(map(os.path.abspath, named)), check)
        for path in (*given, *named):
            selection.add_named(os.path.abspath(path), is_given=path in given)
    files = {os.path.relpath(path) for path, size in selection.sizes.items() if size is not None}
    notes = " ".join(selection.omissions())
    try:
        selection.check_data()
    except ProgramError as refusal:
        return Selected(files, notes, refusal.hint)
    return Selected(files, notes)


def program(given=(), named=(), **uses):
    """By default, the program lists all directories."""
    uses = uses or {"listed": [os.path.relpath(one[0]) for one in os.walk(".")]}
    accesses = FileAccesses(**{kind: frozenset(names) for kind, names in uses.items()})
    extra = [Path(os.path.abspath(one)) for one in given]
    found = select_files(Bundle("", {}), Path.cwd(), extra, named, accesses)
    return Selected(set(found.sizes), " ".join(found.notes), " ".join(found.warnings))


def ranks(given=(), named=()):
    given, named = ([os.path.abspath(one) for one in paths] for paths in (given, named))
    return Selected(set(map(os.path.relpath, select_data(named + given, [os.getcwd()], [], given))))


def script(given=(), named=(), **uses):
    recorded = {kind: [os.path.abspath(one)[1:] for one in names] for kind, names in uses.items()}
    accesses = FileAccesses(**{kind: frozenset(paths) for kind, paths in recorded.items()})
    use = ScriptUse(None, Path.cwd(), [], named, accesses, [], list(map(Path, given)))
    found = select_script_files(use)
    files = {*found.bundle.files, *found.data.sizes}
    return Selected(files, " ".join(found.data.notes), " ".join(found.data.warnings))


each_kind = pytest.mark.parametrize("select", [whole, program, ranks])

DATA = {
    "labels with a key": samples("data/{}.json", '{"key": "clip_0000#", "label": 1}'),
    "labels with a token": samples("clips/{}.json", f'{{"token": "#{HEX}"}}', count=2),
    "a folder per sample": samples("clips/{}/meta.json", f'{{"token": "#{HEX}"}}'),
    "labels with names": {f"clips/{c}.json": f'{{"key": "{HEX}"}}' for c in "abcde"},
    "annotations": samples("clips/{}.yaml", f"key: clip_0000#\ntoken: #{HEX}\nsecret: garden"),
    "records": {"scenes/all.json": json.dumps([{"token": f"{n}{HEX}"} for n in range(3)])},
    "password strengths": samples("data/{}.json", '{"password": "hunter#2", "strength": 1}'),
    "vocabulary": {"model/words.json": '{"password": 20786, "secret": 135950, "key": 1}'},
    "dictionary": {"model/vocab.json": '{"password": "Passwort", "secret": "Geheimnis"}'},
    "list of ids": {"clips/keys.txt": "".join(f"clip_{n:05}\n" for n in range(10))},
    "list of hashes": {"data/keys.txt": HASHES, "data/token.txt": "a\nb"},
    "manifest": {"clips/manifest.json": f'{{"key": "a/{HEX}.wav", "sha1": "{HEX}"}}'},
    "key phrases": samples("papers/{}.key", "C minor"),
    "captions": {"data/results.token": "1.jpg#0 a dog\n" * 6000},
    "books": {"data/the_secret_garden.txt": "When Mary was sent\n" * 100},
    "class of documents": {f"scans/credentials/{n}.jpg": b"\xff\0" for n in range(2)},
    "proteins": {"data/p.fasta": "AKIA" + "LV" * 8},
}
CREDENTIALS = {
    "data/id_rsa": "x",
    "data/prod.env": "A=1",
    "data/tls.key": b"\x30\0",
    "data/3.json": f'{{"text": "{TOKEN}"}}',
    "data/deploy": "-----BEGIN OPENSSH PRIVATE " + "KEY-----",
    "data/token.txt": HEX,
    "data/api_key.txt": "short",
    "data/credentials.json": '{"user": "ada", "pw": "hunter2"}',
    "data/source.json": f'{{"api_key": "{HEX}"}}',
    "data/db.yaml": "password: abc123def456",
    "data/wandb.txt": f"WANDB_API_KEY={HEX}",
    "data/download.py": f'KAGGLE_KEY = "{HEX}"',
    "data/secrets/openai.txt": HEX,
}


@each_kind
@pytest.mark.parametrize("case", DATA)
def test_ordinary_data_is_sent_with_and_without_with(select, case):
    names = create(DATA[case])
    assert select() == Selected(names)
    assert select(given=[min(names).partition("/")[0]]) == Selected(names)


@each_kind
@pytest.mark.parametrize("options", [{}, {"given": ["data"]}, {"named": ["data"]}], ids=str)
def test_certain_credentials_stay_also_in_a_data_directory(select, options):
    create(CREDENTIALS)
    names = create({"data/1.json": "{}"})
    assert select(**options).files == names


@pytest.mark.parametrize("select", [whole, ranks, script])
def test_unused_configuration_with_a_password_or_a_key_stays(select):
    create(samples("conf/resnet10{}.yaml", f"neptune_token: {HEX}"))
    create({"data/db.yaml": "password: hunter22", "bot.json": f'{{"token": "{HEX}"}}'})
    create({"services.yaml": "password: hunter22\n" * 3, "keys.txt": "wandb: hunter22"})
    create({"ids.yaml": "".join(f"{name}_token: {HEX}\n" for name in "abc")})
    assert select().files == set()


@each_kind
@pytest.mark.parametrize("option", ["given", "named"])
def test_uncertain_evidence_omits_nothing_from_a_directory_in_the_command(select, option):
    names = create({"texts/game.yaml": "password: swordfish", "texts/keys.txt": "a b"})
    assert "texts/keys.txt" not in select().files
    assert select(**{option: ["texts"]}) == Selected(names)


def test_named_package_is_no_data_directory():
    create({"tools/__init__.py": "", "tools/db.yaml": "password: hunter22"})
    assert whole(named=["tools"]).files == {"tools/__init__.py"}


@pytest.mark.parametrize("select", [whole, program, script])
def test_omitted_samples_cause_a_warning_whose_advice_sends_them(select):
    names = create(samples("my clips/{}.txt", "text"))
    omitted = create({"my clips/1.txt": TOKEN, "my clips/3.txt": TOKEN})
    omitted |= create({"my clips/.5.txt": "text"})
    create({"my clips/.DS_Store": "x", "my clips/._1.txt": "x", "kaggle.json": "{}"})
    found = select(given=["my clips"])
    assert found.files == names - omitted
    advice = shlex.split(" ".join(re.findall(r"--with '[^']+'", found.warnings)))[1::2]
    assert set(advice) == omitted
    found = select(given=["my clips", *advice])
    assert (found.files, found.warnings) == (names | omitted, "")


def test_advice_of_a_program_is_relative_to_the_shell(project):
    create({"sub/hf_token.txt": "x"})
    accesses = FileAccesses(read=frozenset({"hf_token.txt"}))
    (note,) = select_files(Bundle("", {}), project / "sub", [], [], accesses).notes
    assert note.endswith("--with sub/hf_token.txt")


def test_earlier_results_of_trackers_are_sent_with_a_whole_run():
    run = f"mlruns/0/{HEX}"
    names = create({
        "mlflow.db": b"SQLite format 3\0key: clip_00001",
        "mlruns/.trash/1/meta.yaml": "name: old",
        f"{run}/meta.yaml": f"run_id: {HEX}\ntags:\n- key: mlflow.source.git.commit_12",
        f"{run}/params/hub_token": "<HUB_TOKEN>",
        f"{run}/params/api_key": "None",
        f"{run}/params/eos_token": "</s>",
        f"{run}/metrics/loss_per_token": "1700000000000 2.5 0",
        "lightning_logs/version_0/hparams.yaml": f"cache_key: {HEX}\nsecret: hidden_layer",
        "wandb/offline-run-20270101-ab12/files/config.yaml": f"token: {HEX}",
    })  # fmt: skip
    create({"__pycache__/a.pyc": "x", "greedw-runs/a/output.log": "x", ".greedwignore": "none"})
    assert whole() == Selected(names)
    create({f"{run}/params/hub_token": HEX})
    assert whole().files == names - {f"{run}/params/hub_token"}


def test_second_selection_reads_no_unchanged_file_and_keeps_its_verdicts(monkeypatch):
    monkeypatch.setattr(file_cache, "SETTLED_NS", 0)
    names = create(DATA["labels with a token"])
    create({"db.yaml": "password: hunter22", "texts/keys.txt": "a b"})
    time.sleep(0.02)  # file times come from a coarse clock
    assert whole(given=["texts"]).files == {*names, "texts/keys.txt"}
    monkeypatch.setattr(credentials, "find_evidence", reads := Mock())
    assert whole().files == names
    reads.assert_not_called()


@pytest.mark.parametrize("select", [whole, ranks, script])
def test_ignored_files_stay_unless_with_covers_them(select):
    create({".greedwignore": "interviews/\n*.tmp.py\n!b.tmp.py", "sub/.greedwignore": "/c.py"})
    ignored = create({"interviews/a.json": "{}", "interviews/deep/b.py": ""})
    create({"a.tmp.py": "", "sub/c.py": ""})
    names = create({"b.tmp.py": "", "c.py": ""})
    assert select().files == select(named=["interviews"]).files == names
    found = select(given=["interviews"])
    assert found.files == names | ignored


def remedy_of(select, **uses):
    """Return the paths of ``--with`` with which a refused selection succeeds, and its files."""
    with pytest.raises(IgnoredUseError) as refusal:
        select(**uses)
    given = shlex.split(refusal.value.hint.partition(": ")[2])[1::2]
    return given, select(given, **uses).files


@pytest.mark.parametrize("select", [program, script])
@pytest.mark.parametrize("use", ["read", "tested"])
@pytest.mark.parametrize("name", ["data/a b.csv", "greedw-runs/a/files/a.csv"])
def test_use_of_an_ignored_file_is_refused_until_with_names_it(select, use, name):
    create({".greedwignore": "data/", name: "", "data/b.csv": ""})
    assert remedy_of(select, **{use: [name]}) == ([name], {name})


@pytest.mark.parametrize("select", [program, script])
@pytest.mark.parametrize("count", [5, 50])
def test_remedy_for_an_ignored_data_set_covers_the_samples_that_are_not_read_yet(select, count):
    names = create(samples("data/{}/picture.png", "", count))
    create({".greedwignore": "data"})
    read = sorted(names)[:3]
    assert remedy_of(select, listed=["data"], read=read, sampled=read)[1] == names


@pytest.mark.parametrize("select", [program, script])
def test_listed_directory_needs_only_the_ignored_files_that_are_like_the_used_ones(select):
    names = create(samples("data/{}.png", ""))
    create({".greedwignore": "4.png\nraw/\n*.csv", "data/raw/0.png": "", "data/names.csv": ""})
    assert remedy_of(select, listed=["data"], read=["data/0.png"]) == (["data/4.png"], names)


@pytest.mark.parametrize("select", [program, script])
def test_ignored_output_directory_is_no_obstacle(select):
    create({".greedwignore": "out/", "out/old.pt": "", "out/new.log": ""})
    assert select(tested=["out"]).files == set()
    assert select(named=["out"], listed=["out"], written=["out/new.log"]).files == set()


def test_ignored_module_is_refused_only_once_the_script_has_imported_it(project):
    create({".greedwignore": "own.py", "own.py": "", "train.py": "def later():\n    import own"})

    def select(given=(), modules=()):
        found = [(name, str(project / f"{name}.py")) for name in modules]
        paths = project / "train.py", project, [project]
        extra = list(map(Path, given))
        use = ScriptUse(*paths, (), FileAccesses(), modules, extra, found_files=found)
        return Selected(set(select_script_files(use).bundle.files))

    assert select().files == {"train.py"}
    assert remedy_of(select, modules=["own"]) == (["own.py"], {"train.py", "own.py"})


@pytest.mark.parametrize("select", [whole, ranks, script])
def test_results_of_whole_runs_stay_unless_with_names_them(select):
    (name,) = create({"greedw-runs/a/files/config.yaml": "rate: 1"})
    assert select().files == select(named=[name]).files == set()
    assert select(given=[name]).files == {name}


@pytest.mark.parametrize("select", [whole, ranks])
@pytest.mark.parametrize("line", ["{}/shared", "{}/shared/*", "{}/project/link/", "link/"])
def test_target_of_a_link_is_ignored_by_either_path(select, line, tmp_path):
    create({"../shared/a.txt": "", ".greedwignore": line.format(tmp_path)})
    os.symlink("../shared", "link")
    assert select().files == set()


def test_link_to_an_ignored_path_of_the_project_does_not_send_it():
    create({"private/a.txt": "", ".greedwignore": "private/"})
    os.symlink("private", "folder")
    os.symlink("private/a.txt", "file")
    assert ranks().files == set()


def test_absolute_line_applies_inside_the_project_unless_it_contains_it(project):
    create({".greedwignore": f"{project.parent}\n{project}/a [1]", "a [1]/x": "", "b": ""})
    assert whole().files == ranks().files == {"b"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_ignore_file_from_windows_applies(encoding, project):
    text = "gespräche\\\r\n.\\data\\raw\r\nlogs\\*.txt \r\n\\#draft\r\n"
    create({".greedwignore": text.encode(encoding)})
    is_ignored = PathExclusions([str(project)]).is_ignored
    ignored = ["gespräche/a", "data/raw/a", "logs/a.txt", "#draft"]
    names = [*ignored, "data/a", "sub/data/raw", "logs/a.csv"]
    assert [name for name in names if is_ignored(f"{project}/{name}")] == ignored


def test_unreadable_ignore_file_is_an_error(project, monkeypatch):
    create({".greedwignore": "a"})
    monkeypatch.setattr(
        input_files, "open_regular", Mock(side_effect=PermissionError(13, "denied"))
    )
    with pytest.raises(ProgramError, match=r"\.greedwignore cannot be read: denied"):
        PathExclusions([str(project)])
