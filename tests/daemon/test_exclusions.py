"""Enforcement and propagation of evictions over the members' connections."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.exclusions import Evictor, Exclusions
from greedw_daemon.network.identity_alarm import IdentityAlarm
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import EVICTED_MAX
from greedw_p2p.wire.messages import Evicted

from .conftest import LINEAGE, Host, RunScenario, connected, until

A, B = NodeId("a" * 32), NodeId("b" * 32)


class Member(Host):
    """A node that enforces evictions, as the runtime does."""

    def __init__(self, number: int) -> None:
        super().__init__(number, authenticator=TlsAuthenticator(exclusions=Exclusions()))
        self.lost: list[NodeId] = []
        self.alarm = IdentityAlarm(EventFeed())

    @property
    def evictor(self) -> Evictor:
        return Evictor(
            self.authenticator.exclusions,
            self.mesh,
            lambda to, message: self.mesh.send(to, LINEAGE, message),
            lambda node, _: self.lost.append(node),
            self.alarm,
        )

    def peer_connected(self, member: Any) -> None:
        super().peer_connected(member)
        self.evictor.peer_connected(member.id)

    def content_received(self, sender: Any, message: Any, body: bytes) -> None:
        assert isinstance(message, Evicted)
        assert body == b""
        self.evictor.handle_message(message)


def test_evicted_node_loses_all_connections_and_cannot_reconnect(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Member(1) as a, Member(2) as b, Member(3) as out, Member(4) as late:
            await connected(a, b)
            await connected(a, out)
            await connected(b, out)
            a.evictor.evict((out.id.node,))
            await until(lambda: not out.mesh.members())
            assert a.mesh.members() == (b.member,)
            await until(lambda: b.lost == [out.id.node])
            # A member that was absent learns of the eviction when it connects, and forwards it.
            late.dial(b)
            await until(lambda: late.lost == [out.id.node])
            for member in (a, b, late):
                out.events = type(out.events)()
                out.dial(member)
                kind, (_, reason) = await out.next()
                assert (kind, "evicted" in reason) == ("dial failed", True)
            a.dial(out)
            await until(lambda: not a.mesh.is_dialling)
            assert out.member not in a.mesh.members()
            assert any(is_mine for _, is_mine in out.conflicts)

    run_scenario(scenario)


def test_evictions_survive_a_restart_and_are_cleared_with_the_cluster(tmp_path: Path) -> None:
    with StateDir.open(tmp_path) as directory:
        exclusions = Exclusions(directory.evicted(), directory.write_evicted)
        assert exclusions.add((B, A, B)) == (B, A)
        assert exclusions.add((A,)) == ()
    with StateDir.open(tmp_path) as directory:
        assert tuple(Exclusions(directory.evicted())) == (B, A)
        directory.clear_cluster()
        assert directory.evicted() == ()


def test_eviction_that_cannot_be_persisted_is_not_applied() -> None:
    def fail(_: tuple[NodeId, ...]) -> None:
        raise StateDirError("no space")

    exclusions = Exclusions(write=fail)
    with pytest.raises(StateDirError):
        exclusions.add((A,))
    assert A not in exclusions


def test_number_of_evicted_nodes_is_bounded() -> None:
    exclusions = Exclusions()
    number: Callable[[int], NodeId] = lambda n: NodeId(f"{n:032x}")  # noqa: E731 - one line
    assert len(exclusions.add([number(n) for n in range(EVICTED_MAX + 5)])) == EVICTED_MAX
    assert exclusions.add((A,)) == ()
    assert number(0) in exclusions
