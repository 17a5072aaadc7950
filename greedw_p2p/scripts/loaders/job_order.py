"""The sample order as a part of a job's replicated state, so that every snapshot includes it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np

from greedw_p2p.scripts.loaders.order_files import read_order
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders


class JobOrder:
    """A part of ``optimizer()``. Its state is empty unless a hand-over has set the order."""

    def __init__(self, orders: SamplerOrders, offered: bytes) -> None:
        """``offered`` is the record in the job's files, which ``orders`` has adopted."""
        self._orders: Final = orders
        self._offered: Final = offered
        self._current = offered
        self.on_change: Callable[[], None] = lambda: None

    def reset(self, state_file: Path | None) -> tuple[object, ...]:
        """Return to the job's start, and return the parts. A job of version 0.5 has none."""
        if not self._offered:
            return ()
        self._adopt(self._offered if state_file is None else read_order(state_file))
        return (self,)

    def step(self) -> None:
        """Do nothing, because the record determines all later epochs."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        if self._current == self._offered:
            return {}
        return {"record": np.frombuffer(bytearray(self._current), np.uint8)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of ``state_dict``."""
        self._adopt(state["record"].tobytes() if state else self._offered)

    def _adopt(self, encoded: bytes) -> None:
        assert encoded, "each saved state of a script has a record"
        if encoded != self._current:
            self._orders.adopt(encoded)
            self._current = encoded
            self.on_change()
