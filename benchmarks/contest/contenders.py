"""The contenders, and how each one's time to the target loss is measured.

A synchronous contender takes the same steps on any network. Its steps are therefore counted once,
at full speed, and multiplied by its step time on each network. ``greedw --fastest`` adapts to the
network, so each of its runs is timed.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from statistics import median
from typing import Final

from contest.jobs import SCRIPTS, Job
from contest.machines import SLOWDOWNS, SPEEDS, UNLIMITED, Machines
from contest.results import Curve, Measurement, Results, cost_to, search
from loss_workloads import EVALUATIONS, WORKLOADS

LIMIT: Final = 2
"""A run is abandoned after this multiple of one machine's nominal steps or time."""

JOB_STEPS: Final = 5
"""Length of a timed job of greedw, as a multiple of one machine's nominal steps."""

NORMALIZED: Final = frozenset({"cnn"})
"""Workloads with batch normalization. greedw normalizes micro-batches, so even its exact mode takes
other steps than one machine, and its runs are timed."""

TIMED_INTERVALS: Final = 3
"""A peer's step time is the median over this many evaluation intervals, after one to warm up."""

REQUEST_S: Final = 900.0


@dataclass(frozen=True, slots=True)
class Peer:
    """A configuration of ``peers/to_loss.py``. ``speeds`` are the ranks' relative batch sizes."""

    method: str
    speeds: Sequence[float] = SPEEDS
    local_steps: int = 1
    delay_steps: int = 0


PEERS: Final = {
    "alone": Peer("alone", SPEEDS[:1]),
    "large-batch": Peer("alone", (sum(SPEEDS),)),
    "ddp": Peer("ddp"),
    "powersgd": Peer("powersgd"),
    "diloco-8": Peer("diloco", local_steps=8),
    "diloco-16-overlap": Peer("diloco", local_steps=16, delay_steps=4),
}

SYNCHRONOUS: Final = {
    "alone": [("alone", "alone")],
    "ideal": [("large-batch", "alone")],
    "greedw": [("alone", "greedw")],
    "ddp": [("large-batch", "ddp")],
    "powersgd": [("powersgd", "powersgd")],
    "diloco": [(name, name) for name, peer in PEERS.items() if peer.method == "diloco"],
}
"""Each contender's configurations, as the source of the steps and the source of the step time. The
fastest configuration counts."""


@dataclass(frozen=True, slots=True)
class Contest:
    """One workload on one network. Methods take the measurements that ``results`` lacks."""

    machines: Machines
    results: Results
    seeds: Sequence[int]

    @property
    def workload(self) -> str:
        """The workload's name."""
        return self.machines.workload

    def seconds(self, contender: str) -> list[float]:
        """Return each seed's time to the target loss, which is infinite if it was missed."""
        if contender not in SYNCHRONOUS or (contender == "greedw" and self.workload in NORMALIZED):
            runs = self.runs(contender)
            return [cost_to(run["curve"], WORKLOADS[self.workload].target) for run in runs]
        return min(
            (
                [steps * self._step_s(timed) for steps in self._steps(counted)[1]]
                for counted, timed in SYNCHRONOUS[contender]
            ),
            key=median,
        )

    def runs(self, contender: str) -> list[Measurement]:
        """Return each seed's timed run of ``greedw`` or ``fastest`` at the best learning rate."""
        workload, options = WORKLOADS[self.workload], ["--fastest"] * (contender == "fastest")
        # Like the peers, evaluate once per interval of the fastest machine's steps.
        interval = round(self._interval(PEERS["alone"]) * sum(SPEEDS))
        if self.workload in SCRIPTS:
            interval *= 2  # a script's evaluation ends a round, and so limits the local steps

        def run(rate: float, seed: int, limit_s: float) -> Measurement:
            job = Job(self.workload, rate, seed, JOB_STEPS * workload.steps, interval, options)
            name = f"{self.workload} {self.machines.network} {contender} rate={rate:g} seed={seed}"
            return self.results.get(name, lambda: job.run(self.machines.cluster, limit_s))

        def seconds(rate: float, seed: int, limit_s: float) -> float:
            return cost_to(run(rate, seed, limit_s)["curve"], workload.target)

        limit_s = self._nominal_s() * LIMIT
        rate, _ = search(seconds, workload.learning_rate, self.seeds, limit_s)
        return [run(rate, seed, limit_s) for seed in self.seeds]

    def count_steps(self, contender: str) -> None:
        """Take the contender's measurements that do not depend on the network."""
        for counted, _ in SYNCHRONOUS.get(contender, ()):
            self._steps(counted)

    def _steps(self, name: str) -> tuple[float, list[float]]:
        workload, peer = WORKLOADS[self.workload], PEERS[name]

        def count(rate: float, seed: int, limit: float) -> float:
            def measure() -> Measurement:
                found = self._train(
                    peer, rate=rate, seed=seed, limit=limit, slowdowns=[1] * len(SPEEDS)
                )
                return {
                    "last_step": found[-1][0],
                    "curve": [(step, loss) for step, _, loss in found],
                }

            run = self.results.get(f"{self.workload} {name} rate={rate:g} seed={seed}", measure)
            return cost_to(run["curve"], workload.target)

        return search(count, self._first_rate(peer), self.seeds, workload.steps * LIMIT)

    def _step_s(self, name: str) -> float:
        workload = WORKLOADS[self.workload]

        def measure() -> Measurement:
            if name == "greedw":
                steps = workload.steps // 2
                job = Job(self.workload, self._steps("alone")[0], self.seeds[0], steps, steps)
                return job.run(self.machines.cluster, self._nominal_s())
            steps = self._interval(PEERS[name])
            limit, rate = (1 + TIMED_INTERVALS) * steps, workload.learning_rate
            found = self._train(PEERS[name], rate=rate, seed=0, limit=limit, target=0)
            return {"step_s": median(b[1] - a[1] for a, b in pairwise(found)) / steps}

        network = UNLIMITED if name == "alone" else self.machines.network
        return self.results.get(f"{self.workload} {network} {name} step time", measure)["step_s"]

    def _train(self, peer: Peer, **settings: object) -> Curve:
        workload = WORKLOADS[self.workload]
        request = asdict(peer) | {"workload": self.workload, "target": workload.target}
        request["batches"] = [round(workload.batch * speed) for speed in request.pop("speeds")]
        request |= {"slowdowns": SLOWDOWNS, "evaluate_steps": self._interval(peer)}
        return self.machines.ranks.request(request | settings, REQUEST_S)["evaluations"]

    def _interval(self, peer: Peer) -> int:
        """Return the steps between a peer's evaluations, which are a whole number of rounds."""
        steps = WORKLOADS[self.workload].steps // EVALUATIONS
        return max(round(steps / peer.local_steps), 1) * peer.local_steps

    def _first_rate(self, peer: Peer) -> float:
        """Return the start of the search: one machine's rate, scaled as ``--fastest`` scales it."""
        return WORKLOADS[self.workload].learning_rate * round(sum(peer.speeds) ** 0.5)

    def _nominal_s(self) -> float:
        workload = WORKLOADS[self.workload]
        return workload.steps * workload.pass_s(workload.batch) * SLOWDOWNS[0]
