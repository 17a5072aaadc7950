"""Node identity checks: successive incarnations, and copies of an identity."""

import asyncio

import pytest

from greedw_daemon.network import identities
from greedw_daemon.network.handshake import RefusedError, greet
from greedw_p2p.wire.messages import (
    Channel,
    RefusalCode,
)

from .conftest import (
    Host,
    RunScenario,
    connected,
    hello_of,
    sending_heartbeats,
)


def test_newer_incarnation_replaces_the_older_one_which_is_then_refused(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as old, Host(2, incarnation=4) as new:
            await connected(old, a)
            a.mesh.disconnect(old.id, "enough")
            await a.expect(("disconnected", (old.id, "enough")))
            await connected(new, a)
            with pytest.raises(
                RefusedError, match=r"a newer incarnation \(4\) of this node was seen"
            ):
                await greet(a.member.address, hello_of(old))
            # Dialing the older incarnation, which is still listening, also fails.
            await new.mesh.close()
            assert (await a.next())[0] == "disconnected"
            a.dial(old)
            kind, (node, reason) = await a.next()
            assert (kind, node) == ("dial failed", old.member.node)
            assert "older incarnation" in reason

    run_scenario(scenario)


def test_second_process_of_a_reachable_node_is_refused_with_both_addresses(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as one, Host(2, incarnation=4) as copy:
            await connected(one, a)
            async with sending_heartbeats(one, a):
                copy.dial(a)
                kind, (_, reason) = await copy.next()
            assert kind == "dial failed"
            for word in (str(one.member.address), str(copy.member.address), "lab-2", "--state-dir"):
                assert word in reason
            assert [is_mine for _, is_mine in copy.conflicts] == [True]
            assert [is_mine for _, is_mine in a.conflicts] == [False]
            assert a.mesh.members() == (one.member,)

    run_scenario(scenario)


def test_second_process_of_one_incarnation_is_refused_even_after_the_first_exits(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as one, Host(2, incarnation=3) as copy:
            await connected(one, a)
            await one.mesh.close()
            assert (await a.next())[0] == "disconnected"
            with pytest.raises(RefusedError, match="two processes run as node lab-2") as caught:
                await greet(a.member.address, hello_of(copy))
            assert caught.value.code is RefusalCode.IDENTITY

    run_scenario(scenario)


def test_dialed_copy_is_not_mistaken_for_the_connected_node(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as one, Host(2, incarnation=3) as copy:
            await connected(one, a)
            # Simulate simultaneous dials: the outgoing dial completes after the incoming one.
            await a.mesh._dial(copy.member.node, copy.member.address)  # pyright: ignore[reportPrivateUsage]
            [(reason, is_mine)] = a.conflicts
            assert str(copy.member.address) in reason
            assert not is_mine
            assert a.mesh.members() == (one.member,)

    run_scenario(scenario)


def test_restarted_node_is_admitted_when_its_old_connection_closes_late(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as old, Host(2, incarnation=4) as new:
            await connected(old, a)
            new.dial(a)
            await asyncio.sleep(0.05)  # the Hello arrives before the old connection closes
            assert a.mesh.members() == (old.member,)
            await old.mesh.close()
            assert (await a.next())[0] == "disconnected"
            await a.expect(("connected", new.id))
            assert a.conflicts == new.conflicts == []

    run_scenario(scenario)


def test_node_is_admitted_after_a_power_loss_once_its_old_incarnation_times_out(
    run_scenario: RunScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(identities, "SILENCE_TIMEOUT_S", 0.4)

    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as old, Host(2, incarnation=4) as new:
            await connected(old, a)
            new.dial(a)
            await a.expect(("disconnected", (old.id, "it was restarted")), ("connected", new.id))
            assert a.conflicts == []

    run_scenario(scenario)


def test_next_incarnation_in_the_same_process_replaces_the_previous_one_immediately(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2, incarnation=3) as old, Host(2, incarnation=4) as new:
            await connected(old, a)
            async with sending_heartbeats(old, a):
                stream, _ = await greet(a.member.address, hello_of(new, process=old.process))
                while (event := await a.next())[0] == "message":
                    pass
            assert event == ("disconnected", (old.id, "it was restarted"))
            assert a.conflicts == []
            stream.close()

    run_scenario(scenario)


def test_node_refuses_and_reports_another_process_with_its_own_id(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(2, incarnation=3) as one, Host(2, incarnation=4) as copy:
            with pytest.raises(RefusedError, match="two processes run as node lab-2") as caught:
                await greet(one.member.address, hello_of(copy))
            assert caught.value.code is RefusalCode.IDENTITY
            assert [is_mine for _, is_mine in one.conflicts] == [True]

    run_scenario(scenario)


def test_bulk_connection_of_a_copy_is_refused(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as one, Host(2) as copy:
            await connected(one, a)
            with pytest.raises(RefusedError, match="no control connection to this incarnation"):
                await greet(a.member.address, hello_of(copy, Channel.BULK))

    run_scenario(scenario)
