"""A node's job history: each job's progress, audit trail and the rounds that the node missed."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.cluster.log.audit import AuditTrail
from greedw_p2p.config import Name
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import Text
from greedw_p2p.ids import Counter, JobIdField, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import Record

UNWITNESSED_RANGES_MAX: Final = 64
"""Maximum number of unwitnessed round ranges per job, which bounds the record's size."""


JOB_HISTORY_MAX: Final = 100
"""Maximum number of finished jobs that a node keeps for ``greedw jobs``."""


class Rounds(Record, frozen=True):
    """The rounds [first, stop)."""

    first: Counter
    stop: Counter


class JobRecord(Record, frozen=True):
    """One node's record of a job.

    ``trail`` is None if this node never received the audit trail. ``unwitnessed`` are the rounds
    whose entries this node did not see itself, because it joined later, was suspended, or started a
    new incarnation.
    """

    state: JobState
    trail: AuditTrail | None
    unwitnessed: Annotated[tuple[Rounds, ...], msgspec.Meta(max_length=UNWITNESSED_RANGES_MAX)] = ()


class DataSummary(Record, frozen=True):
    """Human-readable findings about the data of a job that was submitted at this node."""

    job: JobIdField
    lines: tuple[Text, ...]


class TimeParts(Record, frozen=True):
    """A time budget: the parts that add up to the total time of a job or a run."""

    start_up_us: Counter
    computing_us: Counter
    communicating_us: Counter
    stragglers_us: Counter
    state_transfers_us: Counter
    evaluations_us: Counter
    end_us: Counter


class JobTimes(Record, frozen=True):
    """A job's time as this node has measured it, and the estimates for its best machine alone.

    ``machines`` have computed the newest rounds. ``total_us`` includes ``start_up_us``, but not
    ``queued_us``. ``best`` is empty if no speed is known. It would need ``load_us`` to load the
    job, ``step_ns`` for a step, and ``evaluation_us`` for an evaluation.
    """

    job: JobIdField
    machines: tuple[Text, ...]
    is_solo: bool
    parallel_rounds: Counter
    total_us: Counter
    start_up_us: Counter
    queued_us: Counter
    best: Text
    load_us: Counter
    step_ns: Counter
    evaluation_us: Counter
    parts: TimeParts | None = None


class RunTimes(Record, frozen=True):
    """A run's time without ``queued_us``, and the estimate for the machine ``best`` alone."""

    total_us: Counter
    alone_us: Counter
    queued_us: Counter
    best: Text
    is_training_only: bool = False
    parts: TimeParts | None = None


class RunState(StrEnum):
    """The phases of a run, which lasts from ``greedw run`` until its script has ended."""

    STARTING = "starting"
    QUEUED = "queued"
    RUNNING = "running"
    FINISHING = "finishing"
    """The job has ended, and the script still evaluates or saves."""

    INTERRUPTED = "interrupted"
    """The script's process has died. The job may continue."""

    STOPPED = "stopped"
    FAILED = "failed"
    FINISHED = "finished"


_PER_RANK: Final = msgspec.Meta(max_length=MEMBERS_MAX)


RankCounts = Annotated[tuple[tuple[Name, Counter], ...], _PER_RANK]
"""Nodes by name, each with its number of ranks."""


class DeviceLoad(Record, frozen=True):
    """The measurements of one node's ranks. 0 means unknown.

    A step takes ``step_us``, of which the device computes for ``busy_us``, and sends ``sent_bytes``
    to other machines. One rank needs ``peak_bytes`` of the ``memory_bytes`` that ranks can use. A
    device that ``lacks_memory`` has several ranks, of which one has run out of memory.
    """

    step_us: Counter = 0
    busy_us: Counter = 0
    sent_bytes: Counter = 0
    peak_bytes: Counter = 0
    memory_bytes: Counter = 0
    lacks_memory: bool = False


class RankPace(Record, frozen=True):
    """A rank of the slowest device, and the other devices' mean idle share.

    The ``recommended`` placement leaves out ``faster_without``, and would change the throughput to
    ``speed_percent``. Release 0.4.0 recommended only leaving out nodes.
    """

    slowest_rank: Counter
    idle_percent: Counter
    communication_percent: Counter
    faster_without: Annotated[tuple[Name, ...], _PER_RANK]
    speed_percent: Counter
    recommended: RankCounts = ()


class RankStatus(Record, frozen=True):
    """The ranks of a run. ``machines`` has the node of each, once they have started."""

    state: RunState = RunState.STARTING
    waits_for: Text = ""
    machines: Annotated[tuple[Name, ...], _PER_RANK] = ()
    lost: Annotated[tuple[Counter, ...], _PER_RANK] = ()
    restarts: Counter = 0
    pace: RankPace | None = None
    loads: Annotated[tuple[DeviceLoad, ...], _PER_RANK] = ()
    """The load of each node, in the order of their first ranks; empty before any measurement."""

    @property
    def loads_by_name(self) -> dict[str, DeviceLoad]:
        """The load of each node."""
        return dict(zip(dict.fromkeys(self.machines), self.loads, strict=False))


class OwnSteps(Record, frozen=True):
    """The progress of a script that computes its steps itself."""

    done: Counter
    total: Counter


UNCOUNTED_STEPS: Final = OwnSteps(0, 0)
"""The progress of a script that greedw cannot distribute, and therefore does not observe."""


class RunSummary(Record, frozen=True):
    """A script's side of its run. Only ``origin`` changes it, and raises ``version`` each time.

    ``state`` is ``RUNNING`` whenever the script's process exists. ``job`` is the job that the
    script last followed; its results after the result number ``lost_after`` must be computed again.
    A run that ``is_closed`` cannot be continued, and needs no more files.
    """

    id: JobIdField
    origin: NodeIdField
    machine: Text
    command: Text
    started_s: Counter
    state: RunState
    job: JobIdField | None = None
    waits_for: Text = ""
    lost_after: Counter | None = None
    is_closed: bool = False
    version: Counter = 0
    times: RunTimes | None = None
    ranks: RankStatus | None = None
    own_steps: OwnSteps | None = None
    """None while the script follows a job."""

    own_job: Text | None = None
    """Unless this is None, a restart needs no job. The text is the pending job, if there is one."""

    exit_code: Counter | None = None
    """None unless the script has ended by itself."""

    submitter: Text = ""
    """The name of the machine whose whole run has started the script; empty for other scripts."""

    is_check: bool = False
    """Whether ``greedw check`` has started the script. Such a run is listed only while it runs."""


RunSummaries = Annotated[tuple[RunSummary, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)]


class JobEnd(Record, frozen=True):
    """The Unix time at which a node recorded a job's end. It orders the job among the runs."""

    job: JobIdField
    at_s: Counter


class JobHistory(Record, frozen=True):
    """The jobs that a node persists across incarnations, newest last."""

    jobs: Annotated[tuple[JobRecord, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)]
    data: Annotated[tuple[DataSummary, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)] = ()
    runs: RunSummaries = ()
    times: Annotated[tuple[JobTimes, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)] = ()
    ends: Annotated[tuple[JobEnd, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)] = ()


def unwitnessed_after(
    unwitnessed: tuple[Rounds, ...], before: JobState | None, job: JobState | None
) -> tuple[Rounds, ...]:
    """Return the unwitnessed rounds of ``job`` after this node skipped ahead in the log.

    ``before`` is the job state before the skip, possibly of the same job, and ``unwitnessed`` are
    its unwitnessed rounds. More than ``UNWITNESSED_RANGES_MAX`` ranges collapse into one.
    """
    if job is None:
        return ()
    first = job.spec.first_round
    if before is not None and before.spec.id == job.spec.id:
        first = before.next_round
    else:
        unwitnessed = ()
    if first >= job.next_round:
        return unwitnessed
    if unwitnessed and unwitnessed[-1].stop == first:
        return (*unwitnessed[:-1], Rounds(unwitnessed[-1].first, job.next_round))
    unwitnessed = (*unwitnessed, Rounds(first, job.next_round))
    return (
        unwitnessed
        if len(unwitnessed) <= UNWITNESSED_RANGES_MAX
        else (Rounds(unwitnessed[0].first, unwitnessed[-1].stop),)
    )
