"""Nodes that advertise a loopback address to their peers."""

from dataclasses import replace
from pathlib import Path

import pytest

from greedw_daemon.control.offline import prepare_join
from greedw_daemon.network.reachability import check_dialable, is_loopback_only
from greedw_p2p.cluster.invitation import Invitation, format_token
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import ClusterId, Incarnation, NodeId
from tests.support.statuses import status_with

LOOPBACK, REMOTE = Address("127.0.0.1", 7946), Address("192.0.2.14", 7946)
INVITATION = Invitation(ClusterId("c" * 32), b"i" * 8, b"s" * 16, (REMOTE,))
CONTACT = Member(NodeId("a" * 32), Incarnation(1), "attic", REMOTE)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (LOOPBACK, [LOOPBACK, REMOTE], True),
        (LOOPBACK, [LOOPBACK, LOOPBACK], False),
        (LOOPBACK, [], False),
        (REMOTE, [LOOPBACK, REMOTE], False),
    ],
)
def test_node_on_loopback_is_unreachable_for_remote_members(
    own: Address, others: list[Address], *, expected: bool
) -> None:
    members = [{"address": str(other)} for other in others]
    assert is_loopback_only(status_with(address=str(own), members=members), ()) is expected


def test_node_not_yet_admitted_is_checked_against_its_contacts() -> None:
    assert is_loopback_only(status_with(address=str(LOOPBACK), members=[]), (CONTACT,))


def test_daemon_on_loopback_cannot_join_a_remote_cluster() -> None:
    with pytest.raises(DaemonError, match=r"192\.0\.2\.14:7946 could not dial this") as caught:
        check_dialable("127.0.0.1", INVITATION, is_running=True)
    assert caught.value.exit_code == 6
    assert "greedwd --listen 0.0.0.0" in caught.value.hint
    check_dialable("192.0.2.15", INVITATION, is_running=True)
    check_dialable("127.0.0.1", replace(INVITATION, addresses=(LOOPBACK,)), is_running=True)


def test_offline_join_is_refused_if_the_daemon_would_be_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GREEDW_LISTEN", raising=False)
    monkeypatch.setenv("GREEDW_CONFIG", "/dev/null")
    with pytest.raises(DaemonError, match="with the current settings") as caught:
        prepare_join(tmp_path, format_token(INVITATION))
    assert "greedw.toml" in caught.value.hint
