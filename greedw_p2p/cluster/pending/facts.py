"""A node's knowledge of the cluster, which accompanies each event of a pending job."""

from dataclasses import dataclass
from enum import Enum, auto

from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import JobId
from greedw_p2p.plan.view import View


class LogPlace(Enum):
    """A pending job's place in the log."""

    WAITING = auto()
    """Its reservation is missing, or behind other jobs."""

    HAS_TURN = auto()
    ACTIVE = auto()
    """The job itself is queued or running."""

    ENDED = auto()

    @property
    def is_in_log(self) -> bool:
        """Whether a node has submitted the job."""
        return self in {LogPlace.ACTIVE, LogPlace.ENDED}


@dataclass(frozen=True, slots=True)
class Facts:
    """The facts for one job at one time.

    Attributes:
        peers: the connected members.
        config: None, as is ``view``, until this node has joined the log.
        run_state: the state of the job's script, if this node knows it.
        can_submit: whether this node is a member that reaches a quorum.
        has_worker: whether the job has a worker here that the log has not claimed yet.
        is_resubmitted: whether this node has submitted an ordinary job with the same id.
        has_new_links: whether the first probes of a link are still in progress.
        allowed_percent: this machine's CPU limit.
        whole_run: the whole run that has this node's device.
    """

    now_us: int
    me: Member
    peers: tuple[Member, ...]
    config: Config | None
    view: View | None
    place: LogPlace
    run_state: RunState | None
    can_submit: bool = True
    has_worker: bool = False
    is_resubmitted: bool = False
    has_new_links: bool = False
    has_spare_core: bool = True
    allowed_percent: int = 100
    whole_run: JobId | None = None

    @property
    def members(self) -> tuple[Member, ...]:
        """The members of the config, in its order."""
        return () if self.config is None else self.config.members

    @property
    def keeps_worker(self) -> bool:
        """Whether the leader is about to ask for the job's worker."""
        return self.place is LogPlace.ACTIVE and self.has_worker
