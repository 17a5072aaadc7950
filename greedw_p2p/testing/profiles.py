"""Simulation profiles: cluster sizes, networks and fault mixes for different kinds of runs.

The ``mixed`` profile is not enough: each profile has exposed protocol bugs that no other did.
"""

from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.executor.job_executor import RESTARTS_MAX
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.limits import RECOVER_AFTER_US
from greedw_p2p.testing.faults import CONGESTION, REDELIVERY
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.testing.programs import UNLIMITED_RESTARTS
from greedw_p2p.testing.targeted_faults import (
    ACTIONS,
    PARTITION_AND_RESTART,
    STEALING_STEPS,
    STEPS,
)

MILLI: Final = 1_000
SECOND: Final = 1_000_000
FORMED_US: Final = 2 * SECOND
"""Time that a cluster typically needs to form. Faults start after half of this time, so some hit a
cluster that is still forming."""

FAST: Final = NetworkOptions(
    delay_us_min=20, delay_us_max=200, jitter_us_max=50, bytes_per_us=2_000
)
SLOW: Final = NetworkOptions(
    delay_us_min=5_000, delay_us_max=80_000, jitter_us_max=20_000, bytes_per_us=2
)
COMMON_STEPS: Final = (
    "prepare",
    "promise",
    "start",
    "computed",
    "result",
    "accept",
    "persisted",
    "accepted",
    "commit",
    "committed",
)
RECOVERY_STEPS: Final = (
    "recovery-prepare",
    "recovery-promise",
    "recovery-accept",
    "recovery-ack",
    "new-lineage",
    "reincarnation",
    "persisted",
)


@dataclass(frozen=True, slots=True)
class RunProfile:
    """A kind of run. ``weights`` are the relative frequencies of the fault kinds.

    Pairs of integers are inclusive ranges from which each run draws one value.
    """

    name: str
    description: str
    hosts: tuple[int, int]
    weights: dict[str, int]
    spare_hosts: int = 0
    initial_faults: tuple[str, ...] = ()
    """Fault kinds that are injected early in every run, around the start of training."""

    faults: tuple[int, int] = (3, 9)
    faults_from_us: int = FORMED_US // 2
    faults_until_us: int | None = None
    """Latest start of a fault; by default the horizon. An earlier limit leaves time for the faults'
    consequences."""

    targeted_faults: tuple[int, int] = (1, 4)
    targeted_steps: tuple[str, ...] = (*COMMON_STEPS, *STEPS)
    actions: tuple[str, ...] = ACTIONS
    horizon_us: int = 9 * SECOND
    left_down_percent: int = 15
    network: NetworkOptions = field(default_factory=NetworkOptions)
    bad_link: bool = False
    has_distant_hosts: bool = False
    """Whether a minority of the initial hosts is distant from the others."""

    data_percent: int = 100
    """Percentage of the hosts that start with the job data."""

    rounds: int = 3
    """Number of rounds that must complete after the faults end."""

    unit_us_choices: tuple[int, ...] = (30 * MILLI, 60 * MILLI, 120 * MILLI)
    """Choices for the compute time per sample, drawn once per run. Some hosts are two or three
    times slower."""

    share: tuple[int, int] = (2, 5)
    """Range of the samples per host and round, drawn once per run."""

    styles: tuple[PlanStyle, ...] = (PlanStyle.AUTO,)
    """Plan styles that jobs may request, drawn once per run."""

    scenarios: tuple[int, int] = (0, 0)
    """Range of the number of fault scenarios."""

    long_samples: tuple[int, int] = (0, 0)
    """Range of the number of periods in which some samples exceed the memory of some hosts."""

    train_rounds: int = 0
    """Minimum number of rounds before the faults end, in addition to the time horizon."""

    solo_enabled: bool = False
    """Whether single-node mode is allowed."""

    queues_jobs: bool = False
    """Whether short jobs are submitted while other jobs run, and some queued ones are stopped."""

    chooses_modes: bool = False
    """Whether half of the jobs leave their execution mode to the leader."""

    moves_tie_breaker: bool = False
    """Whether users keep giving the tie-breaking vote to random hosts."""

    secondary_percent: int = 0
    """Percentage of the hosts after the founder that are secondary nodes, which have no vote."""

    excludes_members: bool = False
    """Whether jobs leave out random members, by request or because of their devices."""

    batches: int = 5
    """Number of rounds per epoch, and thus between evaluations."""

    worker_restarts_max: int = UNLIMITED_RESTARTS
    """Maximum number of worker restarts per job and host."""

    roundings: tuple[int, ...] = (0,)
    """Choices for the rounding of a host's optimizer. Hosts that differ need parameter repair."""

    snapshot_us_choices: tuple[int, ...] = (2 * MILLI, 40 * MILLI)
    """Choices for the time to write or read a snapshot, drawn once per run."""

    recomputed_shares_max: int = 0
    """Number of shares that may be recomputed after a fault before the job counts as stalled."""

    stall_us: int = 150 * SECOND
    """Time limit for making progress after the faults end. It allows for several consecutive
    recoveries and for all nodes to catch up."""


_MIXED: Final = {
    "resets": 6,
    "partial-writes": 4,
    "delays": 2,
    REDELIVERY: 1,
    "partitions": 4,
    "one-way": 3,
    CONGESTION: 3,
    "pauses": 4,
    "slow-nodes": 2,
    "crashes": 5,
    "power": 1,
    "disk-full": 1,
    "clock-jumps": 2,
    "workers": 3,
    "stops": 1,
    "joins": 2,
    "leaves": 1,
    "evictions": 1,
}
_POWER: Final = {
    "power": 5,
    "partitions": 5,
    "one-way": 2,
    "crashes": 4,
    "pauses": 2,
    "resets": 2,
    "disk-full": 1,
    "leaves": 1,
    "joins": 1,
}
_LEAVE: Final = {
    "leaves": 6,
    "crashes": 5,
    "joins": 3,
    "evictions": 3,
    "resets": 2,
    "pauses": 2,
    "partitions": 1,
}
_MEMBERSHIP_CHANGES: Final = {"leaves": 5, "joins": 4, "evictions": 2, "crashes": 2, "resets": 1}
_STRAGGLERS: Final = {
    "slow-nodes": 12,
    "resets": 3,
    "delays": 1,
    REDELIVERY: 1,
    "pauses": 2,
    "crashes": 1,
    "workers": 1,
}
_SHORT_ROUNDS: Final = {
    CONGESTION: 5,
    "pauses": 5,
    "crashes": 4,
    "workers": 2,
    "resets": 1,
    "one-way": 1,
    "slow-nodes": 1,
    "joins": 1,
}
_WORKERS: Final = {"workers": 12, "slow-nodes": 2, "resets": 2, "pauses": 1, "crashes": 1}
_PROGRAMS: Final = {"programs": 10, "resets": 1, "pauses": 1, "crashes": 1, "joins": 1}
# "slow-nodes" is omitted: a sample already takes seconds, and a slowdown would make it take up to
# eight times as long.
_LONG_ROUNDS: Final = {"crashes": 5, "pauses": 5, "joins": 3, "workers": 3, "partitions": 2}
_BAD_MEMORY: Final = {"bit-flips": 6, "resets": 3, "partial-writes": 3, "delays": 1}
_LINKS: Final = {"resets": 3, "partial-writes": 3, "crashes": 2, "pauses": 2, "joins": 1}
_UNLIKE: Final = {**_LINKS, "workers": 4, "slow-nodes": 1, "stops": 1}
_QUEUE: Final = {**_MIXED, "crashes": 10, "power": 5, "workers": 1}

_SOLO: Final = {**_MIXED, "slow-nodes": 8, CONGESTION: 6, "workers": 6}

PROFILES: Final = (
    RunProfile(
        "mixed",
        "all faults, with 3 to 7 nodes",
        (3, 7),
        _MIXED,
        spare_hosts=2,
        targeted_faults=(1, 6),
    ),
    RunProfile(
        "power",
        "simultaneous power loss of many nodes, with partitions",
        (1, 6),
        _POWER,
        spare_hosts=1,
        initial_faults=("power",),
        faults=(1, 6),
        faults_from_us=12 * SECOND,
        targeted_faults=(1, 5),
        targeted_steps=(*RECOVERY_STEPS, *RECOVERY_STEPS, *STEPS, "change", "change"),
        actions=(*ACTIONS, PARTITION_AND_RESTART),
        horizon_us=RECOVER_AFTER_US + 25 * SECOND,
        left_down_percent=10,
    ),
    RunProfile(
        "leave", "bursts of leaving, crashing and joining nodes", (3, 6), _LEAVE, spare_hosts=2
    ),
    RunProfile(
        "one",
        "a one-node cluster",
        (1, 1),
        _MIXED,
        spare_hosts=1,
        faults=(1, 4),
        targeted_faults=(0, 2),
    ),
    RunProfile("two", "a two-node cluster", (2, 2), _MIXED, spare_hosts=1, faults=(1, 5)),
    RunProfile("three", "a three-node cluster", (3, 3), _MIXED, faults=(1, 6)),
    RunProfile(
        "bad-link",
        "one link that never works, in one or both directions",
        (3, 6),
        _LINKS,
        bad_link=True,
        rounds=8,
    ),
    RunProfile("nine", "a nine-node cluster", (9, 9), _MIXED, faults=(2, 6), horizon_us=6 * SECOND),
    RunProfile(
        "slow-links",
        "links with high latency and low bandwidth",
        (3, 5),
        _MIXED,
        network=SLOW,
        spare_hosts=1,
    ),
    RunProfile(
        "stripes",
        "plans with several stripes, and different reduce and broadcast trees",
        (2, 7),
        _MIXED,
        spare_hosts=1,
        styles=(PlanStyle.RING, PlanStyle.RING, PlanStyle.STRIPED, PlanStyle.SHARDED_STAR),
    ),
    RunProfile(
        "stealing",
        "nodes slow down during rounds, and other nodes steal their work",
        (2, 6),
        _STRAGGLERS,
        faults=(6, 14),
        targeted_faults=(2, 5),
        targeted_steps=STEALING_STEPS,
        unit_us_choices=(10 * MILLI, 20 * MILLI, 40 * MILLI),
        share=(8, 16),
    ),
    RunProfile(
        "plots",
        "multi-stage fault scenarios during membership changes",
        (3, 5),
        _MEMBERSHIP_CHANGES,
        spare_hosts=1,
        faults=(2, 5),
        targeted_faults=(0, 1),
        faults_until_us=9 * SECOND,
        scenarios=(2, 4),
        horizon_us=RECOVER_AFTER_US + 17 * SECOND,
    ),
    RunProfile(
        "hurry",
        "rounds so short that a returning node can barely catch up",
        (2, 5),
        _SHORT_ROUNDS,
        spare_hosts=1,
        faults=(4, 10),
        targeted_faults=(0, 2),
        unit_us_choices=(3 * MILLI, 6 * MILLI),
        network=NetworkOptions(bytes_per_us=20),
    ),
    RunProfile(
        "bad-memory",
        "bit flips in one host's state",
        (3, 5),
        _BAD_MEMORY,
        faults=(4, 9),
        targeted_faults=(0, 0),
        unit_us_choices=(10 * MILLI, 20 * MILLI),
        left_down_percent=0,
    ),
    RunProfile(
        "workers",
        "workers crash, hang or lose their device, and the state dies with them",
        (2, 4),
        _WORKERS,
        faults=(10, 25),
        targeted_faults=(0, 2),
        snapshot_us_choices=(2 * MILLI, 40 * MILLI, 300 * MILLI),
    ),
    RunProfile(
        "programs",
        "a user's program raises, crashes or hangs, on one machine or on certain samples",
        (2, 5),
        _PROGRAMS,
        spare_hosts=1,
        faults=(3, 8),
        targeted_faults=(0, 1),
        long_samples=(0, 4),
        worker_restarts_max=RESTARTS_MAX,
    ),
    RunProfile(
        "alone",
        "single-node mode, with changing links and machine speeds",
        (1, 5),
        _SOLO,
        spare_hosts=1,
        faults=(4, 10),
        unit_us_choices=(MILLI // 2, 2 * MILLI, 8 * MILLI),
        share=(4, 8),
        horizon_us=20 * SECOND,
        long_samples=(0, 3),
        snapshot_us_choices=(2 * MILLI, 40 * MILLI, 300 * MILLI),
        solo_enabled=True,
        batches=300,
    ),
    RunProfile(
        "far",
        "distant nodes are on standby while the others train",
        (3, 6),
        _MIXED,
        spare_hosts=1,
        targeted_faults=(1, 4),
        has_distant_hosts=True,
        unit_us_choices=(4 * MILLI, 8 * MILLI, 16 * MILLI),
        share=(4, 8),
        horizon_us=14 * SECOND,
        long_samples=(0, 3),
        solo_enabled=True,
        batches=300,
    ),
    RunProfile(
        "data",
        "most hosts must download the job's data from other members",
        (2, 6),
        _LINKS,
        spare_hosts=1,
        faults=(2, 8),
        horizon_us=15 * SECOND,
        data_percent=30,
        chooses_modes=True,
    ),
    RunProfile(
        "unlike",
        "hosts whose optimizers round differently, and that need parameter repair",
        (2, 5),
        _UNLIKE,
        spare_hosts=1,
        targeted_faults=(0, 2),
        roundings=(1, 1, 2, 3),
    ),
    RunProfile(
        "queue",
        "short jobs are queued and stopped while machines crash and lose power",
        (1, 5),
        _QUEUE,
        spare_hosts=1,
        horizon_us=25 * SECOND,
        queues_jobs=True,
        chooses_modes=True,
    ),
)


CHURN: Final = RunProfile(
    "churn",
    "64 nodes that constantly join, leave, crash and return, for 100 rounds",
    (64, 64),
    {"crashes": 6, "leaves": 3, "joins": 3, "resets": 3, "pauses": 2, "slow-nodes": 1},
    spare_hosts=0,
    faults=(40, 60),
    targeted_faults=(0, 0),
    horizon_us=13 * SECOND,
    left_down_percent=0,
    unit_us_choices=(5 * MILLI,),
    train_rounds=100,
    network=FAST,
)
"""Not part of the default cycle, because one run takes as long as hundreds of other runs."""


LONG_ROUNDS: Final = RunProfile(
    "long-rounds",
    "rounds of up to several minutes, as with local SGD, during failures and membership changes",
    (2, 4),
    _LONG_ROUNDS,
    spare_hosts=1,
    faults=(5, 12),
    targeted_faults=(0, 3),
    horizon_us=120 * SECOND,
    rounds=2,
    unit_us_choices=(SECOND, 2 * SECOND),
    share=(8, 16),
    recomputed_shares_max=1,
    stall_us=1500 * SECOND,
)
"""Not part of the default cycle, because one run takes as long as ten other runs."""

TIE_BREAKER: Final = RunProfile(
    "tie-breaker",
    "the tie-breaking vote moves while machines crash, leave and lose power",
    (2, 4),
    _MIXED | {"power": 4, "leaves": 2},
    spare_hosts=1,
    targeted_steps=(*COMMON_STEPS, *STEPS, *("change", "persisted") * 4),
    horizon_us=15 * SECOND,
    moves_tie_breaker=True,
)
"""Not part of the default cycle, because another profile there would change every seed's run."""

DEFERRED_REPAIR: Final = RunProfile(
    "deferred-repair",
    "hosts that round differently, with jobs that defer the parameter repair",
    (2, 5),
    _UNLIKE | {"power": 2},
    spare_hosts=1,
    targeted_faults=(0, 2),
    roundings=(1, 1, 2, 3),
    chooses_modes=True,
)

GPUS: Final = RunProfile(
    "gpus",
    "members without a vote, as on machines with several GPUs",
    (3, 6),
    _MIXED | {"power": 4, "leaves": 3},
    spare_hosts=2,
    left_down_percent=40,
    solo_enabled=True,
    moves_tie_breaker=True,
    secondary_percent=60,
)

EXCLUSIONS: Final = RunProfile(
    "exclusions",
    "jobs leave out the tie-breaker, the submitter or a majority",
    (2, 5),
    _MIXED | {"power": 4, "leaves": 3, "stops": 4},
    spare_hosts=1,
    horizon_us=12 * SECOND,
    solo_enabled=True,
    chooses_modes=True,
    moves_tie_breaker=True,
    secondary_percent=20,
    excludes_members=True,
)

STEADY: Final = RunProfile(
    "steady",
    "a healthy cluster with noisy compute times keeps its plan, leader, shares and mode",
    (3, 5),
    {},
    faults=(0, 0),
    targeted_faults=(0, 0),
)
"""Only names the profile. ``greedw_p2p.testing.steady`` draws and executes its runs."""

NAMED_ONLY: Final = (CHURN, LONG_ROUNDS, TIE_BREAKER, DEFERRED_REPAIR, GPUS, EXCLUSIONS, STEADY)
"""Profiles that run only when they are selected by name."""


def profile_named(name: str) -> RunProfile | None:
    """Return the profile with the given name, or None."""
    return next((profile for profile in (*PROFILES, *NAMED_ONLY) if profile.name == name), None)


def profile_of(seed: int) -> RunProfile:
    """Return a seed's profile in the default cycle."""
    return PROFILES[seed % len(PROFILES)]
