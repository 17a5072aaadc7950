"""Injected failures of a simulated job's program on one host.

A simulated worker handles them as a real one does (``greedw_p2p.compute.programs.rounds.runner``).
A round in which a sample raises has non-finite gradients, and ``CONSECUTIVE_FAULTS_MAX`` such
rounds in a row end the process permanently. A process that crashes or hangs is restarted a limited
number of times.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

from greedw_p2p.description.progress import CONSECUTIVE_FAULTS_MAX
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.reduction.parts import MetricSums, UnitRun

UNLIMITED_RESTARTS: Final = 1 << 30
"""Effectively unlimited worker restarts. Most runs inject permanent worker failures explicitly."""

SAMPLE_ERROR: Final = "loss() in sim.py failed: ValueError: bad sample"
"""Error that a share reports if one of its samples raised an exception."""

MEMORY_FAULT: Final = MetricSums(
    0,
    0.0,
    0,
    fault="loss() in sim.py failed: OutOfMemoryError",
    diagnosis=Diagnosis(Cause.OUT_OF_MEMORY),
)
"""The fault of a share with a sample that exceeds the host's memory."""


class ProgramFailureMode(StrEnum):
    """A way in which a program fails instead of computing."""

    RAISES = "raises"
    CRASHES = "crashes"
    HANGS = "hangs"


class SimProgram:
    """The user's program on one host. It works correctly unless a fault is injected."""

    def __init__(self) -> None:
        self.failure_mode: ProgramFailureMode | None = None
        """The failure that every sample causes on this host, if any."""

        self.bad_samples: range = range(0)
        """Positions in each epoch whose samples raise an exception."""

        self.long_samples: range = range(0)
        """Positions in each epoch whose samples exceed this host's memory."""

        self.failed_round: int | None = None
        """The newest round in which a sample has raised, or has exceeded this host's memory."""

        self.faulty_rounds: set[int] = set()
        """Rounds in which a sample raised during this host's latest share of the round."""

        self.adjust_metrics: Callable[[int | None, MetricSums], MetricSums] = lambda _, sums: sums
        """Hook that changes the metrics of a round's share, or of held-out samples if the round is
        None."""

        self.diagnosis = NO_DIAGNOSIS
        self.fault = ""
        """The error of the latest share, or an empty string."""

        self.restarts_max = UNLIMITED_RESTARTS
        """Maximum number of worker restarts."""

        self.rounding = 0
        """The id of this host's optimizer rounding, also used as its signature; 0 means exact."""

    def failure_for(self, run: UnitRun) -> ProgramFailureMode | None:
        """Return the failure that a range of samples causes, or None."""
        if self.failure_mode is None and self.bad_samples:
            overlaps = (
                run.start < self.bad_samples.stop and self.bad_samples.start < run.start + run.units
            )
            return ProgramFailureMode.RAISES if overlaps else None
        return self.failure_mode

    def lacks_memory_for(self, run: UnitRun) -> bool:
        """Return whether a range has a sample that exceeds this host's memory."""
        positions = range(run.start, run.start + run.units)
        return bool(self.long_samples) and any(one in self.long_samples for one in positions)

    def report_metrics(self, round_number: int | None, metric_sums: MetricSums) -> MetricSums:
        """Return the metrics that the worker reports for a share, and record their error."""
        metric_sums = self.adjust_metrics(round_number, metric_sums)
        self.fault = metric_sums.fault
        self.diagnosis = metric_sums.diagnosis
        return metric_sums

    def repair(self) -> None:
        """Clear the injected failures."""
        self.failure_mode, self.bad_samples = None, range(0)


class ConsecutiveFaultCounter:
    """Counts the consecutive rounds in which a sample raised in one worker process."""

    def __init__(self) -> None:
        self._newest, self._count = -1, 0

    def record_fault(self, round_number: int) -> bool:
        """Record a failed round, and return whether the limit has been reached."""
        if round_number != self._newest:
            self._count = self._count + 1 if round_number == self._newest + 1 else 1
        self._newest = round_number
        return self._count >= CONSECUTIVE_FAULTS_MAX
