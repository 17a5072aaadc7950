"""The life cycle of a run, derived from the state of its script and that of its newest job."""

from collections.abc import Collection, Sequence
from typing import Self

import msgspec

from greedw_p2p.cluster.log.history import (
    UNCOUNTED_STEPS,
    DeviceLoad,
    RankStatus,
    RunState,
    RunSummary,
)
from greedw_p2p.cluster.node.status import Activity, JobStage, JobStatus, TimeComparison
from greedw_p2p.errors import NO_ROOM_HINT
from greedw_p2p.ids import JobId, NodeId


class RankDevice(msgspec.Struct, frozen=True):
    """One node of a run with ranks. A measurement is None until it is known.

    ``idle_percent`` is the share of a step in which the device waits, also for communication.
    """

    name: str
    ranks: int
    is_lost: bool
    idle_percent: int | None
    sent_bytes_per_second: int | None
    rank_peak_bytes: int | None
    memory_bytes: int | None


class RankDetails(msgspec.Struct, frozen=True):
    """The ranks of a run, with the fields of ``RankStatus`` and ``RankPace``."""

    machines: tuple[str, ...]
    lost: tuple[int, ...]
    restarts: int
    slowest_rank: int | None = None
    idle_percent: int = 0
    communication_percent: int = 0
    faster_without: tuple[str, ...] = ()
    speed_percent: int = 100
    recommended: tuple[tuple[str, int], ...] = ()
    steps_per_second: float | None = None
    devices: tuple[RankDevice, ...] = ()

    @classmethod
    def of(cls, status: RankStatus) -> Self:
        """Convert a run's record."""
        pace = {} if status.pace is None else msgspec.structs.asdict(status.pace)
        step_us = status.loads[0].step_us if status.loads else 0
        return cls(
            status.machines,
            status.lost,
            status.restarts,
            **pace,
            steps_per_second=1e6 / step_us if step_us else None,
            devices=tuple(_rank_device(status, name) for name in dict.fromkeys(status.machines)),
        )


def _rank_device(status: RankStatus, name: str) -> RankDevice:
    is_lost = status.machines.index(name) in status.lost
    load = DeviceLoad() if is_lost else status.loads_by_name.get(name, DeviceLoad())
    return RankDevice(
        name,
        status.machines.count(name),
        is_lost,
        max(100 - 100 * load.busy_us // load.step_us, 0) if load.step_us else None,
        10**6 * load.sent_bytes // load.step_us if load.step_us else None,
        load.peak_bytes or None,
        load.memory_bytes or None,
    )


class OwnProgress(msgspec.Struct, frozen=True):
    """The fields of ``OwnSteps``, by name."""

    done: int
    total: int


class WholeRunDetails(msgspec.Struct, frozen=True):
    """A run of ``greedw run --on``. ``outcome`` describes its end and its results, in lines."""

    host: str
    exit_code: int | None = None
    outcome: tuple[str, ...] = ()
    device: str = ""
    warnings: tuple[str, ...] = ()
    """The warnings on its host's device and packages."""

    source: str = ""
    """Equal for this machine's runs with one project, script and source; may be empty."""

    problems: tuple[str, ...] = ()
    """The lines of ``outcome`` that say why the run has not finished."""

    ahead: str = ""
    """The run or job that has the device, with its age, if the run waits only for its turn."""

    idle_gpu: str = ""
    """An idle further GPU of the machine that such a run names."""

    is_lost: bool = False
    """Whether its host is evicted. ``problems`` then says how to continue from the copied files."""

    is_shared: bool = False
    """Whether it is a training that its host shares with other devices."""


class GpuStatus(msgspec.Struct, frozen=True):
    """The GPU of a connected node. The values are rounded, and None if the driver gives none.

    ``user`` is greedw's run or job. ``other_program_bytes`` is 0 unless the GPU is occupied.
    """

    node: str
    model: str
    memory_bytes: int | None = None
    used_bytes: int | None = None
    load_percent: int | None = None
    user: str = ""
    other_program_bytes: int = 0


class RunStatus(msgspec.Struct, frozen=True):
    """One run. ``job`` is its newest job, and ``started`` is Unix time in seconds.

    ``machine`` runs the script. A run that ``is_closed`` cannot be continued.
    """

    id: JobId
    state: RunState
    command: str
    machine: str
    is_local: bool
    started: int
    job: JobId | None = None
    waits_for: str = ""
    is_closed: bool = False
    needs_job: bool = False
    """Whether the script lacks steps that only a new job can compute."""

    timing: TimeComparison | None = None
    """None until the script has ended without an error."""

    ranks: RankDetails | None = None
    own_steps: OwnProgress | None = None
    """None unless the script has computed its newest steps itself."""

    whole: WholeRunDetails | None = None
    """If this is set, ``machine`` has only submitted the run."""

    exit_code: int | None = None
    """The command's exit code; None while it runs, and if it was stopped or is lost."""

    seconds: int | None = None
    """The time for which the command has run; None before its start, and if it is unknown."""

    last_output: str = ""
    """The command's last line, as plain text; empty unless this machine has its output."""

    alone_reason: str = ""
    """Why the script computes its own steps; empty unless the script is on this machine."""

    ended: int | None = None
    """The Unix time at which the command ended; known only for this machine's whole runs."""

    preparation: str = ""
    """The phases of the machines that are loading the script before a hand-over."""

    def __post_init__(self) -> None:
        if self.whole is not None:  # daemons of 0.7.0 report the code only there
            msgspec.structs.force_setattr(self, "exit_code", self.whole.exit_code)

    @property
    def has_ended_untrained(self) -> bool:
        """Whether a plain run has ended for good without a job and without steps of its own."""
        return self.is_closed and not (self.job or self.own_steps or self.ranks or self.whole)

    @property
    def is_undistributed(self) -> bool:
        """Whether the script trains as under python, without a job or a saved state."""
        return self.own_steps is not None and self.own_steps.total == UNCOUNTED_STEPS.total

    @property
    def has_ended(self) -> bool:
        """Whether the run is finished, stopped or failed."""
        return self.state in {RunState.FINISHED, RunState.STOPPED, RunState.FAILED}


def idle_gpu_text(name: str) -> str:
    """Return the advice for ``WholeRunDetails.idle_gpu``; empty without one."""
    return name and f"another GPU is idle: --on {name}"


def run_statuses(
    runs: Collection[RunSummary], jobs: Sequence[JobStatus], me: NodeId, peers: Collection[NodeId]
) -> list[RunStatus]:
    """Describe the runs, oldest first.

    ``jobs`` are status entries, in which ended jobs are in order. ``peers`` are connected.
    """
    newest = {job.run or job.id: job for job in sorted(jobs, key=_is_active)}
    known = {None, *(job.id for job in jobs)}
    statuses: list[RunStatus] = []
    for run in sorted(runs, key=lambda run: (run.started_s, run.id)):
        if run.ranks is not None:
            statuses.append(_rank_run_status(run, run.ranks, me, peers))
            continue
        job = newest.get(run.id)
        # A restarted node may know only a job that an earlier stop has ended.
        if job is not None and run.job not in known and not (_is_active(job) or run.is_closed):
            job = None
        state, is_local, waits_for = _state_of(run, job), run.origin == me, ""
        needs_job = job is None or (
            not (_is_active(job) or job.state is JobStage.FINISHED)
            or (run.lost_after is not None and job.id == run.job)
        )
        needs_job &= run.own_job is None or run.own_job in known
        if state is RunState.INTERRUPTED:
            command = "greedw resume" if needs_job else "greedw run --attach"
            waits_for = f"a restart of its script on {run.machine}: {command} {run.id}"
        elif run.state is RunState.RUNNING:
            is_connected = is_local or run.origin in peers
            waits = [
                "" if job is None else _wait_of(run, job, jobs, runs),
                run.waits_for if is_connected else f"{run.machine}, which is not connected",
            ]
            waits_for = "; and for ".join(filter(None, waits))
        identity = run.id, state, run.command, run.machine, is_local, run.started_s
        job_id = None if job is None else job.id
        timing = None if run.times is None else TimeComparison.of_run(run.times)
        own = (
            None if run.own_steps is None else OwnProgress(*msgspec.structs.astuple(run.own_steps))
        )
        details = waits_for, run.is_closed, needs_job, timing
        statuses.append(
            RunStatus(*identity, job_id, *details, own_steps=own, exit_code=run.exit_code)
        )
    return statuses


def _rank_run_status(
    run: RunSummary, ranks: RankStatus, me: NodeId, peers: Collection[NodeId]
) -> RunStatus:
    """Describe a run with ranks, which has no job and cannot be continued."""
    state, waits_for = run.state, ""
    if state is RunState.INTERRUPTED:
        state = RunState.FAILED
    elif state is RunState.RUNNING:
        state, waits_for = ranks.state, run.waits_for or ranks.waits_for
        if run.origin != me and run.origin not in peers:
            waits_for = f"{run.machine}, which is not connected"
    identity = run.id, state, run.command, run.machine, run.origin == me, run.started_s
    details = waits_for, run.is_closed
    return RunStatus(
        *identity, None, *details, ranks=RankDetails.of(ranks), exit_code=run.exit_code
    )


def _is_active(job: JobStatus) -> bool:
    return not job.state.has_ended


def _running_state_of(run: RunSummary, job: JobStatus | None) -> RunState:
    if (own := run.own_steps) is not None:
        is_training = own == UNCOUNTED_STEPS or own.done < own.total
        return RunState.RUNNING if is_training else RunState.FINISHING
    if job is None:
        return RunState.QUEUED if run.waits_for else RunState.STARTING
    if job.state is JobStage.PREPARING:
        return RunState.STARTING
    if job.state is JobStage.QUEUED:
        return RunState.QUEUED
    return RunState.RUNNING if _is_active(job) else RunState.FINISHING


def _state_of(run: RunSummary, job: JobStatus | None) -> RunState:
    if run.state is RunState.RUNNING:
        return _running_state_of(run, job)
    if run.is_closed and run.state is RunState.INTERRUPTED:
        return RunState.STOPPED if run.job or run.own_steps else RunState.FAILED
    if run.is_closed:
        return run.state
    # Another machine may have resumed the training, or the job has outlived a stop.
    if job is not None and (
        _is_active(job) or (job.id != run.job and job.state is JobStage.FINISHED)
    ):
        return RunState.INTERRUPTED
    return run.state


def _run_ahead(
    run: RunSummary, job: JobStatus, jobs: Sequence[JobStatus], runs: Collection[RunSummary]
) -> JobId | None:
    """Return the run or job that a queued job waits for."""
    started = (one for one in jobs if _is_active(one) and one.state is not JobStage.PREPARING)
    if earlier := [one for one in started if (one.position or 0) < (job.position or 0)]:
        ahead = max(earlier, key=lambda one: one.position or 0)
        return ahead.run or ahead.id
    # Reservations are not among the jobs.
    holders = [one for one in runs if one.id != run.id and _has_reservation(one)]
    # A later script may train on its own device, behind this job in the queue.
    holders.sort(
        key=lambda one: (one.started_s > run.started_s, one.origin != run.origin, one.started_s)
    )
    return holders[0].id if holders else None


def _has_reservation(run: RunSummary) -> bool:
    is_training = run.own_steps is not None and run.own_steps.done < run.own_steps.total
    return run.state is RunState.RUNNING and (is_training or run.ranks is not None)


def _wait_of(
    run: RunSummary, job: JobStatus, jobs: Sequence[JobStatus], runs: Collection[RunSummary]
) -> str:
    if job.state is JobStage.QUEUED:
        if (ahead := _run_ahead(run, job, jobs, runs)) is None:
            return "its turn in the queue"
        command = "".join(f" ({one.command})" for one in runs if one.id == ahead)
        return f"{ahead}{command}, which is ahead of it in the queue"
    if job.state is JobStage.PREPARING:
        return "the machines to load the script" + (f" ({job.reason})" if job.reason else "")
    if job.state is JobStage.WAITING or Activity.DEVICE_WAIT in job.activities:
        return f"the cluster: {job.reason}"
    if job.waits_for:
        return f"{job.waits_for}: {NO_ROOM_HINT}"
    return ""
