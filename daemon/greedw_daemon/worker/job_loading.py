"""Job loading in a worker: data, shared memory, compilation and cost calibration.

In a lab, this module wraps the job to slow it down. No other worker code knows about labs.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeAlias

import numpy as np
import threadpoolctl

from greedw_daemon.emulation.conditions import current_lab_node, job_hash
from greedw_daemon.emulation.slow_job import with_slowdown
from greedw_daemon.worker.calibration import calibrate_job, fill_for_timing, measure_sample_ns
from greedw_daemon.worker.messages import (
    JobOpened,
    OpenJob,
    ProbeData,
    ReopenJob,
    Report,
    Stage,
    StageReached,
)
from greedw_daemon.worker.programs.program_memory import (
    check_micro_batch,
    check_vectors,
    memory_headroom,
)
from greedw_daemon.worker.run_queue import RunQueueWait
from greedw_daemon.worker.shared_memory import SharedMemory
from greedw_p2p.ids import NO_STATE, JobId, StateDigest
from greedw_p2p.jobs import kinds as kinds
from greedw_p2p.jobs import registry
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import DataSetInfo, Gradient, Job, SpeculativeJob, TrajectoryJob
from greedw_p2p.jobs.model_labels import pop_cached_labels
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.optim.settings import OptimizerSettings
from greedw_p2p.programs.machine import PROGRAM_HOST as PROGRAM_HOST
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.layout import ELEMENT_BYTES, ElementKind

AddSums: TypeAlias = Callable[[Gradient, Gradient, Sequence[Gradient]], None]
IsFinite: TypeAlias = Callable[[Gradient], bool]
BeginShare: TypeAlias = Callable[[int, Callable[[], None]], None]


@dataclass(frozen=True, slots=True)
class OpenedJob:
    """A job that is ready to compute, with its memory and kernels.

    ``add`` writes the sum of a local vector and a list of other vectors. ``is_finite`` returns
    whether all values of a vector are finite. ``run_queue`` measures the run-queue wait of the
    compute threads. ``begin_share`` is set only for a ``TrajectoryJob``.
    """

    spec: JobSpec
    job: Job
    memory: SharedMemory
    run_queue: RunQueueWait
    add: AddSums
    is_finite: IsFinite
    begin_share: BeginShare | None


def preload(kind: str) -> None:
    """Load or compile the kernels that a job kind usually needs, using the built-in data."""
    from greedw_p2p.kernels import finite, summation  # noqa: PLC0415 - imports numba

    summation.warm()
    finite.warm()
    if defaults := kinds.DEFAULTS.get(kind):
        data_info = registry.open_data(kind, "")
        spec = JobSpec(
            id=JobId(kind),
            kind=kind,
            data_dir="",
            data_digest=data_info.digest,
            samples=data_info.samples,
            held_out=data_info.held_out,
            epochs=defaults.epochs,
            batch=defaults.batch,
            learning_rate=defaults.learning_rate,
            momentum=defaults.momentum,
            seed=defaults.seed,
            optimizer=OptimizerSettings(defaults.optimizer),
            text=data_info.text,
        )
        registry.open_job(spec).warm()


def open_data(request: ProbeData) -> DataSetInfo:
    """Read a job's data, or analyze its program.

    Raises:
        DataSetError: the data or the program cannot be used.
    """
    PROGRAM_HOST.measure_headroom = memory_headroom
    return registry.open_data(request.kind, request.data_dir, request.options)


def time_step(spec: JobSpec, threads: int, report: Callable[[Report], None]) -> int:
    """Return the nanoseconds that a local step takes on this machine.

    Arguments and errors are as for ``open_job``, which reuses the loaded data.
    """
    from greedw_p2p.jobs.wrappers.local_sgd import cache_inner_job  # noqa: PLC0415 - imports numba
    from greedw_p2p.kernels.arrays import aligned_floats  # noqa: PLC0415

    if spec.kind == kinds.PROGRAM:
        check_vectors(spec)
    job = _load(spec, threads, report)
    report(StageReached(Stage.COMPILING))
    job.warm()
    state = aligned_floats(job.layout.state_bytes // ELEMENT_BYTES).view(np.uint8)
    fill_for_timing(job, spec, state)
    gradient = aligned_floats(job.layout.gradient.elements)
    lab_node = current_lab_node()
    now_ns = time.perf_counter_ns if lab_node is None else time.thread_time_ns

    def time_of(count: int) -> int:
        started = now_ns()
        job.compute(state, 0, 0, count, gradient=gradient, ready=lambda _bucket: None)
        return now_ns() - started

    size = min(spec.micro_batch_size, spec.samples)
    sample_ns = measure_sample_ns(time_of, size) * (1.0 if lab_node is None else lab_node.slowdown)
    cache_inner_job(spec, job)
    return int(size * sample_ns)


def open_job(
    request: OpenJob, descriptor: int, threads: int, report: Callable[[Report], None]
) -> tuple[OpenedJob, JobOpened]:
    """Open a job in new shared memory. Return the job and the report for the daemon.

    Args:
        request: the job to open.
        descriptor: descriptor of the job's shared memory.
        threads: number of compute threads.
        report: sends progress reports to the daemon.

    Raises:
        DataSetError: the data is unreadable or does not match the spec; or a program lacks a
            requirement on this machine, or does not fit into memory.
    """
    spec = request.spec
    is_program, warnings = spec.kind == kinds.PROGRAM, list[str]()
    if is_program:
        from greedw_p2p.programs.packages import check_installed  # noqa: PLC0415 - takes 0.1 s

        check_vectors(spec)
        warnings.append(check_installed(Path(spec.data_dir).parent))
        PROGRAM_HOST.warn = warnings.append
    if request.initialise and spec.local is None:
        from greedw_p2p.jobs.wrappers.local_sgd import clear_cached_jobs  # noqa: PLC0415 - imports numba

        clear_cached_jobs()
    job = _load(spec, threads, report)
    layout = replace(job.layout, reserves_state_results=spec.reserves_state_results)
    memory = SharedMemory.allocate(descriptor, layout, pop_cached_labels(spec.data_digest))
    memory.prefault()
    if is_program:
        check_micro_batch(job, memory, spec)
    add, is_finite = _compile(job, spec.kind, report)
    fill_for_timing(job, spec, memory.states[0])
    cost = _calibrate(job, memory, spec)
    if is_program and not is_finite(memory.sums[0]):
        cost = JobCost()  # discard the timing, as for a non-finite loss
    digest = NO_STATE
    if request.initialise:
        job.initial_state(memory.states[0])
        digest = state_digest(memory.states[0].data)
    emulated, run_queue = _emulate_machine(job, spec, cost)
    warning = "; ".join(filter(None, warnings))[:TEXT_CHARS_MAX]
    opened_report = _opened_report(job, digest, cost, warning, _round_us(cost, spec))
    begin_share = emulated.begin_share if isinstance(emulated, TrajectoryJob) else None
    return OpenedJob(spec, emulated, memory, run_queue, add, is_finite, begin_share), opened_report


def reopen_job(
    request: ReopenJob, descriptor: int, threads: int, report: Callable[[Report], None]
) -> tuple[OpenedJob, JobOpened]:
    """Open a job in a dead worker's memory, without writing to that memory.

    Arguments, result and errors are as for ``open_job``.
    """
    spec = request.spec
    job = _load(spec, threads, report)
    memory = SharedMemory(
        descriptor, replace(job.layout, reserves_state_results=spec.reserves_state_results)
    )
    add, is_finite = _compile(job, spec.kind, report)
    emulated, run_queue = _emulate_machine(job, spec, None)
    begin_share = emulated.begin_share if isinstance(emulated, TrajectoryJob) else None
    opened = OpenedJob(spec, emulated, memory, run_queue, add, is_finite, begin_share)
    return opened, _opened_report(job, NO_STATE, JobCost())


def _load(spec: JobSpec, threads: int, report: Callable[[Report], None]) -> Job:
    """Read the job's data, and set the number of compute threads."""
    if current_lab_node() is not None:
        threads = 1  # a lab derives the slower machine's time from one thread's CPU time
    # Environment variables limit most libraries, including numba. This call also limits a BLAS that
    # ignores those variables. Each of greedw's threads may call that BLAS.
    threadpoolctl.threadpool_limits(threads if spec.kind == kinds.PROGRAM else 1)
    if PROCESS_DEFAULTS.thread_pool.threads != threads:
        PROCESS_DEFAULTS.thread_pool = ThreadPool(threads, lambda: RunQueueWait().total_ns)
    report(StageReached(Stage.LOADING))
    return registry.open_job(spec)


def _compile(job: Job, kind: str, report: Callable[[Report], None]) -> tuple[AddSums, IsFinite]:
    # Imported late, because a worker that only probes data does not need numba.
    from greedw_p2p.kernels import finite, quantization, summation  # noqa: PLC0415

    report(StageReached(Stage.COMPILING))
    job.warm()
    summation.warm()
    finite.warm()
    if job.layout.gradient.kind is ElementKind.INT8_BLOCKS:
        return quantization.sum_quantized_parts, quantization.is_finite
    is_integer = job.layout.gradient.kind is ElementKind.INT64
    add = summation.sum_integer_parts if is_integer else summation.sum_parts
    # Integers are always finite. A job that converts floats to integers checks the floats itself.
    is_always_finite = is_integer or kinds.is_benchmark(kind)
    return add, (lambda _: True) if is_always_finite else finite.is_finite


def _calibrate(job: Job, memory: SharedMemory, spec: JobSpec) -> JobCost:
    """Time a job. A lab uses CPU time, because its nodes share the cores.

    Lab nodes also take turns, because they all load a job simultaneously.
    """
    lab_node = current_lab_node()
    if lab_node is None:
        return calibrate_job(job, memory, spec, time.perf_counter_ns, _run_queue_wait().total_ns)
    with lab_node.conditions.measurement_lock():
        return calibrate_job(job, memory, spec, time.thread_time_ns)


def _emulate_machine(job: Job, spec: JobSpec, cost: JobCost | None) -> tuple[Job, RunQueueWait]:
    """Return the job and its run-queue wait counter, adapted to a lab's emulated machine."""
    lab_node = current_lab_node()
    if lab_node is None:
        return job, _run_queue_wait()
    return with_slowdown(job, spec, lab_node, cost), RunQueueWait(is_counted=False)


def _run_queue_wait() -> RunQueueWait:
    """Start measuring the run-queue wait of this thread and its thread pool."""
    return RunQueueWait(PROCESS_DEFAULTS.thread_pool.run_queue_ns)


def _round_us(cost: JobCost, spec: JobSpec) -> int:
    """Return the time of a whole round on this machine, or 0 if the job was not timed."""
    if not cost.sample_ns:
        return 0
    lab_node = current_lab_node()
    measured_ns = int(cost.duration_ns(min(spec.batch, spec.samples)) + cost.apply_ns)
    if lab_node is None:
        return measured_ns // 1_000
    common_ns = lab_node.conditions.round_ns(lab_node.node, job_hash(spec.id), measured_ns)
    return int(lab_node.slowdown * common_ns / 1_000)


def _opened_report(
    job: Job, digest: StateDigest, cost: JobCost, warning: str = "", round_us: int = 0
) -> JobOpened:
    gradient, state_bytes = job.layout.gradient, job.layout.state_bytes
    sizes, can_speculate = (
        (gradient.buckets, gradient.kind, state_bytes),
        isinstance(job, SpeculativeJob),
    )
    costs = cost.fixed_units, cost.apply_units
    return JobOpened(*sizes, digest, *costs, can_speculate, gradient.order, warning, round_us)
