"""Converts the metrics of committed rounds to the losses of a script's steps."""

import math
import operator
import struct
from collections.abc import Sequence
from typing import Final

from greedw_daemon.history.metrics_log import RoundMetrics
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.programs.settings import LossKind, ScriptSettings

LOSS: Final = struct.Struct("<d")
"""The stored form of a loss. All-zero bytes mark an unknown one."""


def stored_losses(
    spec: JobSpec, script: ScriptSettings, rounds: Sequence[RoundMetrics]
) -> list[tuple[int, bytes]]:
    """Return each step of the rounds, counted from 1, with the stored form of its loss."""
    return [
        (spec.steps_before(metrics.round - 1) + number, LOSS.pack(loss or -0.0))
        for metrics in rounds
        for number, loss in enumerate(_step_losses(spec, script, metrics), 1)
    ]


def _step_losses(spec: JobSpec, script: ScriptSettings, metrics: RoundMetrics) -> list[float]:
    """Return the losses of a round's steps, assuming that all its samples have the same loss.

    An epoch's last step may have fewer batches, and another factor on each. The losses are NaN if
    any step was skipped.
    """
    start, stop = spec.batch_range(metrics.round - 1)
    size, loss = script.batch_size * script.accumulate, metrics.loss
    sizes = [min(size, stop - first) for first in range(start, stop, size)]
    if metrics.skipped or spec.loss_kind is LossKind.WEIGHTED:
        return [math.nan if metrics.skipped else loss] * len(sizes)
    is_sum = spec.loss_kind is LossKind.SUM  # the job reports such a loss per sample
    terms = [float(samples if is_sum else -(-samples // script.batch_size)) for samples in sizes]
    if sizes[-1] < size:
        terms[-1] *= script.last_step_factor
    total = sum(terms if is_sum else map(operator.mul, terms, sizes))
    return [loss * (term * (stop - start) / total) for term in terms]
