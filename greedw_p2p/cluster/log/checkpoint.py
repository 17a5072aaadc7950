"""Checkpoint metadata: a committed entry and everything needed to resume after it.

``state`` is only the digest of the job state. The bytes are transferred or stored separately.
"""

from greedw_p2p.cluster.log.audit import AuditTrail
from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.ids import EntryIndex, LineageId, StateDigestField
from greedw_p2p.plan.view import View
from greedw_p2p.record import Record


class Checkpoint(Record, frozen=True):
    """A snapshot of the log at a committed entry.

    ``view`` is the view for the next entry. ``state`` is empty if no job has state.
    """

    entry: Entry
    view: View
    state: StateDigestField
    trail: AuditTrail | None

    @property
    def index(self) -> EntryIndex:
        """The index of the last entry that the checkpoint includes."""
        return self.entry.index

    @property
    def lineage(self) -> LineageId:
        """The lineage that the checkpoint belongs to."""
        return self.entry.lineage


def snapshot_error(checkpoint: Checkpoint, ledger: Ledger) -> str:
    """Return why a peer's snapshot is unusable for this ledger; empty if it is usable."""
    entry = checkpoint.entry
    if entry.lineage != ledger.entry.lineage:
        return "its snapshot belongs to a different lineage"
    if checkpoint.index < ledger.index:
        return (
            f"its snapshot is at entry {checkpoint.index}, behind this node's entry {ledger.index}"
        )
    if checkpoint.index == ledger.index and entry.id() != ledger.entry_id:
        return f"its snapshot has a different entry at index {checkpoint.index}"
    follows = checkpoint.view.is_after(entry.index, entry.config.nodes)
    if not checkpoint.state or entry.job is None or not follows:
        return "its snapshot does not belong to a running job"
    return ""
