"""The rule that makes this machine's worker a thread of the script, or else a process.

The worker is a thread if it can take turns with the script and loses nothing by that:

1. A turn separates their steps (``exchange_obstacle``), and the script runs no other thread.
2. Another machine has analyzed the job for this platform, which a thread cannot do.
3. A second copy of the trained state fits beside the script's. A process can move one off the GPU.
4. A step is long compared with the script's own work for it, which a process would overlap.
5. A round is one step. With ``--fastest``, a turn could delay the script's signals for minutes.
"""

import os
from typing import Final

from greedw_cli.scripts.local_worker import has_other_threads
from greedw_daemon.jobs.pending.records import Forecast
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.system.measurements import available_bytes
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN, TURNS_VARIABLE
from greedw_p2p.scripts.member.admission import platform_of
from greedw_p2p.scripts.recipes.recipe import Recipe

_STEP_US_MIN: Final = 200_000
_STATE_COPIES: Final = 4
"""The worker's state, its gradients and sums, and as much again for the script's evaluations."""


class WorkerChoice:
    """The choice for one pending job. It is a thread until an obstacle is known."""

    def __init__(self, record: RunRecord) -> None:
        self._is_fastest: Final = bool(record.job_options.get("fastest"))
        self._platform = 0
        self.known_obstacle = ""
        """The reason for a process, as far as the script's own thread has found one."""

    def examine(self, recipe: Recipe, exchange_obstacle: str, state_bytes: int) -> None:
        """Apply the conditions that need the script's objects."""
        self._platform = platform_of(recipe, None)
        obstacles = {
            exchange_obstacle: bool(exchange_obstacle),
            "it runs with --fastest": self._is_fastest,
            "it has other threads": has_other_threads(),
            "its device lacks the room for a second training state": not _fits(state_bytes),
        }
        self.known_obstacle = next((text for text, applies in obstacles.items() if applies), "")

    def obstacle(self, step_us: int, forecast: Forecast | None) -> str:
        """Return the reason for a process. An unknown step time or analysis is none."""
        if self.known_obstacle:
            return self.known_obstacle
        if 0 < step_us < _STEP_US_MIN:
            return "its steps are short"
        if forecast is not None and forecast.platform != self._platform:
            return "no other machine has analyzed it for this device type and these packages"
        return ""


def _fits(state_bytes: int) -> bool:
    needed_bytes = _STATE_COPIES * state_bytes
    if not DEVICE_TURN.is_claimed:
        return needed_bytes <= available_bytes()
    memory = DEVICE_TURN.memory()
    if memory is None or os.environ.get(TURNS_VARIABLE) == "1":
        return False
    return needed_bytes <= memory.own_bytes + memory.spare_bytes - memory.needed_bytes
