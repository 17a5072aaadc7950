"""The plan of a run: the hosts and the fault schedule, drawn from the seed in advance."""

import random
from dataclasses import dataclass, replace

from greedw_p2p.jobs.spec import PlanStyle
from greedw_p2p.limits import RECOVER_AFTER_US
from greedw_p2p.testing.faults import KINDS, NEVER_US, PlannedFault
from greedw_p2p.testing.plots import PLOTS, Plot
from greedw_p2p.testing.profiles import FORMED_US, MILLI, SECOND, RunProfile
from greedw_p2p.testing.steps import (
    MULTICASTS,
    STRAND,
    Aim,
)


@dataclass(frozen=True, slots=True)
class Planned:
    """All random choices that are made before a run starts."""

    seed: int
    profile: RunProfile
    hosts: int
    outsiders: int
    batch: int
    unit_us: tuple[int, ...]
    joins_us: tuple[int, ...]
    lacking: frozenset[int]
    faults: tuple[PlannedFault | Aim | Plot, ...]
    left_down: frozenset[int]
    bad_link: tuple[tuple[int, int], ...]
    far_us: dict[int, int]
    """Extra one-way latency of each distant host, in microseconds."""

    tears: bool
    style: PlanStyle
    grain: int
    replay: str

    def only(self, numbers: frozenset[int]) -> "Planned":
        """Return the plan with only the faults at the given indices."""
        kept = tuple(fault for place, fault in enumerate(self.faults) if place in numbers)
        chosen = ",".join(str(number) for number in sorted(numbers))
        return replace(self, faults=kept, replay=f"{self.replay} --only {chosen or 'none'}")


def plan_seed(
    seed: int, profile: RunProfile, *, nodes: int | None, kinds: frozenset[str]
) -> Planned:
    """Return the plan of a run. The same arguments always produce the same plan.

    ``nodes`` overrides the profile's number of initial hosts.
    """
    # A string seed is deterministic, whereas other objects would be seeded by their hash.
    rng = random.Random(f"{profile.name}/{seed}")  # noqa: S311 - not used for cryptography
    hosts = nodes or rng.randint(*profile.hosts)
    outsiders = rng.randint(0, profile.outsiders)
    total = hosts + outsiders
    pace_us = rng.choice(profile.paces_us)
    plan = Planned(
        seed=seed,
        profile=profile,
        hosts=hosts,
        outsiders=outsiders,
        batch=hosts * rng.randint(*profile.share),
        unit_us=tuple(pace_us * rng.choice((1, 1, 1, 2, 3)) for _ in range(total)),
        joins_us=tuple(rng.randrange(800 * MILLI) for _ in range(hosts - 1)),
        faults=(
            *_faults(rng, profile, total, kinds),
            *_aims(rng, profile, total, kinds),
            *_plots(rng, profile, kinds),
        ),
        left_down=_left_down(rng, profile, total),
        bad_link=_bad_link(rng, total) if profile.bad_link else (),
        far_us=_far(rng, hosts) if profile.far else {},
        tears="torn-writes" in kinds,
        style=rng.choice(profile.styles),
        grain=rng.choice((1, 1, 2, 3)),
        lacking=_lacking(rng, profile, total),
        replay=_replay(seed, profile, nodes, kinds),
    )
    assert len(plan.unit_us) == total
    return plan


def _replay(seed: int, profile: RunProfile, nodes: int | None, kinds: frozenset[str]) -> str:
    """Return the command that replays a run."""
    command = f"greedw simulate --seeds {seed}:{seed + 1} --profile {profile.name}"
    if nodes is not None:
        command += f" --nodes {nodes}"
    if kinds != frozenset(KINDS):
        command += f" --faults {','.join(sorted(kinds)) or 'none'}"
    return command


def _faults(
    rng: random.Random, profile: RunProfile, total: int, kinds: frozenset[str]
) -> list[PlannedFault]:
    names = sorted(profile.weights)
    weights = [profile.weights[name] for name in names]
    count = rng.randint(*profile.faults)
    faults: list[PlannedFault] = []
    for kind in profile.opening:
        drawn = _fault(rng, kind, total, rng.randrange(FORMED_US // 2, 2 * FORMED_US))
        if kind in kinds:
            faults.append(drawn)
    for _ in range(count):
        kind = rng.choices(names, weights)[0]
        at_us = rng.randrange(profile.faults_from_us, profile.faults_until_us or profile.horizon_us)
        drawn = _fault(rng, kind, total, at_us)
        if kind in kinds:
            faults.append(drawn)
        if kind in {"joins", "leaves", "evictions"} and rng.random() < 0.4:
            # A burst of membership changes within a few rounds.
            for _ in range(rng.randint(1, 3)):
                storm = _fault(rng, kind, total, drawn.at_us + rng.randrange(600 * MILLI))
                if kind in kinds:
                    faults.append(storm)
    return sorted(faults, key=lambda fault: fault.at_us)


def _fault(rng: random.Random, kind: str, total: int, at_us: int) -> PlannedFault:
    for_us = round(10 ** rng.uniform(4.5, 6.7))
    amount = {
        "clogs": rng.choice((5, 20, 100)),
        "slow-nodes": rng.choice((2, 4, 8)),
        "repeats": rng.choice((30, 100)),
        "clock-jumps": rng.choice((300 * MILLI, 3 * SECOND, 60 * SECOND)),
    }.get(kind, rng.randrange(100))
    group_size = rng.randint(1, max(1, total - 1))
    if kind == "power":
        group_size = rng.randint((total + 1) // 2, total)
    if kind == "crashes" and rng.random() < 0.25:
        for_us = NEVER_US
    host = rng.randrange(total)
    return PlannedFault(
        kind=kind,
        at_us=at_us,
        for_us=for_us,
        host=host,
        other=rng.choice([n for n in range(total) if n != host] or [host]),
        amount=amount,
        group=tuple(sorted(rng.sample(range(total), group_size)))
        if kind in {"partitions", "one-way", "power"}
        else (),
    )


def _aims(rng: random.Random, profile: RunProfile, total: int, kinds: frozenset[str]) -> list[Aim]:
    aims = [_aim(rng, profile, total) for _ in range(rng.randint(*profile.aims))]
    return aims if "aimed" in kinds else []


def _aim(rng: random.Random, profile: RunProfile, total: int) -> Aim:
    step = rng.choice(profile.aimed_at)
    after = rng.random() < 0.4
    cut = rng.randrange(total) if step in MULTICASTS and not after else 0
    action = rng.choice(profile.actions)
    for_us = NEVER_US if rng.random() < 0.1 else round(10 ** rng.uniform(4.7, 6.6))
    if action == STRAND:
        for_us += RECOVER_AFTER_US
    # Membership changes are common while the cluster forms, and rare afterwards.
    until_us = 2 * FORMED_US if step == "change" else profile.horizon_us
    return Aim(
        step=step,
        from_us=rng.randrange(FORMED_US // 4, until_us),
        cut=cut,
        after=after,
        action=action,
        for_us=for_us,
        other=rng.randrange(total),
        group=tuple(sorted(rng.sample(range(total), rng.randint(1, total)))),
    )


def _plots(rng: random.Random, profile: RunProfile, kinds: frozenset[str]) -> list[Plot]:
    if not profile.plots[1]:
        return []
    plots: list[Plot] = []
    for _ in range(rng.randint(*profile.plots)):
        name = rng.choice(PLOTS)
        for_us = round(10 ** rng.uniform(5.5, 6.8))
        if name in {"outvoted", "hoarded"}:
            for_us += RECOVER_AFTER_US
        plots.append(Plot(name, rng.randrange(FORMED_US, 3 * FORMED_US), for_us))
    return plots if "aimed" in kinds else []


def _left_down(rng: random.Random, profile: RunProfile, total: int) -> frozenset[int]:
    """Return the hosts that are not restarted if they are down when the faults end."""
    if rng.randrange(100) >= profile.left_down_percent:
        return frozenset()
    return frozenset(rng.sample(range(total), rng.randint(1, total)))


def _lacking(rng: random.Random, profile: RunProfile, total: int) -> frozenset[int]:
    """Return the hosts that start without the job data."""
    if profile.data_percent == 100:
        return frozenset()
    return frozenset(n for n in range(total) if rng.randrange(100) >= profile.data_percent)


def _bad_link(rng: random.Random, total: int) -> tuple[tuple[int, int], ...]:
    one, other = rng.sample(range(total), 2)
    return ((one, other),) if rng.random() < 0.5 else ((one, other), (other, one))


def _far(rng: random.Random, hosts: int) -> dict[int, int]:
    count = rng.randint(1, (hosts - 1) // 2)
    return {
        host: rng.randrange(30 * MILLI, 150 * MILLI) for host in rng.sample(range(hosts), count)
    }
