"""The origin's choice of the one worker that analyzes a pending job.

Rules:

1. The analyst is the first member that has finished its set-up. That includes the passes of its
   admission, so a much slower machine does not get the analysis, for which the hand-over waits.
2. The next one is chosen if the analyst refuses, disconnects, has partial findings or is overdue.
   An overdue analyst continues, and the first complete findings count. The wait for the script's
   reference does not make it overdue.
3. The origin's worker competes with the script, so it analyzes only if no member can in time.
4. If the script has stopped for the hand-over, the origin's worker analyzes at once.
"""

from collections.abc import Mapping
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.wire.pending_messages import Analysis, WorkerStage

PATIENCE_US: Final = 60_000_000
PATIENCE_STEPS: Final = 30
"""An analyst is overdue after this time plus this many steps of the script. It needs about five."""

SET_UP_WAIT_US: Final = 10_000_000
"""Time that the origin's worker waits for a member's set-up while the script does not train."""

_BEFORE_SET_UP: Final = WorkerStage.ABSENT, WorkerStage.SETTING_UP
_ABLE: Final = WorkerStage.WAITING, WorkerStage.ADMITTING, WorkerStage.ADMITTED, WorkerStage.PROBING


class AnalystChoice:
    """Chooses analysts until one has complete findings."""

    def __init__(self, origin: NodeId) -> None:
        self.analyst: NodeId | None = None
        self.analysis: Analysis | None = None
        self._origin = origin
        self._able_us: dict[NodeId, int] = {}
        self._chosen_us: dict[NodeId, int] = {}

    def add(self, analysis: Analysis | None) -> None:
        """Keep the first complete findings."""
        if self.analysis is None and analysis is not None and not analysis.findings.is_partial:
            self.analysis = analysis

    def observe(self, stages: Mapping[NodeId, WorkerStage], now_us: int) -> None:
        """Note the times since which the connected workers could analyze."""
        able = (node for node, stage in stages.items() if stage in _ABLE)
        self._able_us = {node: self._able_us.get(node, now_us) for node in able}

    def choose_origin(self, now_us: int) -> None:
        """Make the origin's worker the analyst, unless complete findings exist."""
        if self.analysis is None:
            self.analyst = self._origin
            self._chosen_us[self._origin] = now_us

    def choose_early(self, now_us: int) -> None:
        """Choose a member to begin the analysis while the script's reference is missing."""
        if self.analyst not in self._able_us:
            members = [node for node in self._able_us if node != self._origin]
            self.analyst = min(members, key=lambda node: (self._able_us[node], node), default=None)
        if self.analyst is not None:
            self._chosen_us[self.analyst] = now_us

    def choose(self, stages: Mapping[NodeId, WorkerStage], step_us: int, now_us: int) -> None:
        """Replace a missing or overdue analyst among the observed workers."""
        if self.analysis is not None:
            return
        patience_us = PATIENCE_US + PATIENCE_STEPS * step_us
        if self.analyst not in self._able_us:
            self.analyst = None
        if self.analyst is not None and now_us - self._chosen_us[self.analyst] < patience_us:
            return
        able = dict(self._able_us)
        if self._origin in able and any(stage in _BEFORE_SET_UP for stage in stages.values()):
            wait_us = patience_us if step_us else SET_UP_WAIT_US
            if now_us - able[self._origin] < wait_us:
                del able[self._origin]

        def order(node: NodeId) -> tuple[int, bool, bool, int, NodeId]:
            # After a restart of the origin, a member may be analyzing already.
            is_idle = stages[node] is not WorkerStage.PROBING
            return self._chosen_us.get(node, -1), node == self._origin, is_idle, able[node], node

        if (best := min(able, key=order, default=None)) is not None and best != self.analyst:
            self.analyst = best
            self._chosen_us[best] = now_us
