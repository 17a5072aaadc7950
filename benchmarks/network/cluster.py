"""A cluster of real daemons on an emulated network, driven through the command line."""

import json
import math
import subprocess
import sys
import time
from typing import Any, Final, Self

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.namespace_network import PORT
from greedw_daemon.harness.process import DaemonProcess
from network.bed import Bed
from network.peers import clean_environment

QUICK_S: Final = 60.0
"""Timeout of a command that does not wait for a job; a node may have only a quarter core."""

MEMBERS_S: Final = 120.0
STABLE_S: Final = 3.0
"""Time for which the agreed tree must be unchanged to count as stable."""

POLL_S: Final = 0.25

DISTURBED: Final = 1.1
"""Ratio of the predicted time to its idle value above which the links count as disturbed."""


class CommandError(Exception):
    """A greedw command failed. The message includes its output."""


def node_name(number: int) -> str:
    """Return a node's name in the cluster."""
    return f"node-{number}"


class BedCluster:
    """One daemon per node, with state directories that are removed with the network."""

    def __init__(self, bed: Bed, *, encrypts: bool = False) -> None:
        """Prepare the daemons. By default they use plain TCP, like the other programs."""
        self._bed = bed
        names = [node_name(number) for number in range(bed.node_count)]
        directory = bed.scratch / "daemons"
        directory.mkdir(exist_ok=True)
        self._cluster = LocalCluster(names, directory=directory)
        self._quiet_ms = math.inf
        for number, daemon in enumerate(self.daemons):
            daemon.prefix = bed.command_prefix(number)
            daemon.listen = f"{bed.address(number)}:{PORT}"
            daemon.options = [] if encrypts else ["--insecure"]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the daemons. Idempotent."""
        self._cluster.close()

    @property
    def daemons(self) -> list[DaemonProcess]:
        """The daemons, in node order."""
        return list(self._cluster.daemons.values())

    def form(self, links_s: float) -> float:
        """Start the daemons, run init and join, and wait for measured links and a stable tree.

        Returns:
            The seconds from the last join until the tree was stable, or ``links_s`` on a timeout.
                Rounds then measure the remaining links.

        Raises:
            CommandError: a command failed.
            DaemonError: a daemon exited, or the members did not connect.
        """
        for name in self._cluster.daemons:  # 16 concurrent starts would time out
            self._cluster.start(name)
        self.command(0, "init", "--name", "bench", "--programs")
        joiners = len(self.daemons) - 1
        if joiners:
            invite = ["invite", "--uses", str(joiners), "--ttl", "1h"]
            token = self.command(0, *invite).split()[-1]
            for number in range(1, 1 + joiners):
                self.command(number, "join", "--programs", token)
        self._cluster.wait_for_members(self._cluster.daemons, MEMBERS_S)
        quiet_s = self._wait_until_stable(links_s)
        self._quiet_ms = self.topology()["predicted_ms"]
        return quiet_s

    def settle(self, limit_s: float) -> None:
        """Wait until the predicted time is back at its value for an idle network.

        Idle daemons probe their links occasionally, and underestimate a link that another program
        is using. After a timeout, the rounds correct the remaining estimates.
        """
        deadline_s = time.monotonic() + limit_s
        while time.monotonic() < deadline_s:
            now_ms = self.topology()["predicted_ms"]
            if now_ms is not None and now_ms <= DISTURBED * self._quiet_ms:
                break
            self._cluster.pause(POLL_S)

    def command(self, number: int, *arguments: str, timeout_s: float = QUICK_S) -> str:
        """Run ``greedw`` in a node and return its standard output.

        Raises:
            CommandError: the command failed or timed out.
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
        """Return the command line that runs ``greedw`` in a node with its state directory."""
        where = ["--state-dir", str(self.daemons[number].state_dir)]
        greedw = [sys.executable, "-P", "-m", "greedw_cli", *where, *arguments]
        return [*self._bed.command_prefix(number), *greedw]

    def answer(self, number: int, *arguments: str, timeout_s: float = QUICK_S) -> dict[str, Any]:
        """Run a command with ``--json`` and return the parsed output."""
        info: dict[str, Any] = json.loads(
            self.command(number, *arguments, "--json", timeout_s=timeout_s)
        )
        return info

    def topology(self) -> dict[str, Any]:
        """Return node 0's current tree and its predicted time."""
        return self.daemons[0].call("topology")

    def processes(self, number: int) -> list[int]:
        """Return the process ids of a node's daemon and workers."""
        daemon = self.daemons[number]
        try:
            return [daemon.pid, *daemon.children()]
        except FileNotFoundError:  # the daemon is exiting
            return [daemon.pid]

    def _wait_until_stable(self, links_s: float) -> float:
        begin_s = quiet_since_s = time.monotonic()
        before: object = None
        while time.monotonic() - begin_s < links_s:
            info = self.topology()
            tree = (info["root"], info["edges"], info["links_known"])
            if tree != before:
                before, quiet_since_s = tree, time.monotonic()
            is_measured = info["links_known"] >= info["links_wanted"]
            if is_measured and time.monotonic() - quiet_since_s >= STABLE_S:
                return quiet_since_s - begin_s
            self._cluster.pause(POLL_S)
        return links_s
