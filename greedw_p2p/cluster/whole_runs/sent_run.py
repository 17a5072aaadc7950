"""The origin's durable record of one whole run, and the changes that its user makes."""

from enum import IntEnum
from typing import Self

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs.records import AttemptOutcome, Ending, Goal, RunOrder
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.record import Record


class SentPhase(IntEnum):
    """The states of a run's current attempt, in order."""

    UNPLACED = 0
    OFFERED = 1
    QUEUED = 2
    RUNNING = 3
    FETCHING = 4
    DELIVERING = 5
    ENDED = 6


class HostChoice(Record, frozen=True):
    """The hosts that the user allows. ``named`` is None for ``--on any``."""

    named: NodeId | None = None
    without: tuple[NodeId, ...] = ()
    needs_gpu: bool = False


class HostTrial(Record, frozen=True):
    """An ended attempt as evidence on its host. ``ended_s`` is the origin's Unix time."""

    host: NodeId
    ended_s: int
    is_quick_failure: bool
    was_occupied: bool = False


class PlacementText(Record, frozen=True):
    """The origin's texts on an attempt's host: its device, the skipped hosts, and a warning."""

    device: str = ""
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class SentRun(Record, frozen=True):
    """A run with its current attempt.

    Attributes:
        position: the run's place in the order of submission.
        host: the node that has been offered the attempt.
        home: the node with the directory of an earlier attempt, in which the run continues.
        refusals: the hosts that cannot run it, with their reasons.
        left_host: the host from which the run has moved, and which may take it back.
        script: equal for the runs with one project, script and source; empty if it is unknown.
        trials: the newest attempts that have shown whether their host can run the script.
        host_warnings: the host's warnings on the attempt, which it also writes to the output.
        started_s: the host's Unix time of the attempt's start, or 0. Likewise ``ended_s``.
        cpu_hosts: the hosts whose GPU the run cannot use, with their reasons.
        earlier: the project's runs whose results had not arrived at the submission, in order.
        has_left_results: whether the ended attempt has results that only its host has.
    """

    order: RunOrder
    position: int
    choice: HostChoice
    restarts_left: int = 0
    phase: SentPhase = SentPhase.UNPLACED
    host: NodeId | None = None
    host_name: str = ""
    home: NodeId | None = None
    outcome: AttemptOutcome | None = None
    refusals: tuple[tuple[NodeId, str], ...] = ()
    left_host: NodeId | None = None
    script: bytes = b""
    trials: tuple[HostTrial, ...] = ()
    placement: PlacementText = PlacementText()
    host_warnings: tuple[str, ...] = ()
    started_s: int = 0
    ended_s: int = 0
    cpu_hosts: tuple[tuple[NodeId, str], ...] = ()
    earlier: tuple[JobId, ...] = ()
    has_left_results: bool = False

    @property
    def id(self) -> JobId:
        """The run's id."""
        return self.order.attempt.run

    @property
    def warnings(self) -> tuple[str, ...]:
        """All warnings on the current attempt."""
        return *self.placement.warnings, *self.host_warnings

    @property
    def is_on_host(self) -> bool:
        """Whether the run depends on its host."""
        return SentPhase.OFFERED <= self.phase <= SentPhase.FETCHING

    @property
    def is_canceled(self) -> bool:
        """Whether the user has stopped or interrupted the attempt."""
        return self.order.goal is Goal.STOP or self.order.interrupts > 0

    @property
    def is_finished(self) -> bool:
        """Whether the run has succeeded, and so cannot be resumed."""
        is_success = self.outcome is not None and self.outcome.is_success
        return self.phase is SentPhase.ENDED and is_success

    @property
    def has_ended_on_host(self) -> bool:
        """Whether the run has ended, and its host has listed the attempt's results."""
        has_results = self.outcome is not None and self.outcome.results is not None
        return self.phase is SentPhase.ENDED and has_results

    @property
    def lacks_only_results(self) -> bool:
        """Whether an ended run's command has succeeded, so that a resume only fetches files."""
        ending = None if self.outcome is None else self.outcome.ending
        is_repeated = self.order.only_results and ending is not Ending.EXITED
        return is_repeated or ending is Ending.INCOMPLETE

    @property
    def is_outdated(self) -> bool:
        """Whether the run has lacked an earlier run's result, which no resume can give it."""
        return self.outcome is not None and self.outcome.ending is Ending.OUTDATED

    def with_goal(self, goal: Goal) -> Self:
        """Return the run with a request for its host."""
        return replace(self, order=replace(self.order, goal=max(self.order.goal, goal)))

    def interrupted(self) -> Self:
        """Return the run with a further request for SIGINT."""
        return replace(self, order=replace(self.order, interrupts=self.order.interrupts + 1))

    def resumed(self) -> Self:
        """Return an ended run with a new attempt, for which all hosts are asked again."""
        assert self.phase is SentPhase.ENDED, "a run has one attempt at a time"
        run = self.with_new_attempt()
        order = replace(run.order, only_results=self.lacks_only_results)
        return replace(run, order=order, refusals=())

    def given_up(self, reason: str) -> Self:
        """Return a run that ends without the results of its ended command."""
        assert self.outcome is not None, "the attempt has ended"
        run = replace(self, phase=SentPhase.ENDED, outcome=replace(self.outcome, reason=reason))
        return run.with_left_results()

    def with_left_results(self) -> Self:
        """Return a run that lacks some results of its ended command, and so has not succeeded."""
        assert self.outcome is not None, "the attempt has ended"
        outcome = self.outcome
        if outcome.is_success:
            outcome = replace(outcome, ending=Ending.INCOMPLETE, exit_code=None)
        return replace(self, outcome=outcome, has_left_results=True)

    def with_new_attempt(self) -> Self:
        """Return the run with an attempt that no host knows."""
        attempt = replace(self.order.attempt, number=self.order.attempt.number + 1)
        order = RunOrder(attempt, self.order.submission, only_results=self.order.only_results)
        run = replace(self, order=order, phase=SentPhase.UNPLACED, host=None, outcome=None)
        run = replace(run, has_left_results=False)
        return replace(run, placement=PlacementText(), host_warnings=(), started_s=0, ended_s=0)
