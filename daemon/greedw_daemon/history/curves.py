"""A job's metrics as curves, downsampled as they grow so that any job fits on a screen.

``JobCurves`` consumes a metrics log line by line. The curves of the lines that were rotated out of
the log are stored next to it, and commands that display the whole job read both.
"""

import contextlib
from pathlib import Path
from typing import Final, Self

import msgspec

from greedw_p2p.atomic_files import replacing

DIRECTORY: Final = "metrics"
SUFFIX: Final = ".jsonl"
OLD_SUFFIX: Final = ".old.jsonl"
DOWNSAMPLED_SUFFIX: Final = ".thin.jsonl"
"""Suffixes of a job's metrics files: the current log, the rotated log, and the downsampled curves
of all older lines."""

POINTS_MAX: Final = 500
"""Maximum number of points per curve. A screen cannot resolve more."""

DOWNSAMPLING_FACTOR: Final = 3
"""Downsampling merges points into intervals of ``DOWNSAMPLING_FACTOR / POINTS_MAX`` of the job's
duration. About two points per interval remain at most, which leaves room for new points."""


class Point(msgspec.Struct, gc=False):
    """Aggregate of consecutive rounds or evaluations. The field names are stored in files.

    The first value was recorded at ``begin_s`` after round ``begun``, and the last at ``end_s``
    after round ``round``. ``samples`` is the total number of samples behind the ``count`` values.
    ``total`` is the weighted sum of the values, and ``weight`` is the sum of their weights. Older
    files lack ``weight``, and their values have weight 1. ``measured_s`` and ``measuring_s`` are
    the job's cumulative evaluation time at the start and at the end of the interval.
    """

    begin_s: float
    begun: int
    end_s: float
    round: int
    count: int
    samples: int
    total: float
    measured_s: float = 0.0
    measuring_s: float = 0.0
    weight: float = 0.0

    @property
    def mean(self) -> float:
        """The weighted mean of the values."""
        return self.total / (self.weight or self.count)

    def merge(self, later: "Point") -> None:
        """Merge the following point into this one."""
        if later.end_s == self.begin_s:
            self.begun = later.round
        self.end_s, self.round, self.measuring_s = later.end_s, later.round, later.measuring_s
        self.weight = (self.weight or self.count) + (later.weight or later.count)
        self.count += later.count
        self.samples += later.samples
        self.total += later.total


class Curve(msgspec.Struct):
    """Time series whose points each cover at most ``span_s`` seconds."""

    points: list[Point] = []
    span_s: float = 0.0

    def add(
        self,
        time_s: float,
        number: int,
        samples: int,
        value: float,
        measured_s: float = 0.0,
        weight: float = 1.0,
    ) -> None:
        """Append the value of a round or an evaluation."""
        if self.points:
            time_s = max(time_s, self.points[-1].end_s)  # the wall clock may have been set back
        sums = 1, samples, value * weight
        new = Point(time_s, number, time_s, number, *sums, measured_s, measured_s, weight)
        if self.points and time_s - self.points[-1].begin_s <= self.span_s:
            self.points[-1].merge(new)
            return
        self.points.append(new)
        if len(self.points) > POINTS_MAX:
            self._downsample()

    def _downsample(self) -> None:
        first, *rest = self.points
        self.span_s = DOWNSAMPLING_FACTOR * (rest[-1].end_s - first.begin_s) / POINTS_MAX
        self.points = [first]
        for point in rest:
            if point.end_s - self.points[-1].begin_s <= self.span_s:
                self.points[-1].merge(point)
            else:
                self.points.append(point)


class _Line(msgspec.Struct):
    """A line of the metrics log. A loss that is not finite is logged as null."""

    event: str
    time: float
    round: int
    samples: int = 0
    loss: float | None = None
    change: float | None = None
    accuracy: float | None = None
    weight: float = 0.0
    metrics: dict[str, float | None] = {}


_LINE: Final = msgspec.json.Decoder(_Line)


class JobCurves(msgspec.Struct):
    """A job's curves: loss (or rank change) per round, accuracy and loss per evaluation."""

    rounds: Curve = msgspec.field(default_factory=Curve)
    accuracy: Curve = msgspec.field(default_factory=Curve)
    held_out: Curve = msgspec.field(default_factory=Curve)
    measured_s: float = 0.0
    """Total evaluation time. Each evaluation is timed from the preceding round or evaluation."""

    metrics: dict[str, Curve] = {}
    """The curve of each of a program's metrics, per evaluation."""

    @classmethod
    def read(cls, path: Path) -> Self:
        """Return the curves stored in a file, or empty curves if it is missing or damaged."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(path.read_bytes(), type=cls)
        return cls()

    def write(self, path: Path) -> None:
        """Replace the file atomically.

        Raises:
            OSError: the file cannot be written.
        """
        with replacing(path) as draft:
            draft.write_bytes(msgspec.json.encode(self) + b"\n")

    def add(self, line: bytes, after_s: float = 0.0) -> None:
        """Add a line of the log, unless it is damaged or its time is at most ``after_s``."""
        try:
            parsed = _LINE.decode(line)
        except msgspec.MsgspecError:
            return
        value = parsed.loss if parsed.change is None else parsed.change
        if value is None or parsed.time <= after_s:
            return
        if parsed.event == "evaluation":
            started_s = max(
                self.end_s, self.held_out.points[-1].end_s if self.held_out.points else 0
            )
            self.measured_s += max(0.0, parsed.time - started_s) if self.end_s else 0.0
            self.held_out.add(parsed.time, parsed.round, parsed.samples, value)
            if parsed.accuracy is not None:
                self.accuracy.add(parsed.time, parsed.round, parsed.samples, parsed.accuracy)
            for name, metric in parsed.metrics.items():
                if metric is not None:
                    curve = self.metrics.setdefault(name, Curve())
                    curve.add(parsed.time, parsed.round, parsed.samples, metric)
        elif parsed.event == "round":
            weight = parsed.weight if parsed.weight > 0 else 1.0
            self.rounds.add(
                parsed.time, parsed.round, parsed.samples, value, self.measured_s, weight
            )

    def metric(self, name: str) -> Curve:
        """Return the curve of a program's metric; empty if it has had no value."""
        return self.metrics.get(name, Curve())

    @property
    def end_s(self) -> float:
        """End time of the latest round, or 0 if there is none."""
        return self.rounds.points[-1].end_s if self.rounds.points else 0.0
