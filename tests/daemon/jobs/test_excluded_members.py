"""Excluding members from a job with ``--without``, and rejecting invalid exclusions."""

from pathlib import Path

import pytest
import typer

from greedw_cli.jobs.job_options import build_request
from greedw_daemon.jobs.excluded_nodes import resolve_excluded_nodes
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.node.status import MemberStatus
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import Incarnation, NodeId
from tests.support.statuses import member_with

NODES = [NodeId(letter * 32) for letter in "dbca"]
NAMES = ["lab-1", "lab-2", "lab-3", "lab-4"]


def members(count: int, here: int = 0) -> tuple[list[MemberStatus], Config]:
    """Return the first ``count`` members as status entries and as a config."""
    ids_and_names = list(zip(NODES, NAMES, strict=True))[:count]
    statuses = [
        member_with(id=id_, name=name, is_self=name == NAMES[here]) for id_, name in ids_and_names
    ]
    address = Address("192.0.2.1", 7946)
    return statuses, Config(
        tuple(Member(id_, Incarnation(1), name, address) for id_, name in ids_and_names)
    )


def test_members_are_resolved_by_name_or_id_and_added_to_earlier_exclusions() -> None:
    statuses, config = members(4)
    assert resolve_excluded_nodes(["lab-2"], (), statuses, config) == (NODES[1],)
    assert resolve_excluded_nodes([NODES[1], "lab-2"], (), statuses, config) == (NODES[1],)
    assert resolve_excluded_nodes(["lab-1"], (), *members(2)) == (NODES[0],)
    assert len(resolve_excluded_nodes(["lab-2", "lab-3"], (NODES[0],), statuses, config)) == 3
    with pytest.raises(DaemonError, match="no machine would be left"):
        resolve_excluded_nodes(["lab-2", "lab-3"], (NODES[0],), *members(3, here=2))
    gone = NodeId("e" * 32)
    assert resolve_excluded_nodes(["lab-2"], (gone,), statuses, config) == (NODES[1], gone)


def test_excluding_a_machine_excludes_its_further_gpus() -> None:
    statuses, config = members(2)
    gpu = Member(NODES[2], Incarnation(1), "lab-1:gpu1", config.members[0].address)
    config = config.changed(joined=[gpu])
    assert resolve_excluded_nodes(["lab-1"], (), statuses, config) == (NODES[2], NODES[0])


@pytest.mark.parametrize(
    ("excluded", "count", "here", "message", "hint"),
    [
        ("lab-9", 3, 0, "no machine is named 'lab-9'", "the machines are lab-1, lab-2, lab-3"),
        ("lab-1", 1, 0, "without lab-1, no machine would be left", "greedw up HOST"),
    ],
)
def test_invalid_exclusion_is_rejected_with_hint(
    excluded: str, count: int, here: int, message: str, hint: str
) -> None:
    with pytest.raises(DaemonError, match=message) as refused:
        resolve_excluded_nodes([excluded], (), *members(count, here))
    assert hint in refused.value.hint
    assert refused.value.exit_code == 2


def test_job_file_lists_excluded_members_and_options_override_it(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    file.write_text('kind = "mnist-2nn"\nwithout = ["lab-2", "lab-3"]\n', encoding="utf-8")
    assert JobRequest.parse(build_request({}, file)).without == ("lab-2", "lab-3")
    assert build_request({"without": ["lab-4"]}, file)["without"] == ["lab-4"]
    for wrong in ('"lab-2"', "[2]", '[" "]'):
        file.write_text(f'kind = "mnist-2nn"\nwithout = {wrong}\n', encoding="utf-8")
        with pytest.raises(typer.BadParameter, match="list of machine names"):
            build_request({}, file)
