"""Job loading in a worker: data, shared memory, compilation and cost calibration.

In a lab, this module wraps the job to slow it down. No other worker code knows about labs.
"""

import gc
import os
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec
import threadpoolctl

from greedw_daemon.emulation.conditions import current_lab_node, job_hash
from greedw_daemon.emulation.slow_job import with_slowdown
from greedw_daemon.system.cgroup_limits import cpu_quota
from greedw_daemon.system.measurements import available_bytes, cpu_ns, work_ns
from greedw_daemon.system.shared_file import open_shared_file
from greedw_daemon.system.system_calls import trim_heap
from greedw_daemon.worker.calibration import (
    Calibration,
    calibrate_job,
    initialize_for_timing,
    step_time,
)
from greedw_daemon.worker.duty_cycle import KEEPALIVE_US
from greedw_daemon.worker.messages import (
    JobOpened,
    LoadProgram,
    OpenJob,
    Preload,
    ProbeData,
    ReopenJob,
    Report,
    Stage,
    StageReached,
)
from greedw_daemon.worker.number_formats import AddSums, IsFinite, load_worker_kernels
from greedw_daemon.worker.process.child_processes import stoppable_children
from greedw_daemon.worker.process.device_loss import DeviceGuard
from greedw_daemon.worker.process.micro_batches.program_memory import (
    check_micro_batch,
    check_vectors,
    memory_headroom,
)
from greedw_daemon.worker.resources import WorkerResources
from greedw_daemon.worker.run_queue import ProgramRunQueueWait, RunQueueWait
from greedw_daemon.worker.shared_memory import SharedMemory, read_model_labels
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.compute.jobs.job import DataSetInfo, Gradient
from greedw_p2p.compute.jobs.model_labels import pop_cached_labels
from greedw_p2p.compute.jobs.replica import MeteredReplica, Replica
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.garbage import fewer_collections
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.timing import timing
from greedw_p2p.compute.programs.weight_file import USERS_FILE, WEIGHT_FILE
from greedw_p2p.description import kinds
from greedw_p2p.description.optimizer_settings import OptimizerSettings
from greedw_p2p.description.passes.meter import WorkMeter
from greedw_p2p.description.program_settings import SCRIPT_FILE, ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TextTask, TrainingTask, UpdateRule
from greedw_p2p.disk_limit import LIMIT_FILE
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import NO_STATE, JobId, StateDigest
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX, TEXT_CHARS_MAX
from greedw_p2p.loading import registry
from greedw_p2p.plan.mode_records import StepTime

if TYPE_CHECKING:
    from greedw_daemon.worker.process.early_imports import EarlyImports
    from greedw_p2p.loading.program_loader import ProgramLoader

_LONG_WAIT_S: Final = 5.0
"""The status names a longer wait for the device."""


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
    meter: WorkMeter = field(default_factory=WorkMeter)


class JobLoader:
    """Loads one worker's job in stages. A program is loaded only once."""

    _OUTPUTS: ClassVar[tuple[int, ...]] = 1, 2
    """The descriptors through which the output of loader processes reaches the daemon."""

    def __init__(
        self, threads: int, resources: WorkerResources, report: Callable[[Report], None]
    ) -> None:
        """``report`` sends progress reports to the daemon."""
        # A lab derives the slower machine's time from one thread's CPU time.
        self._threads = threads if current_lab_node() is None else 1
        self._loaders, self._report = resources.loaders, report
        self._warnings: list[str] = []
        self._host = ProgramHost(
            resources.device,
            measure_headroom=memory_headroom,
            clock_ns=work_ns,
            trim_heap=trim_heap,
            warn=self._warnings.append,
        )
        self._early_imports: EarlyImports | None = None
        self._load_error: DataSetError | None = None
        self._is_isolated = False
        self._is_timed = True
        self._keepalive_ns = 0
        self._labels = ""
        self._costs: dict[tuple[object, ...], Calibration] = {}
        """The timings so far, by the parts of a mode that affect them."""

        self._size_limits: dict[tuple[object, ...], int] = {}
        """The host's ``micro_batch_max`` for each of these timings."""

        self._load_ns, self._check_ns, self._run_queue = 0, 0, RunQueueWait()
        self._free_bytes = 0
        """The free memory before this worker built a model, which the job's footprint includes."""

    @fewer_collections()
    def preload(self, request: Preload) -> None:
        """Import a script's libraries, and the kernels that a job kind usually needs."""
        if request.modules:
            from greedw_daemon.worker.process.early_imports import EarlyImports  # noqa: PLC0415

            self._report(StageReached(Stage.IMPORTING))
            self._early_imports = self._early_imports or EarlyImports()
            self._early_imports.add(request.modules, dict(request.variables))
        _preload_kernels(request.kind)

    @fewer_collections()
    def load_program(self, request: LoadProgram) -> None:
        """Load a program. An error is kept, because a script cannot run a second time."""
        if self._load_error is not None:
            return
        self._begin_loading(kinds.PROGRAM)
        imports, self._early_imports = self._early_imports, None
        if imports is not None:
            imports.check_pytorch(Path(request.path).parent)
        with nullcontext() if imports is None else imports.checking():
            try:
                with self._timing_load():
                    self._load(request.path)
                if request.options is not None:
                    with self._timing_checks():
                        self._programs.prepare(request.path, request.options)
            except DataSetError as error:
                self._load_error = error

    @fewer_collections()
    def open_data(self, request: ProbeData) -> DataSetInfo:
        """Read a job's data, or analyze its program.

        Raises:
            DataSetError: the data or the program cannot be used.
        """
        self._begin_loading(request.kind)
        if request.kind != kinds.PROGRAM:
            with self._timing_load():
                return registry.open_data(request.kind, request.data_dir, request.options)
        if self._load_error is not None:
            raise self._load_error
        options = request.options if isinstance(request.options, ProgramOptions) else None
        # The script's steps show nothing of the modes that --fastest compares.
        self._is_timed = options is None or options.is_timed or "fastest" in options.option_names
        with self._timing_load():
            self._load(request.data_dir)
        with self._timing_checks():
            return self._programs.inspect(request.data_dir, options)

    @fewer_collections()
    def open_job(self, request: OpenJob, descriptor: int) -> tuple[OpenedJob, JobOpened]:
        """Open and time a job in the empty shared memory of a descriptor.

        Returns:
            The job, and the report for the daemon.

        Raises:
            DataSetError: the data is unreadable or does not match the spec; or a program lacks a
                requirement on this machine, or does not fit into memory.
        """
        spec = request.spec
        replica = self._open_checked(spec)
        labels = self._labels = pop_cached_labels(spec.data_digest) or self._labels
        memory = SharedMemory.allocate(descriptor, replica.layout, labels)
        memory.prefault()
        add, is_finite = self._compile(replica, spec.kind)
        with self._timing_checks():
            cost = self._time(replica, spec, memory.own_sum, is_finite)
        memory.release_sum()
        if request.script_state:
            with self._programs.starting_from(Path(os.fsdecode(request.script_state))):
                replica.initialize()
        # A snapshot lacks the local optimizer's state.
        elif request.initialise or spec.mode.local is not None:
            replica.initialize()
        digest = replica.digest() if request.initialise else NO_STATE
        emulated, run_queue = _emulate_machine(replica, spec, cost)
        warning = "; ".join(filter(None, dict.fromkeys(self._warnings)))[:TEXT_CHARS_MAX]
        guard = DeviceGuard(emulated, request.device_losses)
        meter = _meter_of(replica)
        opened = OpenedJob(spec, emulated, memory, run_queue, add, is_finite, guard, labels, meter)
        timing = _step_time(spec, cost, self._load_ns, self._check_ns)
        # Only a job that was timed without compression has a separate time for it.
        shares = cost.with_compression() if spec.mode.rank and cost.compression_ns else cost
        return opened, _opened_report(replica, self._host, digest, shares, warning, timing)

    @fewer_collections()
    def reopen_job(self, request: ReopenJob, descriptor: int) -> tuple[OpenedJob, JobOpened]:
        """Open a job in a dead worker's memory, without writing to that memory.

        The result and the errors are as for ``open_job``.
        """
        spec = request.spec
        replica = self._open_replica(spec)
        self._host.micro_batch_max = request.micro_batch_max or sys.maxsize
        memory = SharedMemory(descriptor, replica.layout)
        add, is_finite = self._compile(replica, spec.kind)
        emulated, run_queue = _emulate_machine(replica, spec, None)
        guard = DeviceGuard(emulated, request.device_losses)
        labels = read_model_labels(descriptor, replica.layout)
        meter = _meter_of(replica)
        opened = OpenedJob(spec, emulated, memory, run_queue, add, is_finite, guard, labels, meter)
        return opened, _opened_report(replica, self._host, NO_STATE, JobCost(), "", StepTime())

    @cached_property
    def _programs(self) -> "ProgramLoader":
        # Imported late, because a built-in job's start must not wait for these modules.
        from greedw_daemon.worker.process.micro_batches.loader_pool import LoaderPool  # noqa: PLC0415

        if self._loaders:
            self._host.make_reader = partial(
                LoaderPool, max_loaders=self._loaders, outputs=self._OUTPUTS
            )
        self._free_bytes = available_bytes()
        return self._create_programs()

    def _create_programs(self) -> "ProgramLoader":
        from greedw_p2p.loading.program_loader import ProgramLoader  # noqa: PLC0415

        return ProgramLoader(self._host)

    def _load(self, path: str) -> None:
        """Import a program or run a script's set-up, unless that has been done."""
        self._report(StageReached(Stage.IMPORTING))
        if Path(path).name == SCRIPT_FILE and not self._is_isolated:
            self._isolate(Path(path).absolute().parent)
            self._is_isolated = True
        with stoppable_children():
            self._programs.load(path)
        self._report(StageReached(Stage.CHECKING))

    def _isolate(self, directory: Path) -> None:
        """Prepare this process for the script in a program's directory."""
        from greedw_daemon.worker.process.script_isolation import isolate_script  # noqa: PLC0415

        state_dir = _machine_directory(directory.parents[2])
        DEVICE_TURN.open(state_dir, self.keep_alive)
        WEIGHT_FILE.open(open_shared_file(state_dir / USERS_FILE), state_dir)
        isolate_script(directory)

    def keep_alive(self, waited_s: float) -> None:
        """Keep the watchdog from counting a wait for the device as a stall."""
        if (now_ns := time.perf_counter_ns()) - self._keepalive_ns > 500 * KEEPALIVE_US:
            self._keepalive_ns = now_ns
            self._report(StageReached(Stage.WAITING if waited_s > _LONG_WAIT_S else Stage.LOADING))

    @contextmanager
    def _timing_load(self) -> Generator[None]:
        started_ns = self._run_queue.begin()
        yield
        self._load_ns += max(self._run_queue.worked_ns(started_ns), 0)

    @contextmanager
    def _timing_checks(self) -> Generator[None]:
        started_ns = self._run_queue.begin() - DEVICE_TURN.waited_ns
        yield
        self._check_ns += max(self._run_queue.worked_ns(started_ns + DEVICE_TURN.waited_ns), 0)

    def _begin_loading(self, kind: str) -> None:
        """Set the number of compute threads, and report the stage."""
        DEVICE_TURN.take()
        self._limit_threads(kind)
        self._report(StageReached(Stage.LOADING))

    def _limit_threads(self, kind: str) -> None:
        threads = self._threads
        # Environment variables limit most libraries, including numba. This call also limits a BLAS
        # that ignores those variables. Each of greedw's threads may call that BLAS.
        threadpoolctl.threadpool_limits(threads if kind == kinds.PROGRAM else 1)
        if PROCESS_DEFAULTS.thread_pool.threads != threads:
            PROCESS_DEFAULTS.thread_pool = ThreadPool(threads, lambda: RunQueueWait().total_ns)

    def _open_checked(self, spec: JobSpec) -> Replica:
        """Return a job's replica, after checking a program's memory and packages."""
        if spec.kind != kinds.PROGRAM:
            return self._open_replica(spec)
        from greedw_p2p.compute.shipping import packages  # noqa: PLC0415 - takes 0.1 s

        # A script has one model, and a full collection in its process takes up to a second.
        if spec.script is None or spec.state_bytes > SNAPSHOT_IN_MEMORY_BYTES_MAX:
            gc.collect()  # free an earlier model or replica
        check_vectors(spec, lambda: max(self._free_bytes, available_bytes()))
        self._warnings.insert(0, packages.check_installed(directory := Path(spec.data_dir).parent))
        with packages.naming_indirect_packages(directory):
            if self._load_error is not None:
                raise self._load_error
            return self._open_replica(spec)

    def _open_replica(self, spec: JobSpec) -> Replica:
        self._begin_loading(spec.kind)
        if spec.kind == kinds.PROGRAM:
            self._load(spec.data_dir)
        return registry.open_replica(spec, self._programs if spec.kind == kinds.PROGRAM else None)

    def _compile(self, replica: Replica, kind: str) -> tuple[AddSums, IsFinite]:
        self._report(StageReached(Stage.COMPILING))
        replica.warm()
        add, is_finite = load_worker_kernels(replica.layout.gradient.kind)
        return add, (lambda _: True) if kinds.is_benchmark(kind) else is_finite

    def _time(
        self, replica: Replica, spec: JobSpec, gradient: Gradient, is_finite: IsFinite
    ) -> Calibration:
        """Time a job. A program is not timed again for a compression, which its rounds measure."""
        initialize_for_timing(replica, spec)
        if not self._is_timed:
            return Calibration()
        is_program = spec.kind == kinds.PROGRAM
        key = is_program or spec.mode.reduction, spec.mode.local, spec.mode.micro_batch_size
        if key not in self._costs:
            if is_program:
                check_micro_batch(replica, spec, gradient, self._host)
            lacks_step = not any(earlier.solo_ns for earlier in self._costs.values())
            cost = _calibrate(replica, gradient, spec, is_finite, lacks_step=lacks_step)
            if (local := spec.mode.local) is not None and local.splits_batches:
                for earlier in self._costs.values():
                    cost = cost.with_local_steps(earlier, spec.batch, local.round_steps)
            self._costs[key] = cost
            self._size_limits[key] = self._host.micro_batch_max
        self._host.micro_batch_max = self._size_limits[key]
        return self._costs[key]


def _meter_of(replica: Replica) -> WorkMeter:
    return replica.meter if isinstance(replica, MeteredReplica) else WorkMeter()


def _machine_directory(state_dir: Path) -> Path:
    """Return the primary node's state directory, which contains those of the further GPUs."""
    outer = state_dir.parent.parent
    return outer if state_dir.parent.name == "gpus" and (outer / LIMIT_FILE).exists() else state_dir


def _preload_kernels(kind: str) -> None:
    """Load or compile the kernels that a job kind usually needs, using the built-in data."""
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


@timing()
def _calibrate(
    replica: Replica, gradient: Gradient, spec: JobSpec, is_finite: IsFinite, *, lacks_step: bool
) -> Calibration:
    """Time a job. A lab uses CPU time, because its nodes share the cores.

    Lab nodes also measure one at a time, because they all load a job simultaneously.
    """
    calibrate = partial(calibrate_job, is_finite=is_finite, lacks_step=lacks_step)
    lab_node = current_lab_node()
    if lab_node is None:
        clocks, quota = (work_ns, _run_queue_wait(spec).total_ns), cpu_quota()

        def quota_ns() -> int:
            return int(cpu_ns() / quota)

        return calibrate(replica, gradient, spec, *clocks, quota_ns)
    conditions = lab_node.conditions
    job = job_hash(conditions.cost_name(spec))
    if conditions.pace_ns and conditions.has_cost(lab_node.node, job):
        known = conditions.cost_of(job)
        return Calibration(known.sample_ns, known.fixed_ns, known.apply_ns)
    with conditions.measurement_lock():
        return calibrate(replica, gradient, spec, time.thread_time_ns)


def _emulate_machine(
    replica: Replica, spec: JobSpec, cost: JobCost | None
) -> tuple[Replica, RunQueueWait]:
    """Return the job and its run-queue wait counter, adapted to a lab's emulated machine."""
    lab_node = current_lab_node()
    if lab_node is None:
        return replica, _run_queue_wait(spec)
    return with_slowdown(replica, spec, lab_node, cost), RunQueueWait(is_counted=False)


def _run_queue_wait(spec: JobSpec) -> RunQueueWait:
    """Start measuring the run-queue wait of this thread and its thread pool."""
    counter = ProgramRunQueueWait if spec.kind == kinds.PROGRAM else RunQueueWait
    return counter(PROCESS_DEFAULTS.thread_pool.run_queue_ns)


def _step_time(spec: JobSpec, cost: Calibration, load_ns: int, check_ns: int) -> StepTime:
    """Return the time of a whole round on this machine, which is 0 if the job was not timed."""
    if not cost.sample_ns:
        return StepTime()
    samples = spec.round_samples
    step_ns = measured_ns = max(int(cost.duration_ns(samples) + cost.apply_ns), 1)
    if (lab_node := current_lab_node()) is not None:
        rounds = job_hash(f"{spec.id} {samples}")
        host_ns = lab_node.conditions.round_ns(lab_node.node, rounds, measured_ns)
        paced_ns = lab_node.conditions.pace_ns * samples
        step_ns = int(lab_node.slowdown * (paced_ns or host_ns))
    solo_us = 0 if lab_node else int(cost.solo_ns / 1_000)  # a lab has equal delays in all modes
    timing = step_time(cost, samples, step_ns // 1_000)
    return msgspec.structs.replace(
        timing,
        solo_us=solo_us,
        load_us=load_ns // 1_000,
        compression_us=cost.compression_ns // 1_000,
        check_us=check_ns // 1_000,
        copy_us=int(cost.download_ns + cost.upload_ns) // 1_000,
        saved_percent=cost.saved_percent,
    )


def _opened_report(
    replica: Replica,
    host: ProgramHost,
    digest: StateDigest,
    cost: JobCost,
    warning: str,
    timing: StepTime,
) -> JobOpened:
    gradient, state_bytes = replica.layout.gradient, replica.layout.state_bytes
    sizes = gradient.buckets, gradient.kind, state_bytes
    costs = cost.fixed_units, cost.apply_units
    return JobOpened(
        *sizes,
        digest,
        *costs,
        warning,
        timing,
        replica.rounding_signature,
        host.device_description,
        0 if host.micro_batch_max == sys.maxsize else host.micro_batch_max,
    )
