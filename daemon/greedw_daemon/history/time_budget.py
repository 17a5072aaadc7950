"""Divides a job's time into computing and the overheads, from the commits of its entries.

The time since the previous round, evaluation or solo segment belongs to the next one:

- A round's *computing* is its participants' mean busy time, and the wait for *stragglers* is the
  longest busy time minus that mean. The time in which the leader holds the rounds for a member that
  catches up is *state transfers*. The rest is *communicating*, which includes consensus.
- A solo segment's computing is its rounds times their busy time. Its evaluations are estimated, and
  the rest is state transfers.
- *Evaluations* are the evaluation entries, and the excess of the slow rounds after a kept step,
  beside which the script evaluates and saves.

Busy times are compared with elapsed times only as totals. A solo trainer continues while its
previous segment is replicated, and a late commit shortens the following interval.
"""

from collections import deque
from typing import Final, NamedTuple

from msgspec.structs import astuple

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.history import TimeParts
from greedw_p2p.description.progress import JobPhase, JobState

USUAL_ROUNDS: Final = 64
"""The usual round is the median of this many recent ones with the same number of participants."""

SLOW_PERCENT: Final = 125
"""A round is slow if it takes longer than this, relative to the usual round."""

ROUNDS_AFTER_KEPT_STEP: Final = 3
"""A script's evaluation is assumed to last while at most this many rounds separate slow ones."""


class _RoundTimes(NamedTuple):
    """The times of one round, or the totals of several."""

    elapsed_us: int = 0
    mean_busy_us: int = 0
    longest_busy_us: int = 0


class BudgetCounter:
    """The totals of one job, from the commit of its first entry."""

    def __init__(self, job: JobState, now_us: int) -> None:
        self._rounds_done, self._counted_us = job.next_round, now_us
        self._has_ended = False
        self._held_us = self._transfers_us = self._evaluations_us = 0
        self._rounds, self._recent = _RoundTimes(), deque[_RoundTimes](maxlen=USUAL_ROUNDS)
        self._rounds_near_kept_step = 0
        self._participants = 0
        self._solo_us = self._solo_busy_us = self._solo_round_us = self._solo_evaluations = 0

    def add_hold(self, elapsed_us: int) -> None:
        """Record time in which the leader has started no round, because a node was catching up."""
        self._held_us += elapsed_us

    def add(self, entry: Entry, job: JobState, now_us: int) -> None:
        """Record a committed entry of the job."""
        self._has_ended = job.phase is not JobPhase.RUNNING
        if entry.kind is EntryKind.CONFIG:
            return
        elapsed_us, self._counted_us = now_us - self._counted_us, now_us
        held_us, self._held_us = min(self._held_us, elapsed_us), 0
        if entry.kind is EntryKind.EVALUATION:
            self._transfers_us += held_us
            self._evaluations_us += elapsed_us - held_us
            return
        # Rounds whose entries this node has missed are assumed to resemble this entry's.
        rounds, self._rounds_done = max(job.next_round - self._rounds_done, 1), job.next_round
        reports = [report for report in entry.delta.reports if report.units]
        if entry.kind is EntryKind.SEGMENT:
            trained = (report.busy_us for report in reports if report.solo_rounds)
            self._solo_round_us = next(trained, self._solo_round_us)
            self._solo_us += elapsed_us
            self._solo_busy_us += rounds * self._solo_round_us
            self._solo_evaluations += len(entry.evaluations)
            return
        busy_us = [rounds * report.busy_us for report in reports] or [0]
        held_us = min(held_us, max(elapsed_us - max(busy_us), 0))  # holds are only sampled
        self._transfers_us += held_us
        times = _RoundTimes(elapsed_us - held_us, sum(busy_us) // len(busy_us), max(busy_us))
        if len(reports) != self._participants:  # the loss of a machine also slows rounds down
            self._participants = len(reports)
            self._recent.clear()
        if rounds == 1:
            times = self._without_evaluation(times)
        self._rounds = _RoundTimes(*(a + b for a, b in zip(self._rounds, times, strict=True)))
        if job.spec.keeps_state_after(job.next_round):
            self._rounds_near_kept_step = ROUNDS_AFTER_KEPT_STEP

    def parts(
        self, start_up_us: int, now_us: int, *, solo_rounds_done: int | None, evaluation_us: int
    ) -> TimeParts:
        """Return parts that add up to ``start_up_us`` and the time since the first entry.

        In single-node mode, ``solo_rounds_done`` includes the rounds that are not yet committed,
        because a provisional result ends a job before its last commit. ``evaluation_us`` is the
        estimate for one evaluation on the solo trainer.
        """
        solo_us, solo_busy_us, held_us = self._solo_us, self._solo_busy_us, 0
        open_us, end_us = now_us - self._counted_us, 0
        if solo_rounds_done is not None and not self._has_ended:
            open_rounds = max(solo_rounds_done - self._rounds_done, 0)
            solo_busy_us += open_rounds * self._solo_round_us if self._solo_round_us else open_us
            solo_us, open_us = solo_us + open_us, 0
        else:
            held_us = min(self._held_us, open_us)
            open_us -= held_us
            if self._has_ended:
                end_us, open_us = open_us, 0
        solo_busy_us = min(solo_busy_us, solo_us)
        solo_evaluations_us = min(self._solo_evaluations * evaluation_us, solo_us - solo_busy_us)
        longest_us = min(self._rounds.longest_busy_us, self._rounds.elapsed_us)
        mean_us = min(self._rounds.mean_busy_us, longest_us)
        solo_transfers_us = solo_us - solo_busy_us - solo_evaluations_us
        return TimeParts(
            start_up_us=start_up_us,
            computing_us=mean_us + solo_busy_us + open_us,
            communicating_us=self._rounds.elapsed_us - longest_us,
            stragglers_us=longest_us - mean_us,
            state_transfers_us=self._transfers_us + held_us + solo_transfers_us,
            evaluations_us=self._evaluations_us + solo_evaluations_us,
            end_us=end_us,
        )

    def _without_evaluation(self, times: _RoundTimes) -> _RoundTimes:
        """Return the usual round in place of a slow one after a kept step, and count the excess."""
        self._recent.append(times)
        if not self._rounds_near_kept_step:
            return times
        usual = sorted(self._recent)[(len(self._recent) - 1) // 2]
        if 100 * times.elapsed_us <= SLOW_PERCENT * usual.elapsed_us:
            self._rounds_near_kept_step -= 1
            return times
        self._rounds_near_kept_step = ROUNDS_AFTER_KEPT_STEP
        self._evaluations_us += times.elapsed_us - usual.elapsed_us
        return usual


def fitted(parts: TimeParts, total_us: int) -> TimeParts:
    """Return parts that add up to ``total_us``: the end takes the rest, or later parts shrink."""
    kept_us: list[int] = []
    for part_us in astuple(parts)[:-1]:
        kept_us.append(min(part_us, total_us - sum(kept_us)))
    kept_us.append(total_us - sum(kept_us))
    return TimeParts(*kept_us)
