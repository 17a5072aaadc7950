"""Simulation progress: a live line on a terminal, otherwise a line every 10 s."""

import time
from types import TracebackType
from typing import Final, Self

from rich.console import Console
from rich.live import Live
from rich.text import Text

from greedw_cli import formatting
from greedw_p2p.testing.campaign import CampaignTotals

LINE_INTERVAL_S: Final = 10.0
REDRAW_S: Final = 0.2


class SimulationProgress:
    """Displays the running totals of a simulation."""

    def __init__(self, console: Console, seeds: int) -> None:
        self._console = console
        self._seeds = seeds
        self._start_s = time.monotonic()
        self._next_update_s = self._start_s
        self._live: Live | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _traceback: TracebackType | None,
    ) -> None:
        self.hide()

    def show(self, totals: CampaignTotals) -> None:
        """Display the current totals, subject to a rate limit."""
        now_s = time.monotonic()
        if now_s < self._next_update_s:
            return
        line = progress_line(totals, self._seeds, now_s - self._start_s)
        if self._console.is_terminal:
            self._redraw(line)
            self._next_update_s = now_s + REDRAW_S
        elif now_s - self._start_s >= LINE_INTERVAL_S:
            self._console.print(Text(line), soft_wrap=True)
            self._next_update_s = now_s + LINE_INTERVAL_S

    def show_message(self, text: str) -> None:
        """Replace the live line with a status message. Does nothing without a terminal."""
        if self._console.is_terminal:
            self._redraw(text)

    def hide(self) -> None:
        """Clear the live line before permanent output is printed."""
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _redraw(self, line: str) -> None:
        if self._live is None:
            self._live = Live(console=self._console, auto_refresh=False, transient=True)
            self._live.start()
        self._live.update(Text(line, no_wrap=True, overflow="ellipsis"), refresh=True)


def progress_line(totals: CampaignTotals, seeds: int, elapsed_s: float) -> str:
    """Return the progress line: seeds done, rate, remaining time and failures."""
    seeds_per_s = totals.seeds / elapsed_s if elapsed_s > 0 else 0.0
    remaining = (
        f", {formatting.duration((seeds - totals.seeds) / seeds_per_s)} left" if seeds_per_s else ""
    )
    return (
        f"seed {totals.seeds:,} of {seeds:,}, {seeds_per_s:.1f}/s{remaining}: "
        f"{formatting.plural(totals.violations, 'violation')}, "
        f"{formatting.plural(totals.stalls, 'stall')}"
    )
