"""A cluster of real daemons in the nodes of a shaped network, used by its commands."""

import json
import math
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, Final, Self

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.process import DaemonProcess
from network.bed import Bed
from network.peers import clean_environment
from support import Training

PORT: Final = 7946
QUICK_S: Final = 60.0
"""Limit of a command that waits for no job, on a machine whose nodes may have a quarter core."""

MEMBERS_S: Final = 120.0
QUIET_S: Final = 3.0
"""For so long the agreed tree must not have changed."""

LOOK_S: Final = 0.25

DISTURBED: Final = 1.1
"""By so much more than when the links were quiet is predicted where others have been using them."""


class CommandError(Exception):
    """A command of greedw failed; the message has what it wrote."""


class BedCluster:
    """One daemon per node, with state directories that go with the network."""

    def __init__(
        self,
        bed: Bed,
        *,
        encrypts: bool = False,
        members: int | None = None,
        slowdowns: Sequence[float] = (),
        port: int = PORT,
    ) -> None:
        """Only note what to start; by default the daemons speak plain TCP, as the peers do.

        With ``members``, only so many of the nodes have a daemon, the first ones. ``slowdowns`` say
        how many times longer computing takes on each. With another ``port`` it can run beside one.
        """
        self._bed = bed
        names = [f"node-{number}" for number in range(members or bed.node_count)]
        directory = bed.scratch / str(port)
        directory.mkdir(exist_ok=True)
        self._cluster = LocalCluster(names, directory=directory)
        self._quiet_ms = math.inf
        if slowdowns:
            nodes = zip(names, slowdowns, strict=True)
            set_conditions(self._cluster, {n: NodeConditions(slowdown=slow) for n, slow in nodes})
        for number, daemon in enumerate(self.daemons):
            daemon.prefix = bed.entering(number)
            daemon.listen = f"{bed.host(number)}:{port}"
            daemon.options = [] if encrypts else ["--insecure"]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the daemons; again is allowed."""
        self._cluster.close()

    @property
    def daemons(self) -> list[DaemonProcess]:
        """The daemons, by number of their node."""
        return list(self._cluster.daemons.values())

    def form(self, links_s: float) -> float:
        """Start, found and join as people would; wait until all is measured and quiet.

        Returns:
            The seconds from the last join to the quiet. Where the limit was over before, it is
            returned: the rounds measure the rest.

        Raises:
            CommandError: a command failed.
            DaemonError: a daemon ended, or the members did not find together.
        """
        for name in self._cluster.daemons:  # together, 16 of them would outlast the limit of one
            self._cluster.start(name)
        self.command(0, "init", "--name", "bench", "--programs")
        joiners = len(self.daemons) - 1
        if joiners:
            invite = ["invite", "--uses", str(joiners), "--ttl", "1h"]
            token = self.command(0, *invite).split()[-1]
            for number in range(1, 1 + joiners):
                self.command(number, "join", "--programs", token)
        self._cluster.wait_for_members(self._cluster.daemons, MEMBERS_S)
        quiet_s = self._wait_until_quiet(links_s)
        self._quiet_ms = self.topology()["predicted_ms"]
        return quiet_s

    def settle(self, limit_s: float) -> None:
        """Wait until the links look again as they did when nobody else used them.

        Daemons without a job measure links now and then, whatever else goes over them. Where the
        limit was over before, the rounds measure the rest.
        """
        deadline_s = time.monotonic() + limit_s
        while time.monotonic() < deadline_s:
            now_ms = self.topology()["predicted_ms"]
            if now_ms is not None and now_ms <= DISTURBED * self._quiet_ms:
                break
            self._cluster.pause(LOOK_S)

    def train(self, *, wait_s: float, **changes: object) -> Training:
        """Start a training at node 0, and wait until all are in it; see Training.start."""
        job = Training.start(self._cluster, self.daemons[0], **changes)
        job.wait_for_rounds(self.daemons, 10, wait_s)
        return job

    def command(self, number: int, *arguments: str, timeout_s: float = QUICK_S) -> str:
        """Run ``greedw`` in a node, to its end, and return what it wrote.

        Raises:
            CommandError: it failed or took too long.
        """
        command = self.command_line(number, *arguments)
        try:
            done = subprocess.run(  # noqa: S603 - our own interpreter and module
                command,
                capture_output=True,
                text=True,
                timeout=timeout_s,
                check=False,
                env=clean_environment(),
            )
        except subprocess.TimeoutExpired as error:
            what = " ".join(arguments)
            raise CommandError(f"greedw {what} took more than {timeout_s:.0f} s") from error
        if done.returncode != 0:
            words = (done.stderr or done.stdout).strip()
            raise CommandError(
                f"greedw {' '.join(arguments)} ended with {done.returncode}: {words}\n"
                f"{self.daemons[number].log_tail()}"
            )
        return done.stdout

    def command_line(self, number: int, *arguments: str) -> list[str]:
        """Return how ``greedw`` is run in a node, with the node's state directory."""
        where = ["--state-dir", str(self.daemons[number].state_dir)]
        greedw = [sys.executable, "-P", "-m", "greedw_cli", *where, *arguments]
        return [*self._bed.entering(number), *greedw]

    def answer(self, number: int, *arguments: str, timeout_s: float = QUICK_S) -> dict[str, Any]:
        """Run a command with ``--json`` and return its object."""
        told: dict[str, Any] = json.loads(
            self.command(number, *arguments, "--json", timeout_s=timeout_s)
        )
        return told

    def topology(self) -> dict[str, Any]:
        """Return the tree in force and what is expected of it, as node 0 knows it."""
        return self.daemons[0].call("topology")

    def processes(self, number: int) -> list[int]:
        """Return the ids of a node's daemon and of its workers."""
        daemon = self.daemons[number]
        try:
            return [daemon.pid, *daemon.children()]
        except FileNotFoundError:  # it ends just now
            return [daemon.pid]

    def _wait_until_quiet(self, links_s: float) -> float:
        begin_s = quiet_since_s = time.monotonic()
        before: object = None
        while time.monotonic() - begin_s < links_s:
            told = self.topology()
            tree = (told["root"], told["edges"], told["links_known"])
            if tree != before:
                before, quiet_since_s = tree, time.monotonic()
            is_measured = told["links_known"] >= told["links_wanted"]
            if is_measured and time.monotonic() - quiet_since_s >= QUIET_S:
                return quiet_since_s - begin_s
            self._cluster.pause(LOOK_S)
        return links_s
