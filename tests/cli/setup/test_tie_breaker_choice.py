"""The member to which ``greedw up`` gives the tie-breaking vote."""

import pytest

from greedw_cli.setup.remote_hosts import JoinedNode
from greedw_cli.setup.tie_breaker import default_holder, member_for
from greedw_daemon.system.battery import has_battery
from greedw_p2p.cluster.node.status import NodeState
from tests.support.cli.node_details import member, node

MEMBERS = tuple(member(name, id=f"id-{name}") for name in ("attic", "tablet", "desk", "shed"))


def hosts(*names):
    return {
        f"{name}.lan": JoinedNode(
            f"id-{name}",
            name,
            "",
            NodeState.MEMBER,
            started=True,
            service=None,
            battery=name == "tablet",
        )
        for name in names
    }


@pytest.mark.parametrize(
    ("attributes", "expected"),
    [
        ({"type": "Battery", "present": "1"}, True),
        ({"type": "Battery", "scope": "System"}, True),
        ({"type": "Battery", "scope": "Device"}, False),
        ({"type": "Battery", "present": "0"}, False),
        ({"type": "UPS"}, False),
        ({"type": "Mains"}, False),
    ],
)
def test_only_the_machines_own_battery_counts(tmp_path, attributes, expected):
    (tmp_path / "supply").mkdir()
    for name, value in attributes.items():
        (tmp_path / "supply" / name).write_text(f"{value}\n")
    assert has_battery(tmp_path) is expected


@pytest.mark.parametrize(
    ("holder", "is_chosen", "names", "expected"),
    [
        ("attic", False, ("tablet", "unadmitted", "shed", "desk"), "shed"),
        ("tablet", False, ("tablet", "desk"), "desk"),
        ("attic", True, ("desk",), None),
        ("attic", False, ("tablet",), None),
        ("shed", False, ("desk",), None),
    ],
)
def test_default_moves_only_an_unchosen_vote_off_a_battery(holder, is_chosen, names, expected):
    status = node(members=MEMBERS, tie_breaker=holder, is_tie_breaker_chosen=is_chosen)
    found = default_holder(status, hosts(*names))
    assert (found and found.name) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [("desk.lan", "id-desk"), ("ada@shed", "id-shed"), ("shed", "shed"), ("-oX", "-oX")],
)
def test_member_can_be_named_by_its_ssh_host(text, expected):
    assert member_for(text, node(members=MEMBERS), hosts("desk")) == expected
