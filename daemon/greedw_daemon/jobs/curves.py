"""A job's metrics as curves that are thinned while they grow: a month's job fits on a screen.

``JobCurves`` takes the lines of a metrics log, one by one. It is written beside that log for the
lines that are kept no longer, and read by whoever shows the whole job.
"""

import contextlib
from pathlib import Path
from typing import Final, Self

import msgspec

DIRECTORY: Final = "metrics"
SUFFIX: Final = ".jsonl"
OLD_SUFFIX: Final = ".old.jsonl"
THIN_SUFFIX: Final = ".thin.jsonl"
"""Where the metrics of a job are: the newest lines, those before, and the curves of all others."""

POINTS_MAX: Final = 500
"""Of a curve; more would not show on a screen."""

THINNING: Final = 3
"""Points are merged until the job's time has at most ``POINTS_MAX`` / ``THINNING`` full ones. There
are never more than twice as many, and new ones have room."""


class Point(msgspec.Struct, gc=False):
    """Rounds, or evaluations, that followed each other.

    At ``begin_s`` the first of them had ended, and ``begun`` rounds were done; at ``end_s`` it was
    ``round`` of them. ``samples`` and ``total`` are summed over the ``count`` values. Of the job's
    time until then, evaluations had taken ``measured_s`` in the beginning, and ``measuring_s`` in
    the end. ``weight`` is the sum of the weights that the values in ``total`` are multiplied by;
    older files lack it, and their values have weight 1.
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

    def take(self, later: "Point") -> None:
        """Merge the following point into this one."""
        if later.end_s == self.begin_s:
            self.begun = later.round
        self.end_s, self.round, self.measuring_s = later.end_s, later.round, later.measuring_s
        self.weight = (self.weight or self.count) + (later.weight or later.count)
        self.count += later.count
        self.samples += later.samples
        self.total += later.total


class Curve(msgspec.Struct):
    """Points over time, none of them longer than ``span_s``."""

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
        """Take in a round or an evaluation."""
        if self.points:
            time_s = max(time_s, self.points[-1].end_s)  # the clock was turned back
        sums = 1, samples, value * weight
        new = Point(time_s, number, time_s, number, *sums, measured_s, measured_s, weight)
        if self.points and time_s - self.points[-1].begin_s <= self.span_s:
            self.points[-1].take(new)
            return
        self.points.append(new)
        if len(self.points) > POINTS_MAX:
            self._thin()

    def _thin(self) -> None:
        first, *rest = self.points
        self.span_s = THINNING * (rest[-1].end_s - first.begin_s) / POINTS_MAX
        self.points = [first]
        for point in rest:
            if point.end_s - self.points[-1].begin_s <= self.span_s:
                self.points[-1].take(point)
            else:
                self.points.append(point)


class _Line(msgspec.Struct):
    """What a line of the log may have; a loss that is no number is null there."""

    event: str
    time: float
    round: int
    samples: int = 0
    loss: float | None = None
    change: float | None = None
    accuracy: float | None = None
    weight: float = 0.0


_LINE: Final = msgspec.json.Decoder(_Line)


class JobCurves(msgspec.Struct):
    """Of each round the loss, or the change of the ranks; of each evaluation accuracy and loss."""

    rounds: Curve = msgspec.field(default_factory=Curve)
    accuracy: Curve = msgspec.field(default_factory=Curve)
    held_out: Curve = msgspec.field(default_factory=Curve)
    measured_s: float = 0.0
    """How long all evaluations took: each since the round before."""

    @classmethod
    def read(cls, path: Path) -> Self:
        """Return what is kept in a file; nothing where there is none, or a damaged one."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(path.read_bytes(), type=cls)
        return cls()

    def write(self, path: Path) -> None:
        """Replace the file.

        Raises:
            OSError: it cannot be written.
        """
        beside = path.with_name(f".{path.name}.new")
        beside.write_bytes(msgspec.json.encode(self) + b"\n")
        beside.replace(path)

    def add(self, line: bytes, after_s: float = 0.0) -> None:
        """Take in a line of the log, unless it is damaged or not later than ``after_s``."""
        try:
            told = _LINE.decode(line)
        except msgspec.MsgspecError:
            return
        value = told.loss if told.change is None else told.change
        if value is None or told.time <= after_s:
            return
        if told.event == "evaluation":
            begun_s = max(self.end_s, self.held_out.points[-1].end_s if self.held_out.points else 0)
            self.measured_s += max(0.0, told.time - begun_s) if self.end_s else 0.0
            self.held_out.add(told.time, told.round, told.samples, value)
            if told.accuracy is not None:
                self.accuracy.add(told.time, told.round, told.samples, told.accuracy)
        elif told.event == "round":
            weight = told.weight if told.weight > 0 else 1.0
            self.rounds.add(told.time, told.round, told.samples, value, self.measured_s, weight)

    @property
    def end_s(self) -> float:
        """When the newest of its rounds ended; 0 without one."""
        return self.rounds.points[-1].end_s if self.rounds.points else 0.0
