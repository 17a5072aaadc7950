"""Work stealing within a share, from the daemon's and the worker's side of the control block."""

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import count

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.stealable_share import SharedMemoryShare
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.main import JobRunner
from greedw_daemon.worker.messages import Compute, OpenJob, ShareBlocks
from greedw_daemon.worker.process.pieces import Piece, WorkerShare, whole_pieces
from greedw_daemon.worker.shared_memory import SharedMemory
from greedw_p2p.compute.jobs.job import Gradient, Job, JobLayout, StateBytes
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import Ballot, EntryIndex, NodeId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import MetricSums, UnitRun
from tests.support.replica_job import ReplicaJob
from tests.support.specs import changed_spec

FIRST = 1000
"""Position of the round's first sample."""

TICKETS = count(1)

# pyright: reportPrivateUsage=false


@pytest.fixture(scope="module")
def memory() -> Iterator[JobMemory]:
    memory = JobMemory()
    layout = JobLayout(BucketLayout((16,)), 16)
    SharedMemory.allocate(memory.descriptor, layout)
    memory.map(layout)
    yield memory
    memory.close()


def opened(
    memory: JobMemory,
    start: int,
    units: int,
    *,
    block: int = 1,
    last: int = 1,
    micro_batch: int = 1,
) -> tuple[SharedMemoryShare, WorkerShare]:
    share = SharedMemoryShare(memory, next(TICKETS), FIRST, micro_batch, [UnitRun(start, units)])
    blocks = ShareBlocks(share.ticket, block, last)
    ranges = [UnitRun(FIRST + start, units)]
    return share, WorkerShare(memory.control, memory.descriptor, blocks, ranges)


def samples_of(piece: Piece) -> range:
    return range(piece.samples.start, piece.samples.start + piece.samples.units)


def test_fixed_share_yields_its_ranges_with_last_one_marked() -> None:
    ranges = [UnitRun(3, 4), UnitRun(9, 1)]
    assert list(whole_pieces(ranges)) == [Piece(ranges[0], False), Piece(ranges[1], True)]
    assert list(whole_pieces([])) == [Piece(UnitRun(0, 0), True)]


@given(
    units=st.integers(1, 60),
    block=st.integers(1, 6),
    last=st.integers(1, 9),
    micro_batch=st.integers(1, 4),
    calls=st.lists(
        st.tuples(st.sampled_from(["remove_tail", "hold", "add", "release"]), st.integers(1, 9))
    ),
)
def test_each_sample_of_final_share_is_computed_exactly_once(
    memory: JobMemory,
    units: int,
    block: int,
    last: int,
    micro_batch: int,
    calls: list[tuple[str, int]],
) -> None:
    share, worker = opened(
        memory,
        0,
        units,
        block=block * micro_batch,
        last=last * micro_batch,
        micro_batch=micro_batch,
    )
    computed: list[int] = []
    granted: list[int] = []
    added = 100 * micro_batch
    finals = 0
    for piece in worker.pieces():
        assert not finals
        finals += piece.is_last
        assert (piece.samples.start - FIRST) % micro_batch == 0
        computed += [sample - FIRST for sample in samples_of(piece)]
        if calls:
            call, amount = calls.pop()
            if (
                call == "remove_tail"
                and (found := share.remove_tail(amount * micro_batch)) is not None
            ):
                assert found.start % micro_batch == 0
                granted += range(found.start, found.start + found.units)
            elif call == "hold":
                assert share.hold() is not piece.is_last
            elif call == "add" and share.add(UnitRun(added, amount * micro_batch)):
                added += 100 * micro_batch
            elif call == "release":
                share.release()
        progress = share.progress()
        if not calls or (progress is not None and not progress.left):
            share.release()  # otherwise the worker would wait forever
    held = [s for run in share.runs for s in range(run.start, run.start + run.units)]
    assert computed == held
    assert not set(computed) & set(granted)
    assert not share.hold()
    assert share.remove_tail(1) is None


def test_exhausted_share_grants_nothing_and_does_not_affect_next_share(
    memory: JobMemory,
) -> None:
    old, worker = opened(memory, 0, 4, block=2, last=3)
    pieces = worker.pieces()
    next(pieces)
    assert old.progress() is None  # the remaining samples all belong to the last block
    assert old.remove_tail(1) is None
    new, _ = opened(memory, 8, 4)
    assert old.remove_tail(1) is None
    assert not old.hold()
    assert new.remove_tail(1) == UnitRun(11, 1)


class InterceptingJob:
    """A job wrapper that runs one callback before each computation, to modify the share."""

    def __init__(self, job: Job, calls: list[Callable[[], object]]) -> None:
        self._job = job
        self._calls = calls
        self.layout = job.layout

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        if self._calls:
            self._calls.pop(0)()
        return self._job.compute(state, round_number, start, count, gradient=gradient, ready=ready)


@pytest.mark.slow
def test_exact_sums_are_bit_identical_despite_work_stealing(
    spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = changed_spec(spec, reduction=Reduction.EXACT, micro_batch_size=16, batch=256)
    memory = JobMemory()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, threadpool_limits(1):
        runner = JobRunner(memory.descriptor, theirs)
        runner.handle(OpenJob(spec, initialise=True))
        job = ReplicaJob(spec)
        memory.map(job.layout)
        replica = runner._require_share_computer().opened.replica
        state = replica.state

        def whole(start: int, count: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
            found = aligned_floats(job.layout.gradient.elements)
            job.compute(state, 0, start, count, gradient=found, ready=lambda _: None)
            return found.view(np.int64)

        share = SharedMemoryShare(memory, next(TICKETS), 0, 16, [UnitRun(0, 128)])
        calls = [
            lambda: share.remove_tail(48),
            share.hold,
            lambda: share.add(UnitRun(176, 32)),
            share.release,
        ]
        monkeypatch.setattr(replica, "job", InterceptingJob(replica.job, list(calls)))
        blocks = ShareBlocks(share.ticket, 16, 16)
        ballot = Ballot(0, NodeId("0" * 32))
        runner.handle(Compute(EntryIndex(1), ballot, 0, (UnitRun(0, 128),), False, blocks))
        assert share.runs == [UnitRun(0, 80), UnitRun(176, 32)]
        expected = whole(0, 80) + whole(176, 32)
        assert (memory.own_sum.view(np.int64) == expected).all()
        assert (expected + whole(80, 96) + whole(208, 48) == whole(0, 256)).all()
    memory.close()


def test_stolen_samples_are_added_although_a_descheduled_worker_holds_the_lock(
    memory: JobMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("greedw_daemon.jobs.stealable_share.ADD_WAIT_S", 10.0)
    share, _ = opened(memory, 0, 4)
    assert share.hold()
    code = f"import fcntl, time; fcntl.lockf({memory.descriptor}, fcntl.LOCK_EX); print(flush=True)"
    command = [sys.executable, "-S", "-c", f"{code}; time.sleep(0.05)"]
    with subprocess.Popen(command, pass_fds=[memory.descriptor], stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        assert share.add(UnitRun(8, 2))
