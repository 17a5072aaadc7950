"""The joining node's side of a join: redeem an invitation over a dedicated connection."""

import asyncio
import contextlib
import os
from typing import Final, TypeVar

from greedw_daemon.cluster.registrar import NONCE_BYTES
from greedw_daemon.network.addresses import is_loopback
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.handshake import (
    HANDSHAKE_TIMEOUT_S,
    HandshakeStream,
    RefusedError,
    TlsClosedError,
)
from greedw_daemon.network.service_detection import ServiceKind, detect_service
from greedw_p2p.cluster.invitation import Invitation, compute_proof, hash_of_secret, parse_token
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError, Exit, PeerError, TokenError, TokenVersionError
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

ResponseT = TypeVar("ResponseT", JoinChallenge, JoinAccepted)


_LOOPBACK_HINT: Final = (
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
    invitation: Invitation, me: Member, public_key: bytes, authenticator: TlsAuthenticator
) -> JoinAccepted:
    """Try the invitation's addresses in order until one responds.

    Args:
        invitation: the parsed token.
        me: the joining node, whose id is derived from ``public_key``.
        public_key: the key to be certified.
        authenticator: opens the connections and verifies that the peer is a member of the cluster.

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
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    stream = await authenticator.connect_to(address, invitation.cluster)
                    return await _request_join(stream, invitation, me, public_key, authenticator)
            except RefusedError as error:
                if error.code is not RefusalCode.BUSY:
                    raise _refused(address, error) from error
                failures[str(address)] = str(error)
            except TimeoutError:
                failures[str(address)] = f"no answer within {HANDSHAKE_TIMEOUT_S:g} s"
            except PeerError as error:
                # Without a stream, assume that this node used TLS: a plain TCP connection to a
                # reachable peer would have succeeded.
                is_secured = stream is None or stream.is_secured
                await _diagnose(address, error, is_secured=is_secured)
                failures[str(address)] = str(error)
    is_local = all(is_loopback(address.host) for address in invitation.addresses)
    raise _unreachable(failures, is_local=is_local)


async def _diagnose(address: Address, error: PeerError, *, is_secured: bool) -> None:
    """Probe a peer to learn why it closed the connection, which TLS and TCP do not report.

    Raises:
        DaemonError: the failure is permanent, so retrying is pointless.
    """
    try:
        peer_kind = await detect_service(address)
    except PeerError:
        return
    if peer_kind is ServiceKind.PLAIN and is_secured:
        reason = "it does not use TLS; was it started with --insecure?"
        raise _tls_mismatch_error(address, reason) from error
    if peer_kind is ServiceKind.SECURED and not is_secured:
        reason = "it uses TLS and this node does not: see --insecure"
        raise _tls_mismatch_error(address, reason) from error
    if not isinstance(error, TlsClosedError):
        return
    if peer_kind is ServiceKind.SECURED:
        # A daemon accepts join connections only while one of its invitations is valid.
        reason = (
            "no invitation is open there: yours has expired, was revoked, or had too many wrong "
            "guesses"
        )
        raise _refused(address, RefusedError(RefusalCode.TOKEN, reason)) from error
    if peer_kind is ServiceKind.HANGS_UP:
        reason = "it closes the connection immediately, like a daemon that is not in a cluster"
        raise _refused(address, RefusedError(RefusalCode.CLUSTER, reason)) from error


async def _request_join(
    stream: HandshakeStream,
    invitation: Invitation,
    me: Member,
    public_key: bytes,
    authenticator: TlsAuthenticator,
) -> JoinAccepted:
    nonce = os.urandom(NONCE_BYTES)
    try:
        stream.write(
            Hello(PROTOCOL_VERSION, Channel.JOIN, invitation.cluster, me, 0, os.urandom(8))
        )
        challenge = await _read_response(stream, JoinChallenge)
        # Check the peer only after its first reply: until then the kernel may not know which user
        # owns the peer's socket.
        if (refused := authenticator.refuse(stream)) is not None:
            raise RefusedError(refused.code, refused.reason)
        proof = compute_proof(
            hash_of_secret(invitation.secret),
            cluster=invitation.cluster,
            inviter=stream.node,
            challenge=challenge.nonce,
            nonce=nonce,
            public_key=public_key,
        )
        stream.write(JoinRequest(invitation.token_id, public_key, nonce, proof))
        accepted = await _read_response(stream, JoinAccepted)
    finally:
        with contextlib.suppress(RuntimeError):  # the loop is closing
            stream.close()
    if accepted.cluster != invitation.cluster:
        raise RefusedError(RefusalCode.CLUSTER, "it belongs to a different cluster than the token")
    return accepted


async def _read_response(stream: HandshakeStream, expected_type: type[ResponseT]) -> ResponseT:
    frame = await stream.read(JOIN_ANSWER_LIMITS)
    response = decode(frame.kind, frame.header, (expected_type, Refused))
    if isinstance(response, Refused):
        raise RefusedError(response.code, response.reason)
    assert isinstance(response, expected_type)
    return response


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
    if error.code is RefusalCode.EVICTED:
        hint = (
            "on the evicted machine, run greedw down, and rename its state directory (by default "
            "~/.local/share/greedw). Then add the machine again"
        )
    if error.code is RefusalCode.CLUSTER and is_loopback(address.host):
        hint = _LOOPBACK_HINT
    return DaemonError(f"{address} refused the token: {error}", hint=hint, exit_code=Exit.REFUSED)


def _tls_mismatch_error(address: Address, reason: str) -> DaemonError:
    return DaemonError(
        f"cannot communicate with {address}: {reason}",
        hint="start all daemons of a cluster with --insecure, or none",
        exit_code=Exit.INCOMPATIBLE,
    )


def _unreachable(failures: dict[str, str], *, is_local: bool) -> DaemonError:
    listed = "; ".join(f"{address}: {reason}" for address, reason in failures.items())
    first = next(iter(failures))
    port = first.rpartition(":")[2]
    subject = "the token's address" if len(failures) == 1 else "none of the token's addresses"
    verb = "does not answer" if len(failures) == 1 else "answers"
    hint = (
        f"check that greedwd is running there and that the firewall allows TCP port {port}. If "
        "that machine is gone, create a new token with greedw invite on any other member"
    )
    return DaemonError(
        f"{subject} {verb} ({listed}; {TRIES} tries)",
        hint=f"{hint}\n{_LOOPBACK_HINT}" if is_local else hint,
        exit_code=Exit.UNREACHABLE,
    )
