"""The oracle's history of each lineage, and the states after its chosen entries.

Nothing in this history comes from a node's internal state. Votes are counted from the messages that
cast them, states are derived from the chosen entries, and gradients are recomputed from the
samples.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import (
    NO_STATE,
    Ballot,
    EntryId,
    EntryIndex,
    Incarnation,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
    short,
)
from greedw_p2p.testing.arithmetic import digest_of, gradient, next_state, with_rounding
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
class LineageHistory:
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

    def record_genesis(self, entry: Entry, entry_id: EntryId, state: StateDigest) -> None:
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

    def can_be_chosen_or_recovered(
        self, known: EntryIndex, incarnations: Mapping[NodeId, Incarnation]
    ) -> bool:
        """Return whether running nodes can choose or recover the entries after ``known``."""
        return all(
            config is not None and has_quorum_of_running_nodes(config, incarnations)
            for config in self._configs_from(known)
        )

    def can_be_voted_on(self, known: EntryIndex, members: Iterable[MemberId]) -> bool:
        """Return whether ``members`` are a quorum for each entry after ``known``.

        Without such a quorum they might still recover, but only after every node has responded.
        """
        voters = list(members)
        return all(
            config is not None and config.is_quorum(voters) for config in self._configs_from(known)
        )

    def _configs_from(self, known: EntryIndex) -> list[Config | None]:
        return [self.config_after(index) for index in range(known, self.newest)]

    def vote_of(self, member: MemberId, index: EntryIndex) -> Vote:
        """Return a member's observed acceptor state for an entry, creating it if needed."""
        vote = self.votes.get(member)
        if vote is None or vote.index != index:
            vote = self.votes[member] = Vote(index)
        return vote


Require = Callable[[bool, str], None]
"""Function that raises a violation with the given message unless the condition holds."""


def running_job(entry: Entry) -> JobState | None:
    """Return the job that is running after an entry, if any."""
    job = entry.job
    return job if job is not None and job.phase is JobPhase.RUNNING else None


def has_quorum_of_running_nodes(config: Config, incarnations: Mapping[NodeId, Incarnation]) -> bool:
    """Return whether the running nodes can act as a quorum of a config, or recover it.

    A later incarnation proves a member dead, and a running member can start a new incarnation if
    recovery requires it.
    """
    return config.is_quorum([m for m in config.ids if incarnations.get(m.node, 0) >= m.incarnation])


def state_after(require: Require, before: Entry, state: StateDigest, entry: Entry) -> StateDigest:
    """Return the state after a chosen entry; check that a round summed exactly its samples.

    ``state`` is the state after the entry ``before``.
    """
    label = f"entry {entry.index} of {short(entry.lineage)}"
    previous_job, job = running_job(before), entry.job
    if previous_job is None:
        started = running_job(entry)
        return state if started is None else started.initial_state
    # A proposer without the state omits its digest, and can only change the members and the job.
    omits_state = entry.state == NO_STATE and entry.kind is EntryKind.CONFIG
    require(
        with_rounding(entry.state) == state or omits_state,
        f"{label} starts from a state that was never committed",
    )
    if not entry.kind.trains:
        return state
    assert job is not None, "check_entry verified that the entry has a job"
    if entry.kind is EntryKind.SEGMENT:
        return _state_after_segment(require, before, state, entry)
    number = previous_job.next_round
    require(job.next_round == number + 1, f"{label} does not advance the job past round {number}")
    start, stop = job.spec.batch_range(number)
    check_contributions(require, entry, stop - start, before.config)
    misaligned = [
        part.start
        for part in entry.contributions
        if part.units and part.start % job.spec.unit_samples
    ]
    require(not misaligned, f"{label} splits micro-batches at samples {misaligned}")
    values = gradient(state, job.spec.epoch_of(number), start, stop - start)
    require(
        entry.result == digest_of(values), f"{label} has a wrong gradient sum for round {number}"
    )
    return next_state(state, values)


def _state_after_segment(
    require: Require, before: Entry, state: StateDigest, entry: Entry
) -> StateDigest:
    """Return the state after a solo segment, recomputed round by round."""
    label, previous_job, job = (
        f"entry {entry.index} of {short(entry.lineage)}",
        before.job,
        entry.job,
    )
    assert previous_job is not None, "a job is running"
    assert job is not None, "check_entry verified that the entry has a job"
    spec, first, stop = job.spec, previous_job.next_round, job.next_round
    require(stop > first, f"{label} is a solo segment without rounds")
    scheduled = [done for done in range(first + 1, stop + 1) if spec.is_evaluated_after(done)]
    reported = [evaluation.rounds_done for evaluation in entry.evaluations]
    require(reported == scheduled, f"{label} skips an evaluation")
    require(not scheduled or job.evaluated == scheduled[-1], f"{label} has an outdated accuracy")
    check_contributions(require, entry, spec.samples_between(first, stop), before.config)
    for number in range(first, stop):
        start, end = spec.batch_range(number)
        state = next_state(state, gradient(state, spec.epoch_of(number), start, end - start))
    require(
        with_rounding(StateDigest(entry.result)) == state,
        f"{label} has a wrong state after its solo segment",
    )
    return state


def check_contributions(require: Require, entry: Entry, units: int, config: Config) -> None:
    """Check that each work unit of a round was computed exactly once, by a member."""
    label = f"entry {entry.index} of {short(entry.lineage)}"
    covered = 0
    for part in sorted(entry.contributions, key=lambda part: (part.start, part.units)):
        require(
            part.member in config,
            f"{label} counts the work of {part.member}, which is not a member",
        )
        if part.units:
            require(part.start == covered, f"{label} counts unit {covered} twice or not at all")
            covered += part.units
    outcome = entry.outcome
    counted = None if outcome is None else outcome.samples
    require(covered == units == counted, f"{label} counts {covered} of {units} units")
