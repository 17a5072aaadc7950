"""A node's status, its members and a job's timing, as the commands receive them."""

from typing import Any

import msgspec

from greedw_cli.status_details import NodeDetails
from greedw_p2p.cluster.node.status import (
    EdgeStatus,
    JobTiming,
    MemberStatus,
    NodeState,
    TopologyStatus,
)

TIMING = JobTiming(60, 100, 30, "desk", False, 10, 1_000, ("desk", "shed"), False, 7)


def member(name: str, **changes: Any) -> MemberStatus:
    default = MemberStatus(
        id=name,  # type: ignore[arg-type]
        name=name,
        incarnation=1,
        address=f"192.0.2.1:{len(name)}",
        state="alive",
        heard_ms=100,
        is_leader=name == "attic",
        is_self=name == "attic",
        committed=8,
        share=64,
        compute_ms=10.0,
        wait_ms=1.0,
        transfer_ms=3.0,
        sent_bytes=1000,
    )
    return msgspec.structs.replace(default, **changes)


def node(**changes: Any) -> NodeDetails:
    default = NodeDetails(
        node="attic",  # type: ignore[arg-type]
        name="attic",
        incarnation=1,
        address="192.0.2.14:7946",
        cluster="lab",
        lineage="0" * 32,
        state=NodeState.MEMBER,
        committed=8,
        leader="attic",
        quorum=2,
        hears_quorum=True,
        pause="",
        members=(member("attic"), member("pi-1"), member("pi-2", share=9, compute_ms=13.0)),
        jobs=(),
        topology=TopologyStatus(
            entry=9,
            root="attic",
            edges=(
                EdgeStatus("pi-1", "attic", 940.0, 940.0, 0.2),
                EdgeStatus("pi-2", "attic", 46.0, 46.0, 0.4),
            ),
            shares={},
            predicted_ms=2.8,
            bound_ms=2.5,
            links_known=6,
            links_wanted=6,
        ),
    )
    return msgspec.structs.replace(default, **changes)
