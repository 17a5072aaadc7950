"""The oracle's history of each lineage, and its checks of chosen entries.

Nothing in this history comes from a node's internal state. Votes are counted from the messages that
cast them, states are derived from the chosen entries, and gradients are recomputed from the
samples.
"""

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import (
    NO_STATE,
    Ballot,
    EntryId,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
    short,
)
from greedw_p2p.jobs.spec import PASSED_OVER_MAX, JobPhase, JobState
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.testing.numbers import digest_of, gradient, next_state, state_values
from greedw_p2p.wire.messages import Start

_FIRST: Final = EntryIndex(0)


class ViolationError(AssertionError):
    """An invariant was violated. The message ends with the command that replays the run."""


@dataclass(slots=True)
class Vote:
    """One incarnation's acceptor state for one entry, as observed in its messages."""

    index: EntryIndex
    promised: Ballot | None = None
    ballot: Ballot | None = None
    entry_id: EntryId | None = None


@dataclass(slots=True)
class Chain:
    """History of one lineage: chosen entries, the state after each, and observed votes."""

    lineage: LineageId
    chosen: dict[EntryIndex, EntryId] = field(default_factory=dict[EntryIndex, EntryId])
    entries: dict[EntryId, Entry] = field(default_factory=dict[EntryId, Entry])
    states: dict[EntryId, StateDigest] = field(default_factory=dict[EntryId, StateDigest])
    """The latest job's state after each chosen entry, kept even after that job has ended."""

    newest: EntryIndex = _FIRST
    values: dict[tuple[EntryIndex, Ballot], EntryId] = field(
        default_factory=dict[tuple[EntryIndex, Ballot], EntryId]
    )
    promises: dict[tuple[EntryIndex, Ballot], set[MemberId]] = field(
        default_factory=dict[tuple[EntryIndex, Ballot], "set[MemberId]"]
    )
    acks: dict[tuple[EntryIndex, Ballot], set[MemberId]] = field(
        default_factory=dict[tuple[EntryIndex, Ballot], "set[MemberId]"]
    )
    starts: dict[tuple[EntryIndex, Ballot], Start] = field(
        default_factory=dict[tuple[EntryIndex, Ballot], Start]
    )
    votes: dict[MemberId, Vote] = field(default_factory=dict[MemberId, Vote])

    def begin(self, entry: Entry, entry_id: EntryId, state: StateDigest) -> None:
        """Record the lineage's genesis entry, which is chosen without a vote."""
        self.chosen[entry.index] = entry_id
        self.entries[entry_id] = entry
        self.states[entry_id] = state
        self.newest = entry.index

    def entry_at(self, index: int) -> Entry | None:
        """Return the chosen entry at an index, or None if none is chosen yet."""
        entry_id = self.chosen.get(EntryIndex(index))
        return None if entry_id is None else self.entries[entry_id]

    def config_after(self, index: int) -> Config | None:
        """Return the config after the chosen entry at an index, if there is one."""
        entry = self.entry_at(index)
        return None if entry is None else entry.config

    def can_be_decided(self, known: EntryIndex, lives: Mapping[NodeId, Incarnation]) -> bool:
        """Return whether running nodes can decide or recover the entries after ``known``."""
        return all(
            config is not None and is_quorum_here(config, lives)
            for config in self._configs_from(known)
        )

    def can_be_voted_on(self, known: EntryIndex, members: Iterable[MemberId]) -> bool:
        """Return whether ``members`` can decide the entries after ``known`` by voting.

        Without such a quorum they might still recover, but only after every node has responded.
        """
        here = list(members)
        return all(
            config is not None and config.is_quorum(here) for config in self._configs_from(known)
        )

    def _configs_from(self, known: EntryIndex) -> list[Config | None]:
        return [self.config_after(index) for index in range(known, self.newest)]

    def vote_of(self, member: MemberId, index: EntryIndex) -> Vote:
        """Return a member's observed acceptor state for an entry, creating it if needed."""
        vote = self.votes.get(member)
        if vote is None or vote.index != index:
            vote = self.votes[member] = Vote(index)
        return vote


Demand = Callable[[bool, str], None]
"""Function that raises a violation with the given message unless the condition holds."""


def running(entry: Entry) -> JobState | None:
    """Return the job that is running after an entry, if any."""
    job = entry.job
    return job if job is not None and job.phase is JobPhase.RUNNING else None


def is_quorum_here(config: Config, lives: Mapping[NodeId, Incarnation]) -> bool:
    """Return whether the running nodes can act as a quorum of a config, or recover it.

    A later incarnation proves a member dead, and a running member can start a new incarnation if
    recovery requires it.
    """
    return config.is_quorum([m for m in config.ids if lives.get(m.node, 0) >= m.incarnation])


def check_entry(demand: Demand, before: Entry, before_id: EntryId, entry: Entry) -> None:
    """Check that an entry is a valid successor of the previous one."""
    at = f"entry {entry.index} of {short(entry.lineage)}"
    demand(entry.previous == before_id, f"{at} breaks the hash chain")
    demand(bool(entry.config.members), f"{at} has an empty config")
    demand(entry.config.find(entry.leader) is not None, f"{at} names a leader that is not a member")
    kept = [m.id for m in entry.config.members if m.id in before.config]
    in_order = [m for m in before.config.ids if m in kept]
    demand(
        list(entry.config.ids[: len(kept)]) == in_order,
        f"{at} does not keep the members in admission order",
    )
    _check_job(demand, before, entry, at)
    if entry.kind is not EntryKind.CONFIG:
        demand(running(before) is not None, f"{at} is a round without a running job")
        job, earlier = entry.job, before.job
        demand(
            job is not None and earlier is not None and job.spec == earlier.spec,
            f"{at} is a round of another job",
        )


def check_passing(
    demand: Demand, before: Entry, entry: Entry, faulty: AbstractSet[tuple[JobId, int]]
) -> None:
    """Check that only ``faulty`` rounds are skipped, and that the skip limit holds."""
    earlier, job = running(before), entry.job
    if earlier is None or job is None or job.passed_over <= earlier.passed_over:
        return
    at = f"entry {entry.index} of {short(entry.lineage)}"
    number = earlier.next_round
    demand(
        (job.spec.id, number) in faulty,
        f"{at} skips round {number}, whose gradients were finite",
    )
    demand(
        job.passed_over < PASSED_OVER_MAX or job.phase is not JobPhase.RUNNING,
        f"{at} continues the job after {job.passed_over} consecutive skipped rounds",
    )


def _check_job(demand: Demand, before: Entry, entry: Entry, at: str) -> None:
    """Check that only rounds advance a job, and that it starts and ends only once."""
    earlier, job = running(before), entry.job
    if earlier is not None:
        demand(job is not None and job.spec == earlier.spec, f"{at} drops the running job")
        if job is not None and not entry.kind.trains:
            passed = job.passed_over - earlier.passed_over if entry.kind is EntryKind.CONFIG else 0
            went_on = job.next_round - earlier.next_round
            demand(went_on == passed in (0, 1), f"{at} skips samples without a round")
    elif job != before.job:
        begins = job is not None and job.next_round == job.spec.first_round
        demand(
            begins and running(entry) is not None, f"{at} does not start its job at the first round"
        )


def state_after(demand: Demand, before: Entry, state: StateDigest, entry: Entry) -> StateDigest:
    """Return the state after a chosen entry; check that a round summed exactly its samples.

    ``state`` is the state after the entry ``before``.
    """
    at = f"entry {entry.index} of {short(entry.lineage)}"
    earlier, job = running(before), entry.job
    if earlier is None:
        started = running(entry)
        return state if started is None else started.initial_state
    # A proposer without the state omits its digest, and can only change the members and the job.
    unnamed = entry.state == NO_STATE and entry.kind is EntryKind.CONFIG
    demand(entry.state == state or unnamed, f"{at} starts from a state that was never committed")
    if not entry.kind.trains:
        return state
    assert job is not None, "check_entry verified that the entry has a job"
    if entry.kind is EntryKind.STRETCH:
        return _state_after_stretch(demand, before, state, entry)
    number = earlier.next_round
    demand(job.next_round == number + 1, f"{at} does not advance the job past round {number}")
    start, stop = job.spec.batch_range(number)
    check_contributions(demand, entry, stop - start, before.config)
    torn = [
        part.start for part in entry.contributions if part.units and part.start % job.spec.grain
    ]
    demand(not torn, f"{at} splits micro-batches at samples {torn}")
    values = gradient(state, job.spec.epoch_of(number), start, stop - start)
    demand(entry.result == digest_of(values), f"{at} has a wrong gradient sum for round {number}")
    return next_state(state, values)


def _state_after_stretch(
    demand: Demand, before: Entry, state: StateDigest, entry: Entry
) -> StateDigest:
    """Return the state after a solo segment, recomputed round by round."""
    at, earlier, job = f"entry {entry.index} of {short(entry.lineage)}", before.job, entry.job
    assert earlier is not None, "a job is running"
    assert job is not None, "check_entry verified that the entry has a job"
    spec, first, stop = job.spec, earlier.next_round, job.next_round
    demand(stop > first, f"{at} is a solo segment without rounds")
    due = [done for done in range(first + 1, stop + 1) if spec.is_evaluated_after(done)]
    told = [found.rounds_done for found in entry.evaluations]
    demand(told == due, f"{at} skips an evaluation")
    demand(not due or job.evaluated == due[-1], f"{at} has an outdated accuracy")
    check_contributions(demand, entry, spec.samples_between(first, stop), before.config)
    for number in range(first, stop):
        start, end = spec.batch_range(number)
        state = next_state(state, gradient(state, spec.epoch_of(number), start, end - start))
    demand(
        entry.result == digest_of(state_values(state)),
        f"{at} has a wrong state after its solo segment",
    )
    return state


def check_contributions(demand: Demand, entry: Entry, units: int, config: Config) -> None:
    """Check that each work unit of a round was computed exactly once, by a member."""
    at = f"entry {entry.index} of {short(entry.lineage)}"
    covered = 0
    for part in sorted(entry.contributions, key=lambda part: (part.start, part.units)):
        demand(
            part.member in config, f"{at} counts the work of {part.member}, which is not a member"
        )
        if part.units:
            demand(part.start == covered, f"{at} counts unit {covered} twice or not at all")
            covered += part.units
    outcome = entry.outcome
    counted = None if outcome is None else outcome.samples
    demand(covered == units == counted, f"{at} counts {covered} of {units} units")
