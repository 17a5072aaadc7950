"""Compiled code that is kept: whatever becomes of the files, kernels compute the same."""

import fcntl
import logging
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_p2p.kernels import cache, cache_dirs
from greedw_p2p.kernels.compiled import compiled

FLOATS = np.array([20.5, 1], np.float32)
INTEGERS = np.array([20, 1], np.int64)


def _double(values: Any) -> Any:
    return values[0] * 2


def is_found(values: Any = FLOATS) -> bool:
    """Double as a new process would, and tell whether that found compiled code."""
    dispatcher: Any = compiled(_double)
    assert dispatcher(values) == values[0] * 2
    return bool(dispatcher.stats.cache_hits)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "kept"))
    monkeypatch.setenv("GREEDW_KERNEL_DIR", "")  # and as it was afterwards
    cache._warn_once.cache_clear()
    return tmp_path / "kept"


def only_file(folder: Path) -> Path:
    (file,) = folder.iterdir()
    return file


def altered(content: bytes, place: int) -> bytes:
    return content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :]


def test_what_was_compiled_once_is_found_afterwards_for_the_same_types(folder: Path) -> None:
    assert [is_found(), is_found()] == [False, True]
    assert [is_found(INTEGERS), is_found(INTEGERS), is_found()] == [False, True, True]
    assert len(list(folder.iterdir())) == 2


@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda content: content[:100],
        lambda content: content[:-1],
        lambda content: content[:4096] + bytes(len(content) - 4096),
        lambda content: altered(content, 5),
        lambda content: altered(content, len(content) // 2),
        lambda content: content + b"\0",
    ],
)
def test_damaged_file_is_compiled_anew_and_replaced(
    folder: Path, damage: Callable[[bytes], bytes]
) -> None:
    is_found()
    whole = only_file(folder).read_bytes()
    only_file(folder).write_bytes(damage(whole))
    assert [is_found(), is_found()] == [False, True]


def test_something_else_in_the_place_of_a_file_stops_nobody(folder: Path) -> None:
    is_found()
    file = only_file(folder)
    file.unlink()
    file.mkdir()
    assert not is_found()
    assert list(folder.iterdir()) == [file], "a part of a file was left"


def test_code_for_other_types_is_never_taken_whatever_the_files_are_called(folder: Path) -> None:
    is_found()
    first = only_file(folder)
    is_found(INTEGERS)
    (second,) = set(folder.iterdir()) - {first}
    first.rename(folder / "aside")
    second.rename(first)
    (folder / "aside").rename(second)
    assert [is_found(), is_found(INTEGERS)] == [False, False]


def test_code_from_other_sources_or_versions_is_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    is_found()
    monkeypatch.setattr(cache, "_toolchain", lambda: b"another version")
    assert not is_found()


def test_code_that_another_user_has_written_is_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    is_found()
    monkeypatch.setattr(cache_dirs, "_TRUSTED_OWNERS", {os.geteuid() + 1})
    assert not is_found()


def test_folder_that_is_deleted_meanwhile_is_made_again(folder: Path) -> None:
    is_found()
    shutil.rmtree(folder)
    assert [is_found(), is_found()] == [False, True]


TWO = """
import sys
import numpy as np
from greedw_p2p.kernels.compiled import tally
from greedw_p2p.kernels.relu import relu_backward

sys.stdin.readline()
ones = np.ones((2, 2), np.float32)
relu_backward(ones.copy(), ones, ones[0].copy())
print(tally().compiled, tally().loaded, ones.sum())
"""


@pytest.mark.slow
def test_two_processes_that_need_the_same_code_compile_it_once(folder: Path) -> None:
    piped: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    both = [subprocess.Popen([sys.executable, "-P", "-c", TWO], **piped) for _ in range(2)]
    for process in both:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()
    told = [process.communicate(timeout=100)[0].split() for process in both]
    # numba counts a version as compiled or loaded by what it was given in the end.
    assert sorted(told) == [["0", "1", "4.0"], ["1", "0", "4.0"]]
    assert len(list(folder.iterdir())) == 1


def test_process_that_was_stopped_while_it_compiled_is_not_waited_for_forever(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder.mkdir()
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        monkeypatch.setattr(cache._compile_lock, "_wait_left_s", 0.1)
        assert [is_found(), is_found()] == [False, True]
    finally:
        os.close(descriptor)


@pytest.fixture
def full_disk() -> Iterator[None]:
    """Let no file grow beyond a page, which fails in the middle of a write as a full disk does."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.usefixtures("full_disk")
def test_full_disk_costs_a_compilation_and_one_warning(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        assert [is_found(), is_found(), is_found(INTEGERS)] == [False] * 3
    (record,) = caplog.records
    assert f"cannot be kept, each start compiles them anew: {folder}" in record.getMessage()
    assert list(folder.iterdir()) == [], "a part of a file was left"
    assert cache_dirs.writable_directory() is None


def test_folder_that_cannot_be_made_is_replaced_by_the_last_resort(
    folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder.write_text("no folder")
    assert not is_found()
    assert len(caplog.records) == 1
    cache_dirs.set_fallback_directory(tmp_path / "state" / "kernels")
    assert cache_dirs.writable_directory() == tmp_path / "state" / "kernels"
    assert [is_found(), is_found()] == [False, True]


def test_nothing_is_written_into_the_working_directory_where_there_is_no_home(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("NUMBA_CACHE_DIR")
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    monkeypatch.setenv("HOME", "~")
    assert all(place.is_absolute() for place in cache_dirs.cache_directories())
