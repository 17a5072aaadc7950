import os
import resource
from collections.abc import Callable, Iterator

import numpy as np
import pytest

from greedw_daemon.worker.shared_memory import (
    CONTROL_BYTES,
    REGION_ALIGNMENT,
    Regions,
    SharedMemory,
    create_memory,
    read_model_labels,
    release_scratch,
    result_count,
)
from greedw_p2p.compute.jobs.job import JobLayout
from greedw_p2p.errors import JobError
from greedw_p2p.limits import MIB
from greedw_p2p.reduction.layout import BucketLayout

LAYOUT = JobLayout(BucketLayout((1040, 16, 2000)), state_bytes=20_001)


@pytest.fixture
def descriptor() -> Iterator[int]:
    memory = create_memory()
    yield memory
    os.close(memory)


@pytest.mark.parametrize(
    "layout", [LAYOUT, JobLayout(BucketLayout(()), 0), JobLayout(BucketLayout((16,)), 1)]
)
def test_regions_start_on_pages_and_do_not_overlap(layout: JobLayout) -> None:
    regions = Regions.of(layout)
    starts = (0, *regions.results, regions.control)
    sizes = (layout.gradient.nbytes,) * (1 + len(regions.results))
    sizes += (CONTROL_BYTES,)
    assert all(start % REGION_ALIGNMENT == 0 for start in starts)
    ends = [start + size for start, size in zip(starts, sizes, strict=True)]
    assert all(end <= after for end, after in zip(ends, (*starts[1:], regions.total), strict=True))


@pytest.mark.parametrize(
    ("mib", "results"),
    [(0, 8), (1, 8), (32, 8), (33, 7), (64, 4), (65, 3), (256, 3), (1000, 3)],
)
def test_result_count_fits_memory_budget_but_has_a_minimum(mib: int, results: int) -> None:
    layout = JobLayout(BucketLayout((mib * MIB // 4,) if mib else ()), mib * MIB)
    assert result_count(layout) == results


def test_model_labels_are_stored_after_all_regions(descriptor: int) -> None:
    memory = SharedMemory.allocate(descriptor, LAYOUT, "\u00e9t\u00e9" * 5000)
    memory.control[:] = -1
    assert read_model_labels(descriptor, LAYOUT) == "\u00e9t\u00e9" * 5000
    assert len(SharedMemory(descriptor, LAYOUT).results) == len(memory.results)


def resident_mib(descriptor: int) -> int:
    return 512 * os.fstat(descriptor).st_blocks // MIB


def test_large_job_has_only_the_pages_that_it_uses(descriptor: int) -> None:
    memory = SharedMemory.allocate(descriptor, JobLayout(BucketLayout((6 * MIB,)), 72 * MIB))
    memory.prefault()
    assert resident_mib(descriptor) == 0
    memory.own_sum[:] = memory.results[0][:] = memory.control[:] = 1
    assert resident_mib(descriptor) == 48
    memory.release_sum()
    assert resident_mib(descriptor) == 24
    assert memory.results[0].all()
    memory.release_vectors()
    assert resident_mib(descriptor) == 0
    assert memory.control.all()


def test_released_result_leaves_the_other_regions_intact(descriptor: int) -> None:
    memory = SharedMemory.allocate(descriptor, JobLayout(BucketLayout((6 * MIB,)), 72 * MIB))
    memory.results[-2][:] = memory.results[-1][:] = memory.control[:] = 1
    memory.release_result(len(memory.results) - 1)
    assert resident_mib(descriptor) == 24
    assert memory.results[-2].all()
    assert memory.control.all()


def test_released_scratch_vector_has_no_pages(descriptor: int) -> None:
    memory = SharedMemory.allocate(descriptor, JobLayout(BucketLayout((6 * MIB,)), 72 * MIB))
    memory.own_sum[:] = memory.results[0][:] = 1
    release_scratch(memory.results[0], memory.layout)
    assert resident_mib(descriptor) == 24
    assert memory.own_sum.all()


def test_small_job_keeps_its_sum_prefaulted(descriptor: int) -> None:
    memory = SharedMemory.allocate(descriptor, JobLayout(BucketLayout((MIB // 4,)), MIB))
    memory.release_sum()
    assert resident_mib(descriptor) == 9


def test_writes_to_each_region_are_visible_to_other_side(descriptor: int) -> None:
    ours = SharedMemory.allocate(descriptor, LAYOUT)
    theirs = SharedMemory(descriptor, LAYOUT)
    ours.own_sum[:] = 1.5
    for number, result in enumerate(ours.results):
        result[:] = 2.5 + number
    assert theirs.own_sum.shape == (3056,)
    assert [result.shape for result in theirs.results] == [(3056,)] * 8
    assert np.all(theirs.own_sum == 1.5)
    for number, result in enumerate(theirs.results):
        assert np.all(result == 2.5 + number)


def test_arrays_outlive_descriptor_and_mapping(descriptor: int) -> None:
    copy = os.dup(descriptor)
    result = SharedMemory.allocate(copy, LAYOUT).results[1]
    os.close(copy)
    result[:] = 7
    assert np.all(SharedMemory(descriptor, LAYOUT).results[1] == 7)


@pytest.mark.parametrize("size", [0, 10 * REGION_ALIGNMENT**2])
def test_neither_side_can_resize_allocated_memory(descriptor: int, size: int) -> None:
    SharedMemory.allocate(descriptor, LAYOUT)
    with pytest.raises(PermissionError):
        os.ftruncate(descriptor, size)


@pytest.fixture
def size_limit() -> Iterator[Callable[[int], None]]:
    """Yield a function that limits the file size.

    The limit is also a safeguard: if a huge reservation succeeded, the kernel would kill processes
    anywhere on the host.
    """
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield lambda size: resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_exceeding_host_memory_raises_job_error_with_both_sizes(
    descriptor: int, size_limit: Callable[[int], None]
) -> None:
    size_limit(64 * MIB)
    layout = JobLayout(BucketLayout((2**38,)), state_bytes=0)
    with pytest.raises(
        JobError, match=r"reserve 4194304\.0 MiB of memory .* this host has \d+\.\d MiB left"
    ):
        SharedMemory.allocate(descriptor, layout)


def test_reservation_refused_by_kernel_raises_job_error(
    descriptor: int, size_limit: Callable[[int], None]
) -> None:
    size_limit(MIB)
    layout = JobLayout(BucketLayout((MIB // 4,)), state_bytes=MIB)
    with pytest.raises(JobError, match=r"cannot reserve 9\.0 MiB of memory .*: File too large"):
        SharedMemory.allocate(descriptor, layout)


def test_prefault_avoids_page_faults_on_first_use(
    descriptor: int,
) -> None:
    layout = JobLayout(BucketLayout((1 << 20,)), state_bytes=0)
    SharedMemory.allocate(descriptor, layout)
    pages = layout.gradient.nbytes // REGION_ALIGNMENT
    faults: list[int] = []
    for prefaults in (False, True):
        memory = SharedMemory(descriptor, layout)  # a new mapping, as in another process
        if prefaults:
            memory.prefault()
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        memory.results[-1][:] = 1.0
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    assert faults[0] >= pages // 16  # the kernel may map neighboring pages in one fault
    assert faults[1] < faults[0] // 4
