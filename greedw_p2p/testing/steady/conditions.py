"""The machines, links and job of a steady run, drawn from its seed."""

import random
from dataclasses import dataclass
from typing import Final

from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings, ScriptSettings
from greedw_p2p.description.spec import JobSizes, JobSpec
from greedw_p2p.description.tasks import OwnUpdates, ProgramTask
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.testing.profiles import SECOND, STEADY

RESULT_BYTES_MAX: Final = 2_000_000
"""Limits the state to 200 MB. A run with long steps therefore gets none of the fastest links."""

BYTES_PER_S_PER_MBIT: Final = 125_000


@dataclass(frozen=True, slots=True)
class Hiccup:
    """A pause of one member other than the leader, once ``after_round`` rounds are committed."""

    after_round: int
    duration_us: int


@dataclass(frozen=True, slots=True)
class SteadyConditions:
    """The constant conditions of a run. Tests derive variants with ``dataclasses.replace``.

    Attributes:
        speeds: each host's speed, relative to the fastest.
        mbit: the bandwidth of each host's uplink, and that of its downlink.
        step_us: the time of a pass over the whole batch at speed 1, without noise.
        fixed_units: the fixed cost of a pass, in samples.
        noise: the standard deviation of a round's compute time, relative to that time.
        spike_rate: the probability that a host computes a round 2 to 5 times slower.
        run_queue_part: the part of each delay that a worker reports as run-queue wait.
        evaluate_rounds: the interval between the job's own evaluation entries.
        keep_every: the interval between kept steps. After each, the script evaluates on the
            submitter, which slows that host by ``script_slowdown`` for ``script_rounds`` rounds.
    """

    seed: int
    speeds: tuple[float, ...]
    mbit: tuple[float, ...]
    submitter: int
    batch: int
    rounds: int
    step_us: int
    fixed_units: float
    result_bytes: int
    noise: float
    spike_rate: float
    run_queue_part: float
    evaluate_rounds: int
    keep_every: int
    script_rounds: int
    script_slowdown: float
    hiccup: Hiccup | None
    replay: str
    """Command line that reproduces the run."""

    apply_part: float = 0.01
    """The time to apply a result, relative to a pass over the whole batch."""

    state_factor: int = 100
    """The size of the state in results."""

    @property
    def state_bytes(self) -> int:
        """The size of the job's state."""
        return self.state_factor * self.result_bytes

    def job_spec(self) -> JobSpec:
        """Return the job: one epoch of a script that trains a small part of a large model."""
        script = ScriptSettings(
            self.rounds, self.rounds, keep_every=(self.keep_every,), batch_size=self.batch
        )
        findings = ProgramFindings(has_optimizer=True, has_flexible_micro_batch=True, script=script)
        nbytes, optimizer_bytes = self.result_bytes, 2 * self.result_bytes
        return JobSpec(
            id=JobId("sim-steady"),
            kind=PROGRAM,
            data_dir="",
            data_digest=ContentDigest(b"data"),
            samples=self.rounds * self.batch,
            held_out=self.batch,
            epochs=1,
            batch=self.batch,
            task=ProgramTask(self.seed % 2**32, OwnUpdates(), ProgramSettings(findings=findings)),
            mode=ExecutionMode(micro_batch_size=1, solo_enabled=True, stealing=False),
            sizes=JobSizes(
                nbytes, nbytes // 4, self.state_bytes - optimizer_bytes, optimizer_bytes
            ),
            evaluate_rounds=self.evaluate_rounds,
        )


def draw_conditions(seed: int, nodes: int | None = None) -> SteadyConditions:
    """Return a seed's conditions. ``nodes`` overrides the number of hosts."""
    rng = random.Random(f"{STEADY.name}/{seed}")  # noqa: S311 - not used for cryptography
    hosts = nodes or rng.choice((3, 4, 4, 4, 4, 5))
    speeds = [
        1.0,
        *(rng.choice((0.5, 0.5, 0.75) if n % 2 else (1.0, 0.75)) for n in range(1, hosts)),
    ]
    rng.shuffle(speeds)
    step_s = 0.75 * 4 ** (rng.random() ** 2)  # mostly short, because long runs cost more CPU time
    # The time to send one result over one link. In the second range, rounds gain little or nothing.
    send_s = step_s * (rng.uniform(0.06, 0.2) if rng.random() < 0.75 else rng.uniform(0.35, 0.7))
    mbit = min(2 * 15 ** rng.random(), RESULT_BYTES_MAX / send_s / BYTES_PER_S_PER_MBIT)
    spread = rng.choice((0, 0, 0.25))
    hiccup = Hiccup(rng.randint(31, 100), rng.randint(3 * SECOND, 10 * SECOND))
    return SteadyConditions(
        seed=seed,
        speeds=tuple(speeds),
        mbit=tuple(mbit * rng.uniform(1 - spread, 1 + spread) for _ in range(hosts)),
        submitter=rng.randrange(hosts),
        batch=rng.choice((24, 32, 40, 48)),
        rounds=rng.randint(150, 200),
        step_us=round(step_s * SECOND),
        fixed_units=rng.uniform(0.5, 3),
        result_bytes=round(send_s * mbit * BYTES_PER_S_PER_MBIT),
        noise=rng.uniform(0.02, 0.05),
        spike_rate=rng.uniform(0.003, 0.015),
        run_queue_part=rng.choice((0, 0, 0.5, 0.9)),
        evaluate_rounds=rng.randint(45, 80),
        keep_every=rng.randint(30, 50),
        script_rounds=rng.randint(1, 5),
        script_slowdown=rng.uniform(3, 5),
        hiccup=hiccup if seed % 2 else None,
        replay=f"greedw simulate --seeds {seed}:{seed + 1} --profile {STEADY.name}"
        + (f" --nodes {nodes}" if nodes else ""),
    )
