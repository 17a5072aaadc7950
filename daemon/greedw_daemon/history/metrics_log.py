"""Training metrics as JSON Lines files, for plots and external tools.

Each job has a file ``metrics/<job>.jsonl`` in the state directory, with one line per round and per
evaluation that this node saw committed. Rounds that the node skipped while catching up are missing.
The solo trainer writes a job's last rounds when it reports the provisional result.

A file that exceeds ``FILE_BYTES_MAX`` is rotated to ``<job>.old.jsonl``. The file that it replaces
is first downsampled into ``<job>.thin.jsonl``. The files of the newest ``JOBS_KEPT`` jobs are kept.
"""

import asyncio
import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.history.curves import DIRECTORY as DIRECTORY
from greedw_daemon.history.curves import DOWNSAMPLED_SUFFIX, OLD_SUFFIX, JobCurves
from greedw_daemon.history.curves import SUFFIX as SUFFIX
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.messages import SoloJobFinished
from greedw_p2p.cluster.log.entry import Entry, EntryKind, unpack_floats
from greedw_p2p.compute.optim.schedule import learning_rate_of
from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.progress import JobState, named_metrics
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.disk_limit import require_room
from greedw_p2p.ids import JobId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.snapshots import snapshot_interval_us
from greedw_p2p.plan.followers import SEGMENT_US_MAX
from greedw_p2p.reduction.parts import Evaluation

FILE_BYTES_MAX: Final = 16 * MIB
"""Size at which a file is rotated, roughly 100,000 rounds."""

JOBS_KEPT: Final = 20

WRITE_INTERVAL_S: Final = 1.0
"""Interval between writes. Small rounds take milliseconds, so a write per round would cost too
much."""

BUFFERED_LINES_MAX: Final = 10_000
"""Maximum number of lines buffered for a slow disk. Beyond it, the oldest lines are dropped."""

log = get_logger()


class RoundMetrics(msgspec.Struct, frozen=True, omit_defaults=True, tag="round", tag_field="event"):
    """Metrics of one round. ``loss`` is the mean over its samples, before the update.

    ``round`` counts from 1, ``epoch`` is the fractional number of completed epochs, and ``time`` is
    Unix time in seconds on this node's clock. ``weight`` and ``skipped`` are defined as in
    ``MetricSums`` and are omitted if they are 0. ``learning_rate`` is None for a program with
    ``optimizer()``.
    """

    time: float
    round: int
    epoch: float
    samples: int
    loss: float
    learning_rate: float | None
    nodes: int
    weight: float | None = None
    skipped: int = 0


class RankingMetrics(msgspec.Struct, frozen=True, tag="round", tag_field="event"):
    """Metrics of one PageRank round, which covers ``blocks`` blocks of edges.

    ``change`` is the L1 norm of the previous round's change to the ranks, which sum to 1.
    """

    time: float
    round: int
    blocks: int
    change: float
    nodes: int


class EvaluationMetrics(
    msgspec.Struct, frozen=True, omit_defaults=True, tag="evaluation", tag_field="event"
):
    """The accuracy, mean loss and a program's metrics on the held-out samples after a round."""

    time: float
    round: int
    epoch: float
    samples: int
    loss: float
    accuracy: float
    weight: float | None = None
    skipped: int = 0
    metrics: dict[str, float | None] = {}


_Line = RoundMetrics | RankingMetrics | EvaluationMetrics


class MetricsLog:
    """Writes a node's metrics in a thread, so that a slow disk never delays a round."""

    def __init__(
        self,
        state_dir: Path,
        *,
        wall_s: Callable[[], float] = time.time,
        on_rounds: Callable[[JobSpec, Sequence[RoundMetrics]], None] = lambda _spec, _rounds: None,
    ) -> None:
        """``on_rounds`` is called with training rounds as soon as they are known."""
        self._on_rounds = on_rounds
        self._directory = state_dir / DIRECTORY
        self._wall_s = wall_s
        self._last_commit_s: float | None = None
        """Wall-clock time at which the newest entry was committed."""

        self.complete_jobs: Final = set[JobId]()
        """Jobs whose last lines came from a provisional result. Their commits add no lines."""

        self._buffer: deque[tuple[JobId, bytes]] = deque(maxlen=BUFFERED_LINES_MAX)
        self._write_task: asyncio.Task[None] | None = None
        self._flush_requested = asyncio.Event()
        self._is_failing = False
        self._tasks = TaskSet()

    def on_commit(self, entry: Entry) -> None:
        """Record a committed entry if it holds rounds or an evaluation of a training job."""
        job, time_s = entry.job, self._wall_s()
        previous_commit_s, self._last_commit_s = self._last_commit_s, time_s
        if job is None or entry.kind is EntryKind.CONFIG or is_benchmark(job.spec.kind):
            return
        if job.spec.id not in self.complete_jobs:
            self._add(
                job,
                _entry_lines(
                    entry, time_s, time_s if previous_commit_s is None else previous_commit_s
                ),
            )

    async def write_provisional(self, report: SoloJobFinished, committed_rounds: int) -> None:
        """Write a provisional result's rounds, except the first ``committed_rounds``."""
        job, time_s = report.job, self._wall_s()
        start_s = max(time_s - report.compute_us / 1e6, self._last_commit_s or 0.0)
        self.complete_jobs.add(job.spec.id)
        lines = _segment_lines(report, job, time_s, start_s, unpack_floats(report.weights))
        self._add(job, (line for line in lines if line.round > committed_rounds))
        await self.flush()

    def _add(self, job: JobState, lines: Iterable[_Line]) -> None:
        lines = list(lines)
        self._on_rounds(job.spec, [line for line in lines if isinstance(line, RoundMetrics)])
        self._buffer.extend((job.spec.id, msgspec.json.encode(line)) for line in lines)
        if self._write_task is None:
            self._write_task = self._tasks.start(self._write(), "write metrics")

    async def flush(self) -> None:
        """Write the buffered lines and wait for the write to finish."""
        if self._write_task is not None:
            self._flush_requested.set()
            await asyncio.wait((self._write_task,))

    async def _write(self) -> None:
        try:
            while self._buffer:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._flush_requested.wait(), WRITE_INTERVAL_S)
                lines = list(self._buffer)
                self._buffer.clear()
                await asyncio.to_thread(self._append, lines)
                self._is_failing = False
        except OSError as error:
            # Warn only once: a full disk stays full, and every later round retries the write.
            if not self._is_failing:
                log.warning("metrics not written", path=str(self._directory), reason=str(error))
            self._is_failing = True
        finally:
            self._write_task = None
            self._flush_requested.clear()

    def _append(self, lines: list[tuple[JobId, bytes]]) -> None:
        require_room(self._directory, sum(len(line) + 1 for _, line in lines))
        for job in dict.fromkeys(job for job, _ in lines):
            path = self._directory / f"{job}{SUFFIX}"
            if not path.exists():
                self._directory.mkdir(mode=0o700, exist_ok=True)
                self._prune()
            elif path.stat().st_size > FILE_BYTES_MAX:
                old = path.with_name(f"{job}{OLD_SUFFIX}")
                if old.exists():
                    _merge_downsampled(old, path.with_name(f"{job}{DOWNSAMPLED_SUFFIX}"))
                path.replace(old)
            with path.open("ab") as file:
                file.writelines(line + b"\n" for line_job, line in lines if line_job == job)

    def _prune(self) -> None:
        """Delete the oldest jobs' files to make room for a new job's file."""
        files = sorted(
            self._directory.glob(f"*{SUFFIX}"),
            key=lambda path: path.stat().st_mtime_ns,
            reverse=True,
        )
        latest_ns = time.time_ns()
        for path in files:
            # If the clock was set back, new files would sort as the oldest. Move future timestamps
            # into the past.
            latest_ns = min(latest_ns - 1, path.stat().st_mtime_ns)
            os.utime(path, ns=(latest_ns, latest_ns))
        jobs = list(dict.fromkeys(path.name.partition(".")[0] for path in files))
        for path in files:
            if path.name.partition(".")[0] in jobs[JOBS_KEPT - 1 :]:
                path.unlink(missing_ok=True)


def _merge_downsampled(old: Path, downsampled: Path) -> None:
    """Merge a file that is about to be replaced into the downsampled curves."""
    curves = JobCurves.read(downsampled)
    after_s = curves.end_s  # a daemon killed during rotation has merged these lines already
    with old.open("rb") as lines:
        for line in lines:
            curves.add(line, after_s)
    curves.write(downsampled)


def _entry_lines(entry: Entry, time_s: float, previous_commit_s: float) -> list[_Line]:
    job, outcome = entry.job, entry.outcome
    assert job is not None
    assert outcome is not None, "an entry that computes has an outcome"
    spec, rounds_done = job.spec, job.next_round
    epoch = rounds_done / spec.rounds_per_epoch
    loss = outcome.mean_loss
    if entry.kind is EntryKind.EVALUATION:
        return [_evaluation_line(Evaluation(rounds_done, outcome), spec, time_s)]
    nodes = len({part.member for part in entry.contributions if part.units})
    if entry.kind is EntryKind.SEGMENT:
        return _segment_lines(entry, job, time_s, previous_commit_s, unpack_floats(entry.weights))
    if is_pagerank(spec.kind):
        return [RankingMetrics(time_s, rounds_done, outcome.samples, loss, nodes)]
    learning_rate = _learning_rate(spec, rounds_done - 1)
    optional = outcome.weight or None, outcome.skipped
    return [
        RoundMetrics(
            time_s, rounds_done, epoch, outcome.samples, loss, learning_rate, nodes, *optional
        )
    ]


def _segment_lines(
    segment: Entry | SoloJobFinished,
    job: JobState,
    end_s: float,
    start_s: float,
    weights: Sequence[float],
) -> list[_Line]:
    """Return one line per round of a solo segment, with its evaluations in order.

    A segment is reported only when it ends, so the rounds' timestamps are spread evenly over its
    duration.
    """
    spec, losses = job.spec, unpack_floats(segment.losses)
    evaluations = {evaluation.rounds_done: evaluation for evaluation in segment.evaluations}
    lines: list[_Line] = []
    rounds = len(losses)
    longest_us = SEGMENT_US_MAX + snapshot_interval_us(spec.state_bytes)
    start_s = min(end_s, max(start_s, end_s - longest_us / 1e6))  # exclude earlier idle time
    for position, loss in enumerate(losses, 1):
        number = job.next_round - rounds + position - 1
        time_s = start_s + (end_s - start_s) * position / rounds
        rounds_done, (start, stop) = number + 1, spec.batch_range(number)
        if is_pagerank(spec.kind):
            lines.append(RankingMetrics(time_s, rounds_done, stop - start, loss, 1))
            continue
        epoch, learning_rate = rounds_done / spec.rounds_per_epoch, _learning_rate(spec, number)
        weight = weights[position - 1] if len(weights) == rounds else None
        lines.append(
            RoundMetrics(time_s, rounds_done, epoch, stop - start, loss, learning_rate, 1, weight)
        )
        if rounds_done in evaluations:
            lines.append(_evaluation_line(evaluations[rounds_done], spec, time_s))
    return lines


def _learning_rate(spec: JobSpec, round_number: int) -> float | None:
    return None if spec.has_optimizer else learning_rate_of(spec, round_number)


def _evaluation_line(evaluation: Evaluation, spec: JobSpec, time_s: float) -> EvaluationMetrics:
    """Return the metrics line for an evaluation."""
    rounds_done, metrics = evaluation.rounds_done, evaluation.metrics
    epoch, counts = rounds_done / spec.rounds_per_epoch, (metrics.weight or None, metrics.skipped)
    score = metrics.mean_loss, metrics.correct / max(metrics.samples, 1)
    named = named_metrics(spec, metrics)
    return EvaluationMetrics(time_s, rounds_done, epoch, metrics.samples, *score, *counts, named)
