"""Who may speak for a node: lives that follow each other, and copies of an identity."""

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
    Play,
    connected,
    hello_of,
    talking,
)


def test_newer_life_replaces_the_older_which_is_refused_from_then_on(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as old, Host(2, life=4) as new:
            await connected(old, a)
            a.mesh.disconnect(old.id, "enough")
            await a.expect(("disconnected", (old.id, "enough")))
            await connected(new, a)
            with pytest.raises(RefusedError, match=r"a newer life \(4\) of this node was met"):
                await greet(a.member.address, hello_of(old))
            # Nor is it dialled at the address where it still listens.
            await new.mesh.close()
            assert (await a.next())[0] == "disconnected"
            a.dial(old)
            kind, (node, reason) = await a.next()
            assert (kind, node) == ("dial failed", old.member.node)
            assert "older life" in reason

    play(scene)


def test_second_process_of_a_node_that_is_heard_is_refused_and_both_are_named(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as one, Host(2, life=4) as copy:
            await connected(one, a)
            async with talking(one, a):
                copy.dial(a)
                kind, (_, reason) = await copy.next()
            assert kind == "dial failed"
            for word in (str(one.member.address), str(copy.member.address), "lab-2", "--state-dir"):
                assert word in reason
            assert [is_mine for _, is_mine in copy.conflicts] == [True]
            assert [is_mine for _, is_mine in a.conflicts] == [False]
            assert a.mesh.members() == (one.member,)

    play(scene)


def test_second_process_of_one_life_is_refused_also_when_the_first_is_gone(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as one, Host(2, life=3) as copy:
            await connected(one, a)
            await one.mesh.close()
            assert (await a.next())[0] == "disconnected"
            with pytest.raises(RefusedError, match="two processes run as node lab-2") as caught:
                await greet(a.member.address, hello_of(copy))
            assert caught.value.code is RefusalCode.IDENTITY

    play(scene)


def test_copy_that_is_dialled_is_not_taken_for_the_node_that_is_heard(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as one, Host(2, life=3) as copy:
            await connected(one, a)
            # As when both happen at once: its own dial comes to an end after it was dialled.
            await a.mesh._dial(copy.member.node, copy.member.address)  # pyright: ignore[reportPrivateUsage]
            [(reason, is_mine)] = a.conflicts
            assert str(copy.member.address) in reason
            assert not is_mine
            assert a.mesh.members() == (one.member,)

    play(scene)


def test_restarted_node_gets_in_while_the_end_of_its_old_connection_is_on_its_way(
    play: Play,
) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as old, Host(2, life=4) as new:
            await connected(old, a)
            new.dial(a)
            await asyncio.sleep(0.05)  # the Hello is there before the end of the old connection
            assert a.mesh.members() == (old.member,)
            await old.mesh.close()
            assert (await a.next())[0] == "disconnected"
            await a.expect(("connected", new.id))
            assert a.conflicts == new.conflicts == []

    play(scene)


def test_node_that_lost_power_without_a_word_gets_in_when_its_old_life_was_silent(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(identities, "SILENCE_TIMEOUT_S", 0.4)

    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as old, Host(2, life=4) as new:
            await connected(old, a)
            new.dial(a)
            await a.expect(("disconnected", (old.id, "it was restarted")), ("connected", new.id))
            assert a.conflicts == []

    play(scene)


def test_next_life_in_the_same_process_replaces_the_one_before_at_once(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2, life=3) as old, Host(2, life=4) as new:
            await connected(old, a)
            async with talking(old, a):
                stream, _ = await greet(a.member.address, hello_of(new, process=old.process))
                while (event := await a.next())[0] == "message":
                    pass
            assert event == ("disconnected", (old.id, "it was restarted"))
            assert a.conflicts == []
            stream.close()

    play(scene)


def test_node_that_meets_its_own_id_in_another_process_refuses_and_tells(play: Play) -> None:
    async def scene() -> None:
        async with Host(2, life=3) as one, Host(2, life=4) as copy:
            with pytest.raises(RefusedError, match="two processes run as node lab-2") as caught:
                await greet(one.member.address, hello_of(copy))
            assert caught.value.code is RefusalCode.IDENTITY
            assert [is_mine for _, is_mine in one.conflicts] == [True]

    play(scene)


def test_bulk_connection_of_a_copy_is_refused(play: Play) -> None:
    async def scene() -> None:
        async with Host(1) as a, Host(2) as one, Host(2) as copy:
            await connected(one, a)
            with pytest.raises(RefusedError, match="no control connection to this life"):
                await greet(a.member.address, hello_of(copy, Channel.BULK))

    play(scene)
