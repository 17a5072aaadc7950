"""The daemon's status: that of its node, with the values that only the daemon knows."""

import msgspec

from greedw_daemon.history.totals import RoundTotals
from greedw_daemon.runs.status import GpuStatus, RunStatus
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.plan.costs.snapshots import transfer_allowance_us


class DaemonStatus(NodeStatus, frozen=True, kw_only=True):
    """The reply to the ``status`` call.

    Every new field needs a default, because commands also read the status of older daemons.
    """

    phase: str = "idle"
    """The phase of the current all-reduce."""

    totals: RoundTotals = msgspec.field(default_factory=RoundTotals)
    state_bytes: int = 0
    runs: tuple[RunStatus, ...] = ()
    pid: int = 0
    version: str = ""
    build: str = ""
    """The digest of the running code; empty if the daemon is too old to report it."""

    listening: str = ""
    insecure: bool = False
    is_loopback_only: bool = msgspec.field(default=False, name="cut_off")
    """Whether this node advertises a loopback address to members on other machines."""

    has_cluster: bool = msgspec.field(default=True, name="prepared")
    secondaries: tuple[str, ...] = ()
    """The names of the nodes that this daemon runs for the machine's further GPUs."""

    gpus: tuple[GpuStatus, ...] = ()

    @property
    def transfer_allowance_s(self) -> float:
        """The time to add to a timeout for the state of the newest job."""
        return transfer_allowance_us(self.state_bytes) / 1e6
