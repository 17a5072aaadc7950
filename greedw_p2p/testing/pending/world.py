"""The clock, the links and the log that the simulated hosts share."""

import hashlib
import random
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final

from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings, ScriptSettings
from greedw_p2p.description.spec import JobSizes, JobSpec
from greedw_p2p.description.tasks import OwnUpdates, ProgramTask
from greedw_p2p.ids import NO_CONTENT, Incarnation, JobId, NodeId
from greedw_p2p.plan.fold import genesis_view
from greedw_p2p.testing.pending.oracle import PendingOracle

SECOND_US: Final = 1_000_000
STEPS: Final = 10_000
_BATCH: Final = 32


def member_of(number: int) -> Member:
    """Return the first incarnation of a simulated node."""
    node = NodeId(f"{number:032x}")
    return Member(node, Incarnation(1), f"node{number}", Address("127.0.0.1", 1 + number))


def findings_of(*, is_partial: bool) -> ProgramFindings:
    """Return the result of a simulated analysis."""
    script = ScriptSettings(STEPS, STEPS, batch_size=_BATCH)
    return ProgramFindings(has_optimizer=True, script=script, is_partial=is_partial)


def spec_of(job: JobId, findings: ProgramFindings) -> JobSpec:
    """Return the spec of a simulated script."""
    return JobSpec(
        id=job,
        kind=PROGRAM,
        data_dir="",
        data_digest=NO_CONTENT,
        samples=STEPS * _BATCH,
        held_out=0,
        epochs=1,
        batch=_BATCH,
        task=ProgramTask(0, OwnUpdates(), ProgramSettings(findings=findings)),
        mode=ExecutionMode(micro_batch_size=1, solo_enabled=True),
        sizes=JobSizes(4_096, 1_024, 4_096, 8_192),
    )


class World:
    """The log is one table. Like the real one, it needs a quorum and accepts a job's id once."""

    def __init__(self, rng: random.Random, nodes: int, *, has_faults: bool) -> None:
        self.rng: Final = rng
        self.oracle: Final = PendingOracle(has_faults=has_faults)
        self.trace: Final = hashlib.blake2b(digest_size=16)
        self.now_us = 0
        self.config = Config(tuple(map(member_of, range(nodes))))
        self.view: Final = genesis_view(self.config)
        self.origin: Final = rng.choice(self.config.nodes)
        self.run_state = RunState.RUNNING
        self.places: dict[JobId, LogPlace] = {}
        self.first_steps: dict[JobId, int] = {}
        self.down: set[NodeId] = set()
        self.cuts: list[frozenset[NodeId]] = []
        """Each set of nodes is disconnected from all others."""

        self.loss = 0.0
        """The probability that a message is lost, and that a state cannot be stored."""

        self._agenda: list[tuple[int, int, Callable[[], None]]] = []
        self._order = count()

    def at(self, time_us: int, action: Callable[[], None]) -> None:
        """Schedule an action."""
        heappush(self._agenda, (time_us, next(self._order), action))

    def within(self, seconds: int, action: Callable[[], None]) -> None:
        """Schedule an action at a random time."""
        self.at(self.now_us + self.rng.randint(1, seconds * SECOND_US), action)

    def run_until(self, time_us: int) -> None:
        """Perform the actions that are due."""
        while self._agenda and self._agenda[0][0] <= time_us:
            self.now_us, _, action = heappop(self._agenda)
            action()
        self.now_us = time_us

    def is_unlucky(self) -> bool:
        """Draw whether a message or a state is lost."""
        return self.rng.random() < self.loss

    def connects(self, one: NodeId, other: NodeId) -> bool:
        """Return whether two nodes are up and can communicate."""
        is_up = one not in self.down and other not in self.down
        return is_up and all((one in cut) == (other in cut) for cut in self.cuts)

    def has_quorum(self, node: NodeId) -> bool:
        """Return whether a node can read and change the log."""
        return self.config.is_quorum(m for m in self.config.ids if self.connects(node, m.node))

    def reserve(self, jobs: tuple[JobId, ...]) -> None:
        """Make the reservations equal to the origin's jobs."""
        logged = {job: place for job, place in self.places.items() if place.is_in_log}
        self.places = dict.fromkeys(jobs, LogPlace.HAS_TURN) | logged

    def start(self, spec: JobSpec) -> None:
        """Add a job to the log, unless it is there."""
        if spec.id not in self.first_steps:
            self.oracle.on_start(spec)
            self.first_steps[spec.id] = spec.first_round
            self.places[spec.id] = LogPlace.ACTIVE
