"""Converts the metrics of rounds to the losses and other values of a script's steps."""

import math
import operator
import struct
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Final

import numpy as np

from greedw_daemon.history.metrics_log import RoundMetrics
from greedw_p2p.description.program_settings import LossKind, ScriptSettings
from greedw_p2p.description.spec import JobSpec

LOSS: Final = struct.Struct("<d")
"""The stored form of a loss. All-zero bytes mark an unknown one."""


def stored_losses(
    spec: JobSpec, script: ScriptSettings, rounds: Sequence[RoundMetrics]
) -> list[tuple[int, bytes]]:
    """Return each step of the rounds, counted from 1, with the stored form of its loss.

    The losses of a round are NaN if any of its steps was skipped.
    """
    losses = ((metrics.round, math.nan if metrics.skipped else metrics.loss) for metrics in rounds)
    return stored_means(spec, script, losses)


def stored_means(
    spec: JobSpec, script: ScriptSettings, rounds: Iterable[tuple[int, float]]
) -> list[tuple[int, bytes]]:
    """Return ``stored_losses`` for pairs of a round, counted from 1, and its mean loss."""
    return [
        (spec.steps_before(number - 1) + step, LOSS.pack(loss or -0.0))
        for number, mean in rounds
        for step, loss in enumerate(_step_losses(spec, script, number, mean), 1)
    ]


def stored_rows(spec: JobSpec, rounds_done: int, rows: Sequence[bytes]) -> list[tuple[int, bytes]]:
    """Return each step of the rounds that end with ``rounds_done``, with the row of its values.

    With local SGD, each step has the mean row of its round.
    """
    stored: list[tuple[int, bytes]] = []
    for number, row in enumerate(rows, rounds_done - len(rows) + 1):
        if spec.first_round < number <= spec.rounds:
            steps = range(spec.steps_before(number - 1) + 1, spec.steps_before(number) + 1)
            mean = np.frombuffer(row, "<f4", len(row) // 4) / np.float32(len(steps))
            stored += zip(steps, repeat(mean.astype("<f4").tobytes()))
    return stored


def _step_losses(spec: JobSpec, script: ScriptSettings, number: int, loss: float) -> list[float]:
    """Return the losses of a round's steps, assuming that all its samples have the same loss.

    An epoch's last step may have fewer batches, and another factor on each.
    """
    start, stop = spec.batch_range(number - 1)
    size = script.batch_size * script.accumulate
    sizes = [min(size, stop - first) for first in range(start, stop, size)]
    if spec.loss_kind is LossKind.WEIGHTED:
        return [loss] * len(sizes)
    is_sum = spec.loss_kind is LossKind.SUM  # the job reports such a loss per sample
    terms = [float(samples if is_sum else -(-samples // script.batch_size)) for samples in sizes]
    if sizes[-1] < size:
        terms[-1] *= script.last_step_factor
    total = sum(terms if is_sum else map(operator.mul, terms, sizes))
    return [loss * (term * (stop - start) / total) for term in terms]
