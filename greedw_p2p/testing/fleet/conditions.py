"""The machines, links, job and changes of a fleet, drawn from its seed."""

import random
from dataclasses import dataclass
from typing import Final

from greedw_p2p.testing.profiles import SECOND
from greedw_p2p.testing.steady.conditions import SteadyConditions

PROFILE: Final = "fleet"

ROUNDS: Final = 20_000
"""The job outlasts its run, so that every gain is worth a state transfer."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """A fleet whose last host may join late. Host ``loaded`` then slows down, and recovers."""

    conditions: SteadyConditions
    has_newcomer: bool
    loaded: int
    slowdown: float


def draw_fleet(seed: int, nodes: int | None = None) -> Fleet:
    """Return 2 to 8 machines with speeds over 1:100, and links from 10 Mbit/s to 10 Gbit/s."""
    rng = random.Random(f"{PROFILE}/{seed}")  # noqa: S311 - not used for cryptography
    hosts = nodes or rng.randint(2, 8)
    # With uniform exponents, one machine alone would be the best choice for most fleets.
    speeds = [1.0, *(100 ** -(rng.random() ** 2) for _ in range(1, hosts))]
    rng.shuffle(speeds)
    batch = round(4 * 128 ** rng.random())
    conditions = SteadyConditions(
        seed=seed,
        speeds=tuple(speeds),
        mbit=tuple(10 * 1_000 ** rng.random() for _ in range(hosts)),
        submitter=rng.randrange(max(hosts - 1, 1)),
        batch=batch,
        rounds=ROUNDS,
        step_us=round(rng.uniform(0.5, 2) * SECOND),
        fixed_units=batch * rng.uniform(0, 0.05),
        result_bytes=round(50_000 * 60 ** rng.random()),
        noise=rng.uniform(0.005, 0.02),
        spike_rate=0.002,
        run_queue_part=0,
        evaluate_rounds=ROUNDS,
        keep_every=ROUNDS,
        script_rounds=0,
        script_slowdown=1,
        hiccup=None,
        replay=f"greedw simulate --seeds {seed}:{seed + 1} --profile {PROFILE}"
        + (f" --nodes {nodes}" if nodes else ""),
        apply_part=0.002 * 25 ** rng.random(),
        state_factor=3,
    )
    (loaded,) = rng.choices(range(hosts), speeds)
    has_newcomer = hosts > 1 and rng.random() < 0.75
    return Fleet(conditions, has_newcomer, loaded, slowdown=2 * 10 ** rng.random())
