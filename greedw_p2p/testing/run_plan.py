"""Generate a simulator run's hosts and fault schedule from its seed, before the run starts."""

import random
from dataclasses import dataclass, replace

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.limits import RECOVER_AFTER_US
from greedw_p2p.testing.faults import (
    CONGESTION,
    KINDS,
    LONG_SAMPLES,
    NEVER_US,
    REDELIVERY,
    TARGETED,
    PlannedFault,
)
from greedw_p2p.testing.profiles import FORMED_US, MILLI, SECOND, RunProfile
from greedw_p2p.testing.scenarios import (
    PARTIAL_CONFIG_COMMIT,
    SCENARIOS,
    UNCHOSEN_CONFIG,
    FaultScenario,
)
from greedw_p2p.testing.targeted_faults import (
    MULTICASTS,
    PARTITION_AND_RESTART,
    TargetedFault,
)


@dataclass(frozen=True, slots=True)
class RunPlan:
    """All random choices that are made before a run starts."""

    seed: int
    profile: RunProfile
    hosts: int
    """Number of hosts that form the initial cluster."""

    spare_hosts: int
    """Number of additional hosts that may join later."""

    batch: int
    """Global batch size, in samples."""

    unit_us: tuple[int, ...]
    """Compute time per sample of each host, in microseconds."""

    join_times_us: tuple[int, ...]
    """Time at which each initial host except the founder joins, in microseconds."""

    without_data: frozenset[int]
    """Indices of the hosts that start without the job data."""

    faults: tuple[PlannedFault | TargetedFault | FaultScenario, ...]
    left_down: frozenset[int]
    """Indices of the hosts that are not restarted if they are down when the faults end."""

    bad_link: tuple[tuple[int, int], ...]
    """Directions (source, destination) of one link that is blocked until the faults end."""

    extra_latency_us: dict[int, int]
    """Extra one-way latency of each distant host, in microseconds."""

    torn_writes: bool
    """Whether a power loss may corrupt unsynced writes."""

    style: PlanStyle
    micro_batch_size: int
    roundings: tuple[int, ...]
    """Rounding of each host's optimizer."""

    snapshot_us: int
    secondaries: tuple[int, ...]
    """Indices of the hosts that are secondary nodes."""

    replay: str
    """Command line that reproduces the run."""

    def only(self, indices: frozenset[int]) -> "RunPlan":
        """Return the plan with only the faults at the given indices."""
        kept = tuple(fault for index, fault in enumerate(self.faults) if index in indices)
        chosen = ",".join(str(number) for number in sorted(indices))
        return replace(self, faults=kept, replay=f"{self.replay} --only {chosen or 'none'}")


def plan_seed(
    seed: int, profile: RunProfile, *, nodes: int | None, kinds: frozenset[str]
) -> RunPlan:
    """Return the plan of a run. The same arguments always produce the same plan.

    ``nodes`` overrides the profile's number of initial hosts.
    """
    # A string seed is deterministic, whereas other objects would be seeded by their hash.
    rng = random.Random(f"{profile.name}/{seed}")  # noqa: S311 - not used for cryptography
    hosts = nodes or rng.randint(*profile.hosts)
    spare_hosts = rng.randint(0, profile.spare_hosts)
    total = hosts + spare_hosts
    base_unit_us = rng.choice(profile.unit_us_choices)
    plan = RunPlan(
        seed=seed,
        profile=profile,
        hosts=hosts,
        spare_hosts=spare_hosts,
        batch=hosts * rng.randint(*profile.share),
        unit_us=tuple(base_unit_us * rng.choice((1, 1, 1, 2, 3)) for _ in range(total)),
        join_times_us=tuple(rng.randrange(800 * MILLI) for _ in range(hosts - 1)),
        faults=(
            *_draw_faults(rng, profile, total, kinds),
            *_draw_targeted_faults(rng, profile, total, kinds),
            *_draw_scenarios(rng, profile, kinds),
            *_draw_long_samples(seed, profile, total, kinds),
        ),
        left_down=_draw_left_down(rng, profile, total),
        bad_link=_draw_bad_link(rng, total) if profile.bad_link else (),
        extra_latency_us=_draw_extra_latencies(rng, hosts) if profile.has_distant_hosts else {},
        torn_writes="torn-writes" in kinds,
        style=rng.choice(profile.styles),
        micro_batch_size=rng.choice((1, 1, 2, 3)),
        without_data=_draw_hosts_without_data(rng, profile, total),
        roundings=tuple(rng.choice(profile.roundings) for _ in range(total)),
        snapshot_us=rng.choice(profile.snapshot_us_choices),
        secondaries=tuple(
            n for n in range(1, total) if rng.randrange(100) < profile.secondary_percent
        ),
        replay=_replay_command(seed, profile, nodes, kinds),
    )
    assert len(plan.unit_us) == total
    return plan


def _replay_command(
    seed: int, profile: RunProfile, nodes: int | None, kinds: frozenset[str]
) -> str:
    """Return the command that replays a run."""
    command = f"greedw simulate --seeds {seed}:{seed + 1} --profile {profile.name}"
    if nodes is not None:
        command += f" --nodes {nodes}"
    if kinds != frozenset(KINDS):
        command += f" --faults {','.join(sorted(kinds)) or 'none'}"
    return command


def _draw_faults(
    rng: random.Random, profile: RunProfile, total: int, kinds: frozenset[str]
) -> list[PlannedFault]:
    names = sorted(profile.weights)
    weights = [profile.weights[name] for name in names]
    count = rng.randint(*profile.faults)
    faults: list[PlannedFault] = []
    for kind in profile.initial_faults:
        drawn = _draw_fault(rng, kind, total, rng.randrange(FORMED_US // 2, 2 * FORMED_US))
        if kind in kinds:
            faults.append(drawn)
    for _ in range(count):
        kind = rng.choices(names, weights)[0]
        at_us = rng.randrange(profile.faults_from_us, profile.faults_until_us or profile.horizon_us)
        drawn = _draw_fault(rng, kind, total, at_us)
        if kind in kinds:
            faults.append(drawn)
        if kind in {"joins", "leaves", "evictions"} and rng.random() < 0.4:
            # A burst of membership changes within a few rounds.
            for _ in range(rng.randint(1, 3)):
                burst_fault = _draw_fault(
                    rng, kind, total, drawn.at_us + rng.randrange(600 * MILLI)
                )
                if kind in kinds:
                    faults.append(burst_fault)
    return sorted(faults, key=lambda fault: fault.at_us)


def _draw_long_samples(
    seed: int, profile: RunProfile, total: int, kinds: frozenset[str]
) -> list[PlannedFault]:
    if LONG_SAMPLES not in kinds:
        return []
    # A separate generator keeps the other draws of the seeds that tests replay.
    rng = random.Random(f"{LONG_SAMPLES}/{seed}")  # noqa: S311 - not used for cryptography
    return [
        _draw_fault(rng, LONG_SAMPLES, total, rng.randrange(FORMED_US, profile.horizon_us))
        for _ in range(rng.randint(*profile.long_samples))
    ]


def _draw_fault(rng: random.Random, kind: str, total: int, at_us: int) -> PlannedFault:
    duration_us = round(10 ** rng.uniform(4.5, 6.7))
    amount = {
        CONGESTION: rng.choice((5, 20, 100)),
        "slow-nodes": rng.choice((2, 4, 8)),
        REDELIVERY: rng.choice((30, 100)),
        "clock-jumps": rng.choice((300 * MILLI, 3 * SECOND, 60 * SECOND)),
    }.get(kind, rng.randrange(100))
    group_size = rng.randint(1, max(1, total - 1))
    if kind == "power":
        group_size = rng.randint((total + 1) // 2, total)
    if kind == "crashes" and rng.random() < 0.25:
        duration_us = NEVER_US
    host = rng.randrange(total)
    return PlannedFault(
        kind=kind,
        at_us=at_us,
        duration_us=duration_us,
        host=host,
        other=rng.choice([n for n in range(total) if n != host] or [host]),
        amount=amount,
        group=tuple(sorted(rng.sample(range(total), group_size)))
        if kind in {"partitions", "one-way", "power", LONG_SAMPLES}
        else (),
    )


def _draw_targeted_faults(
    rng: random.Random, profile: RunProfile, total: int, kinds: frozenset[str]
) -> list[TargetedFault]:
    targeted = [
        _draw_targeted_fault(rng, profile, total)
        for _ in range(rng.randint(*profile.targeted_faults))
    ]
    return targeted if TARGETED in kinds else []


def _draw_targeted_fault(rng: random.Random, profile: RunProfile, total: int) -> TargetedFault:
    step = rng.choice(profile.targeted_steps)
    after = rng.random() < 0.4
    after_receivers = rng.randrange(total) if step in MULTICASTS and not after else 0
    action = rng.choice(profile.actions)
    duration_us = NEVER_US if rng.random() < 0.1 else round(10 ** rng.uniform(4.7, 6.6))
    if action == PARTITION_AND_RESTART:
        duration_us += RECOVER_AFTER_US
    # Membership changes are common while the cluster forms, and rare afterwards.
    until_us = 2 * FORMED_US if step == "change" else profile.horizon_us
    return TargetedFault(
        step=step,
        from_us=rng.randrange(FORMED_US // 4, until_us),
        after_receivers=after_receivers,
        after=after,
        action=action,
        duration_us=duration_us,
        other=rng.randrange(total),
        group=tuple(sorted(rng.sample(range(total), rng.randint(1, total)))),
    )


def _draw_scenarios(
    rng: random.Random, profile: RunProfile, kinds: frozenset[str]
) -> list[FaultScenario]:
    if not profile.scenarios[1]:
        return []
    scenarios: list[FaultScenario] = []
    for _ in range(rng.randint(*profile.scenarios)):
        name = rng.choice(SCENARIOS)
        duration_us = round(10 ** rng.uniform(5.5, 6.8))
        if name in {PARTIAL_CONFIG_COMMIT, UNCHOSEN_CONFIG}:
            duration_us += RECOVER_AFTER_US
        scenarios.append(FaultScenario(name, rng.randrange(FORMED_US, 3 * FORMED_US), duration_us))
    return scenarios if TARGETED in kinds else []


def _draw_left_down(rng: random.Random, profile: RunProfile, total: int) -> frozenset[int]:
    """Return the hosts that are not restarted if they are down when the faults end."""
    if rng.randrange(100) >= profile.left_down_percent:
        return frozenset()
    return frozenset(rng.sample(range(total), rng.randint(1, total)))


def _draw_hosts_without_data(rng: random.Random, profile: RunProfile, total: int) -> frozenset[int]:
    """Return the hosts that start without the job data."""
    if profile.data_percent == 100:
        return frozenset()
    return frozenset(n for n in range(total) if rng.randrange(100) >= profile.data_percent)


def _draw_bad_link(rng: random.Random, total: int) -> tuple[tuple[int, int], ...]:
    one, other = rng.sample(range(total), 2)
    return ((one, other),) if rng.random() < 0.5 else ((one, other), (other, one))


def _draw_extra_latencies(rng: random.Random, hosts: int) -> dict[int, int]:
    count = rng.randint(1, (hosts - 1) // 2)
    return {
        host: rng.randrange(30 * MILLI, 150 * MILLI) for host in rng.sample(range(hosts), count)
    }
