"""Nodes that others are to dial at an address of loopback."""

from dataclasses import replace
from pathlib import Path

import pytest

from greedw_daemon.control.client import prepare_join
from greedw_daemon.network.reachability import check_dialable, is_loopback_only
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import ClusterId, Incarnation, NodeId
from greedw_p2p.invitation import Invitation, format_token

HERE, ELSEWHERE = Address("127.0.0.1", 7946), Address("192.0.2.14", 7946)
INVITATION = Invitation(ClusterId("c" * 32), b"i" * 8, b"s" * 16, (ELSEWHERE,))
CONTACT = Member(NodeId("a" * 32), Incarnation(1), "attic", ELSEWHERE)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (HERE, [HERE, ELSEWHERE], True),
        (HERE, [HERE, HERE], False),
        (HERE, [], False),
        (ELSEWHERE, [HERE, ELSEWHERE], False),
    ],
)
def test_node_on_loopback_is_cut_off_from_members_elsewhere(
    own: Address, others: list[Address], *, expected: bool
) -> None:
    members = [{"address": str(other)} for other in others]
    assert is_loopback_only({"address": str(own), "members": members}, ()) is expected


def test_node_that_is_not_admitted_yet_is_judged_by_its_contacts() -> None:
    assert is_loopback_only({"address": str(HERE), "members": []}, (CONTACT,))


def test_daemon_on_loopback_joins_nobody_elsewhere() -> None:
    with pytest.raises(DaemonError, match=r"192\.0\.2\.14:7946 could not dial this") as caught:
        check_dialable("127.0.0.1", INVITATION, is_running=True)
    assert caught.value.exit_code == 6
    assert "greedwd --listen 0.0.0.0" in caught.value.hint
    check_dialable("192.0.2.15", INVITATION, is_running=True)
    check_dialable("127.0.0.1", replace(INVITATION, addresses=(HERE,)), is_running=True)


def test_directory_is_not_prepared_for_a_daemon_that_nobody_could_dial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("GREEDW_LISTEN", raising=False)
    monkeypatch.setenv("GREEDW_CONFIG", "/dev/null")
    with pytest.raises(DaemonError, match="by its settings") as caught:
        prepare_join(tmp_path, format_token(INVITATION))
    assert "greedw.toml" in caught.value.hint
