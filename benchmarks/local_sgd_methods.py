"""Compare variants of local SGD by steps and modeled time to a held-out loss, in one process.

    python benchmarks/local_sgd_methods.py lm ideal steps=8 steps=8,delay=4 --seeds 1,2,3

Four emulated machines have the speeds 2:2:1:1. A method is ``alone`` (the fastest machine),
``ideal`` (three times the batch on a free network), or a list of the fields of ``Method``. Every
method gets the same learning rate search on the first seed. Steps are those of the fastest machine,
and all results are relative to ``alone``. Times come from ``Network`` and are not measured.
"""

import argparse
import copy
import json
import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import mean
from types import ModuleType
from typing import Any, Final, Literal

import msgspec
import torch
from torch import Tensor, nn

from loss_workloads import EVALUATIONS, WORKLOADS, Workload, held_out_loss, warmup_factor
from report import output_path, table

SPEEDS: Final = (1.0, 1.0, 0.5, 0.5)
BLOCK_VALUES: Final = 60
"""Values per float32 scale, as in greedw's int8 quantization."""

INDEX_BYTES: Final = 1.0
"""Size of a top-k index, coded as the gap to the previous one."""

HOPS: Final = 6
"""One-way delays per round: start, reduce, broadcast, proposal, acknowledgment and commit."""

STEPS_MAX: Final = 2.0
"""A run is abandoned after this multiple of the workload's steps."""

SEARCH_SLACK: Final = 1.15
"""The search abandons a learning rate after this multiple of the fewest steps so far."""


class Method(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A training method. The defaults are greedw's local SGD with int8 quantization.

    Attributes:
        steps: the fastest machine's steps per round, an even number; 0 for one machine.
        batch: the batch size of a step, relative to the workload's.
        shares: whether a slow machine takes fewer steps, or as many steps with a smaller batch.
        weights: ``samples`` averages the deltas, weighted by sample count. ``equal`` divides their
            sum by the total speed relative to the fastest machine, so all samples weigh the same.
        outer_rate: the outer optimizer's learning rate.
        momentum: the outer optimizer's Nesterov momentum.
        bits: bits per transmitted value.
        top: the fraction of the values that a machine sends, by magnitude.
        feedback: whether a machine adds its compression error to its next delta.
        delay: the steps that the fastest machine takes during an exchange, at most ``steps``.
        merge: the handling of a delayed result. ``rebase`` adds the progress since the send to the
            new agreed parameters. ``eager`` does too, but continues from only the machine's own
            part of the mean. ``mix`` averages local and agreed parameters (Streaming DiLoCo).
        fragments: the number of parts of the model that are exchanged at staggered steps.
        rate: a fixed learning rate relative to the best one of ``alone``; 0 searches.
    """

    steps: int = 0
    batch: float = 1.0
    shares: Literal["steps", "batch"] = "steps"
    weights: Literal["samples", "equal"] = "samples"
    outer_rate: float = 1.0
    momentum: float = 0.0
    bits: int = 8
    top: float = 1.0
    feedback: bool = False
    delay: int = 0
    merge: Literal["rebase", "eager", "mix"] = "rebase"
    fragments: int = 1
    rate: float = 0.0

    def __post_init__(self) -> None:
        if self.steps % 2 or self.steps % self.fragments or not 0 <= self.delay <= self.steps:
            raise ValueError("steps must be even, a multiple of fragments, and at least delay")

    def uplink_bytes(self, parameters: int) -> float:
        """Return the bytes per machine and round: an all-gather for top-k, else an all-reduce."""
        value_bytes, others = self.bits / 8 + (self.bits < 32) * 4 / BLOCK_VALUES, len(SPEEDS) - 1
        if self.top < 1:
            return others * parameters * self.top * (value_bytes + INDEX_BYTES)
        return 2 * others / len(SPEEDS) * parameters * value_bytes


NAMED: Final = {"alone": Method(), "ideal": Method(batch=sum(SPEEDS))}


class Run(msgspec.Struct, frozen=True):
    """The held-out losses of one run, by the steps of the fastest machine."""

    steps: list[int]
    losses: list[float]
    predicted_speedups: list[float]
    """At each evaluation, the speedup in steps that the noise scale has predicted so far."""

    parameters: int

    def steps_to(self, target: float) -> float:
        """Return the interpolated steps until the loss first reaches ``target``, or infinity."""
        for at, loss in enumerate(self.losses):
            if loss <= target:
                if not at:
                    return self.steps[0]
                part = (target - loss) / (self.losses[at - 1] - loss)
                return self.steps[at] - part * (self.steps[at] - self.steps[at - 1])
        return math.inf


@dataclass(frozen=True, slots=True)
class Network:
    """The time model: equal uplinks, and a step time that is proportional to the batch size."""

    up_mbit: float
    delay_s: float

    def seconds(self, method: Method, steps: float, parameters: int, step_s: float) -> float:
        """Return the time for ``steps`` steps, including the waits for exchanges."""
        if not method.steps:
            return steps * step_s * (method.batch if method.batch < sum(SPEEDS) else 1)
        step_s *= method.batch
        sending_s = 8 * method.uplink_bytes(parameters) / (1e6 * self.up_mbit)
        exchange_s = sending_s / method.fragments + HOPS * self.delay_s
        waiting_s = method.fragments * max(0.0, exchange_s - method.delay * step_s)
        return steps / method.steps * max(method.steps * step_s + waiting_s, sending_s)


SLOW: Final = Network(20, 0.020)
FAST: Final = Network(1000, 0.001)


class Machine:
    """A replica with its inner optimizer. ``values`` is a flat view of its trained parameters."""

    def __init__(self, model: nn.Module) -> None:
        self.model = copy.deepcopy(model)
        self._trained = [p for p in self.model.parameters() if p.requires_grad]
        self.values = nn.utils.parameters_to_vector(self._trained).detach()
        nn.utils.vector_to_parameters(self.values, self._trained)
        self.buffers = [b for b in self.model.buffers() if b.is_floating_point()]
        self.sent = self.values.clone()
        """The parameters from which the machine continued after its last send."""

        self.error = torch.zeros_like(self.values)
        self._optimizer = torch.optim.AdamW([self.values], fused=True)

    def step(self, loss: Tensor, rate: float) -> None:
        """Take one optimizer step."""
        gradients = torch.autograd.grad(loss, self._trained)
        self.values.grad = nn.utils.parameters_to_vector([g.contiguous() for g in gradients])
        self._optimizer.param_groups[0]["lr"] = rate
        self._optimizer.step()


def quantized(values: Tensor, bits: int) -> Tensor:
    """Return the values after symmetric block quantization."""
    if bits == 32:
        return values
    blocks = nn.functional.pad(values, (0, -len(values) % BLOCK_VALUES)).view(-1, BLOCK_VALUES)
    scales = blocks.abs().amax(1, keepdim=True).clamp_min(1e-30) / (2 ** (bits - 1) - 1)
    return ((blocks / scales).round() * scales).flatten()[: len(values)]


class Cluster:
    """The machines, the agreed parameters and the exchanges in flight."""

    def __init__(self, model: nn.Module, method: Method) -> None:
        self.machines = [Machine(model) for _ in SPEEDS]
        self.agreed = Machine(model)
        self.speedups: list[float] = []
        """The speedup over one machine that each exchange's noise scale predicts."""

        self._method = method
        self._velocity = torch.zeros_like(self.agreed.values)
        self._in_flight: dict[int, tuple[slice, Tensor, list[Tensor]]] = {}
        self._sample_weights = torch.tensor(SPEEDS) / sum(SPEEDS)
        self._weights = self._sample_weights
        if method.weights == "equal":
            self._weights = torch.full((len(SPEEDS),), 1 / sum(SPEEDS))

    def exchange(self, step: int) -> bool:
        """Send and receive the fragments scheduled after ``step``; return whether one arrived."""
        method, size = self._method, len(self.agreed.values)
        arrived = self._receive(step)
        number, offset = divmod(step, method.steps // method.fragments)
        if not offset:
            fragment = number % method.fragments
            bounds = (size * at // method.fragments for at in (fragment, fragment + 1))
            self._send(slice(*bounds), step + method.delay)
        return self._receive(step) or arrived

    def _send(self, part: slice, arrival: int) -> None:
        method, agreed = self._method, self.agreed.values[part]
        deltas = torch.stack([agreed - machine.values[part] for machine in self.machines])
        self.speedups.append(self._predicted_speedup(deltas))
        total = torch.zeros_like(agreed)
        for machine, delta, weight in zip(self.machines, deltas, self._weights, strict=True):
            total += weight * self._compressed(delta, machine.error[part], method.top)
            if method.merge == "eager":
                machine.values[part] = agreed - weight * delta
            machine.sent[part] = machine.values[part]
        if method.top == 1:  # the root of an all-reduce quantizes again, without error feedback
            total = quantized(total, method.bits)
        buffers = [
            torch.tensordot(self._sample_weights, torch.stack(copies), 1)
            for copies in zip(*(machine.buffers for machine in self.machines), strict=True)
        ]
        self._in_flight[arrival] = part, total, buffers

    def _compressed(self, delta: Tensor, error: Tensor, top: float) -> Tensor:
        exact = delta + error
        if top < 1:
            kept = exact.abs().topk(int(top * len(exact)), sorted=False).indices.sort().values
            sent = torch.zeros_like(exact)
            sent[kept] = quantized(exact[kept], self._method.bits)
        else:
            sent = quantized(exact, self._method.bits)
        if self._method.feedback:
            error.copy_(exact - sent)
        return sent

    def _receive(self, step: int) -> bool:
        if step not in self._in_flight:
            return False
        method, (part, total, buffers) = self._method, self._in_flight.pop(step)
        velocity, agreed = self._velocity[part], self.agreed.values[part]
        velocity.mul_(method.momentum).add_(total)
        agreed -= method.outer_rate * (total + method.momentum * velocity)
        for machine in self.machines:
            if method.merge == "mix":
                machine.values[part].lerp_(agreed, 0.5)
            else:
                machine.values[part] += agreed - machine.sent[part]
        for machine in (self.agreed, *self.machines):
            for own, averaged in zip(machine.buffers, buffers, strict=True):
                own.copy_(averaged)
        return True

    def _predicted_speedup(self, deltas: Tensor) -> float:
        """Return the speedup in steps that the noise scale of the deltas predicts.

        A delta of n steps is modeled with mean n m and variance n v. The noise scale is then
        v / |m|^2 steps, and k times the batch saves a factor of k (scale + 1) / (scale + k) in
        steps (McCandlish et al., 2018).
        """
        counts, k = torch.tensor(SPEEDS) * self._method.steps, sum(SPEEDS)
        if self._method.shares == "batch":
            deltas = deltas * torch.tensor(SPEEDS)[:, None]
        separate = float((deltas.square().sum(1) / counts).sum())
        joint = float(deltas.sum(0).square().sum() / counts.sum())
        noise = (separate - joint) / (len(SPEEDS) - 1)
        signal = max(joint - noise, 0.0) / float(counts.sum())
        return k * (noise + signal) / (noise + k * signal or 1.0)


@cache
def _loaded(workload: Workload) -> tuple[ModuleType, Any, Any]:
    program = workload.load()
    return program, *program.data()


def _sample_order(samples: int, seed: int) -> Iterator[int]:
    generator = torch.Generator().manual_seed(seed)
    while True:
        yield from torch.randperm(samples, generator=generator).tolist()


def train(workload: Workload, method: Method, rate: float, seed: int, steps_max: float) -> Run:
    """Train until the target, divergence, or the first evaluation after ``steps_max`` steps."""
    program, samples, held_out = _loaded(workload)
    torch.manual_seed(seed)
    cluster, order = Cluster(program.model(), method), _sample_order(len(samples), seed)
    machines = cluster.machines if method.steps else [cluster.agreed]
    run = Run([], [], [], len(cluster.agreed.values))
    step, evaluate_at = 0, workload.steps // 5
    while True:
        step += 1
        for machine, speed in zip(machines, SPEEDS, strict=False):
            size = workload.batch * method.batch * (speed if method.shares == "batch" else 1)
            if method.shares == "batch" or (step * speed).is_integer():
                batch = samples[torch.tensor([next(order) for _ in range(round(size))])]
                machine.step(program.loss(machine.model, batch), rate * warmup_factor(step - 1))
        if (method.steps and not cluster.exchange(step)) or step < evaluate_at:
            continue
        loss = held_out_loss(program, cluster.agreed.model, held_out)
        run.steps.append(step)
        run.losses.append(loss if math.isfinite(loss) else sys.float_info.max)
        run.predicted_speedups.append(mean(cluster.speedups or [0.0]))
        if loss <= workload.target or not math.isfinite(loss) or step >= steps_max:
            return run
        evaluate_at = step + workload.steps // EVALUATIONS


class Experiments:
    """The runs of one workload, cached in a file of JSON lines."""

    def __init__(self, name: str, path: Path | None) -> None:
        self.workload, self._name, self._path = WORKLOADS[name], name, path
        lines = path.read_bytes().splitlines() if path and path.exists() else []
        self._runs = dict(msgspec.json.decode(line, type=tuple[str, Run]) for line in lines)

    def run(self, method: Method, rate: float, seed: int, steps_max: float = math.inf) -> Run:
        """Return a cached run if it was long enough, and otherwise train."""
        workload, method = self.workload, msgspec.structs.replace(method, rate=0.0)
        steps_max = min(steps_max, STEPS_MAX * workload.steps / min(method.batch, 1))
        fields = [self._name, workload.batch, workload.target, msgspec.to_builtins(method)]
        key = json.dumps([*fields, f"{rate:.3g}", seed])
        run = self._runs.get(key)
        if run is None or (run.losses[-1] > workload.target and run.steps[-1] < steps_max):
            run = self._runs[key] = train(workload, method, rate, seed, steps_max)
            if self._path:
                with self._path.open("ab") as file:
                    file.write(msgspec.json.encode((key, run)) + b"\n")
        return run

    def best_rate(self, method: Method, first: float, seed: int) -> float:
        """Double or halve the learning rate from ``first`` until both neighbors are worse."""
        steps: dict[float, float] = {}
        best = first
        while untried := [rate for rate in (best, best / 2, best * 2) if rate not in steps]:
            steps_max = SEARCH_SLACK * steps.get(best, math.inf)
            run = self.run(method, untried[0], seed, steps_max)
            steps[untried[0]] = run.steps_to(self.workload.target)
            best = min(steps, key=steps.__getitem__)
        return best


def compare(
    experiments: Experiments, names: Sequence[str], seeds: Sequence[int], cores: Sequence[float]
) -> str:
    """Return the table of the methods. ``cores`` are the sizes of the fastest machine to model."""
    workload, alone = experiments.workload, NAMED["alone"]
    alone_rate = experiments.best_rate(alone, workload.learning_rate, seeds[0])
    alone_steps = mean(
        experiments.run(alone, alone_rate, seed).steps_to(workload.target) for seed in seeds
    )
    settings = [*((SLOW, each) for each in cores), (FAST, cores[0])]
    rows = []
    for name in ("alone", *names):
        method = parse_method(name)
        rate = alone_rate * method.rate
        if not rate:
            rate = experiments.best_rate(method, alone_rate, seeds[0])
        runs = [experiments.run(method, rate, seed) for seed in seeds]
        steps = [run.steps_to(workload.target) for run in runs]
        times = (
            network.seconds(method, mean(steps), runs[0].parameters, step_s) / alone_steps / step_s
            for network, step_s in ((each, workload.step_ms / 1e3 / c) for each, c in settings)
        )
        predicted = mean(run.predicted_speedups[-1] for run in runs)
        ratios = (mean(steps) / alone_steps, *times)
        rows.append(
            [
                name,
                f"{rate / alone_rate:g}",
                ", ".join(f"{each:.0f}" for each in steps),
                f"{1 / predicted:.2f}" if predicted else "",
                *(f"{ratio:.2f}" for ratio in ratios),
            ]
        )
    head = ["method", f"rate / {alone_rate:g}", "steps by seed", "predicted steps", "steps"]
    return table([*head, *(f"{n.up_mbit:g} Mbit/s, {c:g} cores" for n, c in settings)], rows)


def parse_method(text: str) -> Method:
    """Parse a name or ``field=value,...``; raises ValueError if it is neither."""
    name, *fields = text.split(",")
    if name not in NAMED:
        name, fields = "alone", [name, *fields]
    values = msgspec.to_builtins(NAMED[name]) | dict(field.split("=") for field in fields)
    return msgspec.convert(values, Method, strict=False)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("methods", nargs="*", metavar="METHOD")
    parser.add_argument("--seeds", default="1")
    parser.add_argument("--cores", default="0.5,0.0625", help="sizes of the fastest machine")
    parser.add_argument("--cache", type=output_path, help="file that keeps finished runs")
    options = parser.parse_args(arguments)
    for text in options.methods:
        try:
            parse_method(text)
        except (ValueError, msgspec.ValidationError) as error:
            parser.error(f"{text} is not a method: {error}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    seeds = [int(seed) for seed in options.seeds.split(",")]
    cores = [float(each) for each in options.cores.split(",")]
    experiments = Experiments(options.workload, options.cache)
    sys.stdout.write(compare(experiments, options.methods, seeds, cores))
    return 0


if __name__ == "__main__":
    sys.exit(main())
