"""A daemon on port 0 reuses its previous ports and detects whether it was upgraded."""

import asyncio

import pytest

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.process.previous_run import PreviousRun, listen_on_previous_port, previous_run
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import EntryIndex, Incarnation, LineageId


@pytest.fixture
def directory(tmp_path):
    with StateDir.open(tmp_path / "state") as opened:
        yield opened


def test_first_run_has_no_previous_ports(directory):
    assert previous_run(EventFeed(), directory) == PreviousRun(0, 0, ended_for_upgrade=False)


def test_only_the_start_directly_after_a_restart_event_follows_an_upgrade(directory):
    feed = EventFeed()
    feed.record(Severity.INFO, "daemon started", listening="[::1]:4001", metrics="127.0.0.1:4002")
    feed.record(Severity.WARNING, "daemon restarts", reason="as version 0.2.0 records it")
    assert previous_run(feed, directory) == PreviousRun(4001, 4002, ended_for_upgrade=True)
    feed.record(Severity.INFO, "daemon started", listening="127.0.0.1:4003")
    assert previous_run(feed, directory) == PreviousRun(4003, 0, ended_for_upgrade=False)


def test_port_comes_from_the_config_when_the_last_start_is_no_longer_recorded(directory):
    me = Member(directory.identity.node, Incarnation(1), "attic", Address("127.0.0.1", 4001))
    directory.write_consensus_state(DurableState(LineageId("1" * 32), EntryIndex(3), Config((me,))))
    assert previous_run(EventFeed(), directory).port == 4001


@pytest.mark.parametrize(
    ("configured", "previous", "expected"), [(0, 4001, 4001), (0, 4002, 0), (7946, 4001, 7946)]
)
def test_previous_port_replaces_only_port_0_and_only_if_it_is_free(configured, previous, expected):
    async def listen(host, port):
        if port == 4002:
            raise DaemonError("the port is in use")
        return Address(host, port)

    assert (
        asyncio.run(listen_on_previous_port(listen, ("127.0.0.1", configured), previous)).port
        == expected
    )
