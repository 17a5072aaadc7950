"""Recording the paths that a program uses, and selecting the files to send from them."""

import os
import runpy
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import file_selection
from greedw_p2p.compute.shipping.bundle import collect
from greedw_p2p.compute.shipping.credentials import is_credential
from greedw_p2p.compute.shipping.file_access import FileAccesses, FileRecorder
from greedw_p2p.compute.shipping.file_selection import FileSelection, has_other_files, select_files

from .conftest import MakeProgram

PICTURES = {f"data/pictures/{kind}/{n}.png": "" for kind in ("ant", "bee", "cat") for n in range(3)}


def selection_of(path: Path, *arguments: str, extra: Sequence[str] = ()) -> FileSelection:
    """Run a file as Python does, and then call its ``sample()``, if any."""
    os.chdir(path.parent)
    with pytest.MonkeyPatch.context() as patch, FileRecorder(path.parent) as recorder:
        patch.syspath_prepend(path.parent)
        names = runpy.run_path(str(path), {"os": os, "subprocess": subprocess, "time": time})
        with recorder.reading_samples():
            names.get("sample", lambda: None)()
    given = [path.parent / name for name in extra]
    return select_files(collect(path), path.parent, given, arguments, recorder.accesses)


def sent(path: Path, *arguments: str, extra: Sequence[str] = ()) -> list[str]:
    return sorted(selection_of(path, *arguments, extra=extra).sizes)


def test_opened_and_tested_files_are_sent_and_unused_ones_are_not(
    make_program: MakeProgram,
) -> None:
    source = """
from pathlib import Path
open("a.txt").close()
(Path(__file__).resolve().parent / "tables/b.txt").read_text()
os.path.isfile("model/weights.safetensors"), os.path.isdir("tables"), os.path.exists("absent")
open("mapped.bin", "r+b").close()
"""
    used = ["a.txt", "mapped.bin", "model/weights.safetensors", "tables/b.txt"]
    path = make_program(source, dict.fromkeys([*used, "tables/c.txt", "unused.txt"], "1"))
    assert selection_of(path) == FileSelection(dict.fromkeys(used, 1), (), ())


def test_listed_directory_is_sent_with_its_empty_subdirectories(make_program: MakeProgram) -> None:
    path = make_program("os.listdir('data/pictures')", PICTURES | {"data/other.bin": ""})
    (path.parent / "data/pictures/dog").mkdir()
    selection = selection_of(path)
    assert selection.sizes.keys() == PICTURES.keys()
    assert selection.directories == ("data/pictures/dog",)


def test_directory_of_sampled_files_is_sent_although_it_is_never_listed(
    make_program: MakeProgram,
) -> None:
    source = """
def sample():
    for name in ("ant/0", "ant/1", "cat/2"):
        open(f"data/pictures/{name}.png").close()
    open("tokens/train.bin").close()
"""
    path = make_program(
        source, PICTURES | {"data/raw": "", "tokens/train.bin": "", "tokens/raw": ""}
    )
    assert sent(path) == [*PICTURES, "tokens/train.bin"]


def test_listing_the_programs_directory_sends_only_files_like_those_that_were_read(
    make_program: MakeProgram,
) -> None:
    files = dict.fromkeys(["a.npy", "b.npy", "notes.md", "runs/c.npy", "other.py"], "")
    assert sent(make_program("os.listdir(); open('a.npy').close()", files)) == ["a.npy", "b.npy"]


def test_paths_in_arguments_are_sent(make_program: MakeProgram, tmp_path: Path) -> None:
    (tmp_path / "outside").touch()
    files = dict.fromkeys(["a.arrow", "b.arrow", "c.arrow", "model/weights", "unused"], "")
    arguments = "--train=a.arrow,b.arrow", "./c.arrow", "model/", ".", "", "../outside", "x" * 5000
    assert sent(make_program("", files), *arguments) == sorted(files.keys() - {"unused"})


def test_outputs_are_not_sent_even_if_native_code_wrote_them(make_program: MakeProgram) -> None:
    source = """
with open("cache.txt", "w") as file:
    file.write("1")
time.sleep(0.02)  # file times have the resolution of a kernel tick
subprocess.run(["touch", "native.bin", "data/index.bin"], check=True)
open("logs/train.log", "a").close()
for name in ("cache.txt", "native.bin", "logs/train.log", "settings.json"):
    open(name).close()
open("settings.json", "w").close()
os.listdir("data")
"""
    path = make_program(source, {"logs/train.log": "", "settings.json": "", "data/a": ""})
    selection = selection_of(path)
    assert (sorted(selection.sizes), selection.directories) == (
        ["data/a", "settings.json"],
        ("logs",),
    )


def test_output_directory_with_earlier_results_is_withheld_with_a_note(
    make_program: MakeProgram,
) -> None:
    source = (
        "os.listdir('out'); os.makedirs('out', exist_ok=True); os.mkdir('new'); os.listdir('new')"
    )
    selection = selection_of(
        make_program(source, {"out/checkpoint-5/model": ""}), "--to=out", "new"
    )
    assert (selection.sizes, selection.directories) == ({}, ())
    (note,) = selection.notes
    assert note.startswith("the program writes to out, so")


def test_imports_send_their_modules_but_not_the_rest_of_a_package(
    make_program: MakeProgram,
) -> None:
    files = dict.fromkeys(["plugins/__init__.py", "plugins/n1.py", "plugins/large.bin"], "")
    path = make_program("__import__('plugins.n' + '1')", files)
    assert sent(path) == ["plugins/__init__.py", "plugins/n1.py"]


def test_hidden_files_credentials_and_environments_are_sent_only_if_with_names_them(
    make_program: MakeProgram,
) -> None:
    read = [".env", ".aws/config", "hf_token.txt", "venv/lib/table.txt"]
    others = [
        "data/a.txt",
        "data/server.pem",
        "data/.DS_Store",
        "data/env/pyvenv.cfg",
        "venv/pyvenv.cfg",
    ]
    source = f"[open(name).close() for name in {read}]; os.listdir('data')"
    path = make_program(source, dict.fromkeys([*read, *others], ""))
    for selection in (selection_of(path, ".env"), selection_of(path, extra=["data", "."])):
        assert list(selection.sizes) == ["data/a.txt"]
        (note,) = selection.notes
        assert "not sent: .aws, .env, data/server.pem and 1 more" in note
    named = [".env", "data/server.pem"]
    assert sent(path, extra=["data", *named]) == [".env", "data/a.txt", "data/server.pem"]


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        *(
            (name, "", True)
            for name in (
                "id_rsa", "a/tls.key", "prod.env", "_netrc", "kaggle.json", "token", "token.txt",
                "api_key.json", "client_secret_12.json", "secrets/a.bin", "passwords.csv",
            )
        ),
        *(
            (name, "", False)
            for name in (
                "tokenizer.json", "special_tokens_map.json", "added_tokens.json", "tokens.txt",
                "key.jpg", "secret_1.png", "token/1.png", "keypoints.json", "secretary.txt",
            )
        ),
        ("config.yaml", "hub: hf_" + "a" * 34, True),
        ("deploy", "-----BEGIN OPENSSH PRIVATE " + "KEY-----", True),
        ("passwords.csv", "a" * 100_000, False),
        ("notes.ipynb", "login('hf_" + "a" * 34, True),
        ("train.log", "Authorization: ghp_" + "a" * 36, True),
        ("api_key.md", "abc", True),
        ("app.properties", "password=abc123def456", True),
        ("README.md", "export HF_TOKEN=hf_" + "x" * 34, False),
        ("samples.jsonl", '{"secret": "abc123def456"}', False),
        ("secret.bin", "\0hf_" + "a" * 34, False),
    ],
    ids=lambda value: str(value)[:24],
)  # fmt: skip
def test_credentials_are_distinguished_from_data(
    make_program: MakeProgram, name: str, content: str, expected: bool
) -> None:
    path = make_program("", {name: content}).parent / name
    assert is_credential(str(path), name, len(content)) is expected


def test_link_to_a_credential_is_withheld(make_program: MakeProgram, tmp_path: Path) -> None:
    path = make_program("open('table.bin').close()")
    (tmp_path / "id_ed25519").touch()
    (path.parent / "table.bin").symlink_to(tmp_path / "id_ed25519")
    assert sent(path) == []


def test_files_read_by_a_literal_absolute_path_are_not_sent(
    make_program: MakeProgram, tmp_path: Path
) -> None:
    source = (
        f"import glob; glob.glob('{tmp_path}/mine/data/*/*'); open('{tmp_path}/mine/' 'a').close()"
    )
    selection = selection_of(make_program(source, PICTURES | {"a": ""}))
    assert selection.sizes == {}
    assert f"each machine needs {tmp_path}/mine/a, {tmp_path}/mine/data." in selection.notes[0]


def test_given_path_outside_the_programs_directory_is_rejected(make_program: MakeProgram) -> None:
    with pytest.raises(ProgramError, match="is not in the program's directory") as error:
        sent(make_program(""), extra=["../elsewhere.txt"])
    assert "symbolic link" in error.value.hint


@pytest.mark.parametrize(
    ("target", "message"),
    [("../mine/tables", "link to a directory that contains it"), ("gone", "cannot be read")],
)
def test_links_are_followed_and_a_bad_one_is_an_error_only_below_a_given_path(
    make_program: MakeProgram, tmp_path: Path, target: str, message: str
) -> None:
    path, elsewhere = make_program("os.listdir('tables')", {"tables/a": ""}), tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "b").touch()
    (elsewhere / "link").symlink_to(target)
    (path.parent / "tables" / "autumn").symlink_to(elsewhere)
    selection = selection_of(path)
    assert sorted(selection.sizes) == ["tables/a", "tables/autumn/b"]
    assert selection.notes[0].endswith("are not sent: tables/autumn/link")
    with pytest.raises(ProgramError, match=message):
        sent(path, extra=["tables"])


def test_too_many_files_are_rejected_with_their_directory(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_selection, "DATA_FILES_MAX", 8)
    with pytest.raises(ProgramError, match="with data, the program has more than the 8 files"):
        sent(make_program("", PICTURES), "data")


def test_stopped_recorder_records_nothing_and_restores_stat(make_program: MakeProgram) -> None:
    directory, stat = make_program("", {"a": ""}).parent, os.stat
    recorder = FileRecorder(directory)
    recorder.start()
    recorder.stop()
    (directory / "a").read_text()
    assert os.stat is stat
    assert recorder.accesses == FileAccesses(started_ns=recorder.accesses.started_ns)


def test_directory_with_only_source_and_hidden_files_needs_no_run(
    make_program: MakeProgram,
) -> None:
    files = ["a/b.py", ".git/HEAD", "__pycache__/a.pyc", "venv/pyvenv.cfg"]
    assert not has_other_files(make_program("", dict.fromkeys(files, "")).parent)
    assert has_other_files(make_program("", {"a/words.txt": ""}).parent)
