"""Whoever waits is told for what: on standard error, where no program reads it."""

import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from importlib.metadata import version
from typing import Any, Final

from greedw_cli.console import explain
from greedw_daemon.control.client import ControlClient
from greedw_daemon.upgrading.installation import RESTART_HINT
from greedw_p2p.errors import DaemonError, Exit

TOLD_AFTER_S: Final = 3.0
AGAIN_S: Final = 10.0
"""Between two looks whether there is something new to say."""

START_S: Final = 300.0
"""How long the first start may take: it compiles kernels, minutes on a small busy machine."""

_LOOK_S: Final = 3.0
_POLL_S: Final = 0.2

_LOADS: Final = "greedwd is starting"
_COMPILES: Final = "greedwd is starting: it compiles its kernels, the first time only"
_PREPARES: Final = "every member loads the data and compiles its kernels, which are kept"
_HANDS_OVER: Final = "the other machines are still getting the result of the newest job"
_ANSWER: Final = "greedwd does not answer yet: it or this machine is busy"
_LACKS_DATA: Final = " the data: "
"""What the daemon says of a job whose data is still sent to some members has this in it."""

_BEGINNINGS: Final = frozenset({"train", "pagerank", "resume", "allreduce"})
_REASONS: Final = {
    "init": "greedwd makes the cluster",
    "join": "the cluster is asked to let this machine in",
    "leave": "the round in progress ends first, and the other members must agree",
    "stop": "the round in progress ends first",
    "shutdown": "the round in progress ends first, and the other members are told",
    "evict": "the other members must agree",
    "upgrade": "each machine starts what is installed on it once, and compiles its kernels",
    "recover": "everybody within reach is asked what they know",
    "train": _PREPARES,
    "pagerank": _PREPARES,
    "resume": _PREPARES,
    "audit": _HANDS_OVER,
    "trace": "the rounds that are recorded have not ended yet",
    "examine": "the links to the other members are examined",
    "explain": "all plans are compared",
    "foresee": "all plans are compared",
    "events": "",
}
"""Why the answer to a call may take a while; whoever follows events knows what for."""


def version_differs(running: str) -> str:
    """Say that a daemon is of another version than this command."""
    return f"greedwd runs greedw {running}, this command is of {version('greedw-p2p')}"


@contextmanager
def telling(reason: Callable[[], str]) -> Generator[None]:
    """Say what is waited for if that takes long, and when it changes; empty is not worth a word."""
    is_done = threading.Event()

    def tell() -> None:
        told, wait_s = "", TOLD_AFTER_S
        while not is_done.wait(wait_s):
            if (now := reason()) not in {"", told}:
                explain(f"Waiting: {now} ...")
            told, wait_s = now, AGAIN_S

    # A daemon thread: one that asks for the reason must not hold up the command's end.
    teller = threading.Thread(target=tell, name="tell what is waited for", daemon=True)
    teller.start()
    try:
        yield
    finally:
        is_done.set()


class PatientClient(ControlClient):
    """Waits until a daemon that was started is ready, and says what takes long."""

    _is_ready = False
    _is_older = False
    """The daemon is of a version that cannot say what it runs."""

    _waits_for = _LOADS

    def is_running(self) -> bool:
        """Tell whether a daemon serves the directory; wait for one that is starting."""
        with telling(lambda: _LOADS):
            return super().is_running()

    def call(self, name: str, /, **arguments: object) -> dict[str, Any]:
        """Make a call and return its result.

        Raises:
            DaemonError: the daemon does not run, does not answer in time, or says that it failed.
        """
        with telling(self._reason):
            if not self._is_ready and name != "shutdown":
                self._wait_until_ready()
            self._is_ready, self._waits_for = True, _REASONS.get(name, _ANSWER)
            if self._is_older and name in _BEGINNINGS:
                running = str(super().call("status")["version"])
                raise DaemonError(
                    version_differs(running), hint=RESTART_HINT, exit_code=Exit.INCOMPATIBLE
                )
            return super().call(name, **arguments)

    def _reason(self) -> str:
        """Return what is waited for now; of a job's data, how far that is."""
        if self._waits_for is not _PREPARES:
            return self._waits_for
        try:
            jobs = ControlClient(self._state_dir, _LOOK_S).call("jobs")["jobs"]
        except DaemonError:
            return _PREPARES
        if any(job.get("handing_over") for job in jobs):
            return _HANDS_OVER
        reasons = [str(job["reason"]) for job in jobs if job["state"] == "preparing"]
        return next((reason for reason in reasons if _LACKS_DATA in reason), _PREPARES)

    def _wait_until_ready(self) -> None:
        """Give a daemon that compiles its kernels the time for it.

        Raises:
            DaemonError: no daemon runs, or it takes far too long.
        """
        deadline_s = time.monotonic() + START_S
        while doing := self._doing():
            self._waits_for = doing
            if time.monotonic() > deadline_s:
                raise DaemonError(
                    f"greedwd is still not ready after {START_S:.0f} s: {doing}",
                    hint="try again later; greedw logs has the details",
                    exit_code=Exit.UNREACHABLE,
                )
            time.sleep(_POLL_S)

    def _doing(self) -> str:
        """Return what a daemon does that is not ready yet; empty if it is, or does not answer."""
        looker = ControlClient(self._state_dir, _LOOK_S)
        try:
            return str(looker.call("starting")["text"])
        except DaemonError as error:
            if error.exit_code == Exit.NOT_RUNNING:
                raise
            if error.exit_code != Exit.INCOMPATIBLE:
                return ""  # the call itself will tell what is wrong
        self._is_older = True
        # It is of a version that does not say. Its first event is that it is ready.
        return "" if looker.call("events", last=1)["newest"] else _COMPILES
