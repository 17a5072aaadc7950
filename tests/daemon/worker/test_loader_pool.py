"""Prefetching in loader processes yields the same samples even if a loader fails."""

import fcntl
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from greedw_daemon.worker.process.micro_batches import batch_memory, loader_pool
from greedw_daemon.worker.process.micro_batches.loader_pool import LoaderPool
from greedw_p2p.compute.programs.reading import MicroBatch, Read

SLOW_S = 0.002
"""Time to read one micro-batch, long enough that loaders are worthwhile."""

MakeLoaders = Callable[..., LoaderPool]


@pytest.fixture
def make_loaders() -> Iterator[MakeLoaders]:
    """Yield a factory for loader pools that are closed after the test."""
    pools: list[LoaderPool] = []

    def make(read: Read, loaders_max: int = 1, outputs: tuple[int, ...] = ()) -> LoaderPool:
        pools.append(LoaderPool(read, loaders_max, outputs))
        return pools[-1]

    before = psutil.Process().children()
    yield make
    loaders = [child for child in psutil.Process().children() if child not in before]
    for one in pools:
        one.close()
    assert psutil.wait_procs(loaders, timeout=30)[1] == []


def parts(first: int, count: int = 4) -> list[MicroBatch]:
    return [MicroBatch(0, number, number + 1) for number in range(first, first + count)]


def read_slowly(part: MicroBatch) -> tuple[int, int]:
    """Return the micro-batch's start and the reader's process ID, after a delay."""
    time.sleep(SLOW_S)
    return part.start, os.getpid()


def read_by_loaders(pool: LoaderPool, rounds: int = 2) -> set[int]:
    """Read until loaders have served ``rounds`` whole rounds. Return their process IDs."""
    for number in range(100):
        readers = {pid for _, pid in pool.batches(parts(4 * number), parts(4 * number + 4))}
        if os.getpid() not in readers:
            rounds -= 1
            if not rounds:
                return readers
    raise AssertionError("the worker still reads samples itself")


def test_loaders_prefetch_next_round_and_batches_arrive_in_order(make_loaders: MakeLoaders) -> None:
    made = make_loaders(read_slowly, 2)
    assert read_by_loaders(made)
    for first in (400, 404, 300, 304):  # the third round differs from the prefetched one
        found = [place for place, _ in made.batches(parts(first), parts(first + 4))]
        assert found == list(range(first, first + 4))


def test_loader_serves_a_caller_that_takes_one_batch_and_never_resumes(
    make_loaders: MakeLoaders,
) -> None:
    made = make_loaders(read_slowly)
    found = [next(made.batches(parts(first, 1), parts(first + 1))) for first in range(100)]
    assert [place for place, _ in found] == list(range(100))
    assert found[-1][1] != os.getpid()


def test_no_loader_is_started_for_fast_reads(make_loaders: MakeLoaders) -> None:
    made = make_loaders(lambda part: (part.start, os.getpid()))
    for first in range(0, 40, 4):
        assert [pid for _, pid in made.batches(parts(first), parts(first + 4))] == [os.getpid()] * 4


def test_sample_error_is_raised_in_worker_and_loaders_continue(
    make_loaders: MakeLoaders,
) -> None:
    def read(part: MicroBatch) -> tuple[int, int]:
        if part.start == 1001:
            raise ValueError(f"no sample {part.start}")
        return read_slowly(part)

    made = make_loaders(read)
    readers = read_by_loaders(made)
    batches = made.batches(parts(1000), ())
    assert next(batches)[0] == 1000
    with pytest.raises(ValueError, match="no sample 1001"):
        next(batches)
    assert read_by_loaders(made) == readers


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "hangs"])
def test_worker_reads_pending_batches_of_dead_or_hung_loader(
    make_loaders: MakeLoaders,
    number: signal.Signals,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    made = make_loaders(read_slowly)
    (reader,) = read_by_loaders(made)
    monkeypatch.setattr(loader_pool, "_TIMEOUT_S_MIN", 0.01)
    os.kill(reader, number)
    found = list(made.batches(parts(1000, 40), ()))
    assert [place for place, _ in found] == list(range(1000, 1040))
    assert found[-1][1] == os.getpid()
    assert "stopped a loader" in capfd.readouterr().err


def test_unpicklable_batches_make_worker_read_samples_itself(make_loaders: MakeLoaders) -> None:
    def read(part: MicroBatch) -> tuple[int, Any]:
        time.sleep(SLOW_S)
        return part.start, lambda: part

    made = make_loaders(read, 2)
    for first in range(0, 80, 4):
        assert [place for place, _ in made.batches(parts(first), parts(first + 4))] == list(
            range(first, first + 4)
        )
    assert not made._loaders


def test_loaders_have_own_offset_in_inherited_file(
    make_loaders: MakeLoaders, tmp_path: Path
) -> None:
    path = tmp_path / "numbers"
    np.arange(4000).tofile(path)
    with path.open("rb", buffering=0) as file:

        def read(part: MicroBatch) -> tuple[int, int]:
            file.seek(8 * part.start)
            time.sleep(SLOW_S)  # gives other readers time to move the offset
            return int(np.frombuffer(file.read(8), np.int64)[0]), os.getpid()

        made = make_loaders(read, 2)
        for first in range(0, 120, 4):
            found = [number for number, _ in made.batches(parts(first), parts(first + 4))]
            assert found == list(range(first, first + 4))
        assert made._loaders


def socket_pair() -> tuple[int, int]:
    first, second = socket.socketpair()
    return first.detach(), second.detach()


def is_hung_up(descriptor: int) -> bool:
    poller = select.poll()
    poller.register(descriptor, select.POLLHUP)
    return bool(poller.poll(10_000))


@pytest.mark.parametrize("connect", [os.pipe, socket_pair, os.openpty])
@pytest.mark.parametrize("closed", [0, 1])
def test_loader_keeps_no_connection_open(
    make_loaders: MakeLoaders, connect: Callable[[], tuple[int, int]], closed: int
) -> None:
    ends = connect()
    made = make_loaders(read_slowly)
    readers = read_by_loaders(made)
    os.close(ends[closed])
    assert is_hung_up(ends[1 - closed])
    os.close(ends[1 - closed])
    assert read_by_loaders(made) == readers


@pytest.mark.parametrize("outputs", [(), (1, 2)], ids=["thread", "process"])
def test_printing_loader_keeps_only_the_given_outputs(
    make_loaders: MakeLoaders, outputs: tuple[int, ...]
) -> None:
    worker = os.getpid()

    def read(part: MicroBatch) -> tuple[int, int]:
        os.write(1, b"" if os.getpid() == worker else b"x")
        return read_slowly(part)

    (source, sink), original = os.pipe(), os.dup(1)
    os.dup2(sink, 1)
    os.close(sink)
    try:
        read_by_loaders(make_loaders(read, outputs=outputs))
    finally:
        os.dup2(original, 1)
        os.close(original)
    assert select.select([source], [], [], 10)[0]
    assert os.read(source, 1) == (b"x" if outputs else b"")
    os.close(source)


@pytest.mark.parametrize("name", ["file", "."])
def test_loader_keeps_no_lock(make_loaders: MakeLoaders, tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    holder = os.open(tmp_path / name, os.O_RDONLY)
    fcntl.flock(holder, fcntl.LOCK_EX)
    read_by_loaders(make_loaders(read_slowly))
    os.close(holder)
    successor = os.open(tmp_path / name, os.O_RDONLY)
    fcntl.flock(successor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(successor)


@pytest.mark.parametrize("use", ["request", "read"])
def test_worker_reads_samples_that_need_its_connection_even_if_errors_are_caught(
    make_loaders: MakeLoaders, use: str, capfd: pytest.CaptureFixture[str]
) -> None:
    own, server = socket.socketpair()
    server.sendall(b"a" * 100)

    def read(_: MicroBatch) -> bytes:
        time.sleep(SLOW_S)
        with suppress(OSError):
            return own.recv(1) if use == "read" else b"a" * own.send(b"?")
        return b"substitute"

    with own, server:
        assert list(make_loaders(read).batches(parts(0, 100), ())) == [b"a"] * 100
        # Each sample has used the connection once, in the worker.
        server.sendall(b"end")
        remainder = own.recv(200) if use == "read" else server.recv(200)
        assert remainder == (b"end" if use == "read" else b"?" * 100)
    assert "uses a pipe or a connection" in capfd.readouterr().err


def test_loader_reads_through_maps_deleted_files_and_directories(
    make_loaders: MakeLoaders, tmp_path: Path
) -> None:
    for name in ("mapped", "deleted", "relative"):
        np.arange(1000).tofile(tmp_path / name)
    mapped = np.memmap(tmp_path / "mapped", np.int64, "r")
    deleted, directory = os.open(tmp_path / "deleted", os.O_RDWR), os.open(tmp_path, os.O_RDONLY)
    (tmp_path / "deleted").unlink()

    def read(part: MicroBatch) -> tuple[set[int], int]:
        relative = os.open("relative", os.O_RDONLY, dir_fd=directory)
        stored = [os.pread(one, 8, 8 * part.start) for one in (deleted, relative)]
        os.close(relative)
        numbers = {int(mapped[part.start]), *np.frombuffer(b"".join(stored), np.int64).tolist()}
        return numbers, read_slowly(part)[1]

    made = make_loaders(read)
    (reader,) = read_by_loaders(made)
    found = list(made.batches(parts(900, 20), ()))
    assert [numbers for numbers, _ in found] == [{number} for number in range(900, 920)]
    assert found[-1][1] == reader
    os.close(deleted)
    os.close(directory)


def test_loader_outlasts_a_scripts_default_socket_timeout(make_loaders: MakeLoaders) -> None:
    made = make_loaders(read_slowly)
    socket.setdefaulttimeout(0.01)
    try:
        readers = read_by_loaders(made)
    finally:
        socket.setdefaulttimeout(None)
    time.sleep(0.1)
    assert read_by_loaders(made) == readers


def test_batch_survives_transfer_unchanged() -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    images = torch.randn(4, 3, 5, 5)
    batch = {
        "plain": images,
        "strided": images.contiguous(memory_format=torch.channels_last),
        "half": [images.bfloat16(), images.half(), torch.tensor(3)],
        "parameter": torch.nn.Parameter(torch.ones(2)),
        "arrays": (np.arange(6).reshape(2, 3).T, np.float32(0.5), np.array(["a", "bc"])),
        "text": ["word", b"bytes", None, Path("x")],
    }
    found: Any = batch_memory.read(batch_memory.write(batch))
    assert found["text"] == batch["text"]
    assert found["plain"].data_ptr() % 64 == 0
    for one, other in (
        (found["plain"], batch["plain"]),
        (found["strided"], batch["strided"]),
        *zip(found["half"], batch["half"], strict=True),
    ):
        assert torch.equal(one, other)
        assert (one.dtype, one.stride()) == (other.dtype, other.stride())
    assert found["parameter"].requires_grad
    for one, other in zip(found["arrays"], batch["arrays"], strict=True):
        assert np.array_equal(one, other)
    found["plain"].add_(1)  # a program may modify its batch in place
    assert not torch.equal(found["plain"], images)
