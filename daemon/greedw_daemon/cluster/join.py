"""The joining node's side of a join: redeem an invitation over a dedicated connection."""

import asyncio
import contextlib
import os
from typing import Final, TypeVar

from greedw_daemon.cluster.redeeming import NONCE_BYTES
from greedw_daemon.network.addresses import is_loopback
from greedw_daemon.network.guard import Guard
from greedw_daemon.network.handshake import HANDSHAKE_S, HandshakeStream, RefusedError, ShutOutError
from greedw_daemon.network.speaking import SpeakerKind, find_speaker
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError, Exit, PeerError, TokenError, TokenVersionError
from greedw_p2p.invitation import Invitation, hash_of_secret, parse_token, prove
from greedw_p2p.wire.codec import JOIN_ANSWER_LIMITS, decode
from greedw_p2p.wire.messages import (
    PROTOCOL_VERSION,
    Channel,
    Hello,
    JoinAccepted,
    JoinChallenge,
    JoinRequest,
    RefusalCode,
    Refused,
)

AnswerT = TypeVar("AnswerT", JoinChallenge, JoinAccepted)


_THIS_MACHINE: Final = (
    "that address refers to this machine. If the token comes from another machine, start that "
    "machine's daemon with greedwd --listen ADDRESS:PORT, using an address that this machine can "
    "reach, and run greedw invite again"
)
"""Hint for a token from a daemon that listens on loopback, which is the default."""

TRIES: Final = 3
RETRY_S: Final = 1.0

UNKNOWN_ADDRESS: Final = Address("0.0.0.0", 1)  # noqa: S104 - advertised, not bound
"""Placeholder address of a node that joins before its daemon has ever been started."""


def read_token(text: str) -> Invitation:
    """Parse a token given to a command.

    Raises:
        DaemonError: the token is invalid; the exit code depends on the cause.
    """
    try:
        return parse_token(text)
    except TokenVersionError as error:
        raise DaemonError(str(error), hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error
    except TokenError as error:
        raise DaemonError(str(error), hint=error.hint, exit_code=Exit.REFUSED) from error


async def redeem(
    invitation: Invitation, me: Member, public_key: bytes, guard: Guard
) -> JoinAccepted:
    """Try the invitation's addresses in order until one responds.

    Args:
        invitation: the parsed token.
        me: the joining node, whose id is derived from ``public_key``.
        public_key: the key to be certified.
        guard: opens the connections and verifies that the peer is a member of the cluster.

    Raises:
        DaemonError: no address responds (exit code 4, listing each address and its error), the
            invitation is refused (5), or the inviter runs an incompatible version (6).
    """
    failures: dict[str, str] = {}
    for attempt in range(TRIES):
        if attempt:
            await asyncio.sleep(RETRY_S)
        for address in invitation.addresses:
            stream: HandshakeStream | None = None
            try:
                async with asyncio.timeout(HANDSHAKE_S):
                    stream = await guard.connect_to(address, invitation.cluster)
                    return await _ask(stream, invitation, me, public_key, guard)
            except RefusedError as error:
                if error.code is not RefusalCode.BUSY:
                    raise _refused(address, error) from error
                failures[str(address)] = str(error)
            except TimeoutError:
                failures[str(address)] = f"no answer within {HANDSHAKE_S:g} s"
            except PeerError as error:
                # A failure without a stream must be a TLS failure: plain TCP would have connected.
                is_secured = stream is None or stream.is_secured
                await _explain(address, error, is_secured=is_secured)
                failures[str(address)] = str(error)
    is_here = all(is_loopback(address.host) for address in invitation.addresses)
    raise _unreachable(failures, is_here=is_here)


async def _explain(address: Address, error: PeerError, *, is_secured: bool) -> None:
    """Probe a peer that closed the connection, because neither TLS nor TCP gives a reason.

    Raises:
        DaemonError: the failure is permanent, so retrying is pointless.
    """
    try:
        speaker = await find_speaker(address)
    except PeerError:
        return
    if speaker is SpeakerKind.PLAIN and is_secured:
        why = "it does not use TLS; was it started with --insecure?"
        raise _speaks_otherwise(address, why) from error
    if speaker is SpeakerKind.SECURED and not is_secured:
        why = "it uses TLS and this node does not: see --insecure"
        raise _speaks_otherwise(address, why) from error
    if not isinstance(error, ShutOutError):
        return
    if speaker is SpeakerKind.SECURED:
        # A daemon accepts join connections only while one of its invitations is valid.
        why = (
            "no invitation is open there: yours has expired, was revoked, or had too many wrong "
            "guesses"
        )
        raise _refused(address, RefusedError(RefusalCode.TOKEN, why)) from error
    if speaker is SpeakerKind.HANGS_UP:
        why = "it closes the connection immediately, like a daemon that is not in a cluster"
        raise _refused(address, RefusedError(RefusalCode.CLUSTER, why)) from error


async def _ask(
    stream: HandshakeStream, invitation: Invitation, me: Member, public_key: bytes, guard: Guard
) -> JoinAccepted:
    nonce = os.urandom(NONCE_BYTES)
    try:
        stream.write(
            Hello(PROTOCOL_VERSION, Channel.JOIN, invitation.cluster, me, 0, os.urandom(8))
        )
        challenge = await _answer(stream, JoinChallenge)
        # Check after the first reply: until then the kernel may not know which user owns the peer's
        # socket.
        if (refused := guard.refuse(stream)) is not None:
            raise RefusedError(refused.code, refused.reason)
        proof = prove(
            hash_of_secret(invitation.secret),
            cluster=invitation.cluster,
            inviter=stream.node,
            challenge=challenge.nonce,
            nonce=nonce,
            public_key=public_key,
        )
        stream.write(JoinRequest(invitation.token_id, public_key, nonce, proof))
        accepted = await _answer(stream, JoinAccepted)
    finally:
        with contextlib.suppress(RuntimeError):  # the loop is closing
            stream.close()
    if accepted.cluster != invitation.cluster:
        raise RefusedError(RefusalCode.CLUSTER, "it belongs to a different cluster than the token")
    return accepted


async def _answer(stream: HandshakeStream, wanted: type[AnswerT]) -> AnswerT:
    frame = await stream.read(JOIN_ANSWER_LIMITS)
    answer = decode(frame.kind, frame.header, (wanted, Refused))
    if isinstance(answer, Refused):
        raise RefusedError(answer.code, answer.reason)
    assert isinstance(answer, wanted)
    return answer


def _refused(address: Address, error: RefusedError) -> DaemonError:
    if error.code is RefusalCode.IDENTITY:
        return DaemonError(f"{address} refused this machine: {error}", exit_code=Exit.REFUSED)
    if error.code is RefusalCode.USER:
        return DaemonError(
            f"{address} and this node cannot communicate: {error}", exit_code=Exit.REFUSED
        )
    if error.code is RefusalCode.VERSION:
        return DaemonError(f"{address} refused: {error}", exit_code=Exit.INCOMPATIBLE)
    hint = "create a new token on any current member: greedw invite"
    if error.code is RefusalCode.CLUSTER and is_loopback(address.host):
        hint = _THIS_MACHINE
    return DaemonError(f"{address} refused the token: {error}", hint=hint, exit_code=Exit.REFUSED)


def _speaks_otherwise(address: Address, why: str) -> DaemonError:
    return DaemonError(
        f"cannot communicate with {address}: {why}",
        hint="start all daemons of a cluster with --insecure, or none",
        exit_code=Exit.INCOMPATIBLE,
    )


def _unreachable(failures: dict[str, str], *, is_here: bool) -> DaemonError:
    listed = "; ".join(f"{address}: {why}" for address, why in failures.items())
    first = next(iter(failures))
    port = first.rpartition(":")[2]
    what = "the token's address" if len(failures) == 1 else "none of the token's addresses"
    verb = "does not answer" if len(failures) == 1 else "answers"
    hint = (
        f"check that greedwd is running there and that the firewall allows TCP port {port}. If "
        "that machine is gone, create a new token with greedw invite on any other member"
    )
    return DaemonError(
        f"{what} {verb} ({listed}; {TRIES} tries)",
        hint=f"{hint}\n{_THIS_MACHINE}" if is_here else hint,
        exit_code=Exit.UNREACHABLE,
    )
