"""Fixtures for end-to-end tests: real daemons on loopback and the real CLI, without mocks."""

import contextlib
import json
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.harness.network import DaemonNetwork
from greedw_p2p.data.images.mnist import SIDE, Digits, load_digits
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork

COMMAND_S: Final = 60.0
SMALL_SAMPLES: Final = 600
SMALL_HELD_OUT: Final = 100


@dataclass(frozen=True)
class CommandResult:
    code: int
    out: str
    err: str

    def json(self) -> dict[str, Any]:
        """Check that the command succeeded, and parse its stdout as one JSON object."""
        assert self.code == 0, self
        answer: dict[str, Any] = json.loads(self.out)
        return answer


def _cli_command(arguments: tuple[object, ...]) -> list[str]:
    return [sys.executable, "-P", "-m", "greedw_cli", *map(str, arguments)]


@pytest.fixture(scope="session", autouse=True)
def _fork(fork: None) -> None:
    """Fork the processes of the fixtures below from a server that has imported the code."""


@pytest.fixture(scope="session")
def greedw() -> Callable[..., CommandResult]:
    """Return a function that runs the CLI in a subprocess and waits for it."""

    def run(*arguments: object, given: str = "", limit_s: float = COMMAND_S) -> CommandResult:
        piped = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with ForkedPopen(_cli_command(arguments), text=True, **piped) as process:
            try:
                out, err = process.communicate(given, limit_s)
            except BaseException:
                process.kill()
                raise
        return CommandResult(process.returncode, out, err)

    return run


@pytest.fixture
def start_greedw() -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Yield a function that starts the CLI in its own process group, as a shell does."""
    started: list[subprocess.Popen[str]] = []

    def start(*arguments: object, **options: Any) -> subprocess.Popen[str]:
        piped: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process: subprocess.Popen[str] = ForkedPopen(
            _cli_command(arguments), text=True, process_group=0, **(piped | options)
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate(timeout=10)


@contextlib.contextmanager
def closing(cluster: LocalCluster) -> Generator[LocalCluster]:
    try:
        yield cluster
    finally:
        sys.stdout.write(cluster.log_tails(40))  # pytest shows this output on failure
        for daemon in cluster.daemons.values():  # a graceful shutdown takes seconds
            daemon.signal(signal.SIGKILL)
        cluster.close()
    assert cluster.leftovers() == []


@pytest.fixture
def prepare() -> Iterator[Callable[..., LocalCluster]]:
    """Yield a factory of unstarted clusters. Teardown stops them and checks for leftovers."""
    with contextlib.ExitStack() as stack:

        def make(*names: str) -> LocalCluster:
            return stack.enter_context(closing(LocalCluster(names, popen=ForkedPopen)))

        yield make


@pytest.fixture
def form(prepare: Callable[..., LocalCluster]) -> Callable[..., LocalCluster]:
    """Return a factory of running clusters; keyword arguments are per-daemon environments."""

    def make(*names: str, **environments: dict[str, str]) -> LocalCluster:
        cluster = prepare(*names)
        for name, environment in environments.items():
            cluster.daemons[name].environment.update(environment)
        cluster.start()
        cluster.form()
        return cluster

    return make


@pytest.fixture(scope="module")
def four() -> Iterator[LocalCluster]:
    """Yield a cluster of four that a module's tests share. Tests must not kill its daemons."""
    with closing(LocalCluster(["a", "b", "c", "d"], popen=ForkedPopen)) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


@pytest.fixture(scope="module")
def pair() -> Iterator[LocalCluster]:
    """Yield a cluster of two that a module's tests share. Tests must not kill its daemons."""
    with closing(LocalCluster(["a", "b"], popen=ForkedPopen)) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


@pytest.fixture(scope="module")
def networked() -> Iterator[Callable[..., LocalCluster]]:
    """Yield a factory of clusters on a fault-injecting network, by default of relays.

    The daemons log at debug level, which includes every commit.
    """
    with contextlib.ExitStack() as stack:

        def make(
            *names: str,
            members: str = "",
            network: DaemonNetwork | None = None,
            slowdown: float | dict[str, float] | None = None,
        ) -> LocalCluster:
            environment = {"GREEDW_LOG_LEVEL": "debug"}
            connected = network or RelayNetwork(names)
            cluster = LocalCluster(
                names, environment=environment, network=connected, popen=ForkedPopen
            )
            stack.enter_context(closing(cluster))
            if slowdown is not None:
                each = slowdown if isinstance(slowdown, dict) else dict.fromkeys(names, slowdown)
                set_conditions(cluster, {n: NodeConditions(slowdown=each[n]) for n in names})
            cluster.start()
            cluster.form(names=members)
            return cluster

        yield make


@pytest.fixture(scope="session")
def write_digits() -> Callable[[Path, int], Path]:
    """Return a function that writes embedded digits as IDX files, starting at ``first``."""

    def write(directory: Path, first: int) -> Path:
        embedded = load_digits("")
        directory.mkdir()
        _write_part(directory, "train", embedded.train, first, SMALL_SAMPLES)
        _write_part(directory, "t10k", embedded.held_out, first, SMALL_HELD_OUT)
        return directory

    return write


def _write_part(directory: Path, prefix: str, digits: Digits, first: int, count: int) -> None:
    images = digits.images[first : first + count].tobytes()
    labels = digits.labels[first : first + count].tobytes()
    header = struct.pack(">IIII", 0x803, count, SIDE, SIDE)
    (directory / f"{prefix}-images-idx3-ubyte").write_bytes(header + images)
    (directory / f"{prefix}-labels-idx1-ubyte").write_bytes(
        struct.pack(">II", 0x801, count) + labels
    )
