"""The messages between a script and its daemon about a pending job. Commands import this module."""

from typing import Annotated, Any

import msgspec

from greedw_daemon.jobs.replies import StepLimit, SubmissionReply
from greedw_p2p.cluster.pending.events import SavedState as SavedState
from greedw_p2p.errors import Cause
from greedw_p2p.ids import Counter, JobIdField, NodeId


class PendingUpdate(msgspec.Struct, frozen=True):
    """All that the daemon needs to know, so that it can restart at any time.

    Attributes:
        without: the names of the excluded members.
        state_bytes: an estimate, until a member has loaded the job.
        request: the submission; None until the job's files are uploaded.
        step_us: the script's time per step; 0 if it is not measured yet.
        state: the newest state from which the job could start.
        wants_worker: whether this machine is to load the job too.
        replaces: the run's queued job, which the script stops when its turn comes.
        is_observing: whether the request still lacks its reference, which follows the first step.
        takes_turns: whether the script and a local worker would take turns on a GPU.
        device_bytes: the size of the weights that each turn moves between the GPU and the host.
        steps_left: the script's remaining steps; 0 if they are unknown.
        device: the identity of the script's GPU; empty for the CPU.
        named: the value of ``JobSpec.named_nodes``.
        has_thread: whether this machine's worker will be a thread of the script.
        thread_socket: the path at which that thread waits for the daemon, once it does.
        thread_obstacle: why the script needs a worker process, for the log.
    """

    job: JobIdField
    run: JobIdField
    without: tuple[str, ...] = ()
    state_bytes: Counter = 0
    request: dict[str, Any] | None = None
    steps_done: Counter = 0
    step_us: Annotated[int, msgspec.Meta(ge=0, lt=2**40)] = 0
    state: SavedState | None = None
    wants_worker: bool = False
    replaces: JobIdField | None = None
    is_observing: bool = False
    takes_turns: bool = False
    device_bytes: Counter = 0
    steps_left: Counter = 0
    device: str = ""
    named: tuple[NodeId, ...] = ()
    has_thread: bool = False
    thread_socket: bytes = b""
    thread_obstacle: str = ""


class Forecast(msgspec.Struct, frozen=True):
    """The job's time per step, and the script's. ``reply`` has the notes for the user."""

    step_us: int
    alone_us: int
    reply: SubmissionReply
    loading_loss_us: int = 0
    """The time that the script would lose while its own machine loads the job."""

    worth_excluding: tuple[str, ...] = ()
    """The names of ``ChosenMode.worth_excluding``, once all members are timed."""

    shared_us: int = 0
    """The time of a shared step, also if the job would leave the steps to one machine."""

    platform: int = 0
    """The platform for which a worker has completely analyzed the job; 0 if there is none."""

    data_digest: str = ""
    """That of the worker's spec, in hexadecimal."""


class MachineForecast(msgspec.Struct, frozen=True):
    """A machine's time for a whole step, its share of a step, and its bandwidth."""

    name: str
    step_us: int
    samples: int
    link_mbit: int


class FleetForecast(msgspec.Struct, frozen=True):
    """The forecast of ``greedw check`` for one set of machines.

    Attributes:
        assumed_mbit: the link to an assumed second machine; 0 for the real members.
        alone_us: the script's time per step.
        step_us: the job's time per step.
        exchange_us: the time of an all-reduce.
        run_us: the time of the remaining steps, with the hand-over if that pays.
        fastest_us: the same with ``--fastest``.
    """

    assumed_mbit: int
    machines: tuple[MachineForecast, ...]
    alone_us: int
    step_us: int
    exchange_us: int
    gradient_bytes: int
    run_us: int
    fastest_us: int
    step_limit: StepLimit | None = None


class FleetForecasts(msgspec.Struct, frozen=True):
    """One forecast for a cluster, several for a single machine, or none without a timing."""

    fleets: tuple[FleetForecast, ...] = ()


class PendingStatus(msgspec.Struct, frozen=True):
    """A pending job as the daemon sees it.

    Attributes:
        has_turn: whether the job's reservation is the head of the queue.
        must_wait: whether another run is ahead in the queue, or this machine is excluded.
        transfer_us: the predicted time to send the script's state to the members.
        refusal: why the job cannot start, with the remedy.
        forecast: None until enough members have loaded the job.
        wants_state: whether the members are due to get a newer state.
        has_started: whether the members have started the job, because the script seemed dead.
        activities: the current steps of the machines that are loading the job.
        is_queued: whether the job to be replaced waits for others.
        is_next: whether that job's turn has come, and the reservation is directly behind it.
        awaits_members: whether the forecast lacks members that are expected soon.
        may_gain: whether the links and the script's steps promise a gain, before any forecast.
        may_train: whether the script's device is free for its own steps.
        device_user: otherwise the run that uses it, if there is one.
        run_ahead: the other run or job whose turn it is.
        absent: the names of the members that are not connected.
        preparations: the data transfers, installations and waits for devices among the activities.
        busy: the names of the members that load the job after a whole run.
        has_ready_members: whether other members have loaded the job, and complete a quorum.
    """

    machine: str = ""
    has_turn: bool = False
    must_wait: bool = False
    transfer_us: int = 0
    refusal: str = ""
    warnings: tuple[str, ...] = ()
    loading: tuple[str, ...] = ()
    forecast: Forecast | None = None
    has_worker: bool = False
    wants_state: bool = False
    has_started: bool = False
    activities: str = ""
    is_queued: bool = False
    is_next: bool = False
    awaits_members: bool = False
    may_gain: bool = False
    may_train: bool = False
    device_user: str = ""
    run_ahead: str = ""
    lacks_quorum: bool = False
    absent: tuple[str, ...] = ()
    has_peers: bool = True
    refusal_causes: tuple[Cause, ...] = ()
    preparations: str = ""
    busy: tuple[str, ...] = ()
    has_ready_members: bool = False


class GpuClaim(msgspec.Struct, frozen=True):
    """A process's request for a GPU before its first model. It lasts as long as that process.

    ``device`` is the GPU's identity. A script that ``is_undistributed`` will never have a job.
    """

    run: JobIdField
    device: str
    pid: Annotated[int, msgspec.Meta(gt=0, lt=2**31)]
    is_undistributed: bool = False


class DeviceUser(msgspec.Struct, frozen=True):
    """The run or job that uses a device; empty if the device is free."""

    user: str = ""
