"""The process that a lab lives in: it starts the daemons, changes their links, and ends them all.

``greedw lab up`` leaves it in the background. It holds the lock of the lab's directory: whoever
finds that free knows that the lab is over, however it ended.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Annotated, Final

import msgspec
import platformdirs
import typer

from greedw_cli.experiments.local_cluster import with_local_cluster
from greedw_daemon.configuration.consent import write_consent
from greedw_daemon.configuration.sources import user_folder
from greedw_daemon.emulation.conditions import Conditions, NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import CONDITIONS, KernelLab, LinkChanges, set_conditions
from greedw_daemon.harness.lab_profile import LabProfile
from greedw_p2p.errors import DaemonError, Exit

START_S: Final = 240.0
"""Limit of a start: many daemons that compile their loops for the first time."""

END_S: Final = 30.0
"""Limit of an end; the daemons have 8 s of that."""

LOG_CHARS: Final = 2000
_LOOK_S: Final = 0.1
_ORDER: Final = "lab.json"
_LOCK: Final = "lab.lock"
_LOG: Final = "lab.log"
_READY: Final = "ready"


class LabOrder(msgspec.Struct, frozen=True):
    """What a lab is to be."""

    names: tuple[str, ...]
    profile: LabProfile
    slow_all: float
    netns: bool

    def conditions(self) -> dict[str, NodeConditions]:
        """Return what holds for each node in the beginning."""
        return self.profile.conditions(self.names)

    def on_this_machine(self, node: NodeConditions) -> NodeConditions:
        """Return what must hold here, so that the node is as it is told."""
        return replace(node, slowdown=node.slowdown * self.slow_all)

    def as_told(self, node: NodeConditions) -> NodeConditions:
        """Return what people told or are told, where this holds here."""
        return replace(node, slowdown=node.slowdown / self.slow_all)


class Lab:
    """A lab that was started, as its commands see it."""

    def __init__(self, directory: Path) -> None:
        """Read what it is.

        Raises:
            DaemonError: there is none.
        """
        self.directory = directory
        try:
            self.order = msgspec.json.decode((directory / _ORDER).read_bytes(), type=LabOrder)
        except (OSError, msgspec.MsgspecError) as error:
            raise DaemonError(
                f"no lab is up in {directory}", hint="greedw lab up", exit_code=Exit.NOT_RUNNING
            ) from error

    def is_running(self) -> bool:
        """Tell whether its process is there."""
        return self._host() is not None

    def node(self, name: str) -> NodeConditions:
        """Return what a node is like now."""
        return self.order.as_told(self._conditions.of(name))

    def set_node(self, name: str, node: NodeConditions) -> None:
        """Let a node be another one, at once."""
        self._conditions.set(name, self.order.on_this_machine(node))

    def end(self) -> None:
        """End it, and remove what it kept.

        Raises:
            DaemonError: it does not end.
        """
        deadline_s = time.monotonic() + END_S
        if (host := self._host()) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(host, signal.SIGTERM)
        while self.is_running():
            if time.monotonic() > deadline_s:
                hint = f"its process is {host}; {self.directory / _LOG} may say more"
                raise DaemonError(f"the lab has not ended within {END_S:.0f} s", hint=hint)
            time.sleep(_LOOK_S)
        shutil.rmtree(self.directory, ignore_errors=True)

    @cached_property
    def _conditions(self) -> Conditions:
        return Conditions(self.directory / CONDITIONS)

    def _host(self) -> int | None:
        """Return the id of its process, None if that has ended."""
        try:
            with (self.directory / _LOCK).open("r+b") as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(lock.read())
        except (OSError, ValueError):  # it has not begun, or is being removed
            pass
        return None


def usual_directory() -> Path:
    """Return where this user's lab is, unless an option says otherwise."""
    return user_folder(platformdirs.user_state_dir) / "lab"


def start_lab(order: LabOrder, directory: Path) -> Lab:
    """Start a lab in the background, and wait until its nodes are one cluster.

    Raises:
        DaemonError: one is up there, something else is in its place, or it did not start.
    """
    _clear(directory)
    (directory / _ORDER).write_bytes(msgspec.json.encode(order))
    with (directory / _LOG).open("wb") as log:
        host = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", "-m", "greedw_cli", "lab", "host", str(directory)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    lab = Lab(directory)
    try:
        _wait_until_ready(host, directory)
    except BaseException:
        host.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            host.wait(END_S)
        lab.end()
        raise
    return lab


def _wait_until_ready(host: "subprocess.Popen[bytes]", directory: Path) -> None:
    deadline_s = time.monotonic() + START_S
    while not (directory / _READY).exists():
        if host.poll() is not None or time.monotonic() > deadline_s:
            words = (directory / _LOG).read_text(encoding="utf-8", errors="replace")
            raise DaemonError("the lab did not start", hint=words[-LOG_CHARS:].strip())
        time.sleep(_LOOK_S)


def host(directory: Annotated[Path, typer.Argument(help="The lab's directory.")]) -> None:
    """Hold a lab until a signal ends it. Used by greedw lab up."""
    order = Lab(directory).order
    nodes = {name: order.on_this_machine(node) for name, node in order.conditions().items()}
    with (directory / _LOCK).open("w", encoding="ascii") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        lock.write(str(os.getpid()))
        lock.flush()
        kernel = KernelLab(nodes) if order.netns else None

        def work(cluster: LocalCluster) -> None:
            conditions = _begin(cluster, nodes, kernel)
            (directory / _READY).touch()
            cluster.hurry = True  # all of it goes in the end: nobody needs to take leave
            _live(cluster, order, conditions, kernel)

        with_local_cluster(order.names, work, directory=directory, network=kernel)


def _begin(
    cluster: LocalCluster, nodes: dict[str, NodeConditions], kernel: KernelLab | None
) -> Conditions:
    if kernel is None:
        conditions = set_conditions(cluster, nodes)
    else:
        conditions = Conditions.create(cluster.directory / CONDITIONS, nodes)
    cluster.start()
    cluster.form("lab")
    for daemon in cluster.daemons.values():
        # Export and predict run programs, too, and do not see the daemons' environment.
        write_consent(daemon.state_dir, allowed=True)
    return conditions


def _live(
    cluster: LocalCluster, order: LabOrder, conditions: Conditions, kernel: KernelLab | None
) -> None:
    """Change links when it is time, until a signal comes."""
    changes = LinkChanges(order.profile, conditions, time.monotonic())
    while True:
        changes.keep_up(time.monotonic())
        if kernel is not None:
            kernel.apply({name: conditions.of(name) for name in order.names})
        cluster.pause(_LOOK_S)


def _clear(directory: Path) -> None:
    """Make the directory, or empty it of a lab that is over."""
    if (directory / _ORDER).exists():
        lab = Lab(directory)
        if lab.is_running():
            raise DaemonError(
                f"a lab is up in {directory} already",
                hint="greedw lab down ends it; --directory takes another place",
                exit_code=Exit.REFUSED,
            )
        lab.end()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        is_occupied = any(directory.iterdir())
    except OSError as error:
        raise DaemonError(f"{directory} cannot be used: {error.strerror}") from error
    if is_occupied:
        raise DaemonError(f"{directory} has files that are no lab's", hint="name another place")
