"""The kernel cache: kernels compute the same results whatever happens to its files."""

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


def is_cache_hit(values: Any = FLOATS) -> bool:
    """Compile and run a kernel as a new process would. Return whether the cache was hit."""
    dispatcher: Any = compiled(_double)
    assert dispatcher(values) == values[0] * 2
    return bool(dispatcher.stats.cache_hits)


@pytest.fixture(autouse=True)
def cache_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "kept"))
    monkeypatch.setenv("GREEDW_KERNEL_DIR", "")  # also restores the variable afterward
    cache._warn_once.cache_clear()
    return tmp_path / "kept"


def only_file(cache_dir: Path) -> Path:
    (file,) = cache_dir.iterdir()
    return file


def altered(content: bytes, place: int) -> bytes:
    return content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :]


def test_compiled_kernel_is_cached_per_type_signature(cache_dir: Path) -> None:
    assert [is_cache_hit(), is_cache_hit()] == [False, True]
    assert [is_cache_hit(INTEGERS), is_cache_hit(INTEGERS), is_cache_hit()] == [False, True, True]
    assert len(list(cache_dir.iterdir())) == 2


@pytest.mark.slow_variants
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
def test_damaged_file_is_recompiled_and_replaced(
    cache_dir: Path, damage: Callable[[bytes], bytes]
) -> None:
    is_cache_hit()
    whole = only_file(cache_dir).read_bytes()
    only_file(cache_dir).write_bytes(damage(whole))
    assert [is_cache_hit(), is_cache_hit()] == [False, True]


def test_directory_in_place_of_cache_file_is_tolerated(cache_dir: Path) -> None:
    is_cache_hit()
    file = only_file(cache_dir)
    file.unlink()
    file.mkdir()
    assert not is_cache_hit()
    assert list(cache_dir.iterdir()) == [file], "a partial file was left behind"


def test_code_for_other_types_is_not_loaded_from_swapped_files(cache_dir: Path) -> None:
    is_cache_hit()
    first = only_file(cache_dir)
    is_cache_hit(INTEGERS)
    (second,) = set(cache_dir.iterdir()) - {first}
    first.rename(cache_dir / "aside")
    second.rename(first)
    (cache_dir / "aside").rename(second)
    assert [is_cache_hit(), is_cache_hit(INTEGERS)] == [False, False]


def test_code_from_another_toolchain_version_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    is_cache_hit()
    monkeypatch.setattr(cache, "_toolchain", lambda: b"another version")
    assert not is_cache_hit()


def test_code_written_by_another_user_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    is_cache_hit()
    monkeypatch.setattr(cache_dirs, "_TRUSTED_OWNERS", {os.geteuid() + 1})
    assert not is_cache_hit()


def test_deleted_cache_directory_is_recreated(cache_dir: Path) -> None:
    is_cache_hit()
    shutil.rmtree(cache_dir)
    assert [is_cache_hit(), is_cache_hit()] == [False, True]


COMPILE_SCRIPT = """
import sys
import numpy as np
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.kernels.relu import relu_backward

sys.stdin.readline()
ones = np.ones((2, 2), np.float32)
relu_backward(ones.copy(), ones, ones[0].copy())
print(count_kernels().compiled, count_kernels().loaded, ones.sum())
"""


@pytest.mark.slow
def test_two_processes_compile_shared_kernel_once(cache_dir: Path) -> None:
    piped: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    both = [
        subprocess.Popen([sys.executable, "-P", "-c", COMPILE_SCRIPT], **piped) for _ in range(2)
    ]
    for process in both:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()
    outputs = [process.communicate(timeout=100)[0].split() for process in both]
    # numba counts a version as compiled or loaded by how it finally obtained the code.
    assert sorted(outputs) == [["0", "1", "4.0"], ["1", "0", "4.0"]]
    assert len(list(cache_dir.iterdir())) == 1


def test_wait_for_compile_lock_of_stopped_process_times_out(
    cache_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache_dir.mkdir()
    descriptor = os.open(cache_dir, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        monkeypatch.setattr(cache._compile_lock, "_wait_left_s", 0.1)
        assert [is_cache_hit(), is_cache_hit()] == [False, True]
    finally:
        os.close(descriptor)


@pytest.fixture
def full_disk() -> Iterator[None]:
    """Limit files to one page, so that a write fails midway as on a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.usefixtures("full_disk")
def test_full_disk_causes_recompilation_and_one_warning(
    cache_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        assert [is_cache_hit(), is_cache_hit(), is_cache_hit(INTEGERS)] == [False] * 3
    (record,) = caplog.records
    assert (
        f"cannot be cached, so every start compiles them again: {cache_dir}" in record.getMessage()
    )
    assert list(cache_dir.iterdir()) == [], "a partial file was left behind"
    assert cache_dirs.writable_directory() is None


def test_fallback_directory_is_used_if_cache_directory_cannot_be_created(
    cache_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cache_dir.write_text("a file")
    assert not is_cache_hit()
    assert len(caplog.records) == 1
    cache_dirs.set_fallback_directory(tmp_path / "state" / "kernels")
    assert cache_dirs.writable_directory() == tmp_path / "state" / "kernels"
    assert [is_cache_hit(), is_cache_hit()] == [False, True]


def test_working_directory_is_not_used_as_cache_without_home(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("NUMBA_CACHE_DIR")
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    monkeypatch.setenv("HOME", "~")
    assert all(place.is_absolute() for place in cache_dirs.cache_directories())
