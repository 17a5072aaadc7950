"""A fleet that trains on padded texts, drawn from its seed."""

import math
import random
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from greedw_p2p.description.program_settings import Regrouping, ScriptSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.testing.fleet.conditions import draw_fleet
from greedw_p2p.testing.profiles import SECOND
from greedw_p2p.testing.steady.conditions import Hiccup, SteadyConditions

PROFILE: Final = "texts"

ROUNDS: Final = 120
FIRST_SAMPLES: Final = 256
"""The samples from which a real job takes its typical size."""


@dataclass(frozen=True, slots=True)
class DeviceModel:
    """The true cost of a pass in tokens. Workers assume a simpler form, and must measure it."""

    overhead: float
    per_text: float
    saturation: float
    attention_tokens: float
    """The length at which attention costs as much as all other layers."""

    download: float = 0
    """The cost of copying the gradient to the host, for which a share's last pass waits."""

    def cost(self, texts: int, length: float) -> float:
        """Return the cost of a pass over texts that are padded to a length."""
        tokens = texts * length * (1 + length / self.attention_tokens)
        return self.overhead + texts * self.per_text + math.cbrt(tokens**3 + self.saturation**3)


@dataclass(frozen=True, slots=True)
class TextFleet:
    """A fleet and its texts. Without ``regrouping``, the job is like one of version 0.7.0."""

    conditions: SteadyConditions
    models: tuple[DeviceModel, ...]
    lengths: tuple[int, ...]
    batch_size: int
    regrouping: Regrouping

    def size_of(self, length: int) -> int:
        """Return a sample's input values: its tokens, its mask and one label."""
        return 2 * length + 1

    def padded_length(self, samples: int) -> float:
        """Return the mean length of the first samples in their batches."""
        starts = range(0, samples, self.batch_size)
        return sum(max(self.lengths[at : at + self.batch_size]) for at in starts) / len(starts)

    def job_spec(self) -> JobSpec:
        """Return the job."""
        spec = self.conditions.job_spec()
        assert spec.program is not None, "a script has a program"
        assert spec.program.findings is not None, "a script is analyzed"
        accumulate = spec.batch // self.batch_size
        script = ScriptSettings(ROUNDS, ROUNDS * accumulate, accumulate, batch_size=self.batch_size)
        typical = self.size_of(round(self.padded_length(FIRST_SAMPLES)))
        findings = msgspec.structs.replace(
            spec.program.findings,
            script=script,
            regrouping=self.regrouping,
            typical_size=0 if self.regrouping is Regrouping.NONE else typical,
        )
        return spec.with_task(program=msgspec.structs.replace(spec.program, findings=findings))


def draw_text_fleet(seed: int, nodes: int | None = None) -> TextFleet:
    """Return the machines and links of a ``fleet`` run, with drawn devices and texts."""
    rng = random.Random(f"{PROFILE}/{seed}")  # noqa: S311 - not used for cryptography
    fleet = draw_fleet(seed, nodes or rng.randint(2, 5)).conditions
    batch_size = rng.choice((1, 1, 2, 4, 4, 8, 16))
    accumulate = rng.choice([n for n in (1, 2, 4, 8, 16) if 4 <= n * batch_size <= 64])
    median, sigma = 15 * 30 ** rng.random(), rng.uniform(0.3, 1)
    lengths = tuple(
        min(max(round(median * rng.lognormvariate(0, sigma)), 2), round(8 * median))
        for _ in range(ROUNDS * batch_size * accumulate)
    )
    models = tuple(
        DeviceModel(
            overhead=4 * 32 ** rng.random(),
            per_text=rng.uniform(0, 2),
            saturation=rng.choice((0, 64, 256, 1024)),
            attention_tokens=1_000 * 10 ** rng.random(),
        )
        for _ in fleet.speeds
    )
    pause = Hiccup(rng.randint(10, 30), rng.randint(10 * SECOND, 20 * SECOND))
    conditions = replace(
        fleet,
        batch=batch_size * accumulate,
        rounds=ROUNDS,
        step_us=2 * fleet.step_us,
        noise=0.1,
        hiccup=pause,
        replay=f"greedw simulate --seeds {seed}:{seed + 1} --profile {PROFILE}"
        + (f" --nodes {nodes}" if nodes else ""),
    )
    is_mixed = batch_size == 1 or rng.random() < 0.7
    models = tuple(replace(one, download=rng.choice((0, 1, 4)) * one.overhead) for one in models)
    regrouping = Regrouping.ACROSS_BATCHES if is_mixed else Regrouping.WITHIN_BATCHES
    return TextFleet(conditions, models, lengths, batch_size, regrouping)
