"""Identifying the user at the other end of a local connection from the socket table."""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import AsyncGenerator
from contextlib import ExitStack

import pytest

from greedw_daemon.cluster.join import redeem
from greedw_daemon.cluster.registrar import NONCE_BYTES
from greedw_daemon.network.socket_owner import owner_of
from greedw_p2p.cluster.invitation import Invitation
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, PeerError
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import JoinChallenge, Welcome

from .conftest import CLUSTER, Host, RunScenario, hello_of

OTHER = 61_183
"""A user id that is not assigned on any machine."""

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.mark.parametrize(
    ("family", "listens", "dials"),
    [
        (socket.AF_INET, "127.0.0.1", "127.0.0.1"),
        (socket.AF_INET6, "::1", "::1"),
        (socket.AF_INET6, "::", "127.0.0.1"),
    ],
)
def test_both_ends_of_a_connection_belong_to_the_user_that_opened_them(
    family: socket.AddressFamily, listens: str, dials: str
) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(family))
        if listens == "::":
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind((listens, 0))
        listener.listen()
        port = listener.getsockname()[1]
        dialler = stack.enter_context(socket.create_connection((dials, port)))
        accepted = stack.enter_context(listener.accept()[0])
        ours, theirs = (Address(*end.getsockname()[:2]) for end in (accepted, dialler))
        assert owner_of(theirs, ours) == os.geteuid()
        assert owner_of(ours, theirs) == os.geteuid()
        assert owner_of(Address("127.0.0.1", 1), ours) is None
        dialler.close()
        # The kernel still lists the closed socket, with root as its owner.
        assert owner_of(theirs, ours) is None


# The scripts import all modules before setuid, while the files are still readable.
DIAL = """
import encodings.idna, os, socket, sys
os.setuid(int(sys.argv[1]))
with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as stream:
    stream.sendall(b"no frame at all")
    sys.stdout.buffer.write(stream.makefile("rb").read())
"""

ANSWER = """
import os, socket, sys
os.setuid(int(sys.argv[1]))
with socket.create_server(("127.0.0.1", 0)) as listener:
    print(listener.getsockname()[1], flush=True)
    stream, _ = listener.accept()
    stream.sendall(bytes.fromhex(sys.argv[2]))
    stream.recv(65536)
    stream.recv(1)
"""


@contextlib.asynccontextmanager
async def run_as_other_user(program: str, argument: str) -> AsyncGenerator[asyncio.StreamReader]:
    """Run a program as another user, and yield its standard output."""
    command = (sys.executable, "-I", "-c", program, str(OTHER), argument)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@needs_root
def test_client_of_another_user_is_refused_with_the_reason_before_its_data_is_parsed(
    run_scenario: RunScenario,
) -> None:
    async def scenario() -> None:
        async with Host(1) as a, run_as_other_user(DIAL, str(a.member.address.port)) as printed:
            answer = await printed.read()
        assert b"the other by the user 61183" in answer
        assert b"greedwd --listen 0.0.0.0:PORT" in answer

    run_scenario(scenario)


@needs_root
def test_another_user_cannot_impersonate_a_member(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        async with Host(1) as a, Host(2) as gone:
            welcome = encode(Welcome(gone.member, gone.process))
            async with run_as_other_user(ANSWER, welcome.hex()) as printed:
                address = Address("127.0.0.1", int(await printed.readline()))
                with pytest.raises(PeerError, match="the other by the user 61183"):
                    await a.authenticator.greet(address, hello_of(a))

    run_scenario(scenario)


@needs_root
def test_another_user_cannot_admit_a_newcomer(run_scenario: RunScenario) -> None:
    async def scenario() -> None:
        challenge = encode(JoinChallenge(bytes(NONCE_BYTES)))
        async with Host(1) as a, run_as_other_user(ANSWER, challenge.hex()) as printed:
            address = Address("127.0.0.1", int(await printed.readline()))
            invitation = Invitation(CLUSTER, b"i" * 8, b"s" * 16, (address,))
            with pytest.raises(DaemonError, match=r"cannot communicate: one is run by .*--listen"):
                await redeem(invitation, a.member, b"a key", a.authenticator)

    run_scenario(scenario)
