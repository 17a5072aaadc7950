"""A background all-reduce job that is observed round by round while the network changes."""

import contextlib
import json
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any, Final, Self

import msgspec

from greedw_p2p.errors import DaemonError
from network.cluster import BedCluster, CommandError
from network.peers import clean_environment
from support import ENDED

ROUNDS: Final = 100_000
"""Enough rounds that the job runs until it is stopped."""

POLL_S: Final = 0.1
END_S: Final = 20.0
START_S: Final = 120.0
PLAN_EVENT: Final = "tree changed"


class Round(msgspec.Struct, frozen=True):
    """One all-reduce: its predicted time, and its measured time on the slowest node."""

    number: int
    seconds: float
    predicted_s: float
    view_bound_s: float
    plan: int
    """Number of plan changes since the job started."""

    depth: int
    stripes: int


class BackgroundJob:
    """An all-reduce job that runs until the context exits."""

    def __init__(self, cluster: BedCluster, nbytes: int, plan: str) -> None:
        """Start the job on node 0. The first round starts when all nodes are ready."""
        self._daemon = cluster.daemons[0]
        order = {"payload_bytes": nbytes, "rounds": ROUNDS, "plan": plan}
        self.id = str(self._daemon.call("allreduce", timeout_s=START_S, **order)["job"])
        self._seen = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(DaemonError):  # the job or its daemon has already ended
            self._daemon.call("stop", timeout_s=END_S, job=self.id)

    def rounds(self, count: int, timeout_s: float) -> Iterator[Round]:
        """Yield the next ``count`` rounds as they finish.

        Raises:
            CommandError: the job ended, a result was wrong, or the wait timed out.
            DaemonError: the daemon does not respond.
        """
        deadline_s = time.monotonic() + timeout_s
        while count:
            for measured in self._new_rounds():
                self._seen = measured.number
                yield measured
                count -= 1
                if not count:
                    return
            job = self._daemon.newest_job()
            if job is not None and job["id"] == self.id and job["state"] in ENDED:
                raise CommandError(f"the all-reduce job {job['state']}: {job['reason']}")
            if time.monotonic() > deadline_s:
                raise CommandError(
                    f"timed out after {timeout_s:.0f} s waiting for {count} more rounds"
                )
            time.sleep(POLL_S)

    def _new_rounds(self) -> list[Round]:
        answer = self._daemon.call("measurements", job=self.id, after=self._seen)
        return [_round(measured) for measured in answer["rounds"]]


class PlanChangeFeed:
    """Collects the reasons for plan changes from ``greedw events --follow --json`` on node 0."""

    def __init__(self, cluster: BedCluster) -> None:
        """Start reading events."""
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            cluster.command_line(0, "events", "--follow", "--json"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            env=clean_environment(),
        )
        self._reasons: list[str] = []
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._read, name="events", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(END_S)
        self._thread.join(END_S)
        assert self._process.stdout is not None
        self._process.stdout.close()

    def take(self) -> list[str]:
        """Return the reasons received since the last call."""
        with self._lock:
            reasons, self._reasons = self._reasons, []
        return reasons

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with contextlib.suppress(ValueError):
                event: dict[str, Any] = json.loads(line)
                if event.get("event") == PLAN_EVENT:
                    with self._lock:
                        self._reasons.append(str(event["fields"].get("reason", "")))


def _round(measured: dict[str, Any]) -> Round:
    wrong = [name for name, node in measured["nodes"].items() if node["correct"] < node["units"]]
    if wrong:
        raise CommandError(f"round {measured['number']} gave {', '.join(wrong)} a wrong sum")
    return Round(
        number=measured["number"],
        seconds=max(node["round_s"] for node in measured["nodes"].values()),
        predicted_s=measured["predicted_s"],
        view_bound_s=measured["bound_s"],
        plan=measured["plan"],
        depth=measured["depth"],
        stripes=measured["stripes"],
    )
