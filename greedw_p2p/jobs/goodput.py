"""The statistical efficiency of local SGD: how many samples it needs for the same loss.

*Goodput* is throughput times statistical efficiency (Qiao et al., "Pollux", OSDI 2021). Machines
that step in parallel act like one machine with a larger batch. A larger batch saves steps only up
to the *gradient noise scale* (McCandlish et al., "An Empirical Model of Large-Batch Training",
2018). Local steps lose a little more, because the replicas drift apart between averages.
"""

import math
from typing import Final

ASSUMED_NOISE_BATCHES: Final = 3.0
"""Noise scale, in batches, of a job that has not measured one. The workloads of
``benchmarks/local_sgd_methods.py`` have 1.5 to 11. A job that measures too little for any gain
falls back to one machine (``local_progress.py``)."""

DRIFT_EXPONENT: Final = 0.165
"""The samples grow with this power of the local steps per round, times the fraction of the work
that other machines than the fastest do. It is fitted to that benchmark, at speedups of 2 and 3."""


def samples_factor(noise_batches: float, speedup: float, local_steps: float) -> float:
    """Return the samples that local SGD needs for a loss, relative to one machine.

    Args:
        noise_batches: the gradient noise scale, divided by the batch size of a step.
        speedup: the total throughput of the machines, relative to the fastest one.
        local_steps: the steps of the fastest machine per round.
    """
    drift = math.pow(max(local_steps, 1), DRIFT_EXPONENT * (1 - 1 / speedup))
    return (noise_batches + speedup) / (noise_batches + 1) * drift
