"""The thread pool: task execution, and results that do not depend on the thread count."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest, PageRankRequest
from greedw_p2p.compute.jobs import pagerank
from greedw_p2p.description.kinds import training_kinds
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId
from greedw_p2p.kernels import thread_pool as pool_module
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool, split_guided, split_range
from greedw_p2p.loading.registry import open_data
from tests.support.replica_job import ReplicaJob

from .conftest import initial_state, new_state, share

THREAD_COUNTS = 2, 3, 8
SAMPLES = 37
TIMEOUT_S = 30


@pytest.fixture(scope="module")
def pool() -> ThreadPool:
    return ThreadPool(3)


@pytest.fixture
def use_threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], None]]:
    """Yield a function that sets the thread count of new jobs, even for tiny workloads."""
    monkeypatch.setattr(pool_module, "MULTIPLY_ADDS_MIN", 1)
    monkeypatch.setattr(pool_module, "BYTES_MIN", 64)
    monkeypatch.setattr(pagerank, "_EDGES_PER_THREAD_MIN", 1)

    def use(threads: int) -> None:
        PROCESS_DEFAULTS.thread_pool = ThreadPool(threads)

    yield use
    PROCESS_DEFAULTS.thread_pool = ThreadPool()


def test_each_task_runs_once_and_is_reported_in_order_on_calling_thread(pool: ThreadPool) -> None:
    for count in (0, 1, 2, 50):
        done, reported = list[int](), list[tuple[int, int]]()
        pool.run(
            count,
            lambda _, number: done.append(number),  # noqa: B023 - finishes before the next iteration
            lambda number: reported.append((number, threading.get_ident())),  # noqa: B023
        )
        assert sorted(done) == list(range(count))
        assert reported == [(number, threading.get_ident()) for number in range(count)]


def test_tasks_run_concurrently_with_distinct_thread_indices(pool: ThreadPool) -> None:
    barrier = threading.Barrier(3, timeout=TIMEOUT_S)
    threads: list[int] = []

    def task(thread: int, _: int) -> None:
        barrier.wait()
        threads.append(thread)

    pool.run(3, task)
    assert sorted(threads) == [0, 1, 2]


def test_no_more_threads_are_woken_than_requested(pool: ThreadPool) -> None:
    threads = set[int]()
    pool.run(200, lambda thread, _: threads.add(thread), threads_max=1)
    assert threads == {0}


@pytest.mark.parametrize("place", ["caller", "other", "callback"])
def test_exception_is_reraised_after_all_threads_have_stopped(pool: ThreadPool, place: str) -> None:
    barrier, working, started = threading.Barrier(3, timeout=TIMEOUT_S), set[int](), list[int]()

    def task(thread: int, number: int) -> None:
        started.append(number)
        working.add(thread)
        if number < 3:
            barrier.wait()
        if number < 3 and thread == {"caller": 0, "other": 1}.get(place):
            working.discard(thread)
            raise ValueError(place)
        np.ones(300_000).sum()
        working.discard(thread)

    def on_done(_: int) -> None:
        if place == "callback":
            raise ValueError(place)

    with pytest.raises(ValueError, match=place):
        pool.run(100_000, task, on_done)
    assert not working
    assert len(started) < 100_000
    again = list[int]()
    pool.run(9, lambda _, number: again.append(number))
    assert sorted(again) == list(range(9))


def test_nested_run_completes_its_tasks(pool: ThreadPool) -> None:
    inner: list[int] = []

    def on_done(_: int) -> None:
        pool.run(4, lambda thread, _: inner.append(thread))

    pool.run(6, lambda _thread, _number: None, on_done)
    assert len(inner) == 24


def test_run_queue_wait_of_pool_threads_is_counted_during_tasks() -> None:
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)
    pool = ThreadPool(
        2, make_wait_clock=lambda: iter(range(0, 99, 7)).__next__
    )  # each reading is 7 ns later
    for phases in (1, 2, 3):
        pool.run(2, lambda _thread, _number: barrier.wait())
        assert pool.run_queue_ns == [0, 7 * phases]


def test_pool_works_in_forked_process(pool: ThreadPool) -> None:
    pool.run(6, lambda _thread, _number: None)
    child_pid = os.fork()
    if not child_pid:
        done = list[int]()
        pool.run(6, lambda _, number: done.append(number))
        os._exit(len(done))
    assert os.waitstatus_to_exitcode(os.waitpid(child_pid, 0)[1]) == 6


def test_split_range_gives_equal_aligned_slices_without_gaps() -> None:
    assert split_range(10, 3) == [slice(0, 3), slice(3, 6), slice(6, 10)]
    assert split_range(100, 3, 32) == [slice(0, 32), slice(32, 64), slice(64, 100)]
    assert split_range(5, 8, 4) == [slice(0, 4), slice(4, 5)]
    assert split_range(5, 0) == [slice(0, 5)]


@pytest.mark.parametrize("threads", [1, *THREAD_COUNTS])
def test_guided_split_covers_range_in_order_with_non_increasing_sizes(threads: int) -> None:
    for count in range(100):
        parts = split_guided(count, threads, 4)
        assert [n for part in parts for n in range(count)[part]] == list(range(count))
        lengths = [4, *(part.stop - part.start for part in parts)]
        assert lengths == sorted(lengths, reverse=True)
    assert set(lengths[-threads:]) == {3 if threads == 1 else 1}


def outputs_of(spec: JobSpec, count: int) -> tuple[object, ...]:
    """Run one round and an evaluation, and return all their outputs."""
    job = ReplicaJob(spec)
    state, after = initial_state(job), new_state(job)
    metric_sums, gradient = share(job, state, 0, 0, count)
    job.apply(state, 0, gradient, after)
    return (
        metric_sums,
        gradient.tobytes(),
        after.tobytes(),
        job.evaluate(after, 0, spec.held_out and 48),
    )


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", training_kinds())
@pytest.mark.parametrize("reduction", [Reduction.FLOAT32, Reduction.EXACT])
def test_training_has_same_bits_and_kernels_with_any_thread_count(
    use_threads: Callable[[int], None], kind: str, reduction: Reduction
) -> None:
    request = JobRequest(kind=kind, batch=SAMPLES, reduction=reduction)
    spec = request.spec(JobId("job-1"), open_data(kind, "", request.data_use()))
    single_thread, kernels = outputs_of(spec, SAMPLES), count_kernels()
    for threads in THREAD_COUNTS:
        use_threads(threads)
        assert outputs_of(spec, SAMPLES) == single_thread, f"{threads} threads"
    assert count_kernels() == kernels, "a kernel was compiled in the middle of a round"


@pytest.mark.parametrize("weighted", [False, True])
def test_ranks_are_the_same_with_any_number_of_threads(
    use_threads: Callable[[int], None],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    weighted: bool,
) -> None:
    monkeypatch.setattr(pagerank, "BUCKET_RANKS_MIN", 128)
    rng = np.random.default_rng(1)
    # Most edges point to a few nodes.
    edges = np.minimum(rng.zipf(1.3, (9000, 2)), 999)
    path = tmp_path / "edges"
    path.write_text("\n".join(f"{a} {b} {1 + a % 3}" for a, b in edges.tolist()))
    request = PageRankRequest.parse({"data_dir": str(path), "weighted": weighted})
    spec = request.spec(JobId("job-1"), open_data(request.kind, str(path), request.data_use()))
    for count in (1, spec.samples):
        single_thread = outputs_of(spec, count)
        for threads in THREAD_COUNTS:
            use_threads(threads)
            assert outputs_of(spec, count) == single_thread, f"{threads} threads"
        use_threads(1)
