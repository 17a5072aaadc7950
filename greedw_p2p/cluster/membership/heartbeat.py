"""The heartbeat message, which carries a node's status, and its send schedule.

In a small cluster, every peer receives a heartbeat each tick. In a larger one, each peer receives
one every few ticks, so that a node's heartbeat rate does not grow with the cluster. There are two
exceptions:

1. All peers receive the heartbeat if the sender's ``capable``, ``reaches_quorum`` or ``leaving``
   flag changed, while the sender is joining, and while it requests or announces a *hold* (a pause
   of the rounds for a state transfer) or has just ended one. They also receive it when a wait for
   disk space starts or ends.
2. The leader receives one every tick, because it plans the next round from the heartbeats.
"""

from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import (
    Counter,
    EntryIdField,
    EntryIndexField,
    JobIdField,
    MemberId,
    NodeId,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.limits import HEARTBEATS_PER_TICK, MEMBERS_MAX, QUEUE_LENGTH_MAX
from greedw_p2p.plan.view import Percent, RoundReport
from greedw_p2p.record import Record

DEVICE_CHARS_MAX: Final = 100
"""Maximum length of a device's description; longer ones are truncated."""


class LiveProgress(Record, frozen=True):
    """The rounds of a job that a solo trainer has completed, and the last one's finite loss."""

    job: JobIdField
    rounds_done: Counter
    loss: float | None


class StorageReport(Record, frozen=True):
    """A node's disk space for a job. The fields are those of the event ``StorageReported``."""

    job: JobIdField
    rounds_max: Counter | None
    missing_bytes: Counter = 0


class Timing(Record, frozen=True):
    """A node's speed after entry ``index``, or at the job's loading if that is None."""

    job: JobIdField
    index: EntryIndexField | None
    report: RoundReport

    @property
    def is_usable(self) -> bool:
        """Whether a speed follows from the report."""
        return self.report.units > 0 and self.report.compute_us > 0


class Heartbeat(Record, frozen=True):
    """A node's status, sent to all known nodes each tick, or every few ticks in a large cluster.

    - ``committed``, ``entry_id``: the index and digest of the newest committed entry.
    - ``state``: the digest of the job state after that entry; empty until it is computed.
    - ``capable``: whether the sender can take part in the next round of the running job: it has a
      worker, and has that state or is about to.
    - ``unreachable``: the nodes that the sender receives no heartbeats from.
    - ``newcomers``: the nodes that have asked the sender for admission.
    - ``reaches_quorum``: whether the sender reaches a quorum of its config in both directions.
    - ``requests_admission``, ``leaving``: whether the sender requests admission or removal.
    - ``progress``: increases while the sender's worker computes or its transfers advance, which
      distinguishes a slow node from a stalled one.
    - ``reserved``: unused; always 0.
    - ``sent_us``: the sender's clock.
    - ``echo_us``: the newest ``sent_us`` that the sender got from the receiver.
    - ``echo_delay_us``: the time since the sender got that heartbeat.
    - ``timing``: the sender's newest timing of the running job outside the rounds, if any.
    - ``allowed_percent``: the percentage of the sender's speed that its host allows it to use.
    - ``rounding_signature``: the signature of the optimizer's rounding on the sender, for the
      running job.
    - ``requests_hold``: whether the leader should start no attempt until the sender has caught up.
    - ``held_for``: a node that the sender, as the leader, is waiting for with no attempt running.

    ``timing`` and ``allowed_percent`` replace the round reports of a member without a share.
    """

    committed: EntryIndexField
    entry_id: EntryIdField
    state: StateDigestField
    capable: bool
    unreachable: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    newcomers: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    reaches_quorum: bool
    requests_admission: bool
    leaving: bool
    progress: Counter
    reserved: Counter
    sent_us: Counter
    echo_us: Counter
    echo_delay_us: Counter
    timing: Timing | None = None
    allowed_percent: Percent = 100
    rounding_signature: Counter = 0
    requests_hold: bool = False
    held_for: NodeIdField | None = None
    device: Annotated[str, msgspec.Meta(max_length=DEVICE_CHARS_MAX)] = ""
    """The sender's device for the newest job; empty unless it is a PyTorch job. Diagnostic only."""

    live: LiveProgress | None = None
    """The sender's progress as the solo trainer, ahead of the log. Diagnostic only."""

    stored_jobs: Annotated[tuple[JobIdField, ...], msgspec.Meta(max_length=QUEUE_LENGTH_MAX)] = ()
    """The queued jobs whose program, data and initial state are on the sender's disk."""

    storage: StorageReport | None = None
    """The sender's disk space for the newest script's job."""

    disk_shortage: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The members for whose disk space the sender, as the leader, is waiting."""

    checks_links: bool = False
    """Whether the sender requests a pause for a link check (``node.peers.link_checks``)."""

    is_quiet: bool = False
    """Whether the sender knows of such a request, and its links are idle."""


def spacing_ticks(peers: int) -> int:
    """Return the number of ticks between two heartbeats to the same peer."""
    return max(1, -(-peers // HEARTBEATS_PER_TICK))


class HeartbeatSchedule:
    """Selects the peers that receive a node's heartbeat in each tick."""

    def __init__(self, me: NodeId) -> None:
        self._ticks = _tick_offset(me)
        self._condition: tuple[bool, ...] = ()

    def recipients(
        self, heartbeat: Heartbeat, peers: tuple[MemberId, ...], leader: NodeId | None
    ) -> tuple[MemberId, ...]:
        """Return the connected peers that receive this tick's heartbeat, in the given order."""
        self._ticks += 1
        spacing = spacing_ticks(len(peers))
        has_hold = heartbeat.requests_hold or heartbeat.held_for is not None
        flags = heartbeat.capable, heartbeat.reaches_quorum, heartbeat.leaving
        condition = (*flags, has_hold, bool(heartbeat.disk_shortage))
        has_changed, self._condition = condition != self._condition, condition
        if spacing == 1 or has_changed or heartbeat.requests_admission or has_hold:
            return peers
        return tuple(
            peer
            for peer in peers
            if peer.node == leader or (self._ticks + _tick_offset(peer.node)) % spacing == 0
        )


def _tick_offset(node: NodeId) -> int:
    """Return a node's tick offset; it staggers heartbeats and is the same on every node."""
    return int(node[-4:], 16)
