"""A daemon started before its machine has an address, in its own network namespace."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.process import RawClient
from greedw_p2p.errors import DaemonError

WAIT_S = 60.0
WATCHDOG_S = 30
"""The watchdog timeout of the systemd unit."""

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0
    or subprocess.run(
        ["unshare", "--net", "ip", "link"], capture_output=True, check=False
    ).returncode,
    reason="needs root, ip, and a kernel with network namespaces",
)


MOVED = """
from greedw_daemon.network.addresses import replacement_address
from greedw_p2p.config import Address
print(replacement_address(Address("0.0.0.0", 7946), None, Address("198.18.0.5", 7946)))
"""


PORT_IN_USE = """
import socket, sys
from greedw_daemon.__main__ import main
sys.stderr = sys.stdout
with socket.create_server(("", 7946)):
    try:
        main(["--state-dir", sys.argv[1], "--listen", "0.0.0.0:7946"])
    except SystemExit as ended:
        assert ended.code == 1
"""


class Machine:
    """A network namespace with one veth pair, and the daemon that runs in it."""

    def __init__(self, directory: Path, holder: int, notified: socket.socket) -> None:
        self.state_dir = directory / "a"
        self.log = directory / "log"
        self.notified = notified
        self.inside = ["nsenter", f"--net=/proc/{holder}/ns/net"]
        self.ip("link", "set", "lo", "up")
        self.ip("link", "add", "eth0", "type", "veth", "peer", "name", "switch")
        self.ip("link", "set", "eth0", "up")
        self.ip("link", "set", "switch", "up")

    def ip(self, *words: str) -> None:
        subprocess.run([*self.inside, "ip", *words], check=True)

    def output_of(self, program: str, *arguments: str) -> str:
        command = [*self.inside, sys.executable, "-P", "-c", program, *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()

    @contextlib.contextmanager
    def daemon(self, *arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
        variables = {"NOTIFY_SOCKET": str(self.notified.getsockname())}
        variables |= {"WATCHDOG_USEC": str(WATCHDOG_S * 1_000_000)}
        command = [*self.inside, sys.executable, "-P", "-m", "greedw_daemon", *arguments]
        with self.log.open("ab") as log:
            daemon = subprocess.Popen(
                [*command, "--state-dir", str(self.state_dir)],
                env=os.environ | variables, stderr=log, start_new_session=True,
            )  # fmt: skip
        try:
            yield daemon
        finally:
            daemon.kill()
            daemon.wait()

    def call(self, name: str, /, **arguments: Any) -> dict[str, Any]:
        return RawClient(self.state_dir, WAIT_S).call(name, **arguments)

    def expect(self, line: str) -> float:
        """Wait for a notification; return the longest gap between watchdog keepalives."""
        longest_s, keepalive_s = 0.0, time.monotonic()
        deadline_s = keepalive_s + WAIT_S
        while line not in (notification := self.notified.recv(4096).decode()):
            assert time.monotonic() < deadline_s, f"no notification contains {line!r}"
            if notification == "WATCHDOG=1":
                longest_s, keepalive_s = (
                    max(longest_s, time.monotonic() - keepalive_s),
                    time.monotonic(),
                )
        return longest_s


def network_of(process: int) -> str:
    return os.readlink(f"/proc/{process}/ns/net")


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notified:
        notified.bind(str(tmp_path / "notify"))
        notified.settimeout(WAIT_S)
        holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        try:
            until(lambda: network_of(holder.pid) != network_of(os.getpid()))
            yield Machine(tmp_path, holder.pid, notified)
        finally:
            holder.kill()
            holder.wait()


@pytest.mark.slow
def test_daemon_waits_for_its_address_and_reports_the_wait(machine: Machine) -> None:
    with machine.daemon("--listen", "0.0.0.0:7946") as daemon:
        machine.expect("READY=1")
        machine.expect("STATUS=waiting for an address: no interface has an IPv4 address for peers")
        status = machine.call("status")
        assert (status["state"], status["prepared"]) == ("unprepared", False)
        (warning,) = status["concerns"]
        assert "no interface has an IPv4 address" in warning["text"]
        with pytest.raises(DaemonError, match="still waiting for an address") as refused:
            machine.call("init", name="lab")
        assert refused.value.exit_code == 4
        daemon.send_signal(signal.SIGHUP)  # reloads the settings and does not stop the daemon
        machine.ip("address", "add", "198.18.0.5/24", "dev", "eth0")
        # The service manager already considers the daemon ready and would kill it without
        # keepalives.
        assert machine.expect("STATUS=not in a cluster yet") < WATCHDOG_S / 2
        assert machine.call("status")["address"] == "198.18.0.5:7946"
        machine.call("init", name="lab")
        daemon.terminate()
        assert daemon.wait(WAIT_S) == 0
    # Without options, the next start reuses the saved listen address and waits again.
    machine.ip("address", "flush", "dev", "eth0")
    with machine.daemon() as daemon:
        machine.expect("STATUS=waiting for an address")
        status = machine.call("status")
        assert (status["state"], status["cluster"]) == ("joining", "lab")
        machine.call("shutdown")
        assert daemon.wait(WAIT_S) == 0


@pytest.mark.slow
def test_port_in_use_is_reported_before_waiting_for_an_address(machine: Machine) -> None:
    assert "0.0.0.0:7946: the port is in use" in machine.output_of(
        PORT_IN_USE, str(machine.state_dir)
    )


def test_node_keeps_its_address_until_the_machine_has_a_different_one(
    machine: Machine,
) -> None:
    machine.ip("address", "add", "198.18.0.5/24", "dev", "eth0")
    assert machine.output_of(MOVED) == "None"
    machine.ip("address", "flush", "dev", "eth0")
    assert machine.output_of(MOVED) == "None"
    machine.ip("address", "add", "198.18.0.6/24", "dev", "eth0")
    assert machine.output_of(MOVED) == "198.18.0.6:7946"
