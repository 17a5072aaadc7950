"""The ``bench kernels`` command: time a training step in greedw and in PyTorch.

Each model is timed with one thread and with several.
"""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import platform
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from itertools import cycle
from typing import Annotated, Any, Final

import numpy as np
import typer

from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson
from greedw_cli.measuring.torch_models import Batch, torch_step, torch_version
from greedw_daemon.configuration.settings import THREADS_MAX
from greedw_daemon.system import proc_files
from greedw_daemon.system.cgroup_limits import default_threads
from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.description.kinds import DEFAULTS, TEXT_CNN, training_kinds
from greedw_p2p.description.optimizer_settings import OptimizerSettings
from greedw_p2p.loading.registry import open_model

SCHEMA: Final = 1
DEFAULT_BATCH: Final = 32
BATCH_MAX: Final = 512
TEXT_BATCH: Final = 50
TEXT_BATCH_MAX: Final = 64
"""The batch limits are the largest batches that the models process in one pass."""

TEXT_WORDS: Final = 40
"""Words per text, about the length of a long sentence."""

DEFAULT_STEPS: Final = 200
TURN_STEPS: Final = 10
"""Steps per turn: each implementation runs this many consecutive steps before the next one runs.

As in real training, most steps then follow a step of the same implementation and run with warm CPU
caches. Each implementation's first turn is an unmeasured warm-up, which compiles code and faults in
new memory pages.
"""

_MS_PER_S: Final = 1000

Step = Callable[[], None]


@dataclass(frozen=True, slots=True)
class StepTimes:
    """Median times of one training step. ``torch_ms`` is None if PyTorch is not installed."""

    kind: str
    batch: int
    threads: int
    ours_ms: float
    torch_ms: float | None

    @property
    def ratio(self) -> float | None:
        """The ratio of greedw's time to PyTorch's."""
        return None if self.torch_ms is None else self.ours_ms / self.torch_ms


def kernels(
    *,
    batch: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=BATCH_MAX,
            show_default=False,
            description=(
                f"Samples per step. Default: {DEFAULT_BATCH}, or {TEXT_BATCH} for the text model, "
                f"which is limited to {TEXT_BATCH_MAX}."
            ),
        ),
    ] = None,
    steps: Annotated[
        int, typer.Option(ge=3, le=100_000, description="Number of steps to measure.")
    ] = DEFAULT_STEPS,
    threads: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=THREADS_MAX,
            show_default=False,
            description=(
                "Thread count to compare with a single thread. Default: the number that a job "
                "uses on this machine."
            ),
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Time a training step of each built-in model, in greedw and in PyTorch.

    A step is a forward pass, a backward pass and an update by the model's default optimizer, timed
    with one thread and with several. The implementations alternate every ten steps, so background
    load affects them equally. No daemon is needed. If PyTorch is not installed, only greedw's times
    are shown.
    """
    torch = torch_version()
    if torch is None:
        print_stderr("PyTorch is not installed, so only greedw is measured (pip install torch).")
    thread_counts = sorted({1, threads or default_threads()})
    results = [
        _measure_model(kind, batch, steps, thread_counts, with_torch=torch is not None)
        for kind in training_kinds()
    ]
    machine = _machine_info(torch)
    if as_json:
        single_threaded, *multithreaded = (
            [times[index] for times in results] for index in range(len(thread_counts))
        )
        several = (
            {"count": thread_counts[-1], "steps": _as_json(multithreaded[0])}
            if multithreaded
            else None
        )
        output = {
            "schema": SCHEMA,
            "machine": machine,
            "steps": _as_json(single_threaded),
            "threads": several,
        }
        print_json(output)
        return
    print_line(f"One training step, median of {steps}; {machine['processor']}")
    print_line("")
    for line in _table_lines(results):
        print_line(line)


def _measure_model(
    kind: str,
    requested_batch: int | None,
    steps: int,
    thread_counts: Sequence[int],
    *,
    with_torch: bool,
) -> list[StepTimes]:
    """Time one model with each thread count, interleaving all implementations."""
    batch = (
        min(requested_batch or TEXT_BATCH, TEXT_BATCH_MAX)
        if kind == TEXT_CNN
        else requested_batch or DEFAULT_BATCH
    )
    step_functions = [
        _step_functions(kind, batch, threads, with_torch=with_torch) for threads in thread_counts
    ]
    medians = interleaved_medians([step for steps in step_functions for step in steps], steps)
    own, torch = (
        medians[:: len(step_functions[0])],
        medians[1::2] if with_torch else [None] * len(thread_counts),
    )
    return [
        StepTimes(kind, batch, threads, _MS_PER_S * ours, theirs and _MS_PER_S * theirs)
        for threads, ours, theirs in zip(thread_counts, own, torch, strict=True)
    ]


def _step_functions(kind: str, batch_size: int, threads: int, *, with_torch: bool) -> list[Step]:
    """Return greedw's step function and optionally PyTorch's, using ``threads`` threads."""
    from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, ThreadPool  # noqa: PLC0415 - loads numba

    previous_pool, PROCESS_DEFAULTS.thread_pool = PROCESS_DEFAULTS.thread_pool, ThreadPool(threads)
    try:
        if kind == TEXT_CNN:
            from greedw_cli.measuring.text_steps import text_steps  # noqa: PLC0415

            return text_steps(batch_size, TEXT_WORDS, with_torch=with_torch, threads=threads)
        batches, defaults = _batches(batch_size), DEFAULTS[kind]
        step_functions = [_greedw_step(kind, batches)]
        if with_torch:
            rate, momentum = _learning_rate(kind, batch_size), defaults.momentum
            pytorch_step = torch_step(
                kind, batches, learning_rate=rate, momentum=momentum, threads=threads
            )
            step_functions.append(pytorch_step)
        return step_functions
    finally:
        PROCESS_DEFAULTS.thread_pool = previous_pool


def single_thread_throughput(kind: str, steps: int) -> float:
    """Return this machine's single-thread training throughput in samples per second."""
    step = _greedw_step(kind, _batches(DEFAULT_BATCH))
    return DEFAULT_BATCH / interleaved_medians([step], steps)[0]


def interleaved_medians(step_functions: Sequence[Step], steps: int) -> list[float]:
    """Return each step function's median time in seconds, running them in alternating turns."""
    times: list[list[float]] = [[] for _ in step_functions]
    for done in range(-TURN_STEPS, steps, TURN_STEPS):
        for step, step_times in zip(step_functions, times, strict=True):
            turn = [_seconds(step) for _ in range(min(TURN_STEPS, steps - done))]
            if done >= 0:
                step_times.extend(turn)
    return [statistics.median(step_times) for step_times in times]


def _seconds(step: Step) -> float:
    start_s = time.perf_counter()
    step()
    return time.perf_counter() - start_s


def _greedw_step(kind: str, batches: Sequence[Batch]) -> Step:
    """Return greedw's step function, which double-buffers its state as a worker does."""
    # Imported lazily: these modules load numba, which would slow down other commands.
    from greedw_p2p.compute.optim.optimizer import Optimizer, Step  # noqa: PLC0415
    from greedw_p2p.kernels.arrays import aligned_floats  # noqa: PLC0415

    model, defaults = open_model(kind), DEFAULTS[kind]
    # greedw sums the gradient over the batch and PyTorch averages it, so the learning rate is
    # divided by the batch size.
    optimizer = Optimizer(OptimizerSettings(), defaults.momentum)
    batch_size, batch_iterator = len(batches[0][1]), cycle(batches)
    update_step = Step(1, _learning_rate(kind, batch_size) / batch_size)
    elements = sum(model.buckets)
    gradient = aligned_floats(elements)
    states = [aligned_floats(optimizer.rows, elements) for _ in range(2)]
    states[0][...] = 0
    model.initial_parameters(defaults.seed, states[0][0])

    def step() -> None:
        model.gradient(states[0][0], *next(batch_iterator), gradient, ready=lambda _bucket: None)
        optimizer.apply(states[0], gradient, states[1], update_step)
        states.reverse()

    return step


def _learning_rate(kind: str, batch_size: int) -> float:
    """Return a learning rate at which the model learns; dead ReLUs would speed up the steps."""
    defaults = DEFAULTS[kind]
    return defaults.learning_rate * min(batch_size / defaults.batch, 1)


def _batches(batch_size: int) -> list[Batch]:
    """Return one epoch of batches of real digit images.

    The data must be real because a step's cost depends on the weights that the model has learned.
    """
    digits = load_digits("").train
    order = np.random.default_rng(1).permutation(len(digits.labels))
    chosen = order[: len(order) // batch_size * batch_size].reshape(-1, batch_size)
    images = digits.images.astype(np.float32) / np.float32(255)
    return [(images[indexes], digits.labels[indexes]) for indexes in chosen]


def _machine_info(torch: str | None) -> dict[str, Any]:
    """Return the hardware and software versions needed to interpret the results."""
    from greedw_p2p.kernels.simd import LANES  # noqa: PLC0415

    return {
        "processor": proc_files.processor_name(),
        "lanes": LANES,
        "python": platform.python_version(),
        "numpy": version("numpy"),
        "numba": version("numba"),
        "torch": torch,
    }


def _as_json(results: Sequence[StepTimes]) -> dict[str, Any]:
    return {
        times.kind: {
            "batch": times.batch,
            "ours_ms": times.ours_ms,
            "torch_ms": times.torch_ms,
            "ratio": times.ratio,
        }
        for times in results
    }


def _table_lines(results: Sequence[Sequence[StepTimes]]) -> list[str]:
    """Return the lines of the results table."""
    lines = [f"{'model':10}  {'batch':>5}  threads  {'greedw':>9}  {'PyTorch':>9}  ratio"]
    for times in (times for counts in results for times in counts):
        line = f"{times.kind:10}  {times.batch:5}  {times.threads:7}  {times.ours_ms:6.2f} ms"
        if times.torch_ms is not None and times.ratio is not None:
            line += f"  {times.torch_ms:6.2f} ms  {times.ratio:5.2f}"
        lines.append(line)
    return lines
