"""``greedw up`` and ``greedw down`` with real daemons, on loopback and in network namespaces."""

import contextlib
import json
import os
import pty
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from greedw_cli.setup import down as down_command
from greedw_daemon.harness.namespace_network import NamespaceNetwork
from greedw_daemon.harness.process import RawClient
from greedw_p2p.cluster.invitation import Invitation, format_token, parse_token
from greedw_p2p.config import Address
from greedw_p2p.errors import Exit
from greedw_p2p.ids import ClusterId
from tests.slurm.slurm_cluster import wait_for

WAIT_S = 120.0
GREEDW = (sys.executable, "-P", "-m", "greedw_cli")
LOOPBACK = ("--listen", "127.0.0.1:0")

ADDRESS_CHOICES = """
import json, socket, subprocess
from greedw_cli.setup.local_address import choose_host, choose_listen, public_addresses
from greedw_daemon.network.addresses import NetworkNotUpError, resolve_name

def add(interface, address):
    subprocess.run(["ip", "link", "add", interface, "up", "type", "bridge"], check=True)
    subprocess.run(["ip", "address", "add", address, "dev", interface], check=True)

found = {"no network": choose_host([])}
try:
    resolve_name("wg0", "--listen")
except NetworkNotUpError as error:
    found["late interface"] = str(error)
add("docker0", "172.17.0.1/16")
add("tailscale0", "100.101.102.103/10")
found["only a VPN"] = choose_host([])
add("eth0", "192.168.1.5/24")
found["LAN"] = choose_listen([])
found["LAN inviter"] = choose_host(["192.168.1.9"])
found["VPN inviter"] = choose_host(["100.64.0.9"])
found["interface name"] = resolve_name("tailscale0:8000", "--listen")
found["host name"] = resolve_name("attic.lan", "--listen")
socket.sethostname("desk")
found["own name"] = resolve_name("desk", "--listen")
with socket.create_server(("", 7946)):
    found["port in use"] = choose_listen([])
add("eth1", "11.0.0.5/24")
found["LAN beside a public address"] = choose_host(["192.168.1.9"])
found["public"] = public_addresses(choose_host(["11.0.0.9"]))
print(json.dumps(found))
"""


def require_namespaces() -> None:
    probe = ["unshare", "--net", "--pid", "--mount-proc", "--uts", "--fork", "ip", "link"]
    with contextlib.suppress(OSError):
        if os.geteuid() == 0 and not subprocess.run(probe, capture_output=True).returncode:  # noqa: PLW1510
            return
    abort = pytest.fail if "TESTS_NEED_SYSTEM" in os.environ else pytest.skip
    abort("needs root, ip, unshare, and a kernel with namespaces")


def run(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command without a terminal. It returns only if no daemon has kept its pipes."""
    options = {"stdin": subprocess.DEVNULL, "capture_output": True} | options
    return subprocess.run(
        list(map(str, command)), text=True, timeout=WAIT_S, check=False, **options
    )


def status_of(directory: Path) -> dict[str, Any]:
    return RawClient(directory, WAIT_S).call("status")


def is_running(directory: Path) -> bool:
    return RawClient(directory, WAIT_S).is_running()


@pytest.fixture(autouse=True)
def _kill_daemons(tmp_path: Path) -> Iterator[None]:
    """Kill the daemons of this test's directories, which outlive their commands."""
    yield
    for process in psutil.process_iter(["cmdline"]):
        arguments = process.info["cmdline"] or ()
        if any(each.startswith(f"--state-dir={tmp_path}/") for each in arguments):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


@pytest.fixture
def network() -> Iterator[NamespaceNetwork]:
    require_namespaces()
    with contextlib.closing(NamespaceNetwork("abc")) as created:
        yield created


@pytest.mark.slow
def test_printed_line_adds_a_machine_and_a_container_until_they_go_down(
    network: NamespaceNetwork, tmp_path: Path
) -> None:
    def on(name: str, *arguments: object) -> subprocess.CompletedProcess[str]:
        done = run(*network.prefix_of(name), *GREEDW, "--state-dir", tmp_path / name, *arguments)
        assert done.returncode == 0, done
        return done

    _, *pasted = on("a", "up").stdout.splitlines()[-1].split()
    assert parse_token(pasted[1]).addresses == (Address("198.18.0.1", 7946),)
    pid = status_of(tmp_path / "a")["pid"]
    assert os.getsid(pid) == pid, "a closing terminal cannot reach the daemon"

    joined = json.loads(on("b", *pasted, "--name", "b", "--programs", "--json").stdout)
    assert (joined["joined"], joined["members"], joined["programs"]) == (True, 2, "members")
    assert (joined["address"], joined["token"]) == ("198.18.0.2:7946", None)

    # The container is the first process of its namespace, and peers dial another address.
    run(*network.prefix_of("c"), "ip", "address", "add", "198.18.0.33/24", "dev", "eth0")
    variables = {"JOIN": pasted[1], "STATE_DIR": str(tmp_path / "c"), "ADVERTISE": "198.18.0.33"}
    isolated = ["unshare", "--pid", "--mount-proc", "--kill-child"]
    with subprocess.Popen(
        [*network.prefix_of("c"), *isolated, *GREEDW, "up", "--foreground", "--json"],
        env=os.environ | {f"GREEDW_{name}": value for name, value in variables.items()},
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as container:  # fmt: skip
        try:
            assert container.stdout is not None
            report = json.loads(container.stdout.readline())
            assert (report["address"], report["members"]) == ("198.18.0.33:7946", 3)
            assert status_of(tmp_path / "c")["listening"] == "0.0.0.0:7946"
            first, daemon, *_ = psutil.Process(container.pid).children(recursive=True)
            assert "GREEDW_JOIN" not in daemon.environ()
            first.send_signal(signal.SIGTERM)
            _, log = container.communicate(timeout=WAIT_S)
        finally:
            container.kill()
    assert container.returncode == 0
    assert 'event="daemon stopped" reason="as asked"' in log

    assert json.loads(on("b", "down", "--json").stdout)["left"] == "greedw"
    assert not is_running(tmp_path / "b")
    assert len(status_of(tmp_path / "a")["members"]) == 1

    on("a", "shutdown")
    unasked = run(*GREEDW, "--state-dir", tmp_path / "a", "down")
    assert (unasked.returncode, "unfinished job" in unasked.stderr) == (Exit.REFUSED, True)


@pytest.mark.slow
def test_down_after_a_restart_waits_for_the_readmission_but_not_forever(greedw, form, monkeypatch):
    cluster = form("a", "b")
    oldest, newer = cluster.daemons.values()
    oldest.signal(signal.SIGSTOP)
    newer.kill()
    cluster.start("b")
    newer.expected_to_run = False

    monkeypatch.setattr(down_command, "_QUORUM_WAIT_S", 0.5)
    refused = greedw("down", "--state-dir", newer.state_dir)
    assert (refused.code, "cannot reach a quorum" in refused.err) == (Exit.REFUSED, True), refused

    monkeypatch.setattr(down_command, "_QUORUM_WAIT_S", WAIT_S)
    threading.Timer(1, oldest.thaw).start()
    done = greedw("down", "--state-dir", newer.state_dir)
    assert (done.code, "not notified" in done.err) == (0, False), done
    cluster.wait_for_members("a")
    assert len(oldest.status()["members"]) == 1


@pytest.mark.slow
def test_up_is_repeatable_and_replaces_only_an_unused_cluster(
    greedw: Callable[..., Any], form: Callable[..., Any], tmp_path: Path
) -> None:
    directory = tmp_path / "second"
    up, down = (("--state-dir", directory, command) for command in ("up", "down"))
    answer = greedw(*up, *LOOPBACK, "--json")
    first = answer.json()
    assert (first["service"], "does not return after a reboot" in answer.err) == (None, True)
    again = greedw(*up, "--programs", "--json").json()
    assert (first["started"], first["founded"], first["programs"]) == (True, True, "own")
    assert (again["started"], again["founded"], again["programs"]) == (False, False, "members")

    token = form("a").daemons["a"].call("invite")["token"]
    refused = greedw(*up, token)
    assert (refused.code, "add --yes" in refused.err) == (Exit.REFUSED, True)
    joined = greedw(*up, "-", *LOOPBACK, "--yes", "--json", given=token).json()
    assert (joined["joined"], joined["members"], joined["programs"]) == (True, 2, "own")
    assert not greedw(*up, token, "--json").json()["joined"]
    refused = greedw(*up, first["token"], "--yes")
    assert (refused.code, "greedw down" in refused.err) == (Exit.INCOMPATIBLE, True)

    renamed = greedw(*up, "--name", "attic", "--json").json()
    assert (renamed["started"], renamed["name"], renamed["members"]) == (True, "attic", 2)
    assert renamed["token"] is None

    os.kill(status_of(directory)["pid"], signal.SIGKILL)
    assert "daemon started" in greedw("--state-dir", directory, "logs").out
    assert greedw(*down).code == Exit.REFUSED, "the other member may need its vote"
    assert greedw(*down, "--yes", "--json").json()["left"] == joined["cluster"]
    assert greedw(*down, "--json").json() == {"schema": 1, "left": None, "stopped": False}


@pytest.mark.slow
def test_tie_breaker_keeps_training_while_the_founder_is_suspended(
    greedw: Callable[..., Any], form: Callable[..., Any]
) -> None:
    laptop, desk = form("laptop", "desk").daemons.values()
    on_laptop = "--state-dir", laptop.state_dir
    assert "To change that: greedw up --tie-breaker desk" in greedw(*on_laptop, "up").err
    unknown = greedw(*on_laptop, "up", "--tie-breaker", "no such")
    assert (unknown.code != 0, "no such" in unknown.err) == (True, True)
    moved = greedw(*on_laptop, "up", "--tie-breaker", "ada@desk", "--json").json()
    assert (moved["tie_breaker"], moved["token"]) == ("desk", None)

    def rounds() -> int:
        return sum(job["round"] for job in desk.call("status")["jobs"])

    job = "mnist-2nn", "--epochs=1000", "--together", "--detach"
    assert greedw(*on_laptop, "train", *job, limit_s=WAIT_S).code == 0
    wait_for(rounds, "the first round")
    laptop.signal(signal.SIGSTOP)
    before = rounds()
    wait_for(lambda: rounds() > before + 20, "rounds without the laptop")


@pytest.mark.slow
def test_failed_join_leaves_no_daemon(
    greedw: Callable[..., Any], form: Callable[..., Any], tmp_path: Path
) -> None:
    real = parse_token(form("a").daemons["a"].call("invite")["token"])
    unknown = Invitation(real.cluster, bytes(8), bytes(16), real.addresses)
    answer = greedw("up", format_token(unknown), *LOOPBACK, "--state-dir", tmp_path / "b")
    assert (answer.code, "refused the token" in answer.err) == (Exit.REFUSED, True)
    assert not is_running(tmp_path / "b")


@pytest.mark.slow
def test_failed_start_quotes_the_daemon(
    greedw: Callable[..., Any], form: Callable[..., Any], tmp_path: Path
) -> None:
    taken = form("a").daemons["a"].call("status")["listening"]
    answer = greedw("up", "--listen", taken, "--state-dir", tmp_path / "b")
    assert answer.code == Exit.FAILED
    assert f"greedwd: cannot listen on {taken}: the port is in use" in answer.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["gw1-p0tw-lx8k-qkpz"], Exit.REFUSED, "cut short"),
        (["-"], Exit.REFUSED, "the token is empty"),
        (["TOKEN", "desk"], Exit.WRONG_USAGE, "either one token or hosts"),
        (["--name", "two words", *LOOPBACK], Exit.FAILED, "not a valid node name"),
    ],
)
def test_invalid_argument_changes_nothing(
    greedw: Callable[..., Any], tmp_path: Path, arguments: list[str], code: int, message: str
) -> None:
    invitation = Invitation(ClusterId("0" * 32), bytes(8), bytes(16), (Address("127.0.0.1", 1),))
    given = [format_token(invitation) if each == "TOKEN" else each for each in arguments]
    answer = greedw("up", *given, "--state-dir", tmp_path / "a")
    assert (answer.code, message in answer.err) == (code, True), answer
    assert not (tmp_path / "a").exists()


@pytest.mark.slow
def test_public_address_needs_a_confirmation(tmp_path: Path) -> None:
    require_namespaces()
    script = 'ip link add eth0 up type bridge && ip address add 11.0.0.5/24 dev eth0 && exec "$@"'
    command = ["unshare", "--net", "sh", "-c", script, "sh", *GREEDW, "up", "--no-programs"]
    command += ["--state-dir", str(tmp_path / "a")]
    done = run(*command)
    assert done.returncode == Exit.REFUSED
    assert "public address 11.0.0.5" in done.stderr
    assert "add --yes" in done.stderr

    keyboard, terminal = pty.openpty()
    with open(keyboard, "r+b", buffering=0) as user, open(terminal, "rb"):
        user.write(b"n\n")
        done = run(*command, stdin=terminal, stderr=terminal, capture_output=False)
        assert b"Listen on a public address? [y/N]" in user.read(4096)
    assert done.returncode == Exit.REFUSED
    assert not (tmp_path / "a").exists()


@pytest.mark.slow
def test_address_follows_the_route_to_the_cluster_and_names_are_resolved(tmp_path: Path) -> None:
    require_namespaces()
    (tmp_path / "hosts").write_text("192.168.1.7 attic.lan\n127.0.1.1 desk\n", encoding="ascii")
    script = 'mount --bind "$0" /etc/hosts && ip link set lo up && exec "$@"'
    isolated = ["unshare", "--net", "--uts", "--mount", "sh", "-c", script, tmp_path / "hosts"]
    done = run(*isolated, sys.executable, "-P", "-c", ADDRESS_CHOICES)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "no network": "127.0.0.1",
        "late interface": (
            "--listen: 'wg0' is neither an interface with an address nor a known host name"
        ),
        "only a VPN": "100.101.102.103",
        "LAN": "0.0.0.0:7946",
        "LAN inviter": "0.0.0.0",  # noqa: S104
        "VPN inviter": "100.101.102.103",
        "interface name": "100.101.102.103:8000",
        "host name": "192.168.1.7",
        "own name": "192.168.1.5",
        "port in use": "0.0.0.0:0",
        "LAN beside a public address": "192.168.1.5",
        "public": ["11.0.0.5"],
    }
