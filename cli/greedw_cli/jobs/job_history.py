"""Read a job's curves from its metrics log and estimate its remaining time."""

import contextlib
import mmap
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from greedw_cli.jobs.job_text import terms_of
from greedw_daemon.history.curves import (
    DIRECTORY,
    DOWNSAMPLED_SUFFIX,
    OLD_SUFFIX,
    SUFFIX,
    Curve,
    JobCurves,
)
from greedw_p2p.cluster.node.status import JobStage, JobStatus

WINDOW_S_MIN: Final = 60.0
WINDOW_FRACTION: Final = 0.1
"""Throughput is averaged over the last tenth of the job's run time, and at least a minute, so that
the estimate of the remaining time is stable."""

RECENT_FRACTION: Final = 0.01
CHANGE_FACTOR: Final = 2.0
"""If the throughput over the last hundredth of the run time differs from the average by this
factor, the recent value is used instead: a machine has joined or left, or the job was stalled for
hours."""

RESUMED_MAX: Final = 10
"""Maximum length of the chain of resumed jobs whose curves are shown with a job."""

_HEAD_BYTES: Final = 48
"""Length of the prefix that identifies a log file; it includes the time of the first round."""


class CurveReader:
    """Incremental reader of a job's curves."""

    def __init__(self, state_dir: Path, job: str) -> None:
        """Create the reader without reading any file."""
        self.job: Final = job
        self.curves = JobCurves()
        self._directory = state_dir / DIRECTORY
        self._head = b""
        self._offset = 0

    def update(self) -> None:
        """Read the lines that were written since the previous call."""
        with contextlib.ExitStack() as stack:
            # Open the newest log first: if it is rotated between the two opens, both refer to the
            # same file.
            newest, old = (
                _try_open(stack, self._directory / f"{self.job}{suffix}")
                for suffix in (SUFFIX, OLD_SUFFIX)
            )
            heads = _head(newest), _head(old)
            if newest is None or not heads[0] or heads[0] == heads[1]:
                return  # no log, or rotation in progress: the next call catches up
            if self._head not in heads or not self._head:
                self.curves = JobCurves.read(self._directory / f"{self.job}{DOWNSAMPLED_SUFFIX}")
                self._head, self._offset = heads[1], 0
            if old is not None and self._head == heads[1]:
                self._read_lines(old, self.curves.end_s if self._offset == 0 else 0.0)
                self._offset = 0
            self._head = heads[0]
            self._read_lines(newest)

    def _read_lines(self, file: BinaryIO, after_s: float = 0.0) -> None:
        """Add the lines after the current offset, except for a partially written last line."""
        file.seek(self._offset)
        for line in file:
            if not line.endswith(b"\n"):
                break
            self._offset += len(line)
            self.curves.add(line, after_s)


class CurveHistory:
    """The curves of a job, preceded by the curves of the jobs that it was resumed from."""

    def __init__(self, state_dir: Path, job: str) -> None:
        """Create the reader without reading any file."""
        self._state_dir = state_dir
        self._current = CurveReader(state_dir, job)
        self._earlier_curves: list[JobCurves] | None = None

    @property
    def job(self) -> str:
        """The job's id."""
        return self._current.job

    def update(self, jobs: Sequence[JobStatus]) -> list[JobCurves]:
        """Update and return the non-empty curves, oldest first; ``jobs`` is from the status."""
        if self._earlier_curves is None:
            self._earlier_curves = list(self._read_earlier_curves(jobs))[::-1]
        self._current.update()
        return [
            curves
            for curves in (*self._earlier_curves, self._current.curves)
            if curves.rounds.points
        ]

    def _read_earlier_curves(self, jobs: Sequence[JobStatus]) -> Iterator[JobCurves]:
        known = {str(job.id): job for job in jobs}
        job = known.get(self.job)
        for _ in range(RESUMED_MAX):
            if job is None or job.resumed_from is None:
                return
            history = CurveReader(self._state_dir, job.resumed_from)
            history.update()
            curves = history.curves
            for curve in (
                curves.rounds,
                curves.accuracy,
                curves.held_out,
                *curves.metrics.values(),
            ):
                _truncate(curve, job.first_round)
            yield curves
            job = known.get(str(job.resumed_from))


def seconds_left(
    state_dir: Path, job: JobStatus | None, now_s: float | None = None
) -> float | None:
    """Estimate a job's remaining time from its recent throughput; None if unknown.

    Only a few lines of the log are read, by binary search, regardless of its length.
    """
    if job is None or job.state is not JobStage.RUNNING or terms_of(job.kind).ends_on_convergence:
        return None
    now_s = time.time() if now_s is None else now_s
    log = state_dir / DIRECTORY / f"{job.id}{SUFFIX}"
    with contextlib.ExitStack() as stack:
        mapped = (_try_map(stack, path) for path in (log, log.with_name(f"{job.id}{OLD_SUFFIX}")))
        logs = [data for data in mapped if data is not None]
        if not logs or (newest := _line_before(logs[0], len(logs[0]))) is None:
            return None
        first = _line_before(logs[-1], logs[-1].find(b"\n") + 1) or newest
        elapsed_s = newest.time - first.time
        average_throughput, recent_throughput = (
            _throughput(
                logs, newest, newest.time - max(WINDOW_S_MIN, fraction * elapsed_s), first.time
            )
            for fraction in (WINDOW_FRACTION, RECENT_FRACTION)
        )
    if average_throughput is None or recent_throughput is None:
        return None
    throughput = (
        average_throughput
        if 1 / CHANGE_FACTOR < recent_throughput / average_throughput < CHANGE_FACTOR
        else recent_throughput
    )
    return max(0.0, (job.rounds - newest.round) / throughput - max(0.0, now_s - newest.time))


class _LogLine(msgspec.Struct):
    """The fields of a log line that determine throughput."""

    time: float
    round: int


_LINE_DECODER: Final = msgspec.json.Decoder(_LogLine)


def _throughput(
    logs: Sequence[mmap.mmap], newest: _LogLine, since_s: float, first_s: float
) -> float | None:
    """Return rounds per second since ``since_s``, or since the first line if later.

    If ``since_s`` falls in a stall that is longer than the run time since that stall, the
    measurement starts at the end of the stall.
    """
    neighbors = [_lines_around(data, max(since_s, first_s)) for data in logs]
    start_line = next((before for before, _ in neighbors if before), None)
    after = next((after for _, after in reversed(neighbors) if after), None)
    if start_line and after and after.round < newest.round:
        start_line = (
            after if after.time - start_line.time > newest.time - after.time else start_line
        )
    if start_line is None or newest.time <= start_line.time or newest.round <= start_line.round:
        return None
    return (newest.round - start_line.round) / (newest.time - start_line.time)


def _lines_around(data: mmap.mmap, time_s: float) -> tuple[_LogLine | None, _LogLine | None]:
    """Return the last line written at or before the given time, and the line after it."""

    def time_at(end: int) -> float:
        line = _line_before(data, end)
        return float("-inf") if line is None else line.time

    by_time: Callable[[int], float] = time_at
    end = bisect_right(range(len(data) + 1), time_s, key=by_time)
    return _line_before(data, end - 1), _line_before(data, end) if end <= len(data) else None


def _line_before(data: mmap.mmap, offset: int) -> _LogLine | None:
    """Return the last line that ends before an offset; None if missing or corrupt."""
    end = data.rfind(b"\n", 0, max(0, offset))
    if end < 0:
        return None
    with contextlib.suppress(msgspec.MsgspecError):
        return _LINE_DECODER.decode(data[data.rfind(b"\n", 0, end) + 1 : end])
    return None


def _try_map(stack: contextlib.ExitStack, path: Path) -> mmap.mmap | None:
    with contextlib.suppress(OSError, ValueError):  # an empty file cannot be mapped
        file = stack.enter_context(path.open("rb"))
        return stack.enter_context(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    return None


def _try_open(stack: contextlib.ExitStack, path: Path) -> BinaryIO | None:
    with contextlib.suppress(OSError):
        return stack.enter_context(path.open("rb"))
    return None


def _head(file: BinaryIO | None) -> bytes:
    return b"" if file is None else file.read(_HEAD_BYTES)


def _truncate(curve: Curve, rounds: int) -> None:
    """Drop the points after round ``rounds``, which the resumed job has repeated."""
    curve.points = [point for point in curve.points if point.round <= rounds]
