"""Job loading in a worker: data, shared memory, compilation and cost calibration.

In a lab, this module wraps the job to slow it down. No other worker code knows about labs.
"""

import gc
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

import threadpoolctl

from greedw_daemon.emulation.conditions import current_lab_node, job_hash
from greedw_daemon.emulation.slow_job import with_slowdown
from greedw_daemon.system.cgroup_limits import cpu_quota
from greedw_daemon.system.system_calls import trim_heap
from greedw_daemon.worker.calibration import calibrate_job, initialize_for_timing
from greedw_daemon.worker.device_loss import DeviceGuard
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
from greedw_daemon.worker.shared_memory import SharedMemory, read_model_labels
from greedw_p2p.description import kinds
from greedw_p2p.description.optimizer_settings import OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TextTask, TrainingTask, UpdateRule
from greedw_p2p.ids import NO_STATE, JobId, StateDigest
from greedw_p2p.jobs import registry
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import DataSetInfo, Gradient
from greedw_p2p.jobs.model_labels import pop_cached_labels
from greedw_p2p.jobs.replica import Replica, SpeculativeReplica
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.programs.machine import PROGRAM_HOST as PROGRAM_HOST
from greedw_p2p.reduction.layout import ElementKind

AddSums: TypeAlias = Callable[[Gradient, Gradient, Sequence[Gradient]], None]
IsFinite: TypeAlias = Callable[[Gradient], bool]


@dataclass(frozen=True, slots=True)
class OpenedJob:
    """A job that is ready to compute, with its memory and kernels.

    ``add`` writes the sum of a local vector and a list of other vectors. ``is_finite`` returns
    whether all values of a vector are finite. ``run_queue`` measures the run-queue wait of the
    compute threads. ``guard`` runs the replica's computations. ``model_labels`` is the JSON of the
    data's labels and vocabulary, or empty.
    """

    spec: JobSpec
    replica: Replica
    memory: SharedMemory
    run_queue: RunQueueWait
    add: AddSums
    is_finite: IsFinite
    guard: DeviceGuard
    model_labels: str


def preload(kind: str) -> None:
    """Load or compile the kernels that a job kind usually needs, using the built-in data."""
    from greedw_p2p.kernels import finite, summation  # noqa: PLC0415 - imports numba

    summation.warm()
    finite.warm()
    if defaults := kinds.DEFAULTS.get(kind):
        data_info = registry.open_data(kind, "")
        optimizer, text = OptimizerSettings(defaults.optimizer), data_info.text
        rule = UpdateRule(defaults.learning_rate, defaults.momentum, optimizer)
        spec = JobSpec(
            id=JobId(kind),
            kind=kind,
            data_dir="",
            data_digest=data_info.digest,
            samples=data_info.samples,
            held_out=data_info.held_out,
            epochs=defaults.epochs,
            batch=defaults.batch,
            task=TextTask(defaults.seed, rule, text) if text else TrainingTask(defaults.seed, rule),
        )
        registry.open_replica(spec).warm()


def open_data(request: ProbeData) -> DataSetInfo:
    """Read a job's data, or analyze its program.

    Raises:
        DataSetError: the data or the program cannot be used.
    """
    PROGRAM_HOST.measure_headroom = memory_headroom
    return registry.open_data(request.kind, request.data_dir, request.options)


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
        from greedw_p2p.programs import packages  # noqa: PLC0415 - takes 0.1 s

        gc.collect()  # free the model that was built to analyze the program
        check_vectors(spec)
        warnings.append(packages.check_installed(directory := Path(spec.data_dir).parent))
        PROGRAM_HOST.warn = warnings.append
        with packages.naming_indirect_packages(directory):
            replica = _load(spec, threads, report)
    else:
        replica = _load(spec, threads, report)
    labels = pop_cached_labels(spec.data_digest)
    memory = SharedMemory.allocate(descriptor, replica.layout, labels)
    memory.prefault()
    add, is_finite = _compile(replica, spec.kind, report)
    initialize_for_timing(replica, spec)
    if is_program:
        check_micro_batch(replica, spec, memory.sums[0])
    cost = _calibrate(replica, memory.sums[0], spec, is_finite)
    memory.release_sums()
    if (
        request.initialise or spec.mode.local is not None
    ):  # a snapshot lacks the local optimizer's state
        replica.initialize()
    digest = replica.digest() if request.initialise else NO_STATE
    emulated, run_queue = _emulate_machine(replica, spec, cost)
    warning = "; ".join(filter(None, warnings))[:TEXT_CHARS_MAX]
    guard = DeviceGuard(emulated, request.device_losses)
    opened = OpenedJob(spec, emulated, memory, run_queue, add, is_finite, guard, labels)
    return opened, _opened_report(replica, digest, cost, warning, _round_us(cost, spec))


def reopen_job(
    request: ReopenJob, descriptor: int, threads: int, report: Callable[[Report], None]
) -> tuple[OpenedJob, JobOpened]:
    """Open a job in a dead worker's memory, without writing to that memory.

    Arguments, result and errors are as for ``open_job``.
    """
    spec = request.spec
    replica = _load(spec, threads, report)
    PROGRAM_HOST.micro_batch_max = request.micro_batch_max or sys.maxsize
    memory = SharedMemory(descriptor, replica.layout)
    add, is_finite = _compile(replica, spec.kind, report)
    emulated, run_queue = _emulate_machine(replica, spec, None)
    guard = DeviceGuard(emulated, request.device_losses)
    labels = read_model_labels(descriptor, replica.layout)
    opened = OpenedJob(spec, emulated, memory, run_queue, add, is_finite, guard, labels)
    return opened, _opened_report(replica, NO_STATE, JobCost())


def _load(spec: JobSpec, threads: int, report: Callable[[Report], None]) -> Replica:
    """Read the job's data, and set the number of compute threads."""
    if current_lab_node() is not None:
        threads = 1  # a lab derives the slower machine's time from one thread's CPU time
    # Environment variables limit most libraries, including numba. This call also limits a BLAS that
    # ignores those variables. Each of greedw's threads may call that BLAS.
    threadpoolctl.threadpool_limits(threads if spec.kind == kinds.PROGRAM else 1)
    if PROCESS_DEFAULTS.thread_pool.threads != threads:
        PROCESS_DEFAULTS.thread_pool = ThreadPool(threads, lambda: RunQueueWait().total_ns)
    PROGRAM_HOST.trim_heap = trim_heap
    report(StageReached(Stage.LOADING))
    return registry.open_replica(spec)


def _compile(
    replica: Replica, kind: str, report: Callable[[Report], None]
) -> tuple[AddSums, IsFinite]:
    # Imported late, because a worker that only probes data does not need numba.
    from greedw_p2p.kernels import finite, quantization, summation  # noqa: PLC0415

    report(StageReached(Stage.COMPILING))
    replica.warm()
    summation.warm()
    finite.warm()
    if replica.layout.gradient.kind is ElementKind.INT8_BLOCKS:
        return quantization.sum_quantized_parts, quantization.is_finite
    is_integer = replica.layout.gradient.kind is ElementKind.INT64
    add = summation.sum_integer_parts if is_integer else summation.sum_parts
    # Integers are always finite. A job that converts floats to integers checks the floats itself.
    is_always_finite = is_integer or kinds.is_benchmark(kind)
    return add, (lambda _: True) if is_always_finite else finite.is_finite


def _calibrate(replica: Replica, gradient: Gradient, spec: JobSpec, is_finite: IsFinite) -> JobCost:
    """Time a job. A lab uses CPU time, because its nodes share the cores.

    Lab nodes also measure one at a time, because they all load a job simultaneously.
    """
    lab_node = current_lab_node()
    if lab_node is None:
        clocks, quota = (time.perf_counter_ns, _run_queue_wait().total_ns), cpu_quota()

        def quota_ns() -> int:
            return int(time.process_time_ns() / quota)

        return calibrate_job(replica, gradient, spec, *clocks, quota_ns, is_finite=is_finite)
    with lab_node.conditions.measurement_lock():
        return calibrate_job(replica, gradient, spec, time.thread_time_ns, is_finite=is_finite)


def _emulate_machine(
    replica: Replica, spec: JobSpec, cost: JobCost | None
) -> tuple[Replica, RunQueueWait]:
    """Return the job and its run-queue wait counter, adapted to a lab's emulated machine."""
    lab_node = current_lab_node()
    if lab_node is None:
        return replica, _run_queue_wait()
    return with_slowdown(replica, spec, lab_node, cost), RunQueueWait(is_counted=False)


def _run_queue_wait() -> RunQueueWait:
    """Start measuring the run-queue wait of this thread and its thread pool."""
    return RunQueueWait(PROCESS_DEFAULTS.thread_pool.run_queue_ns)


def _round_us(cost: JobCost, spec: JobSpec) -> int:
    """Return the time of a whole round on this machine, or 0 if the job was not timed."""
    if not cost.sample_ns:
        return 0
    lab_node = current_lab_node()
    measured_ns = int(cost.duration_ns(spec.round_samples) + cost.apply_ns)
    if lab_node is None:
        return measured_ns // 1_000
    common_ns = lab_node.conditions.round_ns(lab_node.node, job_hash(spec.id), measured_ns)
    return int(lab_node.slowdown * common_ns / 1_000)


def _opened_report(
    replica: Replica, digest: StateDigest, cost: JobCost, warning: str = "", round_us: int = 0
) -> JobOpened:
    gradient, state_bytes = replica.layout.gradient, replica.layout.state_bytes
    sizes, can_speculate = (
        (gradient.buckets, gradient.kind, state_bytes),
        isinstance(replica, SpeculativeReplica),
    )
    costs = cost.fixed_units, cost.apply_units
    return JobOpened(
        *sizes,
        digest,
        *costs,
        can_speculate,
        gradient.order,
        warning,
        round_us,
        replica.arithmetic,
        PROGRAM_HOST.device_description,
        0 if PROGRAM_HOST.micro_batch_max == sys.maxsize else PROGRAM_HOST.micro_batch_max,
    )
