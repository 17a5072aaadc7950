"""Paths that are not valid UTF-8: encoding as text, opening, and naming in errors."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_p2p.data.paths import absolute_text, path_of, path_text
from greedw_p2p.description.kinds import PAGERANK, TEXT_CNN
from greedw_p2p.errors import DataSetError
from greedw_p2p.loading.registry import open_data, open_job

LATIN = os.fsdecode(b"/srv/100% caf\xe9")


@pytest.mark.parametrize("path", ["", "/srv/café", "digits", "/srv/100%25", "/file:/a", "a b?#"])
def test_utf_8_path_is_unchanged_as_text(path):
    assert path_text(path) == path
    assert path_of(path) == Path(path)


def test_non_utf_8_path_becomes_url_that_decodes_to_same_bytes():
    assert path_text(LATIN) == "file:///srv/100%25%20caf%E9"
    assert str(path_of(path_text(LATIN))) == LATIN
    assert path_text(path_text(LATIN)) == path_text(LATIN)


def test_path_or_url_from_user_is_made_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = path_text(tmp_path / os.fsdecode(b"caf\xe9"))
    assert absolute_text(os.fsdecode(b"caf\xe9")) == absolute_text(text) == text
    assert absolute_text("digits") == str(tmp_path / "digits")
    assert absolute_text("digits", Path(LATIN)) == "file:///srv/100%25%20caf%E9/digits"


def test_path_relative_to_deleted_directory_is_rejected_with_hint(tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    for relative in ("digits", os.fsdecode(b"caf\xe9")):
        with pytest.raises(DataSetError, match="working directory that was deleted") as refused:
            absolute_text(relative)
        assert "cd to another" in refused.value.hint
    assert absolute_text("/digits") == "/digits"


def test_invalid_file_name_is_rejected():
    for wrong in (
        lambda: path_of("a\0b"),
        lambda: path_of("file:///a%00"),
        lambda: path_text("\ud800"),
    ):
        with pytest.raises(DataSetError, match="is not a valid file or directory name"):
            wrong()


def test_data_in_non_utf_8_directory_is_loaded_and_named_in_errors(
    make_directory, make_spec, tmp_path
):
    directory = make_directory()
    place = directory.path.rename(tmp_path / os.fsdecode(b"caf\xe9"))
    text = path_text(place)
    assert open_job(make_spec(data_dir=text, batch=7)).layout
    (place / directory.names[3]).unlink()
    with pytest.raises(DataSetError, match=r"^file:///.*/caf%E9 has no t10k-labels"):
        open_data("mnist-2nn", text)
    (place / "edges").write_text("1 2\n2 1\n")
    assert open_data(PAGERANK, f"{text}/edges").payload_bytes == 16
    (place / "edges").write_text("1 2\nno\n")
    with pytest.raises(DataSetError, match=r"^file:///.*/caf%E9/edges, line 2 is not a valid edge"):
        open_data(PAGERANK, f"{text}/edges")
    (place / "texts").write_text("a\tone\nb\n")
    with pytest.raises(DataSetError, match=r"^file:///.*/caf%E9/texts, line 2: it has 1 column,"):
        open_data(TEXT_CNN, f"{text}/texts")


def test_path_text_names_same_file_under_another_filesystem_encoding():
    code = (
        "import os, sys; from greedw_p2p.data.paths import path_of, path_text;"
        "print(sys.getfilesystemencoding(), os.fsencode(path_of('/caf\\xe9')),"
        "ascii(path_text(os.fsdecode(b'/caf\\xc3\\xa9'))), path_text(os.fsdecode(b'/caf\\xe9')))"
    )
    ascii_names = {"LC_ALL": "POSIX", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | ascii_names,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split() == ["ascii", r"b'/caf\xc3\xa9'", r"'/caf\xe9'", "file:///caf%E9"]
