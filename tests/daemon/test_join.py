"""Redeeming invitations against a real listener with a daemon's admission logic."""

import asyncio
import dataclasses
import os
import stat
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Self

import pytest
import uvloop

from greedw_daemon.cluster import join
from greedw_daemon.cluster.invites import WRONG_GUESSES_MAX, InviteStore
from greedw_daemon.cluster.join import read_token, redeem
from greedw_daemon.cluster.registrar import Registrar
from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import ClusterRecord, StateDir
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.network.addresses import is_loopback
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.handshake import HandshakeStream
from greedw_daemon.network.listener import Listener
from greedw_daemon.security.certificates import public_key_of
from greedw_daemon.security.contexts import TlsContexts
from greedw_p2p.cluster.invitation import Invitation, format_token
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import ClusterId, Incarnation, LineageId
from greedw_p2p.wire.messages import Credentials, Hello, JoinAccepted, RefusalCode, Refused

from .membership import never_safe

LINEAGE: Final = LineageId("d" * 32)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "RETRY_S", 0.01)


Scenario = Callable[["Inviter"], Awaitable[None]]
Run = Callable[[Scenario], None]


class Inviter:
    """A member that handles join requests, over plain TCP or over TLS."""

    def __init__(self, directory: Path, *, is_safe: Callable[[str], bool]) -> None:
        self.state = StateDir.open(directory / "inviter")
        found_cluster(self.state, "lab")
        record = self.state.cluster()
        assert record is not None
        self.record = record
        self.invites = InviteStore(self.state, random_bytes=os.urandom)
        self.authenticator = TlsAuthenticator(
            is_safe=is_safe, has_open_invitation=self.invites.is_open
        )
        self.authenticator.set_contexts(TlsContexts.of(self.state.path))
        self.listener = Listener(self, authenticator=self.authenticator)
        self.refusal: Refused | None = None
        self.response_cluster = self.record.cluster
        self.requests = 0
        self.newcomer = Newcomer(directory / "newcomer", is_safe)
        self.other = Newcomer(directory / "other", is_safe)

    async def __aenter__(self) -> Self:
        address = await self.listener.open("127.0.0.1", 0)
        self.member = Member(self.state.identity.node, Incarnation(1), "inviter", address)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.listener.close()
        for state in (self.state, self.newcomer.state, self.other.state):
            state.close()

    def invite(self, *others: Address, uses: int = 1, ttl_s: int = 60) -> Invitation:
        token_id, secret = self.invites.create(ttl_s=ttl_s, uses=uses, now_s=time.time())
        addresses = (*others, self.member.address)
        return Invitation(self.record.cluster, token_id, secret, addresses)

    def refuse(self, hello: Hello) -> Refused | None:
        self.requests += 1
        if self.refusal is None and hello.cluster != self.record.cluster:
            return Refused(RefusalCode.CLUSTER, "another cluster")
        return self.refusal

    async def admit(self, hello: Hello, stream: HandshakeStream) -> None:
        def accepted(credentials: Credentials | None) -> JoinAccepted:
            members = (self.member, hello.member)
            return JoinAccepted(self.response_cluster, "lab", LINEAGE, members, credentials)

        await Registrar(self.state, self.invites, EventFeed()).handle_join(hello, stream, accepted)


class Newcomer:
    """A machine that wants to join."""

    def __init__(self, directory: Path, is_safe: Callable[[str], bool]) -> None:
        self.state = StateDir.open(directory)
        self.authenticator = TlsAuthenticator(is_safe=is_safe)
        self.member = Member(
            self.state.identity.node, Incarnation(1), "newcomer", Address("127.0.0.1", 7000)
        )

    async def redeem(self, invitation: Invitation) -> JoinAccepted:
        public_key = public_key_of(self.state.node_key())
        return await redeem(invitation, self.member, public_key, self.authenticator)

    async def join(self, invitation: Invitation) -> ClusterRecord:
        token = format_token(invitation)
        return await join_cluster(self.state, token, self.member.address, self.authenticator)


@pytest.fixture(params=[is_loopback, never_safe], ids=["plain", "tls"])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Run:
    """Run a scenario with an inviter, over plain TCP and over TLS."""

    def run_scenario(scenario: Scenario) -> None:
        async def main() -> None:
            async with asyncio.timeout(20), Inviter(tmp_path, is_safe=request.param) as inviter:
                await scenario(inviter)

        uvloop.run(main())

    return run_scenario


async def raises(redeeming: Awaitable[Any]) -> DaemonError:
    with pytest.raises(DaemonError) as caught:
        await redeeming
    return caught.value


def test_valid_invitation_returns_cluster_lineage_and_members(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        accepted = await inviter.newcomer.redeem(inviter.invite())
        assert (accepted.cluster, accepted.lineage) == (inviter.record.cluster, LINEAGE)
        assert inviter.member in accepted.members
        assert inviter.requests == 1

    run(scenario)


def test_concurrent_newcomers_cannot_both_use_a_single_use_invitation(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation = inviter.invite()
        racing = (inviter.newcomer.redeem(invitation), inviter.other.redeem(invitation))
        ends = await asyncio.gather(*racing, return_exceptions=True)
        assert sorted(type(end).__name__ for end in ends) == ["DaemonError", "JoinAccepted"]
        refused = next(end for end in ends if isinstance(end, DaemonError))
        assert "the invitation is used up" in str(refused)

    run(scenario)


def test_wrong_secret_is_refused_and_repeated_guesses_void_the_invitation(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation = inviter.invite()
        guessed = dataclasses.replace(invitation, secret=bytes(16))
        for _ in range(WRONG_GUESSES_MAX):
            error = await raises(inviter.other.redeem(guessed))
            assert (error.exit_code, "secret is wrong" in str(error)) == (5, True)
        error = await raises(inviter.newcomer.redeem(invitation))
        assert error.exit_code == 5

    run(scenario)


def test_expired_invitation_is_refused(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation, later = inviter.invite(), time.time() + 61
        monkeypatch.setattr("time.time", lambda: later)
        error = await raises(inviter.newcomer.redeem(invitation))
        assert error.exit_code == 5
        assert "expired" in str(error)
        assert inviter.newcomer.state.cluster() is None

    run(scenario)


def test_newcomer_cannot_get_another_nodes_key_signed(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        newcomer, public_key = inviter.newcomer, public_key_of(inviter.other.state.node_key())
        joining = redeem(inviter.invite(), newcomer.member, public_key, newcomer.authenticator)
        assert "does not match its key" in str(await raises(joining))

    run(scenario)


def test_refused_invitation_is_tried_once_and_exits_with_5(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        unknown = dataclasses.replace(inviter.invite(), token_id=bytes(8))
        error = await raises(inviter.newcomer.redeem(unknown))
        assert error.exit_code == 5
        assert f"{inviter.member.address} refused the token" in str(error)
        assert "greedw invite" in error.hint
        assert inviter.requests == 1

    run(scenario)


def test_inviter_of_another_version_exits_with_6(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        inviter.refusal = Refused(RefusalCode.VERSION, "it speaks version 3")
        error = await raises(inviter.newcomer.redeem(inviter.invite()))
        assert error.exit_code == 6
        assert "version 3" in str(error)

    run(scenario)


def test_busy_inviter_is_retried(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        inviter.refusal = Refused(RefusalCode.BUSY, "too many invalid invitations")
        error = await raises(inviter.newcomer.redeem(inviter.invite()))
        assert (error.exit_code, inviter.requests) == (4, join.TRIES)
        assert "too many invalid invitations" in str(error)

    run(scenario)


def test_second_address_is_used_when_the_first_does_not_answer(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        accepted = await inviter.newcomer.redeem(inviter.invite(Address("127.0.0.1", 1)))
        assert accepted.cluster == inviter.record.cluster

    run(scenario)


def test_each_unreachable_address_is_reported_with_the_reason(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation = inviter.invite(Address("127.0.0.1", 1))
        await inviter.listener.close()
        error = await raises(inviter.newcomer.redeem(invitation))
        assert error.exit_code == 4
        assert "127.0.0.1:1: connection refused" in str(error)
        assert f"{inviter.member.address}: connection refused" in str(error)
        assert "firewall" in error.hint

    run(scenario)


def test_token_address_that_refers_to_the_newcomers_own_machine_is_explained(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        inviter.refusal = Refused(RefusalCode.CLUSTER, "it is not in a cluster")
        error = await raises(inviter.newcomer.redeem(inviter.invite()))
        assert error.exit_code == 5
        assert "refers to this machine" in error.hint
        assert "--listen" in error.hint

    run(scenario)


@pytest.mark.parametrize("is_plain", [False, True], ids=["tls", "plain"])
def test_tls_mismatch_between_inviter_and_newcomer_is_reported(
    tmp_path: Path, *, is_plain: bool
) -> None:
    async def main() -> None:
        inviter = Inviter(tmp_path, is_safe=is_loopback if is_plain else never_safe)
        async with asyncio.timeout(20), inviter:
            inviter.newcomer.authenticator = TlsAuthenticator(
                insecure=not is_plain, is_safe=never_safe
            )
            error = await raises(inviter.newcomer.redeem(inviter.invite()))
            assert error.exit_code == 6
            expected = "it does not use TLS" if is_plain else "it uses TLS and this node does not"
            assert expected in str(error)
            assert "--insecure" in error.hint

    uvloop.run(main())


def test_inviter_that_has_left_its_cluster_is_reported_as_such(tmp_path: Path) -> None:
    async def main() -> None:
        async with asyncio.timeout(20), Inviter(tmp_path, is_safe=never_safe) as inviter:
            invitation = inviter.invite()
            inviter.authenticator.set_contexts(None)
            error = await raises(inviter.newcomer.redeem(invitation))
            assert error.exit_code == 5
            assert "not in a cluster" in str(error)
            assert "expired" not in str(error)

    uvloop.run(main())


def test_response_for_a_different_cluster_than_the_token_is_rejected(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        inviter.response_cluster = ClusterId("f" * 32)
        error = await raises(inviter.newcomer.redeem(inviter.invite()))
        assert error.exit_code == 5
        assert "different cluster" in str(error)

    run(scenario)


def test_node_of_another_cluster_at_the_address_refuses(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        other = dataclasses.replace(inviter.invite(), cluster=ClusterId("f" * 32))
        error = await raises(inviter.newcomer.redeem(other))
        assert (error.exit_code, "another cluster" in str(error)) == (5, True)

    run(scenario)


def test_joining_writes_the_cluster_and_joining_again_is_refused(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation, newcomer = inviter.invite(uses=2), inviter.newcomer
        made = await newcomer.join(invitation)
        assert (made.cluster, made.name) == (inviter.record.cluster, "lab")
        record = newcomer.state.cluster()
        assert record is not None
        # The node is not its own contact, although the inviter listed it.
        assert record.contacts == (inviter.member,)
        assert not record.founder
        error = await raises(newcomer.join(invitation))
        assert (error.exit_code, inviter.requests) == (6, 1)
        assert "already belongs to that cluster, lab" in str(error)

    run(scenario)


def test_joined_node_has_the_authority_key_and_is_accepted_over_tls(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        await inviter.newcomer.join(inviter.invite())
        assert inviter.newcomer.state.authority() == inviter.state.authority()
        authenticator = TlsAuthenticator(is_safe=never_safe)
        authenticator.set_contexts(TlsContexts.of(inviter.newcomer.state.path))
        inviter.authenticator.set_listen_hosts("127.0.0.1")
        if not inviter.authenticator.accepts_plain:
            stream = await authenticator.connect(inviter.member.address)
            assert stream.node == inviter.state.identity.node
            stream.close()

    run(scenario)


def test_keys_and_certificates_are_private_and_are_removed_with_the_cluster(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        await inviter.newcomer.join(inviter.invite())
        directory = inviter.newcomer.state.path
        files = [file for file in directory.iterdir() if file.suffix in {".key", ".crt"}]
        assert sorted(file.name for file in files) == ["ca.crt", "ca.key", "node.crt", "node.key"]
        assert {stat.S_IMODE(file.stat().st_mode) for file in files} == {0o600}
        inviter.newcomer.state.clear_cluster()
        assert [file.name for file in files if file.exists()] == ["node.key"]

    run(scenario)


def test_member_of_another_cluster_cannot_join(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        found_cluster(inviter.newcomer.state, "mine")
        error = await raises(inviter.newcomer.join(inviter.invite()))
        assert (error.exit_code, inviter.requests) == (6, 0)
        assert "already belongs to the cluster mine" in str(error)

    run(scenario)


def test_failed_join_leaves_the_directory_free(run: Run) -> None:
    async def scenario(inviter: Inviter) -> None:
        invitation, state = inviter.invite(), inviter.newcomer.state
        await inviter.listener.close()
        await raises(inviter.newcomer.join(invitation))
        assert state.cluster() is None
        # The failed attempt consumed an incarnation.
        assert state.next_incarnation() == 2

    run(scenario)


@pytest.mark.parametrize(("text", "code"), [("gw1-qqqq", 5), ("gw9-qqqq", 6), ("hello", 5)])
def test_unparsable_token_has_the_expected_exit_code(text: str, code: int) -> None:
    with pytest.raises(DaemonError) as caught:
        read_token(text)
    assert caught.value.exit_code == code
