"""Real daemons whose nodes start a new incarnation, in a new process or in the same one."""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import pytest

from greedw_daemon.cluster.state_dir import CONSENSUS_STATE, StateDir
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.cluster.log.durable import AcceptedConfig
from greedw_p2p.config import Config
from greedw_p2p.ids import Ballot, EntryIndex

PROGRESS_S: Final = 60.0

Form = Callable[..., LocalCluster]


def is_in_new_lineage(lineage_before: str, daemon: DaemonProcess) -> bool:
    """Return whether the node is a member with a reachable quorum, in a new lineage."""
    status = daemon.status()
    return bool(status["state"] == "member" and status["lineage"] != lineage_before)


@pytest.mark.slow
def test_killed_single_founder_is_a_member_again_after_a_restart(form: Form) -> None:
    cluster = form("a")
    daemon = cluster.first
    before = daemon.status()
    state_file = daemon.state_dir / CONSENSUS_STATE
    cluster.wait_for(state_file.exists, PROGRESS_S, "a to persist its consensus state")
    daemon.kill()
    cluster.start("a")
    is_back = partial(is_in_new_lineage, before["lineage"], daemon)
    cluster.wait_for(is_back, PROGRESS_S, "a to be a member again", log_source=daemon)
    after = daemon.status()
    assert after["incarnation"] == before["incarnation"] + 1
    assert [member["name"] for member in after["members"]] == ["a"]


@pytest.mark.slow
def test_node_that_gives_up_its_votes_reincarnates_in_the_same_process(form: Form) -> None:
    cluster = form("a", "b")
    a, b = cluster.daemons["a"], cluster.daemons["b"]
    before = b.status()
    a.kill()
    _accept_config_with_only_b(a, b)
    cluster.start("a")
    for daemon in (a, b):
        is_back = partial(is_in_new_lineage, before["lineage"], daemon)
        cluster.wait_for(is_back, PROGRESS_S, f"{daemon.name} to recover", log_source=daemon)
    cluster.wait_for_members("ab", PROGRESS_S)
    after = b.status()
    assert after["pid"] == before["pid"]
    assert after["incarnation"] == before["incarnation"] + 1


def _accept_config_with_only_b(a: DaemonProcess, b: DaemonProcess) -> None:
    """Write a's consensus state as if it had died after accepting a config with only b."""
    with StateDir.open(a.state_dir) as directory:
        durable = directory.consensus_state()
        assert durable is not None
        assert durable.config is not None
        member = durable.config.find(b.status()["node"])
        assert member is not None
        accepted = AcceptedConfig(
            EntryIndex(durable.index + 100), Ballot(0, directory.identity.node), Config((member,))
        )
        directory.write_consensus_state(msgspec.structs.replace(durable, accepted=accepted))
