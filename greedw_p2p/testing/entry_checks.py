"""The oracle's checks of a chosen entry against its predecessor."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import (
    EntryId,
    JobId,
    NodeId,
    short,
)
from greedw_p2p.testing.oracle_history import Require, running_job


def check_entry(
    require: Require,
    before: Entry,
    before_id: EntryId,
    entry: Entry,
    busy: Mapping[JobId, set[NodeId]],
) -> None:
    """Check that an entry is a valid successor. ``busy`` is as in ``QueueOracle``."""
    label = f"entry {entry.index} of {short(entry.lineage)}"
    require(entry.previous == before_id, f"{label} breaks the hash chain")
    require(bool(entry.config.members), f"{label} has an empty config")
    require(
        entry.config.find(entry.leader) is not None, f"{label} names a leader that is not a member"
    )
    kept = [m.id for m in entry.config.members if m.id in before.config]
    in_order = [m for m in before.config.ids if m in kept]
    first = entry.config.machines[0].id
    # Only the tie-breaker may move, and only to the front. A secondary node may precede it.
    if first == entry.config.ids[0] and entry.config.is_tie_breaker_chosen:
        in_order.sort(key=lambda member: member != first)
    require(
        list(entry.config.ids[: len(kept)]) == in_order,
        f"{label} does not keep the members in admission order",
    )
    _check_suspensions(require, before, entry, label, busy)
    _check_job(require, before, entry, label)
    if entry.kind is not EntryKind.CONFIG:
        require(running_job(before) is not None, f"{label} is a round without a running job")
        job, previous_job = entry.job, before.job
        require(
            job is not None and previous_job is not None and job.spec == previous_job.spec,
            f"{label} is a round of another job",
        )


def _check_suspensions(
    require: Require, before: Entry, entry: Entry, label: str, busy: Mapping[JobId, set[NodeId]]
) -> None:
    """Check that only absent members lose their votes, and no more than the job needs."""
    job, config = running_job(entry), entry.config
    if set(config.suspended) <= set(before.config.suspended):
        return
    left_out = set(() if job is None else job.excluded_nodes)
    absent = left_out.union(() if job is None else busy.get(job.spec.id, ()))
    require(absent.issuperset(config.suspended), f"{label} suspends a member of the job")
    # Some of the busy members may be free again.
    least, most = (
        sum(-1 if voter.node in nodes else 1 for voter in config.voters)
        for nodes in (absent, left_out)
    )
    require(least <= 1 <= most, f"{label} gives the job's members a majority of {most}, not of 1")


def check_pause(
    require: Require, before: Entry, entry: Entry, faulty: AbstractSet[tuple[JobId, int]]
) -> None:
    """Check that a job pauses only before one of the ``faulty`` rounds."""
    job = entry.job
    if running_job(before) is None or job is None or job.phase is not JobPhase.PAUSED:
        return
    require(
        (job.spec.id, job.next_round) in faulty,
        f"entry {entry.index} of {short(entry.lineage)} pauses the job before round "
        f"{job.next_round}, whose gradients were finite",
    )


def _check_job(require: Require, before: Entry, entry: Entry, label: str) -> None:
    """Check that only rounds advance a job, and that it starts and ends only once."""
    previous_job, job = running_job(before), entry.job
    if previous_job is not None:
        require(job is not None and job.spec == previous_job.spec, f"{label} drops the running job")
        if job is not None and not entry.kind.trains:
            is_same = job.next_round == previous_job.next_round
            require(is_same, f"{label} skips samples without a round")
    elif job != before.job:
        starts = job is not None and job.next_round == job.spec.first_round
        require(
            starts and running_job(entry) is not None,
            f"{label} does not start its job at the first round",
        )
