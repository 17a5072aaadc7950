"""Link warnings for real interfaces in a network namespace.

A veth pair whose other end is down has no carrier.
"""

import json
import os
import subprocess
import sys

import msgspec
import pytest
from msgspec.structs import replace

from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.network.link_state import link_warnings
from greedw_daemon.process.address_wait import connection_warnings
from tests.support.statuses import member_with, status_with

HOST = "198.18.0.1"
ONLY_SELF = [member_with(is_self=True)]
WITH_FAILED_PEER = [*ONLY_SELF, member_with(state="failed")]

PRINT_WARNINGS = """
import json, sys, msgspec
from greedw_p2p.cluster.node.status import MemberStatus
from greedw_daemon.network.link_state import link_warnings
host, members = msgspec.json.decode(sys.argv[1], type=tuple[str, list[MemberStatus]])
print(json.dumps([[c.text, c.advice] for c in link_warnings(host, members)]))
"""


def warnings_after(host, *commands):
    """Return the link warnings after running the given ``ip`` commands."""
    steps = [f"ip {command}" for command in commands]
    script = "\n".join(["set -e", *steps, "mount -t sysfs none /sys", 'exec "$0" -c "$1" "$2"'])
    done = subprocess.run(
        [
            "unshare",
            "-nm",
            "sh",
            "-c",
            script,
            sys.executable,
            PRINT_WARNINGS,
            msgspec.json.encode([host, WITH_FAILED_PEER]),
        ],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return json.loads(done.stdout)


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create interfaces")
PAIR = "link add eth0 type veth peer name far"
ADDRESS = f"address add {HOST}/24 dev eth0"
SECOND = "address add 2001:db8::7/64 dev eth0 nodad"


@pytest.mark.slow
@needs_root
def test_unplugged_cable_is_reported_with_the_interface_and_advice():
    for host in (HOST, "2001:db8::7"):
        ((text, advice),) = warnings_after(host, PAIR, ADDRESS, SECOND, "link set eth0 up")
        assert (
            text == f"eth0, which has the address {host}, has no carrier: is the cable plugged in?"
        )
        assert "check both ends of the cable" in advice


@pytest.mark.slow
@needs_root
def test_disabled_interface_and_lost_address_are_reported():
    ((text, advice),) = warnings_after(HOST, PAIR, ADDRESS)
    assert text.endswith("is switched off")
    assert "ip link set eth0 up" in advice
    ((text, advice),) = warnings_after(HOST, PAIR)
    assert text == f"no interface of this machine has the address {HOST} any more"
    assert "ip -brief address" in advice


@pytest.mark.slow
@needs_root
def test_connected_cable_causes_no_warning():
    assert warnings_after(HOST, PAIR, ADDRESS, "link set eth0 up", "link set far up") == []


def test_no_warning_while_all_members_are_reachable_or_local():
    assert list(link_warnings("203.0.113.9", ONLY_SELF)) == []
    assert list(link_warnings("127.0.0.1", WITH_FAILED_PEER)) == []
    assert list(link_warnings("203.0.113.9", WITH_FAILED_PEER)) != []


def test_port_forwarding_address_is_not_reported_as_lost(tmp_path):
    options = {"state-dir": str(tmp_path), "advertise": "203.0.113.9:7946"}
    status = replace(status_with(address="203.0.113.9:7946"), members=WITH_FAILED_PEER)
    assert connection_warnings(status, read_settings(collect_raw_settings(options))) == ()
