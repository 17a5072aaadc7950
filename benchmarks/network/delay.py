"""Control of the ``relay.py`` process, which adds a delay between two sites."""

import select
import subprocess
import sys
from pathlib import Path
from typing import Final

from greedw_p2p.errors import DaemonError

RELAY: Final = Path(__file__).parent.parent / "relay.py"
START_S: Final = 20.0
END_S: Final = 5.0


class DelayLine:
    """Two network interfaces; frames sent to one leave the other after a delay."""

    def __init__(self, ends: tuple[str, str], delay_s: float, mbit: float, queue_s: float) -> None:
        """Start the relay and wait until both interfaces exist.

        Raises:
            DaemonError: the relay could not create them.
        """
        options = ["--delay-ms", f"{delay_s * 1000:g}", "--mbit", f"{mbit:g}"]
        options += ["--queue-ms", f"{queue_s * 1000:g}"]
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and program
            [sys.executable, str(RELAY), *ends, *options], stdout=subprocess.PIPE, text=True
        )
        assert self._process.stdout is not None
        ready, _, _ = select.select([self._process.stdout], [], [], START_S)
        if not ready or self._process.stdout.readline() != "ready\n":
            self.close()
            raise DaemonError("the relay between the sites did not start; see above")

    def close(self) -> None:
        """Stop the relay, which also removes its interfaces."""
        self._process.terminate()
        try:
            self._process.wait(END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.stdout is not None:
            self._process.stdout.close()
