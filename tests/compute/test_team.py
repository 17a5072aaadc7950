"""Threads that compute together: what a team does, and that nobody sees how large it is."""

import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest, PageRankRequest
from greedw_p2p.ids import JobId
from greedw_p2p.jobs import pagerank
from greedw_p2p.jobs.kinds import training_kinds
from greedw_p2p.jobs.registry import open_data, open_job
from greedw_p2p.jobs.spec import JobSpec, Reduction
from greedw_p2p.kernels import thread_pool as team_module
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool, split_guided, split_range

from .conftest import initial_state, new_state, share

OTHERS = 2, 3, 8
SAMPLES = 37
LIMIT_S = 30


@pytest.fixture(scope="module")
def team() -> ThreadPool:
    return ThreadPool(3)


@pytest.fixture
def use_threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], None]]:
    """Let what is made from now on compute with so many threads, however little there is to do."""
    monkeypatch.setattr(team_module, "PRODUCTS_MIN", 1)
    monkeypatch.setattr(team_module, "BYTES_MIN", 64)
    monkeypatch.setattr(pagerank, "_EDGES_PER_THREAD_MIN", 1)

    def use(threads: int) -> None:
        PROCESS_DEFAULTS.thread_pool = ThreadPool(threads)

    yield use
    PROCESS_DEFAULTS.thread_pool = ThreadPool()


def test_each_task_is_done_once_and_told_in_order_by_the_caller(team: ThreadPool) -> None:
    for count in (0, 1, 2, 50):
        done, told = list[int](), list[tuple[int, int]]()
        team.run(
            count,
            lambda _, number: done.append(number),  # noqa: B023 - it ends before the next count
            lambda number: told.append((number, threading.get_ident())),  # noqa: B023
        )
        assert sorted(done) == list(range(count))
        assert told == [(number, threading.get_ident()) for number in range(count)]


def test_tasks_run_at_the_same_time_each_thread_by_its_own_number(team: ThreadPool) -> None:
    together = threading.Barrier(3, timeout=LIMIT_S)
    who: list[int] = []

    def task(thread: int, _: int) -> None:
        together.wait()
        who.append(thread)

    team.run(3, task)
    assert sorted(who) == [0, 1, 2]


def test_no_more_threads_are_woken_than_wanted(team: ThreadPool) -> None:
    who = set[int]()
    team.run(200, lambda thread, _: who.add(thread), threads_max=1)
    assert who == {0}


@pytest.mark.parametrize("place", ["caller", "other", "told"])
def test_what_is_raised_anywhere_is_raised_when_nobody_works_any_more(
    team: ThreadPool, place: str
) -> None:
    together, working, began = threading.Barrier(3, timeout=LIMIT_S), set[int](), list[int]()

    def task(who: int, number: int) -> None:
        began.append(number)
        working.add(who)
        if number < 3:
            together.wait()
        if number < 3 and who == {"caller": 0, "other": 1}.get(place):
            working.discard(who)
            raise ValueError(place)
        np.ones(300_000).sum()
        working.discard(who)

    def told(_: int) -> None:
        if place == "told":
            raise ValueError(place)

    with pytest.raises(ValueError, match=place):
        team.run(100_000, task, told)
    assert not working
    assert len(began) < 100_000
    again = list[int]()
    team.run(9, lambda _, number: again.append(number))
    assert sorted(again) == list(range(9))


def test_a_task_may_have_tasks_which_its_thread_does_alone(team: ThreadPool) -> None:
    inner: list[int] = []

    def told(_: int) -> None:
        team.run(4, lambda who, _: inner.append(who))

    team.run(6, lambda _who, _number: None, told)
    assert len(inner) == 24


def test_what_others_wait_for_a_core_counts_while_they_have_tasks() -> None:
    together = threading.Barrier(2, timeout=LIMIT_S)
    team = ThreadPool(
        2, make_wait_clock=lambda: iter(range(0, 99, 7)).__next__
    )  # each look is 7 ns later
    for phases in (1, 2, 3):
        team.run(2, lambda _who, _number: together.wait())
        assert team.waited_ns == [0, 7 * phases]


def test_a_copy_of_the_process_computes_as_well(team: ThreadPool) -> None:
    team.run(6, lambda _who, _number: None)
    copy = os.fork()
    if not copy:
        done = list[int]()
        team.run(6, lambda _, number: done.append(number))
        os._exit(len(done))
    assert os.waitstatus_to_exitcode(os.waitpid(copy, 0)[1]) == 6


def test_slices_are_equal_and_whole_units_without_gaps() -> None:
    assert split_range(10, 3) == [slice(0, 3), slice(3, 6), slice(6, 10)]
    assert split_range(100, 3, 32) == [slice(0, 32), slice(32, 64), slice(64, 100)]
    assert split_range(5, 8, 4) == [slice(0, 4), slice(4, 5)]
    assert split_range(5, 0) == [slice(0, 5)]


@pytest.mark.parametrize("threads", [1, *OTHERS])
def test_tapering_tasks_cover_all_in_order_and_never_grow(threads: int) -> None:
    for count in range(100):
        parts = split_guided(count, threads, 4)
        assert [n for part in parts for n in range(count)[part]] == list(range(count))
        lengths = [4, *(part.stop - part.start for part in parts)]
        assert lengths == sorted(lengths, reverse=True)
    assert set(lengths[-threads:]) == {3 if threads == 1 else 1}


def figures_of(spec: JobSpec, count: int) -> tuple[object, ...]:
    """Do a round and an evaluation; return all that comes of them."""
    job = open_job(spec)
    state, after = initial_state(job), new_state(job)
    told, gradient = share(job, state, 0, 0, count)
    job.apply(state, 0, gradient, after)
    return told, gradient.tobytes(), after.tobytes(), job.evaluate(after, 0, spec.held_out and 48)


@pytest.mark.parametrize("kind", training_kinds())
@pytest.mark.parametrize("reduction", [Reduction.FLOAT32, Reduction.EXACT])
def test_a_training_has_the_same_bits_and_kernels_with_any_number_of_threads(
    use_threads: Callable[[int], None], kind: str, reduction: Reduction
) -> None:
    order = JobRequest(kind=kind, batch=SAMPLES, reduction=reduction)
    spec = order.spec(JobId("job-1"), open_data(kind, "", order.data_use()))
    alone, kernels = figures_of(spec, SAMPLES), count_kernels()
    for threads in OTHERS:
        use_threads(threads)
        assert figures_of(spec, SAMPLES) == alone, f"{threads} threads"
    assert count_kernels() == kernels, "one was compiled in the middle of a round"


@pytest.mark.parametrize("weighted", [False, True])
def test_ranks_are_the_same_with_any_number_of_threads(
    use_threads: Callable[[int], None],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    weighted: bool,
) -> None:
    monkeypatch.setattr(pagerank, "BUCKET_RANKS_MIN", 128)
    rng = np.random.default_rng(1)
    # Most edges lead to few nodes.
    edges = np.minimum(rng.zipf(1.3, (9000, 2)), 999)
    path = tmp_path / "edges"
    path.write_text("\n".join(f"{a} {b} {1 + a % 3}" for a, b in edges.tolist()))
    order = PageRankRequest.parse({"data_dir": str(path), "weighted": weighted})
    spec = order.spec(JobId("job-1"), open_data(order.kind, str(path), order.data_use()))
    for count in (1, spec.samples):
        alone = figures_of(spec, count)
        for threads in OTHERS:
            use_threads(threads)
            assert figures_of(spec, count) == alone, f"{threads} threads"
        use_threads(1)
