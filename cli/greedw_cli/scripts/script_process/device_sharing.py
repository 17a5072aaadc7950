"""The turns of a command's processes on the machine's GPU (``device_turn.py``)."""

import atexit
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from greedw_cli.scripts.execution import CommandExecution
from greedw_p2p.compute.program_errors import is_out_of_memory
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN, TURNS_VARIABLE
from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.compute.shipping.hosted_scripts import script_machine

_REPORT_AFTER_S: Final = 30.0
"""A shorter wait is usually for a step of the script's own worker."""

_POLL_S: Final = 0.2


class DeviceSharing:
    """One process of a command. Before the training call, it is unknown whether it will train."""

    def __init__(
        self, execution: CommandExecution, unrecorded: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """``unrecorded`` returns a context whose files do not count as the script's."""
        self._unrecorded = unrecorded
        self._execution = execution
        self._is_training = False
        self._waited_periods = 0

    def begin_set_up(self) -> bool:
        """Return whether this process takes turns from its first model on.

        Only one process of a command does, because it may wait for the others.
        """
        if self._is_training:
            return True
        if self._execution.is_claimed() or not self._execution.mark("device"):
            return False
        self._open()
        threading.Thread(target=self._yield_to_training, name="greedw", daemon=True).start()
        return True

    def claim_training(self) -> bool:
        """Try to become the command's training process, and return whether that has succeeded."""
        self._is_training = True  # the thread must not take this claim for another process's
        self._is_training = self._execution.claim()
        self._open() if self._is_training else DEVICE_TURN.close()
        if self._is_training:
            atexit.register(_explain_lack_of_memory)
        return self._is_training

    def claim_undistributed(self) -> bool:
        """Do the same for a training without greedw, which records no outcome."""
        self._is_training = True
        self._is_training = self._execution.mark("claimed")
        self._open() if self._is_training else DEVICE_TURN.close()
        return self._is_training

    def keep_device(self) -> None:
        """Take the GPU for the rest of an undistributed training, if the model is already there."""
        if DEVICE_TURN.is_claimed:
            from greedw_cli.scripts.script_process import undistributed  # noqa: PLC0415

            undistributed.wait_for_jobs(self._execution)

    def _wait_in_queue(self) -> float:
        """Leave the GPU to the runs that compute on it, which would otherwise stand still."""
        with self._unrecorded():
            from greedw_cli.scripts.device_wait import wait_for_gpu  # noqa: PLC0415
            from greedw_daemon.runs.directory import RunDirectory  # noqa: PLC0415

            directory = RunDirectory(self._execution.path.parent)
            is_undistributed = self._execution.is_marked("undistributed")
            return wait_for_gpu(directory, is_undistributed=is_undistributed)

    def _open(self) -> None:
        # A process without a model imports only the standard library.
        from greedw_daemon.system.shared_file import open_shared_file  # noqa: PLC0415
        from greedw_p2p.compute.programs.weight_file import USERS_FILE, WEIGHT_FILE  # noqa: PLC0415

        state_dir = self._execution.path.parents[2]
        DEVICE_TURN.open(state_dir, self._report, self._wait_in_queue)
        if not WEIGHT_FILE.is_open:
            WEIGHT_FILE.open(open_shared_file(state_dir / USERS_FILE), state_dir)

    def _yield_to_training(self) -> None:
        while not self._execution.is_claimed():
            time.sleep(_POLL_S)
        if not self._is_training:
            DEVICE_TURN.close()

    def _report(self, waited_s: float) -> None:
        earlier = self._waited_periods
        self._waited_periods = int(waited_s / _REPORT_AFTER_S)
        if self._waited_periods <= earlier:
            return
        from greedw_cli.scripts.script_process import suspended_workers  # noqa: PLC0415

        if not suspended_workers.resume_workers(self._execution) and not earlier:
            write_message(f"Waiting for {script_machine()}'s GPU, which another run is using ...")


def _explain_lack_of_memory() -> None:
    if DEVICE_TURN.has_shared and is_out_of_memory(getattr(sys, "last_value", None)):
        write_message(
            "note: during its training, the script shared the GPU's memory with its worker. To "
            f"give it the whole GPU, resume or repeat the run with {TURNS_VARIABLE}=1"
        )
