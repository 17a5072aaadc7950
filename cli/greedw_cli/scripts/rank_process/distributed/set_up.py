"""Extends the timeout of collectives until a rank's first optimizer step.

A script's timeout assumes ranks with one cache and equal speeds. On another machine, a rank may
download or compile a model for an hour, while this one waits in DDP's constructor. The daemons
still end the run if that rank dies or its machine is silent
(``greedw_p2p/cluster/ranks/silence.py``).
"""

import threading
from contextlib import suppress
from typing import Final

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
)

from greedw_cli.scripts.rank_process.distributed.channel import CollectiveWork, SumChannel
from greedw_p2p.errors import DaemonError

SET_UP_TIMEOUT_S: Final = 12 * 3600.0
"""Enough to download 100 GB at 20 Mbit/s."""

_COLLECTIVES_MAX: Final = 1000
"""The set-up of a script without ``torch.optim`` ends after this many collectives."""

_NOTICE_S_MAX: Final = 600.0


class RankSetUp:
    """The time before a rank's first optimizer step in a process group."""

    def __init__(self, channel: SumChannel) -> None:
        self._channel = channel
        self._collectives_left = 0
        register_optimizer_step_post_hook(self._after_step)

    def begin(self) -> None:
        """Note a new default process group."""
        self._collectives_left = _COLLECTIVES_MAX

    @property
    def is_running(self) -> bool:
        """Whether ``SET_UP_TIMEOUT_S`` replaces a group's shorter timeout."""
        return self._collectives_left > 0

    def watch(self, work: CollectiveWork, timeout_s: float) -> None:
        """Count a collective, and tell the user if it exceeds the script's timeout."""
        self._collectives_left -= 1
        timer = threading.Timer(min(timeout_s, _NOTICE_S_MAX), self._report_wait)
        timer.daemon = True
        timer.start()
        work.outcome.add_done_callback(lambda _: timer.cancel())

    def _after_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._collectives_left = 0

    def _report_wait(self) -> None:
        with suppress(DaemonError, OSError):  # the collective reports the end of the run
            self._channel.notify(
                "note: a rank has not finished its set-up, such as a download. The others wait "
                f"for up to {SET_UP_TIMEOUT_S / 3600:g} hours, because the script's timeout "
                "applies only after the first optimizer step"
            )
