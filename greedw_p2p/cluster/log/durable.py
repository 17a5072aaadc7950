"""Durable consensus state, synced to disk before the node votes.

A restarted node is a new incarnation and votes on no entry until it is readmitted, so only recovery
uses this state. After a quorum has lost its in-memory state, the nodes use it to find the newest
config and job queue, and to agree on a single successor lineage.
"""

from typing import Annotated

import msgspec

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.job_queue import JobQueue
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import Ballot, EntryIndex, EntryIndexField, LineageId, LineageIdField
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import Record

ANCESTORS_MAX = 256
"""Maximum number of earlier lineages that a node stores. A peer that returns from an even older
lineage is treated as unrelated."""


class AcceptedConfig(Record, frozen=True):
    """A membership change that this node accepted but does not know to be chosen."""

    index: EntryIndexField
    ballot: Ballot
    config: Config


class Succession(Record, frozen=True):
    """The unique successor of lineage ``old``.

    ``genesis`` holds the successor's first entry, the view after that entry, and the job state from
    ``old`` that the successor resumes from, with the audit trail. The entry names the new lineage
    and its members, with the holder of the state first. ``forced`` means that an operator overrode
    the quorum requirement.
    """

    old: LineageIdField
    genesis: Checkpoint
    forced: bool

    @property
    def new(self) -> LineageId:
        """The id of the new lineage."""
        return self.genesis.lineage

    @property
    def config(self) -> Config:
        """The members of the new lineage."""
        return self.genesis.entry.config


class AcceptedSuccession(Record, frozen=True):
    """A successor that this node accepted, and the recovery ballot that proposed it."""

    ballot: Ballot
    value: Succession


class Ancestor(Record, frozen=True):
    """A replaced lineage; ``forced`` if an operator forced the recovery."""

    lineage: LineageIdField
    forced: bool


Ancestors = Annotated[tuple[Ancestor, ...], msgspec.Meta(max_length=ANCESTORS_MAX)]


ExcludedMemberList = Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class DurableState(Record, frozen=True):
    """A node's complete on-disk consensus state, always replaced as a whole.

    ``config`` is the newest config known to be committed, as of entry ``index``; None for a node
    that has not joined yet. ``accepted`` is a newer, accepted config change. ``promised`` and
    ``succession`` are this node's votes on the successor of ``lineage``. ``ancestors`` are the
    lineages that ``lineage`` replaced, newest last. ``excluded`` are the members that a forced
    recovery excluded; they may still be running in a separate lineage. ``queue`` is the job queue
    as of entry ``index``.
    """

    lineage: LineageIdField
    index: EntryIndexField
    config: Config | None
    accepted: AcceptedConfig | None = None
    promised: Ballot | None = None
    succession: AcceptedSuccession | None = None
    ancestors: Ancestors = ()
    excluded: ExcludedMemberList = ()
    queue: JobQueue = ()

    def with_committed(self, index: EntryIndex, config: Config, queue: JobQueue) -> "DurableState":
        """Return the record after learning the config and the queue of committed entry ``index``.

        Newer information is never discarded, because a restarted node may for a while follow the
        log at entries older than its previous incarnation's votes.
        """
        if self.config is not None and index < self.index:
            return self
        accepted = self.accepted
        if accepted is not None and accepted.index <= index:
            accepted = None
        return msgspec.structs.replace(
            self, index=index, config=config, accepted=accepted, queue=queue
        )

    def with_vote(
        self, index: EntryIndex, config: Config, accepted: AcceptedConfig | None
    ) -> "DurableState":
        """Return the record to persist before voting on the entry after ``index``.

        ``accepted`` is that entry's config change, or None if it has none. It replaces any change
        accepted for the same entry at a lower ballot.
        """
        record = self.with_committed(index, config, self.queue)
        kept = record.accepted
        if accepted is None and kept is not None and kept.index > index + 1:
            accepted = kept
        return msgspec.structs.replace(record, accepted=accepted)

    def with_lineage(
        self,
        lineage: LineageId,
        index: EntryIndex,
        config: Config,
        ancestors: tuple[Ancestor, ...],
        queue: JobQueue,
    ) -> "DurableState":
        """Return the record after switching to a later lineage, which voids all votes."""
        known = {member.node: member for member in self.excluded}
        if ancestors and ancestors[-1].forced and self.config is not None:
            known |= {member.node: member for member in self.config.members}
        excluded = tuple(known[node] for node in sorted(known) if config.find(node) is None)
        return DurableState(
            lineage,
            index,
            config,
            ancestors=ancestors[-ANCESTORS_MAX:],
            excluded=excluded[-MEMBERS_MAX:],
            queue=queue,
        )

    def was_forced_since(self, lineage: LineageId) -> bool:
        """Return whether a forced recovery lies between an older lineage and this one."""
        older = [ancestor.lineage for ancestor in self.ancestors]
        return lineage in older and any(
            ancestor.forced for ancestor in self.ancestors[older.index(lineage) :]
        )
