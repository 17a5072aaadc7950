"""Estimate a job's throughput and remaining time by polling its round number."""

from collections import deque
from typing import Final

_WINDOW_S: Final = 10.0
"""Sliding window for the current throughput. Older polls may predate a change of bandwidth."""


class ThroughputMeter:
    """A job's round throughput, estimated by periodically polling its round number.

    Polling does not observe the end of every round. The time between two polls is split evenly
    among the rounds completed in it, and the median weights every round equally.
    """

    def __init__(self) -> None:
        self._polls: deque[tuple[float, int]] = deque()
        self._spans: list[tuple[float, int]] = []
        """(seconds per round, rounds) for each pair of consecutive polls with progress."""

        self._now_s = 0.0

    def record(self, round_number: int, now_s: float) -> None:
        """Record the number of rounds completed at ``now_s``."""
        self._now_s = now_s
        if self._polls:
            last_s, last_round = self._polls[-1]
            if round_number <= last_round:
                return
            rounds = round_number - last_round
            self._spans.append(((now_s - last_s) / rounds, rounds))
        self._polls.append((now_s, round_number))
        while len(self._polls) > 2 and self._polls[0][0] < now_s - _WINDOW_S:
            self._polls.popleft()

    def pause(self) -> None:
        """Reset the current throughput, so that a pause does not count as round time."""
        self._polls.clear()

    def rounds_per_second(self) -> float | None:
        """Return the current throughput; None until two polls saw different rounds."""
        if len(self._polls) < 2:
            return None
        (first_s, first_round), (last_s, last_round) = self._polls[0], self._polls[-1]
        return (last_round - first_round) / max(last_s - first_s, 1e-9)

    def seconds_left(self, rounds: int) -> float | None:
        """Estimate the time for ``rounds`` more rounds, including the one in progress."""
        throughput = self.rounds_per_second()
        if throughput is None:
            return None
        elapsed_s = min(self._now_s - self._polls[-1][0], 1 / throughput) if rounds else 0.0
        return rounds / throughput - elapsed_s

    def round_ms_median(self) -> float | None:
        """Return the median round time in milliseconds over all recorded rounds."""
        spans = sorted(self._spans)
        half = sum(rounds for _, rounds in spans) / 2
        counted = 0
        for seconds, rounds in spans:
            counted += rounds
            if counted >= half:
                return 1000 * seconds
        return None
