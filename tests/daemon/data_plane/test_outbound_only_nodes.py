"""Data planes on real meshes, with nodes that accept no connections."""

import asyncio
import contextlib
from itertools import combinations

import pytest

from greedw_daemon.data_plane import dialer
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.network import bulk_connector
from greedw_p2p.errors import PeerError
from tests.daemon.conftest import Host, connected
from tests.support.idle_clock import run_on_idle_clock

from .conftest import WAIT_S, Cluster, chain, run, star
from .plans import PLANS, ring


class Machine(Host):
    """A mesh that carries a data plane. A blocked machine answers no dial, like a firewall."""

    is_blocked = False
    blocked_dials = 0

    async def admit(self, hello, stream):
        if self.is_blocked:
            self.blocked_dials += 1
            await asyncio.Event().wait()
        await super().admit(hello, stream)

    def bulk_accepted(self, member, tree, transport):
        self.plane.adopt(member, tree, transport)


@contextlib.asynccontextmanager
async def meshed(count, outbound_only=()):
    """Yield a cluster and its machines. Of two open machines, the lower number has dialed."""
    cluster, machines = Cluster(count), [Machine(number) for number in range(count)]
    async with contextlib.AsyncExitStack() as stack:
        for host, machine in zip(cluster.hosts, machines, strict=True):
            await stack.enter_async_context(machine)
            machine.is_blocked = machine.number in outbound_only
            host.plane = machine.plane = DataPlane(
                me=machine.id,
                dial=machine.mesh.dial_bulk,
                name_of=str,
                on_finished=host.events.put_nowait,
                on_aborted=host.events.put_nowait,
            )
            stack.push_async_callback(host.plane.close)
        for a, b in combinations(sorted(machines, key=lambda one: not one.is_blocked), 2):
            if not b.is_blocked:
                await connected(a, b)
        yield cluster, machines


async def all_reduce(cluster, stripes, index=1):
    specs = cluster.striped(stripes, index=index)
    cluster.begin(specs)
    cluster.compute(specs)
    await cluster.check_result(specs)


@pytest.fixture
def _short_timeout(monkeypatch):
    monkeypatch.setattr(bulk_connector, "DIRECTION_TIMEOUT_S", 0.2)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("count", "outbound_only", "stripes"),
    [
        *((3, [rank], plan(3)) for rank in range(3) for plan in PLANS),
        (4, [0, 2], ring(4)),
        (4, [1, 3], ring(4)),
        (3, [0, 2], [(1, chain(3), chain(3))]),
    ],
)
def test_outbound_only_nodes_take_any_position_and_are_never_dialed(count, outbound_only, stripes):
    async def scenario():
        async with meshed(count, outbound_only) as (cluster, machines):
            await all_reduce(cluster, stripes)
            for machine in machines:
                machine.plane.peer_lost(machines[outbound_only[0]].node, "a reset")
            await all_reduce(cluster, stripes, index=2)
            assert not any(machine.blocked_dials for machine in machines)

    run(scenario())


@pytest.mark.slow_variants
@pytest.mark.usefixtures("_short_timeout")
@pytest.mark.parametrize("rank", range(3))
def test_attempt_succeeds_when_a_port_closes_after_the_nodes_have_connected(rank):
    async def scenario():
        async with meshed(3) as (cluster, machines):
            await machines[rank].listener.close()
            await all_reduce(cluster, ring(3))

    run_on_idle_clock(asyncio.wait_for(scenario(), WAIT_S))


@pytest.mark.usefixtures("_short_timeout")
def test_second_attempt_succeeds_when_a_firewall_starts_to_drop_dials(monkeypatch):
    async def scenario():
        async with meshed(2) as (cluster, machines):
            machines[1].is_blocked, stripes = True, [(1, {0: 1}, {0: 1})]
            with monkeypatch.context() as patch:
                patch.setattr(dialer, "DEADLINE_S", 0.4)
                cluster.begin(cluster.striped(stripes))
                assert (await cluster.hosts[0].aborted()).peer == machines[1].node
            await all_reduce(cluster, stripes, index=2)

    run_on_idle_clock(asyncio.wait_for(scenario(), WAIT_S))


@pytest.mark.slow_variants
@pytest.mark.parametrize("turns", range(14))
def test_attempt_succeeds_after_replacing_one_that_requested_a_connection(turns):
    async def scenario():
        async with meshed(3, [0]) as (cluster, _):
            specs = cluster.specs(star(3))
            cluster.begin(specs)
            for _ in range(turns):
                await asyncio.sleep(0)
            await all_reduce(cluster, [(1, star(3), star(3))], index=2)

    run(scenario())


@pytest.mark.usefixtures("_short_timeout")
def test_request_fails_with_the_address_that_the_peer_cannot_dial():
    async def scenario():
        async with meshed(2, [0]) as (_, (a, b)):
            await b.listener.close()
            with pytest.raises(PeerError, match=f"has not dialed back to {b.member.address}"):
                await b.mesh.dial_bulk(a.node, 0)

    run(scenario())
