"""The member table of ``greedw top`` and its key bindings."""

import io
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console

from greedw_cli.observation.node_table import BY_KEY, COLUMNS, sort_members
from greedw_cli.observation.top import TopScreen
from greedw_cli.status_details import NodeDetails
from greedw_daemon.control.client import ControlClient
from greedw_p2p.cluster.node.status import MemberStatus, NodeState, TopologyStatus


def member(name: str, **changes: Any) -> MemberStatus:
    default = MemberStatus(
        id=name,  # type: ignore[arg-type]
        name=name,
        incarnation=1,
        address="192.0.2.1:7946",
        state="alive",
        heard_ms=100,
        is_leader=False,
        is_self=False,
        committed=8,
        share=64,
        compute_ms=10.0,
        wait_ms=1.0,
        transfer_ms=3.0,
        sent_bytes=1000,
    )
    return msgspec.structs.replace(default, **changes)


MEMBERS = (
    member("pi", share=9, compute_ms=30.0, heard_ms=None, state="failed"),
    member("attic", share=120, is_self=True, heard_ms=None, is_leader=True),
    member("lab", share=120, compute_ms=20.0, can_compute=False, behind=3),
)


def screen() -> TopScreen:
    nowhere = Path("/nowhere")
    made = TopScreen(ControlClient(nowhere, 1.0, starting_s=0), nowhere)
    topology = TopologyStatus(0, None, (), {}, None, None, 0, 0)
    node = NodeDetails(
        node="n",  # type: ignore[arg-type]
        name="attic",
        incarnation=1,
        address="192.0.2.1:7946",
        cluster="lab",
        lineage="l",
        state=NodeState.MEMBER,
        committed=8,
        leader="attic",
        quorum=2,
        hears_quorum=True,
        pause="",
        members=MEMBERS,
        jobs=(),
        topology=topology,
    )
    made.update(node)
    return made


def names(of: TopScreen) -> list[str]:
    """Return the member names in display order."""
    output = io.StringIO()
    Console(file=output, width=150).print(of.render(150))
    first_words = [line.split()[0] for line in output.getvalue().splitlines() if line.strip()]
    return [word for word in first_words if word in {member.name for member in MEMBERS}]


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("n", ["attic", "lab", "pi"]),
        ("h", ["attic", "lab", "pi"]),
        ("c", ["pi", "lab", "attic"]),
        ("r", ["pi", "lab", "attic"]),
    ],
)
def test_metrics_sort_in_descending_order_and_names_alphabetically(
    key: str, expected: list[str]
) -> None:
    assert [found.name for found in sort_members(MEMBERS, BY_KEY[key])] == expected


def test_key_sorts_and_the_same_key_reverses_the_order() -> None:
    shown = screen()
    assert names(shown) == ["attic", "lab", "pi"]
    shown.press("c")
    assert names(shown) == ["pi", "lab", "attic"]
    shown.press("c")
    assert names(shown) == ["attic", "lab", "pi"]
    shown.press("c")
    shown.press("\x1b[A")
    assert names(shown) == ["pi", "lab", "attic"]


def test_last_status_stays_on_screen_when_the_daemon_stops_responding() -> None:
    shown = screen()
    shown.try_poll()
    output = io.StringIO()
    Console(file=output, width=150).print(shown.render(150))
    assert "no daemon is running on /nowhere" in output.getvalue()
    assert names(shown) == ["attic", "lab", "pi"]


def test_quit_key_is_not_a_column_key() -> None:
    assert "q" not in {column.key for column in COLUMNS}


def test_narrow_terminal_drops_columns_instead_of_truncating_values() -> None:
    output = io.StringIO()
    Console(file=output, width=80).print(screen().render(80))
    header, *rows = [
        line for line in output.getvalue().splitlines() if " compute " in line or " ms" in line
    ]
    assert header.split()[:5] == ["node", "state", "share", "compute", "transfer"]
    assert "address" not in header
    assert len(rows) == len(MEMBERS)
    assert not any("…" in line for line in rows)
