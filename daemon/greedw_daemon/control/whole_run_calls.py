"""The control calls of whole runs (``greedw run --on``)."""

from enum import StrEnum
from typing import Final

import msgspec

from greedw_daemon.control.call import Call, EmptyReply
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.whole_runs.records import HostDevice, Submission
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice
from greedw_p2p.ids import Counter, JobId, JobIdField, NodeId

ANY_HOST: Final = "any"


class ListedHost(msgspec.Struct, frozen=True):
    """A node that may get a run. One that ``is_local`` is on this machine."""

    name: str
    device: HostDevice
    is_local: bool
    is_idle: bool


class HostsReply(msgspec.Struct, frozen=True):
    """This node's name, and the user's choice with its connected hosts."""

    machine: str
    choice: HostChoice
    hosts: tuple[ListedHost, ...]
    notes: tuple[str, ...] = ()


class ChooseHosts(Call[HostsReply], frozen=True):
    """Resolve ``--on`` and ``--without``, and fail if no host is left."""

    NAME = "choose_hosts"

    on: str = ANY_HOST
    without: tuple[str, ...] = ()


class TrainingHostsReply(msgspec.Struct, frozen=True):
    """The choice of a shared training's host, and the fields of ``Hosting`` for its machines."""

    first: HostsReply
    machines: tuple[str, ...]
    nodes: tuple[NodeId, ...]
    excluded: tuple[NodeId, ...]


class ChooseTrainingHosts(Call[TrainingHostsReply], frozen=True):
    """Resolve the machines of a shared training, and fail unless all can take part.

    ``ranked`` are the names to which ``--ranks`` gives ranks.
    """

    NAME = "choose_training_hosts"

    machines: tuple[str, ...]
    without: tuple[str, ...] = ()
    ranked: tuple[str, ...] = ()


class HostedScriptReply(msgspec.Struct, frozen=True):
    """A hosted script's own status if it has started before, and the nodes that it may use."""

    run: RunStatus | None
    nodes: tuple[NodeId, ...]


class GetHostedScript(Call[HostedScriptReply], frozen=True):
    """Describe the script of a shared training, which may use ``nodes`` and their further GPUs."""

    NAME = "hosted_script"

    run: JobIdField
    nodes: tuple[NodeId, ...]


class RunIdReply(msgspec.Struct, frozen=True):
    """A whole run, if there is one."""

    run: JobId | None


class SubmitWholeRun(Call[RunIdReply], frozen=True):
    """Store a run whose programs are uploaded. Its id begins with ``name``."""

    NAME = "submit_whole_run"

    name: str
    submission: Submission
    choice: HostChoice
    restarts: Counter = 0


class RunAction(StrEnum):
    """A user's requests for a whole run."""

    STOP = "stop"
    INTERRUPT = "interrupt"
    RESUME = "resume"
    RETRY = "retry"


class ChangeWholeRun(Call[EmptyReply], frozen=True):
    """Record a request, without waiting for its effect."""

    NAME = "change_whole_run"

    run: JobIdField
    action: RunAction


class StopWholeRuns(Call[EmptyReply], frozen=True):
    """Record the stops of several runs, so that none of them starts after another one's end."""

    NAME = "stop_whole_runs"

    runs: tuple[JobIdField, ...]


class ResumeWholeRuns(Call[EmptyReply], frozen=True):
    """Resume several runs, or none if one of them cannot be resumed."""

    NAME = "resume_whole_runs"

    runs: tuple[JobIdField, ...]


class WholeRunWait(msgspec.Struct, frozen=True):
    """A run's wait. ``disk_error`` is set if this machine cannot store its files."""

    waits_for: str
    disk_error: str
    is_host_absent: bool
    ahead: str = ""
    idle_gpu: str = ""
    """These two are as in ``WholeRunDetails``."""


class GetWholeRunWait(Call[WholeRunWait], frozen=True):
    """Return the wait of a run that was submitted on this node."""

    NAME = "whole_run_wait"

    run: JobIdField


class ClaimDevice(Call[RunIdReply], frozen=True):
    """Return the whole run for which a local script must wait before its start."""

    NAME = "claim_device"

    run: JobIdField
    is_awaited: bool = False
    """Whether a job or another script may wait for this one."""
